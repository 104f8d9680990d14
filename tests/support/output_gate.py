"""Run a worker that holds each answer at some length: `python -m tests.support.output_gate -m segue_worker`.

A test can then disturb an answer that is certainly unfinished, however fast the worker is. Unlike a frozen worker, this
one still sends heartbeats, writes checkpoints and ends cancelled jobs.

On the native and echo engines, a length of 0 also holds prefills and prefetches. With vLLM, every attempt gets one
token. The remote engine counts the tokens of each request to its server from 0.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import aclosing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from tests.support.wrapping import run_wrapped_module, wrap_spec

if TYPE_CHECKING:
    from segue_cli.embedded.children import ChildSpec

_PATH_VARIABLE = "OUTPUT_GATE_FILE"
_PROMPTS_SUFFIX = ".prompts"
_ANY_WORKER = "*"
_POLL_INTERVAL_S = 0.01


@dataclass(frozen=True)
class OutputGate:
    """Sets the number of output tokens at which answers are held. A file keeps it across restarts of a worker."""

    path: Path

    def wrap(self, spec: ChildSpec) -> ChildSpec:
        """Wrap a worker that is started with `python -m MODULE`."""
        return wrap_spec(spec, __name__, **{_PATH_VARIABLE: str(self.path)})

    @contextmanager
    def on_all_workers(self, also_wrap: Callable[[ChildSpec], ChildSpec] | None = None) -> Iterator[None]:
        """Open the gate, and wrap the workers of the clusters that start within the block, also with `also_wrap`."""
        from segue_cli.embedded.services import service_spec

        def spec(service: str, *arguments: Any, **options: Any) -> ChildSpec:
            child = service_spec(service, *arguments, **options)
            if service != "worker":
                return child
            return self.wrap(also_wrap(child) if also_wrap else child)

        self.open()
        with patch("segue_cli.embedded.cluster.service_spec", spec):
            yield

    def hold_at(self, output_tokens: int, worker: str | None = None) -> None:
        """Hold answers at this length, on all workers or only on the worker with this id."""
        lengths = json.loads(self.path.read_text()) if worker else {}
        lengths[worker or _ANY_WORKER] = output_tokens
        staged = self.path.with_suffix(".new")
        staged.write_text(json.dumps(lengths))
        staged.replace(self.path)

    def open(self) -> None:
        self.hold_at(sys.maxsize)

    def take_prompts(self) -> list[list[int]]:
        """Return the token ids of the requests that remote engines have sent to their servers since the last call."""
        path = self.path.with_suffix(_PROMPTS_SUFFIX)
        path.touch()
        lines = path.read_text().splitlines()
        path.unlink()
        return [json.loads(line) for line in lines]


def _held_at() -> int:
    """Return the length at which this worker holds its answers."""
    lengths = json.loads(Path(os.environ[_PATH_VARIABLE]).read_text())
    return lengths.get(os.environ.get("SEGUE_WORKER_WORKER_ID"), lengths[_ANY_WORKER])


def _gate_native() -> None:
    from segue_worker.engines.native.runtime.lanes import Lane

    grammar_is_ready = Lane.ready.fget

    def is_ready(lane: Lane) -> bool:
        if len(lane.tokens) - lane.job.request.output_start < _held_at():
            return grammar_is_ready(lane)
        time.sleep(_POLL_INTERVAL_S)  # The loop would otherwise spin.
        return False

    Lane.ready = property(is_ready)


def _gate_echo() -> None:
    from segue_worker.engines.echo import engine as echo
    from segue_worker.engines.echo.engine import EchoEngine
    from segue_worker.engines.paged.scheduler import Batch, schedule

    has_capacity = EchoEngine._has_capacity
    fill_lanes = EchoEngine._fill_lanes
    start_loop = EchoEngine._start_loop

    def may_decode(engine: EchoEngine, index: int) -> bool:
        lane = engine._lanes[index]
        request = lane.job.request
        return len(request.tokens) + lane.generated - request.output_start < _held_at() and has_capacity(engine, index)

    def fill_lanes_unless_held(engine: EchoEngine) -> None:
        if _held_at():
            fill_lanes(engine)

    def schedule_unless_held(*arguments: Any) -> Batch:
        return schedule(*arguments) if _held_at() else Batch(decodes=(), prefills=())

    def follow_gate(engine: EchoEngine) -> None:
        engine._wake()
        asyncio.get_running_loop().call_later(_POLL_INTERVAL_S, follow_gate, engine)

    def start_and_follow_gate(engine: EchoEngine) -> None:
        start_loop(engine)
        follow_gate(engine)

    echo.schedule = schedule_unless_held
    EchoEngine._fill_lanes = fill_lanes_unless_held
    EchoEngine._has_capacity = may_decode
    EchoEngine._start_loop = start_and_follow_gate


def _gate_vllm() -> None:
    """Tell the host of no more reserved tokens than the gate allows."""
    from segue_worker.engines.vllm.engine import VllmEngine
    from segue_worker.engines.vllm.host import protocol
    from segue_worker.engines.vllm.job import JobStage

    warm_up = VllmEngine.warm_up

    async def warm_up_and_gate(engine: VllmEngine) -> None:
        await warm_up(engine)
        send = engine._host.send

        def send_gated(command: protocol.Command) -> None:
            if isinstance(command, protocol.Submit | protocol.Grow):
                request = engine._jobs[command.job].request
                allowed = max(1, _held_at() - (len(request.tokens) - request.output_start))
                command = replace(command, output_tokens=min(command.output_tokens, allowed))
            send(command)

        def follow_gate(previous: int | None) -> None:
            limit = _held_at()
            if limit != previous:
                for job in engine._jobs:
                    if job.stage in (JobStage.QUEUED, JobStage.PREFILLING, JobStage.DECODING):
                        send_gated(protocol.Grow(job.id, job.output_tokens))
            asyncio.get_running_loop().call_later(_POLL_INTERVAL_S, follow_gate, limit)

        engine._host.send = send_gated
        follow_gate(None)

    VllmEngine.warm_up = warm_up_and_gate


def _one_event_per_token(event: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Split an event without logprobs. A busy server merges steps, which could carry a whole answer past the gate."""
    choices = event.get("choices")
    if not choices or choices[0].get("logprobs") or not choices[0].get("token_ids"):
        yield event
        return
    (choice,) = choices
    *earlier, last = choice["token_ids"]
    for token in earlier:
        yield event | {"choices": [choice | {"token_ids": [token], "finish_reason": None}]}
    yield event | {"choices": [choice | {"token_ids": [last]}]}


def _gate_remote() -> None:
    """Stop reading the server's answer. The server itself runs on."""
    from segue_worker.engines.remote.client import Client

    complete = Client.complete
    prompts_path = Path(os.environ[_PATH_VARIABLE]).with_suffix(_PROMPTS_SUFFIX)

    def record(prompt: object) -> None:
        if isinstance(prompt, list):  # A probe sends text.
            with prompts_path.open("a") as file:
                file.write(json.dumps(prompt) + "\n")

    async def complete_gated(
        client: Client, body: dict[str, Any], *arguments: Any, **options: Any
    ) -> AsyncIterator[dict[str, Any]]:
        record(body["prompt"])
        tokens = 0
        async with aclosing(complete(client, body, *arguments, **options)) as events:
            async for merged in events:
                for event in _one_event_per_token(merged):
                    while tokens >= _held_at():  # noqa: ASYNC110
                        await asyncio.sleep(_POLL_INTERVAL_S)
                    tokens += sum(len(choice.get("token_ids") or ()) for choice in event.get("choices", ()))
                    yield event

    Client.complete = complete_gated


if __name__ == "__main__":
    gates = {"native": _gate_native, "echo": _gate_echo, "vllm": _gate_vllm, "remote": _gate_remote}
    gates[os.environ.get("SEGUE_WORKER_ENGINE", "native")]()
    run_wrapped_module()
