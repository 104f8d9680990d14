"""Run a native worker that pauses each answer at some length: `python -m tests.support.output_gate -m segue_worker`.

A test can then disturb an answer that is certainly unfinished, however fast the worker is. Unlike a frozen worker, this
one still sends heartbeats, writes checkpoints and ends cancelled jobs.
"""

from __future__ import annotations

import os
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from tests.support.wrapping import run_wrapped_module, wrap_spec

if TYPE_CHECKING:
    from segue_cli.embedded.children import ChildSpec

_PATH_VARIABLE = "OUTPUT_GATE_FILE"
_PAUSE_S = 0.01


@dataclass(frozen=True)
class OutputGate:
    """Sets the number of output tokens at which answers pause. It is kept in a file, so restarted workers obey it."""

    path: Path

    def wrap(self, spec: ChildSpec) -> ChildSpec:
        """Wrap a worker that is started with `python -m MODULE`."""
        return wrap_spec(spec, __name__, **{_PATH_VARIABLE: str(self.path)})

    def pause_at(self, output_tokens: int) -> None:
        staged = self.path.with_suffix(".new")
        staged.write_text(str(output_tokens))
        staged.replace(self.path)

    def open(self) -> None:
        self.pause_at(sys.maxsize)


def _install() -> None:
    from segue_worker.engines.native.runtime.lanes import Lane

    path, grammar_is_ready = Path(os.environ[_PATH_VARIABLE]), Lane.ready.fget

    def is_ready(lane: Lane) -> bool:
        if len(lane.tokens) - lane.job.request.output_start < int(path.read_text()):
            return grammar_is_ready(lane)
        time.sleep(_PAUSE_S)  # The loop would otherwise spin.
        return False

    Lane.ready = property(is_ready)


if __name__ == "__main__":
    _install()
    run_wrapped_module()
