"""A slow or failing restore wastes at most its predicted time and the slack."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from segue.continuation.layout import GroupRange, LayerSpec, Layout
from segue.protocol.catalog_facts import Chunk, ChunkEntry
from segue.protocol.messages import AssignmentId, PrefillCost
from segue_worker.engines.base import ChunkLoad
from segue_worker.kv_transfer.base import RestorePlan
from segue_worker.kv_transfer.restore.budget import RestoreBudget, predict_prefill_ms, resumable_positions
from segue_worker.kv_transfer.settings import RestoreSettings

FULL = Layout.from_layers([LayerSpec(0, None, 1, 16, "float32")])
MIXED = Layout.from_layers([LayerSpec(0, 512, 1, 16, "float32"), LayerSpec(1, None, 1, 16, "float32")])
SETTINGS = RestoreSettings(slack_ms=300.0)
PREFILL_COSTS = st.lists(st.floats(0.01, 10.0), min_size=1, max_size=4).map(
    lambda rates: [PrefillCost(512 * 2**index, rate) for index, rate in enumerate(rates)]
)


def make_plan(layout: Layout, chunks: int) -> RestorePlan:
    """Plan a restore from position 0 that loads sliding-window groups only within the final window."""
    boundary = 256 * chunks
    loads = []
    for start in range(0, boundary, 256):
        groups = [group for group in layout.groups if not group.window or start >= boundary - group.window]
        ranges = tuple(GroupRange(group.name, start, start + 256) for group in groups)
        loads.append(ChunkLoad(ChunkEntry(Chunk("hash", "parent", start, start + 256)), (), ranges))
    return RestorePlan(AssignmentId("r", 1), "model", "owner", boundary, tuple(loads))


@given(PREFILL_COSTS, st.integers(0, 40), st.integers(1, 20))
def test_prefill_time_is_the_sum_over_chunks(costs, first, count):
    parts = [predict_prefill_ms(costs, 256 * index, 256 * (index + 1)) for index in range(first, first + count)]
    assert predict_prefill_ms(costs, 256 * first, 256 * (first + count)) == pytest.approx(sum(parts))


def test_a_position_is_resumable_only_if_its_sliding_window_is_loaded():
    assert resumable_positions(make_plan(FULL, 5), FULL) == {256, 512, 768, 1_024, 1_280}
    assert resumable_positions(make_plan(MIXED, 5), MIXED) == {1_280}
    assert resumable_positions(make_plan(MIXED, 2), MIXED) == {256, 512}


@given(
    costs=PREFILL_COSTS,
    layout=st.sampled_from([FULL, MIXED]),
    predicted_ms=st.just(0.0) | st.floats(0.0, 5_000.0),
    fetch_times_ms=st.lists(st.floats(0.1, 5_000.0) | st.just(float("inf")), min_size=1, max_size=20),
)
def test_a_restore_wastes_at_most_its_prediction_and_the_slack(costs, layout, predicted_ms, fetch_times_ms):
    plan = make_plan(layout, len(fetch_times_ms))
    budget, resumable = RestoreBudget(plan, predicted_ms, costs, SETTINGS), resumable_positions(plan, layout)
    elapsed_ms, position = 0.0, 0
    for chunk, fetch_ms in zip(plan.chunks, fetch_times_ms, strict=True):
        if elapsed_ms + fetch_ms > budget.limit_ms(position):
            elapsed_ms = max(elapsed_ms, budget.limit_ms(position))
            break
        elapsed_ms += fetch_ms
        if chunk.entry.chunk.end in resumable:
            position = chunk.entry.chunk.end
    total_ms = elapsed_ms + predict_prefill_ms(costs, position, plan.boundary)
    prefill_only_ms = predict_prefill_ms(costs, 0, plan.boundary)
    assert total_ms <= prefill_only_ms + predicted_ms + max(300.0, 0.1 * prefill_only_ms) + 1e-6


def test_there_is_no_limit_before_prefill_is_measured():
    budget = RestoreBudget(make_plan(FULL, 3), 1e9, [], SETTINGS)
    assert budget.limit_ms(0) is None and budget.allows()


def test_a_restore_may_start_only_if_predicted_within_the_slack():
    plan, costs = make_plan(FULL, 4), [PrefillCost(1 << 20, 1.0)]
    assert RestoreBudget(plan, 1_024 + 300, costs, SETTINGS).allows()
    assert not RestoreBudget(plan, 1_024 + 301, costs, SETTINGS).allows()


@pytest.mark.parametrize("layout", [FULL, MIXED])
def test_bytes_that_arrive_faster_than_prefill_extend_the_limit(layout) -> None:
    budget = RestoreBudget(make_plan(layout, 16), 100.0, [PrefillCost(1 << 20, 0.5)], SETTINGS)  # 2,048 ms of prefill.
    assert budget.limit_ms(0) == 100 + 300
    assert budget.limit_ms(0, 0.5, 600.0) == 600 + 300, "a stall ends the restore a slack after its last bytes"
    assert budget.limit_ms(0, 0.25, 800.0) == 512 + 300, "a trickle earns only the prefill time of its bytes"
