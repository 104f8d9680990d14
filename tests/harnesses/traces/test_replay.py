"""Whole replays: conservation of tokens, load scaling, determinism, and Segue against the baselines."""

from __future__ import annotations

import hashlib
from collections import Counter
from dataclasses import replace
from functools import cache

import pytest

from benchmarks.support.traces.cluster import ReplayConfig
from benchmarks.support.traces.costs import DEFAULT_COSTS, ReportError, TierSet
from benchmarks.support.traces.generator import AGENT, CHAT, generate_trace
from benchmarks.support.traces.replay import PolicyName, replay, scale_to_load, summarize
from benchmarks.support.traces.trace_file import BLOCK_TOKENS, TraceRequest, scale_time
from segue_worker.paging import advertised
from tests.support.hash_seeds import outputs_with_hash_seeds

pytestmark = pytest.mark.slow


@cache
def trace(limit: int, load: float = 0.6, tiers: TierSet = TierSet.LOCAL) -> list[TraceRequest]:
    return scale_to_load(generate_trace(CHAT, limit), load, tiers, 8)


def replay_digest(seed: int) -> str:
    configs = [ReplayConfig(policy, TierSet.OBJECT, ReportError.REDRAWN, seed) for policy in ("segue", "weighted")]
    return hashlib.sha256(repr([replay(trace(60), config).finished for config in configs]).encode()).hexdigest()


@pytest.mark.parametrize("policy", PolicyName)
@pytest.mark.parametrize("tiers", [TierSet.LOCAL, TierSet.OBJECT])
def test_every_prompt_token_is_either_cached_or_computed(policy: PolicyName, tiers: TierSet) -> None:
    costs = replace(DEFAULT_COSTS, device_blocks=20, ram_blocks=40, ssd_blocks=80)
    results = replay(trace(80), ReplayConfig(policy, tiers, ReportError.REDRAWN, 1, costs=costs)).finished
    assert sorted(result.job.index for result in results) == list(range(80))
    for result in results:
        assert result.ttft_ms >= costs.decode_step_ms + 2 * costs.network_ms
        assert result.job.hits.total() + result.job.computed_tokens == result.job.request.input_tokens
        assert tiers is TierSet.OBJECT or set(result.job.hits) <= {"device", "ram", "ssd"}


def test_a_repeated_prompt_may_be_shorter_than_a_block() -> None:
    requests = [TraceRequest(arrival_ms, 100, 1, (7,)) for arrival_ms in (0.0, 5_000.0)]
    assert len(replay(requests, ReplayConfig("segue", TierSet.LOCAL, ReportError.NONE, 0)).finished) == 2


def test_agents_steps_rarely_compute_a_prefix_again() -> None:
    requests = scale_to_load(generate_trace(AGENT, 100), 0.3, TierSet.OBJECT, 8)
    summary = summarize(replay(requests, ReplayConfig("segue", TierSet.OBJECT, ReportError.REDRAWN, 0)))
    assert summary.recomputed_tokens < 0.02 * sum(request.input_tokens for request in requests)


def test_overloaded_workers_do_not_recompute_each_others_histories() -> None:
    requests = scale_time(generate_trace(AGENT, 70), 0.5)
    results = replay(requests, ReplayConfig("segue", TierSet.LOCAL, ReportError.NONE, 0)).finished
    # The first prompt starts a burst, so several workers may compute it. It has the system prompt and one history.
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
    assert len({result.worker for result in replay(requests, config).finished}) == 1
    monkeypatch.setattr(advertised, "MAX_CHUNKS", 0)
    assert len({result.worker for result in replay(requests, config).finished}) > 1


def test_a_trace_is_scaled_to_the_requested_load() -> None:
    requests = trace(300, load=0.5)
    results = replay(requests, ReplayConfig("round-robin", TierSet.LOCAL, ReportError.NONE, 0)).finished
    capacity_ms = 8 * (requests[-1].arrival_ms - requests[0].arrival_ms)
    assert sum(result.work_ms for result in results) / capacity_ms == pytest.approx(0.5, rel=0.02)


def test_a_replay_depends_on_its_seed_but_not_on_pythons_hash_seed() -> None:
    code = "from tests.harnesses.traces.test_replay import replay_digest; print(replay_digest(3))"
    assert outputs_with_hash_seeds(code, ("0", "77")) == {replay_digest(3)} != {replay_digest(4)}


def test_segue_is_at_least_as_fast_as_every_baseline() -> None:
    summaries = {
        policy: summarize(replay(trace(1_000), ReplayConfig(policy, TierSet.LOCAL, ReportError.REDRAWN, 0)))
        for policy in PolicyName
    }
    segue = summaries.pop(PolicyName.SEGUE)
    assert segue.mean <= 1.02 * min(summary.mean for summary in summaries.values())
    assert segue.p99 <= 1.05 * min(summary.p99 for summary in summaries.values())
    assert segue.max_over_mean_busy <= 1.2
