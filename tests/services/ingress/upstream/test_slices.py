"""Long outputs run in slices, which clients do not notice."""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest

from segue.contracts.v1.common_pb2 import GenerationRequest, PromptLogprobs, TokenLogprobs
from segue.contracts.v1.router_pb2 import AttemptReport, TokensDelivery
from segue_ingress.upstream.progress import Progress
from tests.services.ingress.support.fakes import RouterCall, generates
from tests.services.ingress.support.harness import running
from tests.services.ingress.support.models import byte_level

TOKENS = byte_level(()).encode("the quick brown fox jumps over the lazy dog", add_special_tokens=False).ids


async def test_slices_look_like_one_attempt(folder: Path) -> None:
    async with running(folder, generates(TOKENS), output_slice_tokens=8) as harness:
        answer = (await harness.chat(max_tokens=20)).json()
        requests = [call.submit.request for call in harness.router.calls]
        assert [(sent.max_new_tokens, sent.preferred_worker) for sent in requests] == [(8, ""), (8, "w2"), (4, "w2")]
        assert answer["usage"]["completion_tokens"] == 20
        assert answer["segue"]["routers"] == len(answer["segue"]["attempt_details"]) == 1
        assert harness.metric("upstream_resubmissions_total") == 0
        await harness.wait_idle()
        assert not any(call.cancelled.is_set() for call in harness.router.calls)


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
    progress = Progress(GenerationRequest(max_new_tokens=20), 2)
    for worker, tokens in (("a", 2), ("a", 2), ("a", 1), ("a", 1), ("a", 2), ("b", 2)):
        sent = progress.submission(1)
        report = AttemptReport(attempt=sent.last_attempt + 1, worker=worker, resumed_at=sent.delivered)
        progress.add_delivery(TokensDelivery(index=sent.delivered, tokens=[7] * tokens, started=[report]))
        if not progress.next_slice():
            progress.router_lost()
    assert [(report.attempt, report.resumed_at) for report in progress.attempts] == [(1, 0), (2, 5), (3, 8)]
    assert progress.submission(1).last_attempt == 5


def test_logprobs_are_passed_on_once_across_a_failover() -> None:
    progress = Progress(GenerationRequest(max_new_tokens=9), 9)
    entries = [TokenLogprobs(logprob=-1), TokenLogprobs(logprob=-2)]
    scores = PromptLogprobs(logprobs=[-3, -4], top_ids=[1, 2, 3, 4], top_logprobs=[-5, -6, -7, -8])
    first = progress.add_delivery(TokensDelivery(tokens=[7], logprobs=entries[:1], prompt_logprobs=scores))
    progress.router_lost()
    second = progress.add_delivery(TokensDelivery(tokens=[7, 8], logprobs=entries, prompt_logprobs=scores))
    assert [*first.logprobs, *second.logprobs] == entries and not second.prompt_logprobs
    assert first.prompt_logprobs[1:] == [TokenLogprobs(logprob=-4, top_ids=[3, 4], top_logprobs=[-7, -8])]
