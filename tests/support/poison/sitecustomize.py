"""Makes some prompts crash a worker. Python imports this in every process that has this folder in PYTHONPATH.

A prompt is poisonous if it starts with 400, a mode and a number N, unless its tenant is "immune". Each crash appends a
line to the file named by POISON_LOG.

    mode 1  SIGKILL in prefill
    mode 2  SIGKILL instead of sending output token N
    mode 3  SIGKILL after an attempt has sent N tokens
    mode 4  the engine fails the request in prefill and reports its own failure, as after a CUDA error
"""

from __future__ import annotations

import os
import signal
import sys
from collections import Counter
from pathlib import Path
from typing import Any


def _install() -> None:
    from segue.supervision import report_crash
    from segue_worker.endpoint.interpreter import Interpreter
    from segue_worker.engines.base import JobEnded, PrefillFinished, TokensGenerated

    handle = Interpreter._on_engine_event
    generated: Counter[object] = Counter()
    failed: list[object] = []

    def log_crash() -> None:
        with Path(os.environ["POISON_LOG"]).open("a") as log:
            log.write(f"{os.getpid()}\n")

    def on_engine_event(self: Any, event: Any) -> None:
        if failed:
            return
        request = self._admitted[event.assignment].offer.request
        marker, mode, number = (*request.tokens, 0, 0)[:3]
        if marker != 400 or request.tenant == "immune":
            mode = 0
        if isinstance(event, TokensGenerated):
            generated[event.assignment] += len(event.tokens)
        count, resumed_at = generated[event.assignment], len(request.tokens) - request.output_start
        prefilled = isinstance(event, PrefillFinished)
        if (mode == 1 and prefilled) or (mode == 2 and resumed_at + count > number) or (mode == 3 and count > number):
            log_crash()
            os.kill(os.getpid(), signal.SIGKILL)
        if mode == 4 and prefilled:
            log_crash()
            failed.append(event.assignment)
            report_crash("the engine failed", RuntimeError("poison"))
            event = JobEnded(event.assignment, error="poison")
        handle(self, event)

    Interpreter._on_engine_event = on_engine_event  # type: ignore[method-assign]


if "segue_worker" in sys.orig_argv:
    _install()
