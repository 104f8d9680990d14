"""Run a worker that prints what it does as a standby: `python -m tests.support.standby_log -m segue_worker`.

The metrics cover only a primary's running requests. They do not show whether the standby had to read anything, nor
which requests it refused.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from tests.support.wrapping import replace_attribute, run_wrapped_module, wrap_spec

if TYPE_CHECKING:
    from segue_cli.embedded.children import ChildSpec

OBJECT_COPIED = "standby: an object of a copy has arrived"


def with_standby_log(spec: ChildSpec) -> ChildSpec:
    """Wrap a worker that is started with `python -m MODULE`."""
    return wrap_spec(spec, __name__)


def refusal_line(owner: str, stored_chunks: int) -> str:
    return f"standby: refused a copy of {stored_chunks} chunks for {owner}"


def _install() -> None:
    from segue.contracts.v1.standby_pb2 import StandbyRequest
    from segue_worker.kv_transfer.standby.copies import StandbyCopies
    from segue_worker.kv_transfer.tiers.errors import TierError

    handle = StandbyCopies.handle
    read = StandbyCopies._read

    def handle_and_log(copies: StandbyCopies, body: bytes) -> int:
        try:
            return handle(copies, body)
        except TierError:
            request = StandbyRequest.FromString(body)
            print(refusal_line(request.owner, request.stored_chunks), file=sys.stderr, flush=True)
            raise

    async def read_and_log(*arguments: Any) -> bool:
        has_arrived = await read(*arguments)
        if has_arrived:
            print(OBJECT_COPIED, file=sys.stderr, flush=True)
        return has_arrived

    replace_attribute(StandbyCopies, "handle", handle_and_log)
    replace_attribute(StandbyCopies, "_read", read_and_log)


if __name__ == "__main__":
    _install()
    run_wrapped_module()
