"""The restore costs that heartbeats report to routers."""

import pytest

from segue.protocol.messages import PrefillCost, Tier
from segue_worker.kv_transfer.restore.costs import NEVER_BREAKS_EVEN, RestoreCosts, break_even_tokens
from segue_worker.read_cost import CostMeter, ReadCost
from tests.services.worker.kv_transfer.support.fake_engine import GEMMA_LAYOUT

MB = 1_000_000


def test_break_even_is_the_shortest_prefix_that_restores_faster_than_prefill():
    prefill = [PrefillCost(512, 4.0), PrefillCost(4_096, 5.0)]
    load, fast, slow = ReadCost(0.1, 5e6), ReadCost(1.0, 8e5), ReadCost(200.0, 1e5)
    assert break_even_tokens(GEMMA_LAYOUT, fast, load, []) == 0
    assert break_even_tokens(GEMMA_LAYOUT, fast, load, prefill) == 16
    assert break_even_tokens(GEMMA_LAYOUT, ReadCost(1.0, 1.0), load, prefill) == NEVER_BREAKS_EVEN
    break_even = break_even_tokens(GEMMA_LAYOUT, slow, load, prefill)
    assert 16 < break_even < 512
    for tokens in (break_even - 16, break_even):
        size = GEMMA_LAYOUT.restore_bytes(tokens)
        assert (slow.predict_ms(size) + load.predict_ms(size) < 4.0 * tokens) is (tokens == break_even)


def test_only_measured_tiers_are_reported():
    ssd, store, load = meters = [CostMeter(ReadCost(1.0, 1e5)) for _ in range(3)]
    costs = RestoreCosts(GEMMA_LAYOUT, {Tier.OBJECT: store, Tier.SSD: ssd}, load, prefill=list)
    assert costs.tier_costs() == []
    for meter in meters:
        meter.observe(MB, 2.0)
    reported = [(cost.tier, cost.break_even_tokens) for cost in costs.tier_costs()]
    assert reported == [(Tier.GPU, 0), (Tier.SSD, 0), (Tier.OBJECT, 0)]


def test_complete_restores_override_the_read_cost_until_they_expire():
    now = 0.0
    ram, store, load = CostMeter(ReadCost(0.1, 1e7)), CostMeter(ReadCost(1.0, 1e6)), CostMeter(ReadCost(0.1, 1e6))
    costs = RestoreCosts(GEMMA_LAYOUT, {Tier.RAM: ram, Tier.OBJECT: store}, load, prefill=list, clock=lambda: now)
    assert costs.estimate(Tier.RAM) == ram.estimate()
    for chunks in (1, 4, 8, 2, 16, 4):
        size = chunks * MB // 4
        costs.observe({Tier.RAM: size}, 5.0 * chunks + load.estimate().predict_ms(size))
    assert costs.estimate(Tier.RAM).predict_ms(MB) == pytest.approx(20.0, rel=0.1)

    # A tier that the worker lacks is ignored, and a mixed restore updates only its slowest tier.
    costs.observe({Tier.SSD: MB}, 5.0)
    for _ in range(8):
        costs.observe({Tier.RAM: MB, Tier.OBJECT: MB}, 20.0 + 50.0 + load.estimate().predict_ms(2 * MB))
    assert costs.estimate(Tier.OBJECT).predict_ms(MB) == pytest.approx(50.0, rel=0.15)
    assert costs.estimate(Tier.RAM).predict_ms(MB) == pytest.approx(20.0, rel=0.1)

    now = 121.0
    assert costs.estimate(Tier.RAM) == ram.estimate()
