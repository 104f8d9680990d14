"""Calibration: smoothing of reports, the prefill correction, equal workers, and fixed overhead."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace

import pytest

from segue.protocol.messages import AssignmentId, Candidate, Load, PrefillCost, Tier, TierCost, Timings
from segue_router.routing import calibration
from segue_router.routing.calibration import CostModel, OverheadEstimator, snap_to_median
from segue_router.routing.feedback import AttemptMeasured, LoadAssumed, LoadReleased
from segue_router.routing.fleet import Fleet
from tests.services.router.routing.support import MODEL, best_of, fleet_of, heartbeat, make_request, observe, plan_for

# It predicts a prefill of 4 ms, and `train` adds a first step of 5 ms. Any time beyond those is overhead.
HIT = Candidate("w", epoch=1, fingerprint="f", tier=Tier.GPU, compute_tokens=40, prefill_ms_per_token=0.1)


def complete(fleet: Fleet, candidate: Candidate, timings: Timings) -> None:
    assignment = AssignmentId("measured", attempt=1)
    fleet.account(LoadAssumed(assignment, candidate), now_ms=0)
    fleet.account(AttemptMeasured(assignment, candidate, timings), now_ms=0)
    fleet.account(LoadReleased(assignment), now_ms=0)


def train(estimator: OverheadEstimator, candidate: Candidate, timings: Timings, samples: int = 20) -> float:
    """Feed identical samples with a predicted first step of 5 ms, and return the overhead of the candidate's tier."""
    for _ in range(samples):
        estimator.learn(candidate, timings, first_step_ms=5.0)
    return estimator.overhead_ms("f", candidate.tier)


def test_reports_are_averaged_until_their_buckets_change() -> None:
    costs = CostModel()
    assert costs.prefill_ms_per_token(1) == calibration.DEFAULT_PREFILL_MS_PER_TOKEN
    for value in (1.0, 2.0):
        prefill = (PrefillCost(up_to_tokens=512, ms_per_token=value), PrefillCost(up_to_tokens=4_096, ms_per_token=3.0))
        costs.update(heartbeat("w", prefill=prefill, tiers=(TierCost(Tier.RAM, value, 100 / value),)))
    assert [costs.prefill_ms_per_token(length) for length in (1, 512, 513, 4_096)] == [1.5, 1.5, 3.0, 3.0]
    assert 5.0 < costs.prefill_ms_per_token(100_000) < 6.0, "attention makes a longer prompt cost more per token"
    assert costs.transfer_ms(Tier.RAM, 1_000) == pytest.approx(1.5 + 15)
    costs.update(heartbeat("w", prefill=(PrefillCost(up_to_tokens=9, ms_per_token=5.0),)))
    assert costs.prefill_ms_per_token(1) == 5.0


# The worker reports 1 ms per token, and the correction stays between 0.6 and 1.6.
@pytest.mark.parametrize(
    ("true_rate", "queue_ms", "learned"), [(1.3, 0, 1.3), (50, 0, 1.6), (0.1, 0, 0.6), (1.3, 6_000, 1.0)]
)
def test_a_persistent_error_is_learned_within_bounds_and_not_in_overload(
    true_rate: float, queue_ms: float, learned: float
) -> None:
    fleet = fleet_of(heartbeat("w", load=Load(queue_ms)))
    for _ in range(100):
        best = best_of(plan_for(fleet, make_request(length=500)))
        complete(fleet, best, Timings(prefill_ms=500 * true_rate))
    assert best.prefill_ms_per_token == pytest.approx(learned, rel=0.01)


def test_a_worker_may_report_zero_costs() -> None:
    fleet = fleet_of(heartbeat("w", prefill=(PrefillCost(up_to_tokens=8_192, ms_per_token=0.0),)))
    complete(fleet, best_of(plan_for(fleet, make_request(length=500))), Timings(prefill_ms=600))
    assert fleet.views()["w"].costs.prefill_correction == 1.0


def test_only_rates_near_the_median_are_snapped() -> None:
    assert snap_to_median([0.8, 0.95, 1.0, 1.05, 1.25], tolerance=0.1) == [0.8, 1.0, 1.0, 1.0, 1.25]
    assert snap_to_median([1.0, 1.0, 2.0, 2.0], tolerance=0.1) == [1.0, 1.0, 2.0, 2.0]


def test_equal_workers_share_new_prompts_despite_wrong_reports_and_a_slow_one_gets_none() -> None:
    rng = random.Random(1)
    fleet = Fleet()
    for worker in ["slow", *(f"w{index}" for index in range(39))]:
        reported = 0.15 * rng.uniform(0.7, 1.3)
        actual = 0.15 * (1.5 if worker == "slow" else 1.0)
        observe(fleet, heartbeat(worker, prefill=(PrefillCost(up_to_tokens=8_192, ms_per_token=reported),)))
        for _ in range(40):
            tokens = rng.randint(500, 12_000)
            candidate = Candidate(
                worker, epoch=1, fingerprint="f", tier=Tier.NONE, compute_tokens=tokens, prefill_ms_per_token=reported
            )
            complete(fleet, candidate, Timings(prefill_ms=tokens * actual * rng.uniform(0.85, 1.25)))
    wins = Counter(
        best_of(plan_for(fleet, make_request(length=7_000, first_token=index))).worker for index in range(80)
    )
    assert "slow" not in wins
    assert len(wins) > 28 and max(wins.values()) <= 8  # A uniform random choice reaches about 34 workers.


def test_overhead_makes_predictions_converge_despite_outliers() -> None:
    fleet = fleet_of(heartbeat("w"))
    for index in range(60):
        best = best_of(plan_for(fleet, make_request(length=10)))
        complete(fleet, best, Timings(queue_ms=2, prefill_ms=10, first_token_ms=27 if index % 10 else 500))
    assert best.ttft_ms == pytest.approx(2 + 10 + 27)


def test_overhead_needs_three_samples_and_is_kept_per_model() -> None:
    estimator = OverheadEstimator()
    assert [train(estimator, HIT, Timings(prefill_ms=4, first_token_ms=25), samples=1) for _ in range(3)] == [0, 0, 20]
    assert estimator.overhead_ms("other", Tier.GPU) == 0


def test_overhead_is_bounded_and_ignores_a_mispredicted_queue() -> None:
    assert train(OverheadEstimator(), HIT, Timings(prefill_ms=4, first_token_ms=9_000)) == calibration.MAX_OVERHEAD_MS
    long_queue = Timings(queue_ms=900, prefill_ms=4, first_token_ms=11)
    assert train(OverheadEstimator(), replace(HIT, queue_ms=50), long_queue) == 11 - 5


def test_a_negative_overhead_leaves_part_of_the_first_step() -> None:
    fleet = fleet_of(heartbeat("w"))
    train(
        fleet.overhead,
        replace(HIT, fingerprint=MODEL.fingerprint, compute_tokens=900),
        Timings(prefill_ms=1, first_token_ms=5),
    )
    assert best_of(plan_for(fleet, make_request(length=10))).first_token_ms == 2.0  # A tenth of the step of 20 ms.


def test_a_restore_never_has_less_overhead_than_a_gpu_hit() -> None:
    estimator = OverheadEstimator()
    restore = replace(HIT, tier=Tier.RAM, load_ms=2.0)
    # No restore time was measured, so these samples count as GPU hits.
    assert (
        train(estimator, restore, Timings(prefill_ms=4, first_token_ms=9)) == estimator.overhead_ms("f", Tier.GPU) == 4
    )
    # The restore takes 10 ms longer than predicted, and the first token 4 ms.
    assert train(estimator, restore, Timings(restore_ms=12, prefill_ms=4, first_token_ms=9)) == 14
    # A restore that is faster than predicted still has the overhead of a GPU hit.
    assert train(estimator, restore, Timings(restore_ms=0.1, prefill_ms=4, first_token_ms=5)) == 4


def test_the_overhead_of_an_unused_tier_expires() -> None:
    estimator = OverheadEstimator()
    restore = replace(HIT, tier=Tier.SSD, load_ms=2.0)
    assert train(estimator, restore, Timings(restore_ms=82, prefill_ms=4, first_token_ms=5)) == 82 - restore.load_ms
    # The samples expire after 256 newer ones of the same model. Those of another model do not count.
    train(estimator, replace(HIT, fingerprint="other"), Timings(prefill_ms=4, first_token_ms=9), samples=300)
    train(estimator, HIT, Timings(prefill_ms=4, first_token_ms=9), samples=200)
    assert estimator.overhead_ms("f", Tier.SSD) == 80
    train(estimator, HIT, Timings(prefill_ms=4, first_token_ms=9), samples=100)
    assert estimator.overhead_ms("f", Tier.SSD) == estimator.overhead_ms("f", Tier.GPU) == 4


def test_the_overhead_of_a_retired_model_is_forgotten_after_many_rollouts() -> None:
    estimator = OverheadEstimator()
    timings = Timings(prefill_ms=4, first_token_ms=9)
    train(estimator, HIT, timings)
    train(estimator, replace(HIT, fingerprint="retired"), timings)
    assert estimator.overhead_ms("retired", Tier.GPU) == 4
    for rollout in range(1_000):
        train(estimator, replace(HIT, fingerprint=str(rollout)), timings, samples=1)
        assert train(estimator, HIT, timings, samples=1) == 4
    assert estimator.overhead_ms("retired", Tier.GPU) == 0
