"""Runs are reproducible across processes, and a failure shrinks to a minimal schedule that still reproduces it."""

from __future__ import annotations

import hashlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.simulator.core.schedule import FaultKind
from tests.simulator.core.schedule_json import parse, render
from tests.simulator.fuzz.generate import generate
from tests.simulator.fuzz.shrink import ddmin, shrink
from tests.simulator.tests.fuzz.mutants import MUTANTS
from tests.simulator.world import World
from tests.support.hash_seeds import outputs_with_hash_seeds

MODULE = "tests.simulator.tests.fuzz.test_replay"
allow_duplicate_submissions = MUTANTS["router fence/duplicate-submission"]


def log_digest(seeds: int) -> str:
    digest = hashlib.sha256()
    for seed in range(seeds):
        world = World(generate(seed))
        world.run()
        digest.update("\n".join(world.log_lines()).encode())
    return digest.hexdigest()


def describe_failure(schedule_json: str) -> str:
    with allow_duplicate_submissions():
        return ascii(World(parse(schedule_json)).run())


@pytest.mark.slow
def test_event_log_does_not_depend_on_the_hash_seed(soak: bool) -> None:
    seeds = 200 if soak else 6
    code = f"from {MODULE} import log_digest; print(log_digest({seeds}))"
    assert outputs_with_hash_seeds(code, ("0", "4242")) == {log_digest(seeds)}


@given(st.lists(st.integers(), min_size=1, max_size=40, unique=True), st.data())
def test_ddmin_keeps_exactly_the_items_that_cause_the_failure(items: list[int], data: st.DataObject) -> None:
    needed = set(data.draw(st.lists(st.sampled_from(items), max_size=4, unique=True)))
    assert set(ddmin(items, lambda kept: needed <= set(kept))) == needed


@pytest.mark.slow
def test_failure_shrinks_to_a_minimal_schedule_that_replays_in_another_process() -> None:
    with allow_duplicate_submissions():
        original = next(schedule for schedule in map(generate, range(500)) if World(schedule).run())
        shrunk = shrink(original)
        before = World(original).run()
        after = World(shrunk).run()
    assert before is not None and after is not None and after.invariant is before.invariant
    assert len(shrunk.requests) == 1
    assert [fault.kind for fault in shrunk.faults] == [FaultKind.RESUBMIT]

    code = f"from {MODULE} import describe_failure; print(describe_failure({render(shrunk)!r}))"
    assert outputs_with_hash_seeds(code, ("4242",)) == {ascii(after)}
