"""Generated traces have the statistics of the recorded traffic that they stand in for."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from statistics import fmean, median

import pytest

from benchmarks.support.traces.generator import AGENT, CHAT, WORKLOADS, Workload, generate_trace
from benchmarks.support.traces.replay import reusable_tokens
from benchmarks.support.traces.trace_file import BLOCK_TOKENS, TraceRequest

each_workload = pytest.mark.parametrize("workload", WORKLOADS.values(), ids=WORKLOADS.keys())


def one_conversation(workload: Workload) -> Sequence[TraceRequest]:
    return generate_trace(replace(workload, clients=1, mean_turns=1e9, max_input_tokens=10**9), 1_000)


@pytest.mark.parametrize(("workload", "hit_rate", "tolerance"), [(CHAT, 0.64, 0.03), (AGENT, 0.96, 0.01)])
@pytest.mark.parametrize("seed", range(3))
def test_hit_rate_with_an_unbounded_cache(workload: Workload, hit_rate: float, tolerance: float, seed: int) -> None:
    requests = generate_trace(workload, seed=seed)
    reused_blocks = sum(reusable_tokens(requests)) / BLOCK_TOKENS
    assert reused_blocks / sum(len(request.blocks) for request in requests) == pytest.approx(hit_rate, abs=tolerance)


@pytest.mark.parametrize(("workload", "input_tokens", "output_tokens"), [(CHAT, 11_600, 69), (AGENT, 105_000, 216)])
@pytest.mark.parametrize("seed", range(3))
def test_median_lengths(workload: Workload, input_tokens: int, output_tokens: int, seed: int) -> None:
    requests = generate_trace(workload, seed=seed)
    assert median(request.input_tokens for request in requests) == pytest.approx(input_tokens, rel=0.1)
    assert median(request.output_tokens for request in requests) == pytest.approx(output_tokens, rel=0.1)


@pytest.mark.parametrize(("workload", "shared_blocks"), [(CHAT, 1), (AGENT, 15_000 // BLOCK_TOKENS)])
def test_all_requests_share_the_system_prompt_and_no_more(workload: Workload, shared_blocks: int) -> None:
    requests = generate_trace(workload)
    assert len({request.blocks[:shared_blocks] for request in requests}) == 1
    assert len({request.blocks[shared_blocks] for request in requests}) >= workload.clients


def test_an_agents_steps_add_few_tokens_and_sometimes_pause_for_minutes() -> None:
    steps = list(pairwise(one_conversation(AGENT)))
    pauses_s = [(after.arrival_ms - before.arrival_ms) / 1_000 for before, after in steps]
    assert median(after.input_tokens - before.input_tokens for before, after in steps) == pytest.approx(705, rel=0.1)
    assert median(pauses_s) == pytest.approx(10, rel=0.2)
    assert fmean(pause_s > 300 for pause_s in pauses_s) == pytest.approx(0.07, abs=0.02)


@each_workload
def test_requests_are_in_order_and_an_equal_block_id_means_an_equal_prefix(workload: Workload) -> None:
    requests = generate_trace(workload, 300)
    assert len(requests) == 300 and requests == sorted(requests, key=lambda request: request.arrival_ms)
    contents: dict[int, tuple[int | None, int]] = {}  # block id -> (previous block, end position)
    for request in requests:
        assert len(request.blocks) == -(-request.input_tokens // BLOCK_TOKENS)
        for position, (previous, block) in enumerate(pairwise((None, *request.blocks)), 1):
            content = (previous, min(position * BLOCK_TOKENS, request.input_tokens))
            assert block is not None and contents.setdefault(block, content) == content


@each_workload
def test_the_seed_determines_the_trace_whatever_its_length(workload: Workload) -> None:
    assert generate_trace(workload, 50, seed=1) == generate_trace(workload, 200, seed=1)[:50]
    assert generate_trace(workload, 50, seed=1) != generate_trace(workload, 50, seed=2)
