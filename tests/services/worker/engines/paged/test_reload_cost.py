"""The estimated cost of getting an evicted prefix back."""

from __future__ import annotations

import pytest

from segue.protocol.messages import PrefillCost, Tier, TierCost
from segue_worker.engines.echo.model import LAYOUT
from segue_worker.engines.paged.reload_cost import ReloadCost
from segue_worker.paging.eviction import default_reload_cost

PREFILL = (PrefillCost(256, 1.0), PrefillCost(1_024, 2.0))
SIZE = LAYOUT.restore_bytes(1_000)
SSD = TierCost(Tier.SSD, 2.0, SIZE / 10)
S3 = TierCost(Tier.OBJECT, 30.0, SIZE / 40)


def measured(*tiers: TierCost) -> ReloadCost:
    cost = ReloadCost(LAYOUT)
    cost.update(PREFILL, tiers)
    return cost


def test_the_default_applies_until_prefill_is_measured() -> None:
    assert ReloadCost(LAYOUT)(800, 512) == default_reload_cost(800, 512)


@pytest.mark.parametrize(("tokens", "expected_ms"), [(200, 200), (1_000, 2_000), (5_000, 10_000)])
def test_an_unstored_prefix_costs_a_prefill_of_its_length(tokens: int, expected_ms: float) -> None:
    assert measured(SSD)(tokens, 0) == expected_ms


def test_a_stored_prefix_costs_the_cheapest_fetch_plus_the_device_copy() -> None:
    assert measured(SSD, S3)(1_000, 1_000) == pytest.approx(12.0)
    assert measured(S3)(1_000, 1_000) == pytest.approx(70.0)
    assert measured(SSD, S3, TierCost(Tier.GPU, 1.0, SIZE / 5))(1_000, 1_000) == pytest.approx(18.0)
    assert measured(SSD)(1_200, 1_000) == pytest.approx(12.0 + 200 * 2.0)


def test_the_cost_never_exceeds_prefill() -> None:
    assert measured(TierCost(Tier.OBJECT, 60_000.0, 1.0))(1_000, 1_000) == 2_000


def test_ram_and_peers_do_not_lower_the_cost() -> None:
    volatile = (TierCost(Tier.RAM, 0.01, 1e9), TierCost(Tier.PEER, 0.1, 1e9))
    assert measured(SSD, *volatile)(800, 512) == measured(SSD)(800, 512)
