"""Properties of the batch scheduler over random lanes and queues."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from segue_worker.engines.paged.scheduler import (
    Batch,
    BatchLimits,
    LaneView,
    Prefill,
    free_lanes,
    schedule,
    steps_until_free_lane,
)


@st.composite
def situations(draw: st.DrawFn) -> tuple[list[LaneView], BatchLimits]:
    lanes = draw(st.integers(1, 9))
    tokens = draw(st.integers(1 if lanes == 1 else lanes + 1, lanes + 40))
    occupied = draw(st.lists(st.integers(0, lanes - 1), unique=True, max_size=lanes))
    pending = st.one_of(st.just(1), st.integers(1, 60))
    order = draw(st.permutations(range(len(occupied))))
    views = [LaneView(lane, draw(pending), rank) for lane, rank in zip(occupied, order, strict=True)]
    return views, BatchLimits(lanes, tokens)


@given(situations())
def test_every_batch_is_legal(situation: tuple[list[LaneView], BatchLimits]) -> None:
    views, limits = situation
    batch = schedule(views, limits)
    pending = {view.lane: view.pending for view in views}
    assert set(batch.decodes) == {lane for lane, count in pending.items() if count == 1}, "no decode is ever skipped"
    assert all(1 <= count <= pending[lane] and pending[lane] > 1 for lane, count in batch.prefills)
    step_tokens = len(batch.decodes) + sum(count for _, count in batch.prefills)
    assert step_tokens <= limits.tokens
    prompt_tokens = sum(count for count in pending.values() if count > 1)
    scheduled = sum(count for _, count in batch.prefills)
    assert scheduled == min(prompt_tokens, limits.tokens - len(batch.decodes)), "no token of the budget is wasted"
    if prompt_tokens and limits.lanes > 1:
        assert batch.prefills, "a prompt in a lane always advances"
    assert bool(step_tokens) == bool(pending)


@given(situations())
def test_the_oldest_prompt_goes_first(situation: tuple[list[LaneView], BatchLimits]) -> None:
    views, limits = situation
    batch = schedule(views, limits)
    prompts = sorted((view for view in views if view.pending > 1), key=lambda view: view.admission_order)
    assert [lane for lane, _ in batch.prefills] == [view.lane for view in prompts[: len(batch.prefills)]]
    assert all(count == view.pending for (_, count), view in zip(batch.prefills[:-1], prompts, strict=False))


def test_other_prompts_sit_out_only_until_an_overtaking_job_decodes() -> None:
    limits = BatchLimits(lanes=3, tokens=100)
    decoding = LaneView(lane=0, pending=1, admission_order=0)
    long_prompt = LaneView(lane=1, pending=5_000, admission_order=1)
    stream = LaneView(lane=2, pending=30, admission_order=2, overtakes=True)
    lanes = [decoding, long_prompt, stream]
    assert schedule(lanes, limits) == Batch(decodes=(0,), prefills=(Prefill(lane=2, tokens=30),))
    stream.pending = 1
    assert schedule(lanes, limits) == Batch(decodes=(0, 2), prefills=(Prefill(lane=1, tokens=98),))


def test_a_prompt_beside_seven_decoding_lanes_advances_every_step() -> None:
    limits = BatchLimits(lanes=8, tokens=9)  # Seven decodes leave two tokens for the prompt.
    decoding = [LaneView(lane, pending=1, admission_order=lane) for lane in range(7)]
    pending = 1000
    for _ in range(500):
        batch = schedule([*decoding, LaneView(lane=7, pending=pending, admission_order=7)], limits)
        assert batch == Batch(decodes=tuple(range(7)), prefills=(Prefill(lane=7, tokens=2),))
        pending -= 2
    assert pending == 0


@given(st.lists(st.tuples(st.integers(1, 30), st.integers(1, 5), st.booleans()), min_size=1, max_size=8))
def test_a_single_lane_never_interleaves(jobs: list[tuple[int, int, bool]]) -> None:
    limits = BatchLimits(lanes=1, tokens=8)
    waiting = list(range(len(jobs)))
    remaining = [new_tokens for _, new_tokens, _ in jobs]
    lanes: dict[int, LaneView] = {}
    trace: list[int] = []
    while lanes or waiting:
        for index in free_lanes(lanes, limits.lanes):
            job = waiting.pop(0)
            prompt_tokens, _, overtakes = jobs[job]
            lanes[index] = LaneView(index, prompt_tokens, admission_order=job, overtakes=overtakes)
        batch = schedule(lanes.values(), limits)
        assert len(batch.decodes) + len(batch.prefills) == 1

        (view,) = lanes.values()
        trace.append(view.admission_order)
        view.pending -= 1 if batch.decodes else batch.prefills[0].tokens
        if view.pending == 0:
            view.pending = 1
            remaining[view.admission_order] -= 1
            if remaining[view.admission_order] == 0:
                lanes.clear()
    assert remaining == [0] * len(jobs)
    assert trace == sorted(trace)


@pytest.mark.parametrize(("lanes", "tokens"), [(0, 5), (1, 0), (2, 2), (8, 8)])
def test_budgets_that_could_starve_are_refused(lanes: int, tokens: int) -> None:
    with pytest.raises(ValueError, match="budget"):
        BatchLimits(lanes, tokens)


@pytest.mark.parametrize(
    ("running", "waiting", "lanes", "steps"),
    [
        pytest.param([2] * 8, [], 8, 2, id="all lanes end together"),
        pytest.param([2] * 7, [], 8, 0, id="a lane is free"),
        pytest.param([9, 1, 5], [], 3, 1, id="the shortest job ends first"),
        # The waiting jobs run in steps 1 to 4, 4 to 7 and 5 to 8.
        pytest.param([9, 1, 5], [3, 3, 3], 3, 7, id="waiting jobs take the earliest lanes"),
        # The 100 jobs fill the 8 lanes 12 times, for 2 steps each, and only half of them after that.
        pytest.param([2] * 8, [2] * 92, 8, 24, id="a long queue"),
        pytest.param([], [4] * 8, 8, 4, id="waiting jobs fill all lanes"),
        pytest.param([4], [4] * 6, 8, 0, id="waiting jobs leave a lane"),
    ],
)
def test_a_new_job_gets_a_lane_after_all_waiting_jobs(
    running: list[int], waiting: list[int], lanes: int, steps: int
) -> None:
    assert steps_until_free_lane(running, waiting, lanes) == steps
