"""Decision records for CLI tests, made by the real planner and the router's own conversion."""

from __future__ import annotations

from collections.abc import Sequence

from segue.contracts.v1 import decisions_pb2
from segue.controller.protocol import Candidate, DeclineReason, RankedCandidate, Timings, Usage
from segue.controller.router.effects import AttemptRecord, Decision, Outcome
from segue.controller.routing.plan import DEFAULT_TIEBREAK, TieBreak
from segue_router.decisions.records import to_record
from tests.libs.controller.routing.support import random_case


def make_record(
    request_id: str, ranked: Sequence[Candidate], avoid: tuple[str, ...] = (), tiebreak: TieBreak = DEFAULT_TIEBREAK
) -> decisions_pb2.DecisionRecord:
    """Record a decision in which the first candidate declined and the second completed."""
    attempts = (
        AttemptRecord(1, 0, Outcome.DECLINED, DeclineReason.QUEUE_FULL, "", 10.0, None, Usage(), Timings()),
        AttemptRecord(2, 1, Outcome.COMPLETED, DeclineReason.UNSPECIFIED, "", 10.0, 11.0, Usage(), Timings()),
    )
    options = tuple(map(RankedCandidate, ranked))
    return to_record(
        Decision(request_id, 1, "acme", "m", 100, 0, 0.0, options, (), attempts, avoid, 5, tiebreak), "router", 1_000
    )


def random_record(seed: int, workers: int = 20, avoid: tuple[str, ...] = ()) -> decisions_pb2.DecisionRecord:
    case = random_case(seed, workers)
    plan = case.plan(avoid=avoid)
    return make_record(case.request.request_id, [option.candidate for option in plan.ranked], avoid, plan.tiebreak)
