"""Run a worker that cannot finish its streams in a drain: `python -m tests.support.spot_node -m segue_worker`.

Each step of the native engine that only decodes takes `DECODE_STEP_S` longer. `END_GRACE` moves the drain's clock past
its deadline, so that a test need not wait for that.
"""

from __future__ import annotations

import signal
import time
from types import SimpleNamespace
from typing import TYPE_CHECKING

from tests.support.wrapping import run_wrapped_module, wrap_spec

if TYPE_CHECKING:
    from segue_cli.embedded.children import ChildSpec

END_GRACE = signal.SIGWINCH  # Other processes of the group ignore it.
DECODE_STEP_S = 0.1


def on_spot_node(spec: ChildSpec) -> ChildSpec:
    """Wrap a worker that is started with `python -m MODULE`."""
    return wrap_spec(spec, __name__)


def _install() -> None:
    from segue_worker.endpoint import drain
    from segue_worker.engines.native.runtime.loop import DeviceLoop
    from segue_worker.worker import Worker

    forward = DeviceLoop._forward
    register = Worker.register

    def slow_forward(loop, decodes, prefills):
        time.sleep(0 if prefills else DECODE_STEP_S)
        return forward(loop, decodes, prefills)

    def slow_down_and_register(worker, address):  # The warm-up is over by now.
        DeviceLoop._forward = slow_forward
        return register(worker, address)

    def end_grace(_signum: int, _frame: object) -> None:
        drain.time = SimpleNamespace(monotonic=lambda: time.monotonic() + 3_600)

    Worker.register = slow_down_and_register
    signal.signal(END_GRACE, end_grace)


if __name__ == "__main__":
    _install()
    run_wrapped_module()
