"""Run a worker whose engine can be hung from outside: `python -m tests.support.hang -m segue_worker`.

After `SIGNAL`, the next forward pass of the native or the echo engine never returns, and vLLM's host is frozen.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
from typing import TYPE_CHECKING

from tests.support.wrapping import run_wrapped_module, wrap_spec

if TYPE_CHECKING:
    from segue_cli.embedded.children import ChildSpec

SIGNAL = signal.SIGWINCH  # Other processes of the group ignore it.


def with_hang_switch(spec: ChildSpec) -> ChildSpec:
    """Wrap a worker that is started with `python -m MODULE`."""
    return wrap_spec(spec, __name__)


def _hang(_signum: int, _frame: object) -> None:
    native = sys.modules.get("segue_worker.engines.native.runtime.loop")
    vllm = sys.modules.get("segue_worker.engines.vllm.process")
    if native:
        native.DeviceLoop._forward = lambda *_: threading.Event().wait()
    elif vllm:
        write = vllm.HostProcess.write

        async def freeze_and_write(host, data: bytes) -> None:
            os.killpg(host.pid, signal.SIGSTOP)
            await write(host, data)

        vllm.HostProcess.write = freeze_and_write
    else:
        sys.modules["segue_worker.engines.echo.engine"].EchoEngine._forward = lambda *_: asyncio.Event().wait()


if __name__ == "__main__":
    signal.signal(SIGNAL, _hang)
    run_wrapped_module()
