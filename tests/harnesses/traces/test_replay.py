"""Whole replays: conservation of tokens, load scaling, determinism, and Segue against the baselines."""

from __future__ import annotations

import hashlib
from collections import Counter
from dataclasses import replace
from functools import cache
from statistics import mean

import pytest

from benchmarks.support.traces.costs import DEFAULT_COSTS, ReportError, TierSet
from benchmarks.support.traces.generator import AGENT, CHAT, LONG_ANSWERS, SHARED_PROMPT, Workload, generate_trace
from benchmarks.support.traces.policies.base import ReplayConfig
from benchmarks.support.traces.replay import POLICIES, SEGUE, Summary, replay, reusable_tokens, scale_to_load, summarize
from benchmarks.support.traces.trace_file import BLOCK_TOKENS, TraceError, TraceRequest, scale_time
from segue_worker.paging import advertised
from tests.support.hash_seeds import outputs_with_hash_seeds

pytestmark = pytest.mark.slow


@cache
def trace(limit: int, load: float = 0.6) -> list[TraceRequest]:
    return scale_to_load(generate_trace(CHAT, limit), load, DEFAULT_COSTS, 8)


def replay_digest(seed: int) -> str:
    configs = [ReplayConfig(policy, TierSet.OBJECT, ReportError.REDRAWN, seed) for policy in ("segue", "weighted")]
    return hashlib.sha256(repr([replay(trace(60), config) for config in configs]).encode()).hexdigest()


@pytest.mark.matrix
@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("tiers", [TierSet.LOCAL, TierSet.OBJECT])
def test_every_prompt_token_is_either_cached_or_computed(policy: str, tiers: TierSet) -> None:
    costs = replace(DEFAULT_COSTS, device_blocks=200, ram_blocks=220, ssd_blocks=240)
    results = replay(trace(80), ReplayConfig(policy, tiers, ReportError.REDRAWN, 1, routers=2, costs=costs))
    assert sorted(result.job.index for result in results) == list(range(80))
    for result in results:
        assert result.ttft_ms >= costs.empty_step_ms
        assert result.job.hits.total() + result.job.computed_tokens == result.job.request.input_tokens
        assert tiers is TierSet.OBJECT or set(result.job.hits) <= {"device", "ram", "ssd"}


def test_a_repeated_prompt_may_be_shorter_than_a_block() -> None:
    requests = [TraceRequest(arrival_ms, 100, 1, (7,)) for arrival_ms in (0.0, 5_000.0)]
    assert len(replay(requests, ReplayConfig("segue", TierSet.LOCAL, ReportError.NONE, 0))) == 2


def test_agents_steps_rarely_compute_a_prefix_again() -> None:
    requests = scale_to_load(generate_trace(AGENT, 100), 0.3, DEFAULT_COSTS, 8)
    recomputed_tokens = sum(result.job.recomputed_tokens for result in replay(requests, ReplayConfig(SEGUE)))
    assert recomputed_tokens < 0.02 * sum(request.input_tokens for request in requests)


def test_overloaded_workers_do_not_recompute_each_others_histories() -> None:
    requests = scale_time(generate_trace(AGENT, 70), 0.5)
    results = replay(requests, ReplayConfig("segue", TierSet.LOCAL, ReportError.NONE, 0))
    # The first prompt has the system prompt, which every worker may compute.
    burst_blocks = set(requests[0].blocks)
    computed = Counter(
        block
        for result in results
        for block in result.job.request.blocks[result.job.hits.total() // BLOCK_TOKENS :]
        if block not in burst_blocks
    )
    assert computed.total() < 1.05 * len(computed)


def test_routing_finds_a_device_prefix_only_if_the_worker_advertises_it(monkeypatch: pytest.MonkeyPatch) -> None:
    config = ReplayConfig("segue", TierSet.LOCAL, ReportError.NONE, 0)
    config = replace(config, costs=replace(DEFAULT_COSTS, ram_blocks=0, ssd_blocks=0))
    requests = [TraceRequest(5_000.0 * turn, 600, 1, (0, turn)) for turn in range(1, 9)]
    assert len({result.worker for result in replay(requests, config)}) == 1
    monkeypatch.setattr(advertised, "MAX_CHUNKS", 0)
    assert len({result.worker for result in replay(requests, config)}) > 1


def test_a_trace_is_scaled_to_the_requested_load() -> None:
    requests = trace(300, load=0.5)
    capacity_ms = 8 * (requests[-1].arrival_ms - requests[0].arrival_ms)
    assert sum(
        map(DEFAULT_COSTS.work_ms, requests, reusable_tokens(requests), strict=True)
    ) / capacity_ms == pytest.approx(0.5)


def test_a_prompt_that_fits_no_worker_is_an_error() -> None:
    with pytest.raises(TraceError, match="512000 tokens fits no worker"):
        replay([TraceRequest(0.0, 512_000, 1, tuple(range(1_000)))], ReplayConfig(SEGUE))


def test_a_replay_depends_on_its_seed_but_not_on_pythons_hash_seed() -> None:
    code = "from tests.harnesses.traces.test_replay import replay_digest; print(replay_digest(3))"
    assert outputs_with_hash_seeds(code, ("0", "77")) == {replay_digest(3)} != {replay_digest(4)}


def segue_and_best_baseline(workload: Workload, load: float, routers: int, seed: int) -> tuple[Summary, Summary]:
    requests = scale_to_load(generate_trace(workload, seed=seed), load, DEFAULT_COSTS, 8)
    summaries = {
        policy: summarize(replay(requests, ReplayConfig(policy, routers=routers)), DEFAULT_COSTS) for policy in POLICIES
    }
    segue = summaries.pop(SEGUE)
    return segue, min(summaries.values(), key=lambda summary: summary.answer_ms)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("workload", "load", "routers"),
    [(CHAT, 0.6, 1), (SHARED_PROMPT, 0.15, 1), (SHARED_PROMPT, 0.6, 2), (LONG_ANSWERS, 0.6, 2)],
)
def test_answers_end_as_soon_as_under_every_baseline(workload: Workload, load: float, routers: int) -> None:
    """Ten answers decide a trace's 99th percentile, so its ratio varies by a tenth between traces. This takes five."""
    pairs = [segue_and_best_baseline(workload, load, routers, seed) for seed in range(5)]
    assert mean(segue.answer_ms / best.answer_ms for segue, best in pairs) <= 1.02
    assert mean(segue.answer_p99_ms / best.answer_p99_ms for segue, best in pairs) <= 1.05
    assert mean(segue.busiest_share for segue, _ in pairs) <= 0.2
