"""A request that waits for another's prefill reuses it, or stops waiting if a sliding window has passed it."""

from __future__ import annotations

from segue_worker.paging.sequence import UNMAPPED
from tests.services.worker.paging.fake_engine import FakeEngine, ids
from tests.simulator.checks.pool_integrity import check_integrity


def test_a_leader_keeps_its_window_until_its_follower_has_started() -> None:
    engine = FakeEngine(windows=(0, 64), step_tokens=2_048)
    leader = engine.reserve(ids(400) + ids(1_000, first=10_000), max_new_tokens=100)
    follower = engine.reserve(ids(400) + ids(20, first=20_000))
    prefix = engine.pool.follow_leader(follower.assignment)
    assert prefix is not None

    engine.run_until(leader, 1_400)
    engine.settle_all()  # Pending checkpoints keep the pages that have left the window.
    engine.run_until(leader, 1_420)
    engine.begin(follower)
    assert follower.end == 400

    engine.run_until(follower, 420)
    engine.run_until(leader, 1_421)
    assert leader.pages.tables["w64"][512 // 16] == UNMAPPED
    check_integrity(engine.pool)


def test_a_follower_is_released_when_the_leader_recycles_the_window_of_their_prefix() -> None:
    engine = FakeEngine(windows=(0, 64))
    leader = engine.reserve(ids(400) + ids(2_000, first=10_000), max_new_tokens=100)
    follower = engine.reserve(ids(400) + ids(20, first=20_000))
    prefix = engine.pool.follow_leader(follower.assignment)
    assert prefix is not None and not engine.pool.followers_to_recheck({follower.assignment: prefix})

    engine.run_until(leader, 2_400)

    assert not engine.pool.is_cached(prefix.hash)
    assert engine.pool.followers_to_recheck({follower.assignment: prefix}) == [follower.assignment]
    assert engine.pool.follow_leader(follower.assignment) is None
