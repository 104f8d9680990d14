"""Run a worker whose engine can be hung from outside: `python -m tests.support.hang -m segue_worker`.

After `SIGNAL`, the next forward pass of the native or the echo engine never returns, and vLLM's host is frozen.
"""

from __future__ import annotations

import asyncio
import os
import runpy
import signal
import sys
import threading
from dataclasses import replace
from typing import TYPE_CHECKING

from tests.support.paths import REPO_ROOT

if TYPE_CHECKING:
    from segue_cli.embedded.children import ChildSpec

SIGNAL = signal.SIGWINCH  # Other processes of the group ignore it.


def with_hang_switch(spec: ChildSpec) -> ChildSpec:
    """Wrap a worker that is started with `python -m MODULE`."""
    python, *arguments = spec.argv
    return replace(spec, argv=(python, "-m", __name__, *arguments), env={**spec.env, "PYTHONPATH": str(REPO_ROOT)})


def _hang(_signum: int, _frame: object) -> None:
    if native := sys.modules.get("segue_worker.engines.native.runtime.loop"):
        native.DeviceLoop._forward = lambda *_: threading.Event().wait()
    elif vllm := sys.modules.get("segue_worker.engines.vllm.process"):
        write = vllm.HostProcess.write

        async def freeze_and_write(host, data: bytes) -> None:
            os.killpg(host.pid, signal.SIGSTOP)
            await write(host, data)

        vllm.HostProcess.write = freeze_and_write
    else:
        sys.modules["segue_worker.engines.echo.engine"].EchoEngine._forward = lambda *_: asyncio.Event().wait()


if __name__ == "__main__":
    signal.signal(SIGNAL, _hang)
    del sys.argv[:2]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
