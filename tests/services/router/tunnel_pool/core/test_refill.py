"""Dial backoff, concurrency limits, quarantine and probes."""

from random import Random

from hypothesis import given
from hypothesis import strategies as st

from segue_router.tunnel_pool.core.policy import PoolPolicy
from segue_router.tunnel_pool.core.probes import Probes
from segue_router.tunnel_pool.core.refill import DialRequest, Refill, redial_delay_s
from tests.services.router.tunnel_pool.support.simulation import endpoint

POLICY = PoolPolicy()


class MaxRandom(Random):
    """Always returns the upper bound."""

    def uniform(self, a: float, b: float) -> float:
        return max(a, b)


@given(st.integers(1, 60), st.booleans(), st.integers(0, 1000))
def test_redial_delay_grows_to_its_maximum(failures: int, outage: bool, seed: int) -> None:
    delay = redial_delay_s(failures, outage, Random(seed))
    # The first 16 retries are fast. Then the delay doubles from 0.5 s, up to a maximum that is lower in outage mode.
    ceiling = 0.2 if failures <= 16 else min(2.0 if outage else 30.0, 0.5 * 2 ** (failures - 17))
    assert 0 <= delay <= ceiling
    assert redial_delay_s(failures, outage, MaxRandom(seed)) == ceiling


def test_concurrent_dials_are_limited_per_cell_and_failing_endpoint() -> None:
    refill = Refill()
    requests = [DialRequest(endpoint(index), generation=1) for index in range(5) for _ in range(2)]
    chosen, _ = refill.select_allowed(requests, now=0.0)
    assert len(chosen) == 8  # The limit for one cell.
    other = [DialRequest(endpoint(9, "B"), generation=1)] * 2
    assert len(refill.select_allowed([*requests, *other], now=0.0).requests) == 10
    refill.record_failed_dial(endpoint(9).key, POLICY, outage=False, rng=Random(1), now=0.0)
    chosen, wake_at = refill.select_allowed(other, now=0.0)
    assert not chosen
    assert wake_at is not None
    assert len(refill.select_allowed(other, wake_at).requests) == 1


def test_failures_and_flaps_quarantine_except_in_outage_mode() -> None:
    key = endpoint(0).key
    rng = Random(1)
    refill = Refill()
    # The 24th failure starts a quarantine of 25 s.
    quarantined = [refill.record_failed_dial(key, POLICY, outage=False, rng=rng, now=0.0) for _ in range(24)]
    assert quarantined == [False] * 23 + [True]
    assert refill.quarantined(key, now=24.9)
    assert not refill.quarantined(key, now=25.0)
    refill.reset(key)
    assert not refill.quarantined(key, now=1.0)
    outage = Refill()
    assert not any(outage.record_failed_dial(key, POLICY, outage=True, rng=rng, now=0.0) for _ in range(60))
    assert outage.blocked_until(key, outage=False) <= 2.0
    flapping = Refill()
    assert not flapping.record_lost_writer(key, opened_at=0.0, policy=POLICY, outage=False, rng=rng, now=10.0)
    # Tunnels that break together are one flap.
    assert not flapping.record_lost_writer(key, opened_at=0.0, policy=POLICY, outage=False, rng=rng, now=10.0)
    assert flapping.record_lost_writer(key, opened_at=10.0, policy=POLICY, outage=False, rng=rng, now=20.0)
    steady = Refill()
    steady.record_lost_writer(key, opened_at=0.0, policy=POLICY, outage=False, rng=rng, now=10.0)
    steady.record_lost_writer(key, opened_at=10.0, policy=POLICY, outage=False, rng=rng, now=40.0)
    assert not steady.record_lost_writer(key, opened_at=40.0, policy=POLICY, outage=False, rng=rng, now=50.0)


def test_probes_come_at_their_interval_one_at_a_time() -> None:
    probes = Probes()
    key = endpoint(0).key
    assert not probes.start_due([key], now=0.0)
    assert probes.start_due([key], now=60.0) == [key]
    assert not probes.start_due([key], now=120.0)
    probes.record_ended(key)
    assert probes.start_due([key], now=180.0) == [key]
