"""How measured step times become cost estimates and queue time predictions."""

from __future__ import annotations

import itertools
import random
from types import SimpleNamespace

import pytest

from segue_worker.engines.costs import Backlog, Estimate, StepCosts
from segue_worker.engines.warm_up import has_converged, measure_steps

STEP_TOKENS = 512


@pytest.fixture
def costs() -> StepCosts:
    return StepCosts(STEP_TOKENS)


@pytest.mark.parametrize(
    ("measured", "predicted", "tolerance"),
    [
        ([12, 200, 17, 250, 90, 30], [10, 40, 120, 250], 0.05),
        ([700, 1_000, 1_500, 2_000], [700, 1_000, 1_500, 2_000], 0.08),
    ],
    ids=["short", "long"],
)
def test_prefill_plus_one_decode_step_predicts_the_first_token(
    costs: StepCosts, measured: list[int], predicted: list[int], tolerance: float
) -> None:
    step_ms = 8.0
    token_ms = 0.1
    costs.record(step_ms, decodes=1)
    for length in measured * 20:
        for start in range(0, length, STEP_TOKENS):
            end = min(start + STEP_TOKENS, length)
            ms = step_ms + token_ms * (end - start)
            costs.record(ms, prefill_tokens=end - start, context=end, first_token=end == length)
    for length in predicted:
        actual_ms = -(-length // STEP_TOKENS) * step_ms + token_ms * length
        assert costs.prefill_ms(0, length) + costs.decode_ms(1) == pytest.approx(actual_ms, rel=tolerance)


def test_a_prompt_is_not_charged_for_the_decode_beside_it(costs: StepCosts) -> None:
    costs.record(60.0, decodes=1)
    costs.record(60.0 + 2.0 * 48, decodes=1, prefill_tokens=48, context=2_000)
    ten_such_steps = Backlog(decoding=1, waiting=[range(480)], prefill_budget=48)
    assert costs.backlog_ms(ten_such_steps) == pytest.approx(10 * (60 + 2.0 * 48))


def test_small_steps_move_the_estimate_less_than_large_ones(costs: StepCosts) -> None:
    for _ in range(8):
        costs.record(0.1 * 256, prefill_tokens=256, context=256)
    small = costs.copy()
    large = costs.copy()
    small.record(0.5 * 8, prefill_tokens=8, context=256)
    large.record(0.5 * 256, prefill_tokens=256, context=256)
    assert small.prefill[256].ms < 0.105 < 0.15 < large.prefill[256].ms


def test_an_estimate_ignores_one_outlier_but_follows_a_lasting_change() -> None:
    estimate = Estimate()
    for _ in range(40):
        estimate = estimate.with_average(1.0)
    assert estimate.with_average(50.0).ms < 1.11
    for ms in (5.0, 1.0):
        for _ in range(30):
            estimate = estimate.with_average(ms)
        assert estimate.ms == pytest.approx(ms, rel=0.2)


def test_slow_first_samples_do_not_make_the_worker_look_slow(costs: StepCosts) -> None:
    costs.record(6.4, prefill_tokens=8, context=4_096)
    for ms in (170.0, 160.0, 55.0, 140.0):
        costs.record(ms, prefill_tokens=512, context=4_096)
    assert costs.prefill_ms(0, 512) == pytest.approx(55.0)
    for _ in range(30):
        costs.record(100.0, prefill_tokens=512, context=4_096)
    assert costs.prefill_ms(0, 512) == pytest.approx(100.0, rel=0.05)


def test_warm_up_keeps_the_fastest_sample(costs: StepCosts) -> None:
    costs.warming_up = True
    for ms in (900.0, 40.0, 31.0, 30.0, 90.0) * 3:
        costs.record(ms, prefill_tokens=300, context=300)
        costs.record(ms / 10, decodes=1)
    assert (costs.prefill_ms(0, 300), costs.decode_ms(1)) == pytest.approx((30.0, 3.0))
    costs.warming_up = False
    for _ in range(20):
        costs.record(45.0, prefill_tokens=300, context=300)
    assert costs.prefill_ms(0, 300) == pytest.approx(45.0, rel=0.05)


@pytest.mark.parametrize("slow_runs", [0, 1, 4, 9])
def test_warm_up_continues_while_runs_get_faster(slow_runs: int) -> None:
    rng = random.Random(slow_runs)
    slow = (400.0 * 0.8**number * rng.uniform(0.97, 1.0) for number in range(slow_runs))
    runs = itertools.chain(slow, (30.0 * rng.uniform(1.0, 1.1) for _ in range(12)))
    durations: list[float] = []
    while not has_converged(durations):
        durations.append(next(runs))
    assert min(durations) < 33.0


@pytest.mark.parametrize(
    ("compiles", "run_s", "batch_sizes"),
    [(True, 3.0, [1, 1, 1, 8, 8]), (False, 3.0, [1, 8]), (False, 0.01, [1] * 7 + [8, 8])],
)
async def test_warm_up_repeats_long_runs_only_if_the_engine_compiles(
    monkeypatch: pytest.MonkeyPatch, compiles: bool, run_s: float, batch_sizes: list[int]
) -> None:
    sizes: list[int] = []
    monkeypatch.setattr("segue_worker.engines.warm_up.time", SimpleNamespace(monotonic=lambda: run_s * len(sizes)))

    async def run_batch(size: int, _prompt_tokens: int) -> None:
        sizes.append(size)

    await measure_steps(run_batch, lanes=8, capacity_tokens=8_192, max_context=8_192, compiles=compiles)
    assert sizes == batch_sizes


def test_an_unmeasured_batch_size_uses_the_next_larger_or_the_largest(costs: StepCosts) -> None:
    assert costs.decode_ms(3) == costs.prefill_ms(0, 5) == 0.0
    costs.decode = {1: Estimate(5.0), 4: Estimate(9.0)}
    assert [costs.decode_ms(size) for size in (0, 1, 2, 4, 8)] == [0.0, 5.0, 9.0, 9.0, 9.0]


@pytest.mark.parametrize(
    ("backlog", "expected_ms"),
    [
        # A prompt token takes 0.1 ms. A decode step takes 5 ms for one sequence, and 9 ms for two.
        (Backlog(), 0),
        (Backlog(decoding=2, step_elapsed_ms=3), 9 - 3),
        (Backlog(decoding=2, step_elapsed_ms=20), 0),
        (Backlog(decoding=0, prefilling=[range(300)], step_elapsed_ms=10), 30 + 5 - 10),
        (Backlog(decoding=1, prefilling=[range(300)], step_elapsed_ms=10), 30 + 9 - 10),
        (Backlog(decoding=1, prefilling=[range(1_000)], step_elapsed_ms=10), 100 + 5 - 10),
        (Backlog(decoding=1, prefilling=[range(1_600)], step_elapsed_ms=10), 160 + 5 + 2 * 9 - 10),
        (Backlog(waiting=[range(300), range(400)]), 70),
        (Backlog(decoding=1, waiting=[range(600)], step_elapsed_ms=1), 60 + 5 + 5 - 1),
        (Backlog(decoding=1, waiting=[range(600)], prefill_budget=100), 60 + 6 * 5),
    ],
)
def test_backlog_time_is_prefill_plus_decode_minus_elapsed(backlog: Backlog, expected_ms: float) -> None:
    costs = StepCosts(STEP_TOKENS, decode={1: Estimate(5.0), 2: Estimate(9.0)}, prefill={4_096: Estimate(0.1)})
    assert costs.backlog_ms(backlog) == pytest.approx(expected_ms)


@pytest.mark.parametrize("length", [300, 512, 700, 1_024, 1_300, 2_048])
def test_each_part_of_a_prompt_is_charged_for_its_own_context(costs: StepCosts, length: int) -> None:
    for end in (512, 1_024, 1_536, 2_048) * 20:
        costs.record(512 * end / 10_000, prefill_tokens=512, context=end)
    actual_ms = sum(min(512, length - start) * (start + 512) / 10_000 for start in range(0, length, 512))
    assert costs.prefill_ms(0, length) == pytest.approx(actual_ms, rel=0.15)
    assert costs.prefill_ms(length - 100, length) >= costs.prefill_ms(0, 100)
    advertised_ms = length * next(cost.ms_per_token for cost in costs.prefill_table() if length <= cost.up_to_tokens)
    low, high = (0.9, 1.1) if length in costs.prefill else (0.99, 1.3)
    assert low < advertised_ms / actual_ms < high


def test_cheap_short_prompts_do_not_discount_the_first_step_of_a_long_one(costs: StepCosts) -> None:
    for tokens, end, ms in ((200, 200, 4.0), (512, 512, 32.0), (512, 1_024, 64.0)) * 20:
        costs.record(ms, prefill_tokens=tokens, context=end)
    assert [costs.prefill_ms(0, length) for length in (200, 512, 1_024)] == pytest.approx([4.0, 32.0, 96.0])


@pytest.mark.parametrize(
    ("ms_per_token", "decode_ms", "tokens"),
    [
        pytest.param(0, 0, STEP_TOKENS, id="nothing is measured"),
        pytest.param(0.05, 10, STEP_TOKENS, id="a full step is fast enough"),
        pytest.param(2, 10, (200 - 10) // 2, id="prefill fills the step up to 200 ms"),
        pytest.param(2, 60, (200 - 60) // 2, id="slower decode leaves less"),
        pytest.param(2, 400, 400 // 2, id="prefill may always take as long as decode"),
        pytest.param(50, 60, 48, id="the minimum"),
    ],
)
def test_prefill_beside_decode_is_limited_by_time(
    costs: StepCosts, ms_per_token: float, decode_ms: float, tokens: int
) -> None:
    if ms_per_token:
        costs.record(ms_per_token * STEP_TOKENS, prefill_tokens=STEP_TOKENS, context=STEP_TOKENS)
        costs.record(decode_ms, decodes=1)
    assert costs.prefill_budget(0, decodes=1) == tokens
