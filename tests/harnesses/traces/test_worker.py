"""The simulated worker's timings, computed by hand: 0.15 ms per prompt token, 2,048 tokens and 12 ms per step."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from benchmarks.support.traces.cache import ClusterStorage, TieredCache
from benchmarks.support.traces.costs import DEFAULT_COSTS, TierSet
from benchmarks.support.traces.trace_file import TraceRequest
from benchmarks.support.traces.worker import Job, Worker


def make_job(tokens: int, output: int = 1, at_ms: float = 0.0, first_block: int = 0) -> Job:
    blocks = tuple(range(first_block, first_block + math.ceil(tokens / 512)))
    return Job(first_block, TraceRequest(at_ms, tokens, output, blocks))


def run(*jobs: Job, tiers: TierSet = TierSet.LOCAL, storage: ClusterStorage | None = None) -> None:
    worker = Worker(DEFAULT_COSTS, tiers, storage or ClusterStorage())
    for job in jobs:
        while worker.next_step_ms < job.request.arrival_ms:
            worker.step(worker.next_step_ms)
        worker.submit(job, job.request.arrival_ms)
    while worker.next_step_ms < math.inf:
        worker.step(worker.next_step_ms)


def test_a_single_job_is_prefilled_and_then_decoded() -> None:
    job = make_job(5_000, output=10, at_ms=100)
    run(job)
    assert (job.prefilled_ms, job.first_token_ms, job.finished_ms) == pytest.approx((850, 862, 970))


def test_a_decoding_job_slows_a_prefill() -> None:
    job = make_job(4_096, at_ms=1_000, first_block=100)
    run(make_job(512, output=1_000), job)
    # The running step ends at 76.8 + 77 * 12 ms. Two steps of 307.2 + 12 ms follow.
    assert job.started_ms == pytest.approx(1_000.8)
    assert job.first_token_ms == pytest.approx(1_000.8 + 2 * 319.2 + 12)


def test_two_prompts_share_a_steps_token_budget() -> None:
    first = make_job(1_024)
    second = make_job(2_048, first_block=100)
    run(first, second)
    assert (second.started_ms, first.prefilled_ms) == pytest.approx((153.6, 307.2))
    assert first.first_token_ms == second.prefilled_ms == pytest.approx(307.2 + 12 + 153.6)


def test_a_job_waits_while_the_batch_is_full() -> None:
    jobs = [make_job(2_048, output=100, first_block=100 * index) for index in range(DEFAULT_COSTS.lanes + 1)]
    run(*jobs)
    assert jobs[-1].started_ms == pytest.approx(jobs[0].finished_ms)


def test_a_repeated_prompt_hits_the_device_cache() -> None:
    job = make_job(5_120, at_ms=5_000)
    run(make_job(5_120), job)
    assert job.hits == {"device": 5_119} and job.first_token_ms == pytest.approx(5_000 + 0.15 + 12)


def test_a_job_shares_the_prefix_of_a_running_prefill() -> None:
    leader = make_job(5_120)
    follower = replace(make_job(5_632, at_ms=100), index=1)
    run(leader, follower)
    assert follower.computed_tokens == 512 and follower.prefilled_ms == pytest.approx(5_632 * 0.15)


def test_a_waiting_job_keeps_the_pages_that_it_matched() -> None:
    evicting = make_job(DEFAULT_COSTS.device_blocks * 512, at_ms=1_000, first_block=100)
    job = make_job(5_632, at_ms=2_000)
    run(make_job(5_120), evicting, job)
    assert job.computed_tokens == 512


@pytest.mark.parametrize(
    ("tiers", "source", "tokens", "load_ms"),
    [
        (TierSet.LOCAL, "peer", 0, 0.0),
        (TierSet.PEER, "peer", 10_239, 10_239 * 0.09 + 2.5),
        (TierSet.OBJECT, "object", 10_239, 10_239 * 0.08 + 60),
    ],
)
def test_remote_blocks_are_loaded_if_the_tier_set_allows(
    tiers: TierSet, source: str, tokens: int, load_ms: float
) -> None:
    job = make_job(10_240)
    storage = ClusterStorage([TieredCache(DEFAULT_COSTS)])
    if source == "peer":
        storage.caches[0].ssd.touch(job.request.blocks)
    else:
        storage.uploaded_ms = dict.fromkeys(job.request.blocks, 0.0)
    run(job, tiers=tiers, storage=storage)
    assert job.hits[source] == tokens
    assert job.prefilled_ms == pytest.approx(load_ms + tokens * 0.01 + (10_240 - tokens) * 0.15)


def test_blocks_reach_the_object_store_after_the_upload_delay() -> None:
    storage = ClusterStorage()
    run(make_job(1_024), tiers=TierSet.OBJECT, storage=storage)
    assert storage.uploaded_ms == pytest.approx({0: 5_153.6, 1: 5_153.6})
