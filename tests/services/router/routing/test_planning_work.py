"""The work of planning a request, counted in calls of Segue's functions."""

from __future__ import annotations

import sys
from dataclasses import replace
from types import FrameType

from segue.protocol.common import AssignmentId, GenerationRequest, Tier
from segue.protocol.worker_messages import Load, Pages, Resident
from segue_router.routing.feedback import LoadAssumed
from segue_router.routing.fleet import Fleet
from segue_router.routing.match import hash_prompt
from segue_router.routing.plan import Plan
from segue_router.routing.steps import plan_steps
from tests.services.router.routing.support import MODEL, best_of, device_pages, fleet_of, heartbeat, make_request

MAX_CONTEXT = 1_000_000
LONG_MODEL = replace(MODEL, max_context=MAX_CONTEXT)
ROOM = Load(pages=Pages(total=MAX_CONTEXT, free=MAX_CONTEXT))


def fleet_with(resident: tuple[Resident, ...]) -> Fleet:
    """Return two idle workers, of which the first has these prefixes on its device."""
    other = heartbeat("other", load=ROOM, max_context=MAX_CONTEXT, min_stored_tokens=1_000)
    return fleet_of(replace(other, worker="holder", resident=resident), other)


def plan_and_count(request: GenerationRequest, fleet: Fleet) -> tuple[Plan, int]:
    """Hash, plan and offer a request, which must need no lookup. Return its plan and the number of calls."""
    calls = 0

    def count(frame: FrameType, event: str, _arg: object) -> None:
        nonlocal calls
        if event == "call" and frame.f_globals.get("__name__", "").startswith("segue"):
            calls += 1

    previous = sys.getprofile()
    sys.setprofile(count)
    try:
        (plan,) = plan_steps(request, [hash_prompt(LONG_MODEL, request)], fleet, lambda: 0.0)
        assert isinstance(plan, Plan)
        fleet.account(LoadAssumed(AssignmentId(request.request_id, attempt=1), best_of(plan), plan.prompt), now_ms=0.0)
    finally:
        sys.setprofile(previous)
    return plan, calls


def calls_for_next_step(history_chunks: int) -> int:
    history_tokens = history_chunks * MODEL.chunk_tokens + 96
    request = make_request(history_tokens + 400)
    plan, calls = plan_and_count(request, fleet_with(device_pages(request, history_tokens)))
    best = best_of(plan)
    assert (best.worker, best.tier, best.cached_tokens) == ("holder", Tier.GPU, history_tokens)
    return calls


def test_a_step_needs_no_lookup_and_only_hashes_the_chunks_of_its_history() -> None:
    short = 360
    long = 3_600
    calls_per_chunk = (calls_for_next_step(long) - calls_for_next_step(short)) / (long - short)
    assert round(calls_per_chunk, 1) <= 1


def test_a_new_prompt_makes_few_calls_for_each_length_that_other_prompts_have() -> None:
    lengths = range(16, 256, 16)
    others = [device_pages(make_request(length, first_token=1_000 * length), length) for length in lengths]
    request = make_request(250)
    _, with_one_length = plan_and_count(request, fleet_with(others[0]))
    _, with_all_lengths = plan_and_count(request, fleet_with(sum(others, ())))
    assert with_all_lengths - with_one_length <= 2 * len(lengths)
