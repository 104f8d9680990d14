"""Long outputs run in slices, which clients do not notice."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import grpc
import pytest

from segue.contracts.v1.common_pb2 import GenerationRequest, TokenLogprobs
from segue.contracts.v1.router_pb2 import AttemptReport, TokensDelivery
from segue.token_ids import TokenIds
from segue_ingress.upstream.progress import Progress
from tests.services.ingress.support.fakes import RouterCall, generates
from tests.services.ingress.support.harness import Harness, eventually, running
from tests.services.ingress.support.models import byte_level

TOKENS = byte_level(()).encode("the quick brown fox jumps over the lazy dog", add_special_tokens=False).ids


async def test_slices_look_like_one_attempt(folder: Path) -> None:
    async with running(folder, generates(TOKENS), output_slice_tokens=8) as harness:
        before = time.monotonic()
        answer = (await harness.chat(max_tokens=20)).json()
        requests = [call.submit.request for call in harness.router.calls]
        ages_ms = [sent.age_ms for sent in requests]
        assert ages_ms == sorted(ages_ms) and 0 < ages_ms[0] <= ages_ms[-1] <= (time.monotonic() - before) * 1_000 + 1
        assert [(sent.max_new_tokens, sent.preferred_worker) for sent in requests] == [(8, ""), (8, "w2"), (4, "w2")]
        assert answer["usage"]["completion_tokens"] == 20
        assert answer["segue"]["routers"] == len(answer["segue"]["attempt_details"]) == 1
        assert harness.metric("upstream_resubmissions_total") == 0
        await harness.wait_idle()
        assert not any(call.cancelled.is_set() for call in harness.router.calls)


async def list_as_unresumable(harness: Harness, *features: str) -> None:
    harness.catalog.unresumable = list(features)
    models = harness.ingress.api.directory
    await eventually(lambda: models.list_models()[0].unresumable == set(features), "the model list is refreshed")


async def test_only_an_answer_that_the_engine_cannot_resume_is_one_slice(folder: Path) -> None:
    async def is_sliced(**fields: object) -> bool:
        harness.router.calls.clear()
        assert (await harness.chat(max_tokens=20, **fields)).json()["usage"]["completion_tokens"] == 20
        first = harness.router.calls[0].submit
        assert first.request.unresumable != first.sliced == (len(harness.router.calls) == 3)
        return first.sliced

    async with running(folder, generates(TOKENS), output_slice_tokens=8) as harness:
        await list_as_unresumable(harness, "grammar", "penalties")
        assert await is_sliced(temperature=1, seed=1, min_tokens=9, repetition_penalty=1.5)
        assert not await is_sliced(response_format={"type": "json_object"})
        assert await is_sliced(tools=[{"function": {"name": "f", "strict": True}}])
        assert all(call.submit.request.sampling.grammar for call in harness.router.calls)
        assert not await is_sliced(presence_penalty=0.5) and not await is_sliced(frequency_penalty=-0.5)
        await list_as_unresumable(harness, "seed")
        assert await is_sliced(temperature=1) and await is_sliced(temperature=0, seed=1)
        assert not await is_sliced(temperature=1, seed=1)


async def test_an_unsliced_answer_gets_a_deadline_for_each_slice_that_it_would_have_had(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reschedule(timeout: asyncio.Timeout, when: float | None) -> None:
        if when is not None and 4_000 < when - asyncio.get_running_loop().time() < 5_001:
            deadlines.append(when)
        original(timeout, when)

    deadlines: list[float] = []
    original = asyncio.Timeout.reschedule
    monkeypatch.setattr(asyncio.Timeout, "reschedule", reschedule)
    async with running(folder, generates(TOKENS), output_slice_tokens=8, request_deadline_s=5_000) as harness:
        await list_as_unresumable(harness, "penalties")
        await harness.chat(max_tokens=20, presence_penalty=1)
        assert len(deadlines) == 3 and 14_000_000 < harness.router.calls[0].submit.request.deadline_ms <= 15_000_000


async def test_a_stop_string_at_the_end_of_a_slice_starts_no_other(folder: Path) -> None:
    async with running(folder, generates(TOKENS), output_slice_tokens=3) as harness:
        assert (await harness.chat(max_tokens=20, stop="the")).json()["choices"][0]["finish_reason"] == "stop"
        assert len(harness.router.calls) == 1


@pytest.mark.parametrize("room", [0, 3, 16, 21])
async def test_the_output_ends_where_the_largest_kv_cache_does(folder: Path, room: int) -> None:
    async def script(call: RouterCall) -> None:
        if call.submit.delivered + call.submit.request.max_new_tokens > room:
            call.fail(grpc.StatusCode.OUT_OF_RANGE, "too long")
        else:
            await generates(TOKENS)(call)

    async with running(folder, script, output_slice_tokens=8) as harness:
        answer = (await harness.chat()).json()
    if room:
        assert (answer["usage"]["completion_tokens"], answer["choices"][0]["finish_reason"]) == (room, "length")
    else:
        assert answer["error"]["code"] == "context_length_exceeded"


def test_only_moves_and_failures_count_as_attempts() -> None:
    progress = Progress(GenerationRequest(max_new_tokens=20), TokenIds(), 2)
    for worker, tokens in (("a", 2), ("a", 2), ("a", 1), ("a", 1), ("a", 2), ("b", 2)):
        sent = progress.submission(1).submit
        report = AttemptReport(attempt=sent.last_attempt + 1, worker=worker, resumed_at=sent.delivered)
        progress.add(TokensDelivery(index=sent.delivered, tokens=[7] * tokens, started=[report]))
        if progress.slice_finished:
            progress.next_slice()
        else:
            progress.router_lost()
    assert [(report.attempt, report.resumed_at) for report in progress.attempts] == [(1, 0), (2, 5), (3, 8)]
    assert progress.submission(1).submit.last_attempt == 5


def test_logprobs_are_passed_on_once_across_a_failover() -> None:
    progress = Progress(GenerationRequest(max_new_tokens=9), TokenIds(), 9)
    entries = [TokenLogprobs(logprob=-1), TokenLogprobs(logprob=-2)]
    _, first = progress.add(TokensDelivery(tokens=[7], logprobs=entries[:1]))
    progress.router_lost()
    _, second = progress.add(TokensDelivery(tokens=[7, 8], logprobs=entries))
    assert [*first, *second] == entries
