"""An answer is one submission, unless the ingress has a reason to end a slice. Clients do not notice slices."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from segue.contracts.v1.common_pb2 import GenerationRequest, TokenLogprobs
from segue.contracts.v1.router_pb2 import AttemptReport, TokensDelivery
from segue.token_ids import TokenIds
from segue_ingress.upstream import router_client
from segue_ingress.upstream.progress import Progress
from tests.services.ingress.support.fakes import generates
from tests.services.ingress.support.harness import Harness, running
from tests.services.ingress.support.models import byte_level
from tests.support.polling import until

TOKENS = byte_level(()).encode("the quick brown fox jumps over the lazy dog", add_special_tokens=False).ids


async def test_an_answer_of_any_length_is_one_submission(folder: Path) -> None:
    async with running(folder, generates([80] * 3_000, batch=100)) as harness:
        assert (await harness.chat(max_tokens=3_000)).json()["usage"]["completion_tokens"] == 3_000
        assert [call.submit.request.max_new_tokens for call in harness.router.calls] == [3_000]


async def list_as_non_preemptible(harness: Harness, *features: str) -> None:
    harness.catalog.non_preemptible_features = list(features)
    models = harness.ingress.api.directory
    await until(
        lambda: models.list_models()[0].non_preemptible_features == set(features), "the model list is refreshed"
    )


async def test_only_an_answer_with_a_listed_feature_is_non_preemptible(folder: Path) -> None:
    async def is_preemptible(**fields: object) -> bool:
        assert (await harness.chat(max_tokens=20, **fields)).json()["usage"]["completion_tokens"] == 20
        return not harness.router.calls[-1].submit.request.non_preemptible

    async with running(folder, generates(TOKENS)) as harness:
        await list_as_non_preemptible(harness, "grammar", "penalties")
        assert await is_preemptible(temperature=1, seed=1, min_tokens=9, repetition_penalty=1.5)
        assert not await is_preemptible(response_format={"type": "json_object"})
        assert await is_preemptible(tools=[{"function": {"name": "f", "strict": True}}])
        assert harness.router.calls[-1].submit.request.sampling.grammar
        assert not await is_preemptible(presence_penalty=0.5) and not await is_preemptible(frequency_penalty=-0.5)
        await list_as_non_preemptible(harness, "seed")
        assert await is_preemptible(temperature=1) and await is_preemptible(temperature=0, seed=1)
        assert not await is_preemptible(temperature=1, seed=1)


async def test_each_token_renews_the_deadline(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def reschedule(timeout: asyncio.Timeout, when: float | None) -> None:
        if when is not None and 4_000 < when - asyncio.get_running_loop().time() < 5_001:
            deadlines.append(when)
        original(timeout, when)

    deadlines: list[float] = []
    original = asyncio.Timeout.reschedule
    monkeypatch.setattr(asyncio.Timeout, "reschedule", reschedule)
    monkeypatch.setattr(router_client, "_DEADLINE_SLACK_S", 0)
    async with running(folder, generates(TOKENS), request_deadline_s=5_000) as harness:
        await harness.chat(max_tokens=20)
        # The deadline is set once for the slice, and once for each token.
        assert len(deadlines) == 1 + 20 and harness.router.calls[0].submit.request.deadline_ms == 5_000_000


async def test_an_answer_that_a_router_ends_early_has_reached_its_length(folder: Path) -> None:
    async with running(folder, generates(TOKENS[:3])) as harness:
        answer = (await harness.chat(max_tokens=20)).json()
        assert (answer["usage"]["completion_tokens"], answer["choices"][0]["finish_reason"]) == (3, "length")
        assert len(harness.router.calls) == 1


def test_only_moves_and_failures_count_as_attempts() -> None:
    progress = Progress(GenerationRequest(max_new_tokens=20), TokenIds())
    progress.limit_slice(tokens=2)

    def submit(worker: str, *, tokens: int) -> None:
        """Run one submission of a slice of two tokens. A router that delivers fewer is lost."""
        sent = progress.submission().submit
        report = AttemptReport(attempt=sent.last_attempt + 1, worker=worker, resumed_at=sent.delivered)
        progress.add(TokensDelivery(index=sent.delivered, tokens=[7] * tokens, started=[report]))
        if progress.slice_finished:
            progress.next_slice()
            progress.limit_slice(tokens=2)
        else:
            progress.router_lost()

    submit("a", tokens=2)  # Attempt 1.
    submit("a", tokens=2)
    submit("a", tokens=1)  # The third slice loses its router.
    submit("a", tokens=1)  # Attempt 2, after 5 tokens.
    submit("a", tokens=2)
    submit("b", tokens=2)  # Attempt 3, after 8 tokens.
    assert [(report.attempt, report.resumed_at) for report in progress.attempts] == [(1, 0), (2, 5), (3, 8)]
    assert progress.submission().submit.last_attempt == 5  # The routers have used one number for each slice.


def test_logprobs_are_passed_on_once_across_a_failover() -> None:
    progress = Progress(GenerationRequest(max_new_tokens=9), TokenIds())
    entries = [TokenLogprobs(logprob=-1), TokenLogprobs(logprob=-2)]
    _, first = progress.add(TokensDelivery(tokens=[7], logprobs=entries[:1]))
    progress.router_lost()
    _, second = progress.add(TokensDelivery(tokens=[7, 8], logprobs=entries))
    assert [*first, *second] == entries
