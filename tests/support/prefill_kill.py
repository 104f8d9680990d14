"""Run a worker whose vLLM process can be killed during a prefill: `python -m tests.support.prefill_kill -m MODULE`.

A test could not time such a kill from outside, because a tiny model's prefill ends within milliseconds.
"""

from __future__ import annotations

import os
import signal
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from tests.support.wrapping import run_wrapped_module, wrap_spec

if TYPE_CHECKING:
    from segue_cli.embedded.children import ChildSpec

_FOLDER_VARIABLE = "PREFILL_KILL_FOLDER"


@dataclass(frozen=True)
class PrefillKill:
    """Orders the kills, through a file in `folder` for each worker."""

    folder: Path

    def wrap(self, spec: ChildSpec) -> ChildSpec:
        """Wrap a worker that is started with `python -m MODULE`."""
        return wrap_spec(spec, __name__, **{_FOLDER_VARIABLE: str(self.folder)})

    def arm(self, worker: str) -> None:
        """Send SIGKILL to this worker's vLLM process, once, when it has begun its next prefill."""
        (self.folder / f"kill-{worker}").touch()


def _install() -> None:
    from segue_worker.engines.vllm.engine import VllmEngine
    from segue_worker.engines.vllm.host import protocol

    order = Path(os.environ[_FOLDER_VARIABLE], f"kill-{os.environ['SEGUE_WORKER_WORKER_ID']}")
    on_update = VllmEngine._on_update
    is_killed = False

    def on_update_or_kill(engine: VllmEngine, update: protocol.Update) -> None:
        nonlocal is_killed
        if is_killed:  # vLLM may have finished the step before the signal arrived.
            return
        on_update(engine, update)
        if order.exists() and any(isinstance(event, protocol.Started) for event in update.events):
            order.unlink()
            is_killed = True
            os.kill(engine.process.pid, signal.SIGKILL)

    VllmEngine._on_update = on_update_or_kill


if __name__ == "__main__":
    _install()
    run_wrapped_module()
