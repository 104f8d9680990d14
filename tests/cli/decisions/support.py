"""Decision records for CLI tests, made by the real planner and the router's own conversion."""

from __future__ import annotations

from segue.contracts.v1 import decisions_pb2
from segue.protocol.messages import DeclineReason, Timings, Usage
from segue_router.controller.effects import AttemptRecord, Decision, Outcome
from segue_router.decisions.records import to_record
from tests.services.router.routing.support import random_case


def random_record(seed: int, workers: int = 20, avoid: tuple[str, ...] = ()) -> decisions_pb2.DecisionRecord:
    """Record a decision in which the first candidate declined and the second completed."""
    case = random_case(seed, workers)
    attempts = (
        AttemptRecord(1, 0, Outcome.DECLINED, DeclineReason.QUEUE_FULL, "", 10.0, None, Usage(), Timings()),
        AttemptRecord(2, 1, Outcome.COMPLETED, DeclineReason.UNSPECIFIED, "", 10.0, 11.0, Usage(), Timings()),
    )
    ranked = case.plan(avoid=avoid).ranked
    decision = Decision(case.request.request_id, 1, "acme", "m", 100, 0, 0.0, ranked, (), attempts, avoid, 5)
    return to_record(decision, "router", 1_000)
