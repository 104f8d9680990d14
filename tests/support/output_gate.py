"""Run a worker that pauses each answer at some length: `python -m tests.support.output_gate -m segue_worker`.

A test can then disturb an answer that is certainly unfinished, however fast the worker is. Unlike a frozen worker, this
one still sends heartbeats, writes checkpoints and ends cancelled jobs. With vLLM, every attempt gets one token.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from dataclasses import dataclass, replace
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


def _gate_native() -> None:
    from segue_worker.engines.native.runtime.lanes import Lane

    path, grammar_is_ready = Path(os.environ[_PATH_VARIABLE]), Lane.ready.fget

    def is_ready(lane: Lane) -> bool:
        if len(lane.tokens) - lane.job.request.output_start < int(path.read_text()):
            return grammar_is_ready(lane)
        time.sleep(_PAUSE_S)  # The loop would otherwise spin.
        return False

    Lane.ready = property(is_ready)


def _gate_echo() -> None:
    from segue_worker.engines.echo.engine import EchoEngine

    path = Path(os.environ[_PATH_VARIABLE])
    has_room = EchoEngine._has_room
    start_loop = EchoEngine._start_loop

    def may_decode(engine: EchoEngine, index: int) -> bool:
        lane = engine._lanes.get(index)
        if lane is not None:
            request = lane.job.request
            if len(request.tokens) + lane.generated - request.output_start >= int(path.read_text()):
                return False
        return has_room(engine, index)

    def follow_gate(engine: EchoEngine) -> None:
        engine._wake()
        asyncio.get_running_loop().call_later(_PAUSE_S, follow_gate, engine)

    def start_and_follow_gate(engine: EchoEngine) -> None:
        start_loop(engine)
        follow_gate(engine)

    EchoEngine._has_room = may_decode
    EchoEngine._start_loop = start_and_follow_gate


def _gate_vllm() -> None:
    """Tell the host of no more reserved tokens than the gate allows."""
    from segue_worker.engines.vllm.engine import VllmEngine
    from segue_worker.engines.vllm.host import protocol
    from segue_worker.engines.vllm.job import JobStage

    path, warm_up = Path(os.environ[_PATH_VARIABLE]), VllmEngine.warm_up

    async def warm_up_and_gate(engine: VllmEngine) -> None:
        await warm_up(engine)
        send = engine._host.send

        def send_gated(command: protocol.Command) -> None:
            if isinstance(command, protocol.Submit | protocol.Grow):
                request = engine._jobs[command.job].request
                allowed = max(1, int(path.read_text()) - (len(request.tokens) - request.output_start))
                command = replace(command, output_tokens=min(command.output_tokens, allowed))
            send(command)

        def follow_gate(previous: str) -> None:
            if (limit := path.read_text()) != previous:
                for job in engine._jobs.values():
                    if job.stage in (JobStage.QUEUED, JobStage.PREFILLING, JobStage.DECODING):
                        send_gated(protocol.Grow(job.id, job.output_tokens))
            asyncio.get_running_loop().call_later(_PAUSE_S, follow_gate, limit)

        engine._host.send = send_gated
        follow_gate("")

    VllmEngine.warm_up = warm_up_and_gate


if __name__ == "__main__":
    gates = {"native": _gate_native, "echo": _gate_echo, "vllm": _gate_vllm}
    gates[os.environ.get("SEGUE_WORKER_ENGINE", "native")]()
    run_wrapped_module()
