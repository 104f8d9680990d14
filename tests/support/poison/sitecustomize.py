"""Makes some prompts crash an echo worker. Python imports this in every process that has this folder in PYTHONPATH.

A prompt is poisonous if it starts with 400, a mode and a number N, unless its tenant is "immune". Each crash appends a
line to the file named by POISON_LOG.

    mode 1  SIGKILL in prefill
    mode 2  SIGKILL instead of sending output token N
    mode 3  SIGKILL after an attempt has sent N tokens
    mode 4  the engine fails in prefill, as after a CUDA error
    mode 5  the engine hangs in prefill

The engine watchdog is off until mode 5 strikes. A test can therefore combine a short timeout with an `OutputGate`.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any


def _mode_and_number(request: Any) -> tuple[int, int]:
    marker, mode, number = (*request.tokens[:3], 0, 0)[:3]
    if marker != 400 or request.tenant == "immune":
        return 0, 0
    return mode, number


def _log_crash() -> None:
    with Path(os.environ["POISON_LOG"]).open("a") as log:
        log.write(f"{os.getpid()}\n")


def _poison_worker() -> None:
    from segue_worker.endpoint.interpreter import Interpreter
    from segue_worker.engines.base import PrefillFinished, TokensGenerated

    handle = Interpreter._on_job_event
    generated: Counter[object] = Counter()

    def on_job_event(interpreter: Any, event: Any) -> None:
        request = interpreter._admitted[event.assignment].offer.request
        mode, number = _mode_and_number(request)
        if isinstance(event, TokensGenerated):
            generated[event.assignment] += len(event.tokens)
        count = generated[event.assignment]
        resumed_at = len(request.tokens) - request.output_start
        prefilled = isinstance(event, PrefillFinished)
        if (mode == 1 and prefilled) or (mode == 2 and resumed_at + count > number) or (mode == 3 and count > number):
            _log_crash()
            os.kill(os.getpid(), signal.SIGKILL)
        handle(interpreter, event)

    Interpreter._on_job_event = on_job_event  # type: ignore[method-assign]


def _poison_engine() -> None:
    from segue_worker.endpoint.watchdog import EngineWatchdog
    from segue_worker.engines.base import EngineFailed
    from segue_worker.engines.echo.engine import EchoEngine

    compute = EchoEngine._compute
    check = EngineWatchdog.check

    async def compute_unless_poisoned(engine: EchoEngine, tokens_by_lane: Mapping[int, int]) -> None:
        modes = {_mode_and_number(engine._lanes[index].job.request)[0] for index in tokens_by_lane}
        if 4 in modes:
            _log_crash()
            engine._emit([EngineFailed()])
            engine._closing = True
            engine._end_aborted_jobs()
            raise RuntimeError("a poisonous prompt has broken the engine")
        if 5 in modes:
            _log_crash()
            EngineWatchdog.check = check  # type: ignore[method-assign]
            await asyncio.Event().wait()
        await compute(engine, tokens_by_lane)

    EchoEngine._compute = compute_unless_poisoned  # type: ignore[method-assign]
    EngineWatchdog.check = lambda _watchdog, _now_s: None  # type: ignore[method-assign]


if "segue_worker" in sys.orig_argv:
    _poison_worker()
    _poison_engine()
