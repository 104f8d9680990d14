"""Convert a routing decision to the `DecisionRecord` message that the catalog stores.

The record's `worker` and `fingerprint` are those of the last attempt. A record never contains tokens, the tenant's name
or the tenant's salt.
"""

from __future__ import annotations

from types import NoneType

from segue.contracts.v1 import decisions_pb2
from segue.protocol.router_messages import CancelledDelivery, CompletedDelivery, ErrorDelivery
from segue.protocol.wire.convert import fill_proto
from segue_router.controller.effects import AttemptRecord, Decision, Failover, Outcome

_MAX_DETAIL_CHARS = 500

_OUTCOMES: dict[Outcome, decisions_pb2.AttemptOutcome] = {
    Outcome.COMPLETED: decisions_pb2.ATTEMPT_OUTCOME_COMPLETED,
    Outcome.DECLINED: decisions_pb2.ATTEMPT_OUTCOME_DECLINED,
    Outcome.TIMED_OUT: decisions_pb2.ATTEMPT_OUTCOME_TIMED_OUT,
    Outcome.WORKER_LOST: decisions_pb2.ATTEMPT_OUTCOME_WORKER_LOST,
    Outcome.PREEMPTED: decisions_pb2.ATTEMPT_OUTCOME_PREEMPTED,
    Outcome.HANDED_OVER: decisions_pb2.ATTEMPT_OUTCOME_HANDED_OVER,
    Outcome.WORKER_RETIRED: decisions_pb2.ATTEMPT_OUTCOME_WORKER_RETIRED,
    Outcome.ROUTE_DROPPED: decisions_pb2.ATTEMPT_OUTCOME_ROUTE_DROPPED,
    Outcome.FAILED: decisions_pb2.ATTEMPT_OUTCOME_FAILED,
    Outcome.CANCELLED: decisions_pb2.ATTEMPT_OUTCOME_CANCELLED,
    Outcome.DEADLINE: decisions_pb2.ATTEMPT_OUTCOME_DEADLINE,
}
_REQUEST_OUTCOMES: dict[type, decisions_pb2.RequestOutcome] = {
    NoneType: decisions_pb2.REQUEST_OUTCOME_RUNNING,
    CompletedDelivery: decisions_pb2.REQUEST_OUTCOME_COMPLETED,
    CancelledDelivery: decisions_pb2.REQUEST_OUTCOME_CANCELLED,
    ErrorDelivery: decisions_pb2.REQUEST_OUTCOME_FAILED,
}


def to_record(decision: Decision, router: str, decided_ms: int) -> decisions_pb2.DecisionRecord:
    """Build the record of a decision that `router` made at Unix time `decided_ms`, in milliseconds."""
    record = decisions_pb2.DecisionRecord(
        request_id=decision.request_id,
        plan_id=decision.plan_id,
        decided_ms=decided_ms,
        router=router,
        model=decision.model,
        prompt_tokens=decision.prompt_tokens,
        resumed_at=decision.resumed_at,
        facts_revision=decision.revision,  # The etcd revision of the chunk lookup, or 0 if only the cache was used.
        avoid=decision.avoid,
        task_step=decision.task_step.value,  # type: ignore[arg-type]  # The proto enum uses the same numbers.
        shed_reason=decision.shed_reason,
        outcome=_REQUEST_OUTCOMES[type(decision.ending)],
        elapsed_ms=decision.elapsed_ms,
        longest_pause_ms=decision.longest_pause_ms,
        prefetch=decision.prefetch,
    )
    if isinstance(decision.ending, ErrorDelivery):
        detail = decision.ending.message.removeprefix(f"request {decision.request_id}: ")
        record.error = f"{decision.ending.code.name}: {detail}"[:_MAX_DETAIL_CHARS]
        if decision.ending.refused:
            record.outcome = decisions_pb2.REQUEST_OUTCOME_REFUSED
    if decision.attempts:
        chosen = decision.ranked[decision.attempts[-1].choice].candidate
        record.fingerprint = chosen.fingerprint
        record.worker = chosen.worker

    for option in decision.ranked:
        fill_proto(record.ranked.add(), option.candidate)
    for pruned in decision.pruned:  # The counts of rejected workers and candidates, by reason.
        record.pruned.add(reason=pruned.reason, count=pruned.count)
    for attempt in decision.attempts:
        _add_attempt(record, attempt)
    for failover in decision.failovers:
        _add_failover(record, failover)
    return record


def _add_failover(record: decisions_pb2.DecisionRecord, failover: Failover) -> None:
    message = record.failovers.add(
        from_worker=failover.from_worker,
        reason=_OUTCOMES[failover.reason] if failover.reason else None,
        resumed_at=failover.resumed_at,
        to_worker=failover.to_worker,
        pause_ms=failover.pause_ms,
        handover_cause=failover.handover_cause,
    )
    fill_proto(message.usage, failover.usage)


def _add_attempt(record: decisions_pb2.DecisionRecord, attempt: AttemptRecord) -> None:
    message = record.attempts.add(
        attempt=attempt.attempt,
        choice=attempt.choice,
        outcome=_OUTCOMES[attempt.outcome],
        decline=attempt.decline.value,  # The proto enum uses the same numbers.
        detail=attempt.detail[:_MAX_DETAIL_CHARS],
        predicted_ttft_ms=attempt.predicted_ttft_ms,
        measured_ttft_ms=attempt.measured_ttft_ms,
    )
    fill_proto(message.usage, attempt.usage)
    fill_proto(message.timings, attempt.timings)
