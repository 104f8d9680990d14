"""The simulated worker's timings, computed by hand: 0.15 ms per prompt token, 2,048 tokens and 12 ms per step."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from benchmarks.support.gpu_speed import hardware
from benchmarks.support.traces.cache import ClusterStorage, TieredCache
from benchmarks.support.traces.costs import DEFAULT_COSTS, SHAPES, Costs, TierSet, Transfer
from benchmarks.support.traces.trace_file import TraceRequest
from benchmarks.support.traces.worker import Job, Worker

COSTS = replace(
    DEFAULT_COSTS,
    lanes=16,
    max_num_batched_tokens=2_048,
    empty_step_ms=12.0,
    decode_ms_per_context_token=0.0,
    prefill_ms_per_token=0.15,
    prefill_ms_per_squared_token=0.0,
    restore_ms_per_token=0.01,
    peer=Transfer(per_token_ms=0.09, latency_ms=2.5),
    object_store=Transfer(per_token_ms=0.08, latency_ms=60.0),
)


def make_job(tokens: int, output: int = 1, at_ms: float = 0.0, first_block: int = 0) -> Job:
    blocks = tuple(range(first_block, first_block + math.ceil(tokens / 512)))
    return Job(first_block, TraceRequest(at_ms, tokens, output, blocks))


def run(
    *jobs: Job, tiers: TierSet = TierSet.LOCAL, storage: ClusterStorage | None = None, costs: Costs = COSTS
) -> None:
    worker = Worker(costs, tiers, storage or ClusterStorage())
    for job in jobs:
        while worker.next_step_ms < job.request.arrival_ms:
            worker.step(worker.next_step_ms)
        worker.submit(job, job.request.arrival_ms)
    while worker.next_step_ms < math.inf:
        worker.step(worker.next_step_ms)


def test_a_single_job_is_prefilled_and_then_decoded() -> None:
    job = make_job(5_000, output=10, at_ms=100)
    run(job)
    assert (job.first_token_ms, job.finished_ms) == pytest.approx((850 + 3 * 12, 850 + 12 * 12))


def test_a_decoding_job_slows_a_prefill() -> None:
    job = make_job(4_096, at_ms=1_000, first_block=100)
    run(make_job(512, output=1_000), job)
    # The running step ends at 76.8 + 77 * 12 ms. Two steps of 307.2 + 12 ms follow.
    assert job.started_ms == pytest.approx(1_000.8)
    assert job.first_token_ms == pytest.approx(1_000.8 + 2 * 319.2)


def test_two_prompts_share_a_steps_token_budget() -> None:
    first = make_job(1_024)
    second = make_job(2_048, first_block=100)
    run(first, second)
    assert (second.started_ms, first.first_token_ms) == pytest.approx((153.6, 319.2))
    assert second.first_token_ms == pytest.approx(319.2 + 12 + 153.6)


def test_a_job_waits_while_the_batch_is_full() -> None:
    jobs = [make_job(2_048, output=100, first_block=100 * index) for index in range(COSTS.lanes + 1)]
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
    assert follower.computed_tokens == 512 and follower.first_token_ms == pytest.approx(5_632 * 0.15 + 3 * 12)


def test_a_waiting_job_keeps_the_pages_that_it_matched() -> None:
    evicting = make_job((COSTS.device_blocks - 11) * 512, at_ms=1_000, first_block=100)
    job = make_job(5_632, at_ms=2_000)
    run(make_job(5_120), make_job(5_120, first_block=50), evicting, job)
    assert job.hits == {"device": 5_120}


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
    steps_ms = 12 * math.ceil((10_240 - tokens) / 2_048)
    assert job.first_token_ms == pytest.approx(steps_ms + load_ms + tokens * 0.01 + (10_240 - tokens) * 0.15)


def test_blocks_reach_the_object_store_after_the_upload_delay() -> None:
    storage = ClusterStorage()
    run(make_job(1_024), tiers=TierSet.OBJECT, storage=storage)
    assert storage.uploaded_ms == pytest.approx({0: 5_165.6, 1: 5_165.6})


@pytest.mark.parametrize("name", hardware.SHAPES)
def test_steps_take_as_long_as_in_the_handover_benchmark(name: str) -> None:
    shape = hardware.SHAPES[name]
    jobs = [make_job(4_000, output=11, first_block=100 * index) for index in range(2)]
    run(*jobs, costs=SHAPES[name])
    assert jobs[0].first_token_ms == pytest.approx(1e3 * (shape.decode_s(0) + 2 * shape.prefill_s(range(4_000))))
    assert jobs[0].finished_ms - jobs[0].first_token_ms == pytest.approx(10 * 1e3 * shape.decode_s(8_000))


@pytest.mark.parametrize(("first_block", "waits"), [(100, True), (0, False)])
def test_a_job_waits_for_kv_cache_unless_it_shares_the_running_prompt(first_block: int, waits: bool) -> None:
    running = make_job(5_120, output=100)
    job = replace(make_job(5_632, at_ms=1, first_block=first_block), index=1)
    run(running, job, costs=replace(COSTS, device_blocks=15))
    assert (job.started_ms >= running.finished_ms) is waits


def test_a_workers_loads_from_one_tier_take_turns() -> None:
    jobs = [make_job(10_240, first_block=100 * index) for index in range(2)]
    storage = ClusterStorage(uploaded_ms=dict.fromkeys(range(200), 0.0))
    run(*jobs, tiers=TierSet.OBJECT, storage=storage, costs=replace(COSTS, prefill_ms_per_token=1.0))
    assert jobs[1].loaded_ms == pytest.approx(60 + 2 * 10_239 * 0.08)
