"""Drives an engine through `engines.base.Engine` alone."""

from __future__ import annotations

import asyncio
import itertools
import random
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field

import pytest

from segue.continuation.object_format import ObjectMetadata
from segue.continuation.objects import encode_object, encode_pages, view_object
from segue.controller.protocol import (
    AssignmentId,
    DeclineReason,
    GenerationRequest,
)
from segue_worker.engines.base import (
    AdmissionError,
    CheckpointRange,
    ChunkLoad,
    Engine,
    EngineEvent,
    JobEnded,
    PrefillFinished,
    RangeCompleted,
    Reservation,
    TokensGenerated,
)
from tests.services.worker.harness import SALT, until

StoredObjects = dict[tuple[str, str], bytes]
"""Encoded chunk objects by (chunk hash, layer group)."""


def prompt(length: int, seed: int = 0) -> tuple[int, ...]:
    rng = random.Random(seed)
    return tuple(rng.randrange(6, 250) for _ in range(length))


@dataclass
class Run:
    """Everything that an engine reported about one assignment."""

    assignment: AssignmentId
    reservation: Reservation
    events: list[EngineEvent] = field(default_factory=list)
    ranges: list[CheckpointRange] = field(default_factory=list)

    def events_of(self, event_type):
        return [event for event in self.events if isinstance(event, event_type)]

    @property
    def tokens(self) -> tuple[int, ...]:
        return tuple(token for event in self.events_of(TokensGenerated) for token in event.tokens)

    @property
    def computed_tokens(self) -> int:
        (event,) = self.events_of(PrefillFinished)
        return event.computed_tokens


class Driver:
    """Calls an engine as the worker does, and records its events."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.info = engine.describe()
        self.runs: dict[AssignmentId, Run] = {}
        self.sink_threads: set[threading.Thread] = set()
        engine.start(self._record)

    def _record(self, events: Sequence[EngineEvent]) -> None:
        self.sink_threads.add(threading.current_thread())
        for event in events:
            self.runs[event.assignment].events.append(event)

    def reserve(self, tokens, max_new_tokens=4, *, min_cached_tokens=0, chain=(), **fields) -> Run:
        assignment = AssignmentId(f"r{len(self.runs)}", 1)
        fields = {"output_start": len(tokens), "max_new_tokens": max_new_tokens, "tenant_salt": SALT} | fields
        request = GenerationRequest(assignment.request_id, "model", tokens, **fields)
        reservation = self.engine.reserve(assignment, request, min_cached_tokens=min_cached_tokens, chain=chain)
        self.runs[assignment] = Run(assignment, reservation)
        return self.runs[assignment]

    def submit(self, run: Run) -> Run:
        self.engine.submit(run.assignment)
        assert not run.events, "the sink must not be called from inside submit"
        return run

    async def finish(self, run: Run) -> Run:
        await until(lambda: run.events_of(JobEnded))
        run.ranges = [*(event.range for event in run.events_of(RangeCompleted)), *self.engine.release(run.assignment)]
        return run

    async def generate(self, tokens, max_new_tokens=4, **options) -> Run:
        return await self.finish(self.submit(self.reserve(tokens, max_new_tokens, **options)))

    async def checkpoint(self, run: Run) -> StoredObjects:
        objects = {}
        for chunk in run.ranges:
            for group, kv in (await asyncio.to_thread(self.engine.capture, chunk)).items():
                metadata = ObjectMetadata(
                    chunk.fingerprint, chunk.parent, chunk.hash, chunk.owner, group, chunk.start, chunk.end
                )
                identity = metadata, self.info.layout.group(group), chunk.tokens
                opaque = isinstance(kv, memoryview)
                encoded = encode_pages(*identity, kv) if opaque else encode_object(*identity, kv.keys, kv.values)
                objects[chunk.hash, group] = encoded.to_bytes()
            self.engine.settle_checkpoint(chunk, durable=True)
        return objects

    async def load(self, run: Run, plan: Sequence[ChunkLoad], objects: StoredObjects) -> None:
        for chunk in plan:
            views = [view_object(bytearray(objects[chunk.entry.chunk.hash, part.group])) for part in chunk.ranges]
            await self.engine.load(run.assignment, chunk, views)

    def fill_cache(self) -> list[Run]:
        """Reserve distinct prompts until the engine refuses one."""
        runs = []
        with pytest.raises(AdmissionError) as refused:
            for seed in itertools.count(100):
                runs.append(self.reserve(prompt(200, seed), 20))  # noqa: PERF401
        assert refused.value.reason is DeclineReason.INSUFFICIENT_PAGES
        return runs
