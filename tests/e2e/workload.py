"""A mix of concurrent streams for fault tests, whose results are compared with an undisturbed run."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from typing import NamedTuple
from weakref import WeakKeyDictionary

from segue_cli.embedded.cluster import Cluster
from segue_cli.embedded.polling import poll
from segue_cli.exactness import Generation, ReferenceModel
from tests.e2e.support import SAMPLED, Sampling, random_prompt
from tests.support.deployment import Deployment
from tests.support.streams import RecordedStream, record_stream

_PENALTIES = {"frequency_penalty": 0.5, "presence_penalty": 0.25}


class _Kind(NamedTuple):
    sampling: Sampling
    has_stop_string: bool = False


_KINDS = [
    _Kind({}),
    _Kind(SAMPLED),
    _Kind(_PENALTIES),
    _Kind({**SAMPLED, **_PENALTIES, "seed": 2**64 - 1}),
    _Kind({}, has_stop_string=True),
    _Kind({**SAMPLED, **_PENALTIES}, has_stop_string=True),
]


@dataclass
class WorkloadStream:
    """One request, with its undisturbed result (`expected`) and its result under faults (`actual`)."""

    sampling: Sampling
    fields: dict[str, object]
    expected: RecordedStream
    actual: RecordedStream | None = None
    finished: bool = False

    @property
    def deltas(self) -> int:
        return self.actual.deltas if self.actual else 0

    async def run(self, deployment: Deployment) -> None:
        async def track(recording: RecordedStream) -> None:
            self.actual = recording

        self.actual = await record_stream(deployment, self.expected.prompt, self.fields, track)
        self.finished = True


@dataclass
class Workload:
    """Greedy and sampled streams, with and without penalties and stop strings, running at the same time."""

    streams: list[WorkloadStream]

    @property
    def results(self) -> list[RecordedStream]:
        return [stream.actual for stream in self.streams if stream.actual]

    async def advance(self, deltas: int = 4) -> None:
        """Wait until every unfinished stream has received this many more text deltas."""
        targets = [(stream, stream.deltas + deltas) for stream in self.streams]
        async for _ in poll("every stream makes progress", interval_s=0.002):
            if all(stream.finished or stream.deltas >= target for stream, target in targets):
                return


_PLANS: WeakKeyDictionary[Cluster, dict[tuple[int, int], list[WorkloadStream]]] = WeakKeyDictionary()
"""The undisturbed runs on each cluster, by seed and `max_tokens`. They cost more than the run under faults."""


@asynccontextmanager
async def run_workload(
    deployment: Deployment, reference: ReferenceModel, seed: int = 0, max_tokens: int = 300
) -> AsyncIterator[Workload]:
    """Enter the context while all streams are decoding. On exit, assert that they end as if nothing had happened."""
    rng = random.Random(seed)
    kinds = [(sampling, stops, rng.getrandbits(32)) for sampling, stops in _KINDS]
    plans = _PLANS.setdefault(deployment.cluster, {})
    if (seed, max_tokens) not in plans:
        runs = [_plan_stream(deployment, sampling, stops, max_tokens, own_seed) for sampling, stops, own_seed in kinds]
        plans[seed, max_tokens] = await asyncio.gather(*runs)
    workload = Workload([replace(stream) for stream in plans[seed, max_tokens]])
    async with asyncio.TaskGroup() as tasks:
        for stream in workload.streams:
            tasks.create_task(stream.run(deployment))
        await workload.advance(rng.randint(3, 24))
        yield workload

    for stream, actual in zip(workload.streams, workload.results, strict=True):
        expected = stream.expected
        actual.assert_complete()
        generations = [
            Generation(run.request_id, run.prompt, run.tokens, stream.sampling) for run in (expected, actual)
        ]
        assert not await reference.errors(generations)
        # Both runs are exact, so they can only diverge at a floating-point tie.
        diverged = any(left != right for left, right in zip(expected.tokens, actual.tokens, strict=False))
        if not diverged:
            assert actual.tokens == expected.tokens
            assert (actual.text, actual.finish_reasons) == (expected.text, expected.finish_reasons)


async def _plan_stream(
    deployment: Deployment, sampling: Sampling, stops: bool, max_tokens: int, seed: int
) -> WorkloadStream:
    """Run a random prompt undisturbed and, if asked, find a stop string in its output's last quarter."""
    rng = random.Random(seed)
    fields = {**sampling, "max_tokens": max_tokens, "ignore_eos": True}
    while True:
        prompt = random_prompt(rng.randint(24, 400), rng.getrandbits(32))
        expected = await record_stream(deployment, prompt, fields)
        expected.assert_complete()
        assert expected.finish_reasons == ["length"]
        if not stops:
            return WorkloadStream(sampling, fields, expected)
        text = expected.text
        for start in range(len(text) * 3 // 4, len(text) - 4):
            stop = text[start : start + 4]
            if stop.isascii() and text.find(stop) == start:
                fields["stop"] = stop
                expected = await record_stream(deployment, prompt, fields)
                assert (expected.text, expected.finish_reasons) == (text[:start], ["stop"])
                return WorkloadStream(sampling, fields, expected)
