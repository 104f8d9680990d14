"""Combine a request's decision records into one account of its attempts, failovers and outcome.

A request has a record for each plan. Each slice of a long answer, and each router that takes the answer over, begins
its own count of time and failovers. The time that a lost router had it is unknown here, and only the ingress's request
log has that. The records of one answer can have several ids, such as `ID` and `ID-r1` (`segue.request_ids`).
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from segue.contracts.v1 import common_pb2, decisions_pb2
from segue.request_ids import answer_id_of
from segue_cli.decisions.records import (
    describe_failover,
    failover_pause_ms,
    failover_reason,
    request_outcome,
    tier_name,
)
from segue_cli.output import tier_label

SOURCES = ("device", "ram", "ssd", "peer", "object", "computed")
"""Where the KV cache of a token can come from: a tier, nearest first, or else a prefill."""

_GOES_ON = (decisions_pb2.REQUEST_OUTCOME_RUNNING, decisions_pb2.REQUEST_OUTCOME_REFUSED)


@dataclass(frozen=True)
class Failover:
    """One move of a request. `decisions.proto` defines the fields, and `description` has them as sentences."""

    from_worker: str
    to_worker: str
    reason: str
    pause_ms: float | None
    description: str


@dataclass(frozen=True)
class Request:
    """What is recorded of a request so far. Each further answer to a client's request counts as another.

    Attributes:
        request_id: The `x-request-id`, with `-1`, `-2`, … appended for further answers.
        worker: The worker that delivered the first token, or else the last one that was tried.
        outcome: As `request_outcome` gives it for the latest record.
        error: Why it failed, or empty.
        attempts: The number of its offers to workers, including declined ones.
        tokens: The number of tokens from each source that gave any, such as `{"ssd": 512, "computed": 76}`. These are
            the prompt's, and those that were restored or computed again in a failover.
        measured_ttft_ms: Time from the router's offer to the answer's first token, so without the wait in the router.
        total_ms: The time that routers have had the request. Like the pause, it is None if no record has it.
        longest_pause_ms: It is also None if a router was lost, because that pause is in no record.
        is_partial: Whether the records lack the request's beginning, its end, or the time between two submissions. The
            attempts, the total time and the longest pause are then lower bounds.
    """

    request_id: str
    model: str
    decided_ms: int
    worker: str
    outcome: str
    error: str
    attempts: int
    failovers: list[Failover]
    prompt_tokens: int
    tokens: dict[str, int]
    predicted_ttft_ms: float
    measured_ttft_ms: float | None
    total_ms: float | None
    longest_pause_ms: float | None
    is_partial: bool


def group_by_answer(records: Iterable[decisions_pb2.DecisionRecord]) -> list[list[decisions_pb2.DecisionRecord]]:
    """Return the records of each answer. Both the answers and their records keep their order."""
    groups = defaultdict(list)
    for record in records:
        groups[answer_id_of(record.request_id)].append(record)
    return list(groups.values())


def summarize_request(records: Iterable[decisions_pb2.DecisionRecord]) -> Request:
    """Summarize one or more records of the same answer."""
    ordered = sorted(records, key=lambda record: (record.decided_ms, record.plan_id, record.elapsed_ms))
    first = ordered[0]
    last = ordered[-1]

    worker = ""
    predicted_ttft_ms = 0.0
    measured_ttft_ms = None
    attempts = 0
    tokens: Counter[str] = Counter()
    for record in ordered:
        for attempt in record.attempts:
            attempts += 1
            is_answered = attempt.HasField("measured_ttft_ms")
            may_begin_answer = measured_ttft_ms is None and record.resumed_at == 0 and not record.prefetch
            if may_begin_answer or not worker:
                worker = record.ranked[attempt.choice].worker
                predicted_ttft_ms = attempt.predicted_ttft_ms
            if may_begin_answer and is_answered:
                measured_ttft_ms = attempt.measured_ttft_ms
                tokens += _tokens_by_source(attempt.usage, with_device=True)
            elif record.prefetch and is_answered:
                tokens += _tokens_by_source(attempt.usage, with_device=False)

    failovers = _merge_failovers(ordered)
    timed = [record for record in ordered if record.outcome]
    pauses_ms = [record.longest_pause_ms for record in timed]
    for failover in failovers:
        if failover.resumed_at:  # Before the first token, its time and tokens are those of the prompt.
            pauses_ms.append(failover.pause_ms)
            # The hits on the device are those that a prefetch has just restored or computed.
            tokens += _tokens_by_source(failover.usage, with_device=False)

    # A request that was shed after a decline also has an ordinary last record.
    last = next((record for record in ordered if record.shed_reason), last)
    has_ended = last.outcome not in _GOES_ON
    lost_a_router = any(failover_pause_ms(failover) is None for failover in failovers)
    return Request(
        request_id=answer_id_of(first.request_id),
        model=first.model,
        decided_ms=first.decided_ms,
        worker=worker,
        outcome=request_outcome(last),
        error=last.shed_reason or last.error,
        attempts=attempts,
        failovers=[_summarize_failover(failover, has_ended=has_ended) for failover in failovers],
        prompt_tokens=first.prompt_tokens,
        tokens={source: tokens[source] for source in SOURCES if tokens[source]},
        predicted_ttft_ms=predicted_ttft_ms,
        measured_ttft_ms=measured_ttft_ms,
        total_ms=_total_ms(timed) if timed else None,
        longest_pause_ms=None if lost_a_router else max(pauses_ms, default=None),
        is_partial=not has_ended or lost_a_router or first.resumed_at > 0 or first.request_id != last.request_id,
    )


def _total_ms(records: Sequence[decisions_pb2.DecisionRecord]) -> float:
    """Add up the times of the slices. A record that another one of its slice follows is included in that one."""
    *earlier, last = records
    running = decisions_pb2.REQUEST_OUTCOME_RUNNING
    ended = (record for record in earlier if record.outcome != running and not record.shed_reason)
    return last.elapsed_ms + sum(record.elapsed_ms for record in ended)


def _merge_failovers(records: Sequence[decisions_pb2.DecisionRecord]) -> list[decisions_pb2.Failover]:
    """Return each failover once, as its latest record has it.

    A router that refuses a request after the loss of its worker knows only the start of that failover, and the next
    router only its end.
    """
    by_router = {(each.resumed_at, record.router): each for record in records for each in record.failovers}
    merged: dict[int, decisions_pb2.Failover] = {}
    for (resumed_at, _), part in by_router.items():
        failover = merged.setdefault(resumed_at, decisions_pb2.Failover())
        pause_ms = failover.pause_ms + part.pause_ms
        failover.MergeFrom(part)
        failover.pause_ms = pause_ms

    unfinished = merged.get(0)
    if unfinished and not unfinished.to_worker:  # Before the first token, the next router sees a new request.
        for record in records:
            for attempt in record.attempts:
                if record.resumed_at == 0 and attempt.HasField("measured_ttft_ms"):
                    unfinished.to_worker = record.ranked[attempt.choice].worker
                    unfinished.pause_ms += attempt.measured_ttft_ms
                    unfinished.usage.CopyFrom(attempt.usage)

    # A worker that is lost after the last token leaves nothing to continue.
    is_complete = records[-1].outcome == decisions_pb2.REQUEST_OUTCOME_COMPLETED
    return [failover for failover in merged.values() if failover.to_worker or not is_complete]


def _summarize_failover(failover: decisions_pb2.Failover, *, has_ended: bool) -> Failover:
    return Failover(
        from_worker=failover.from_worker,
        to_worker=failover.to_worker,
        reason=failover_reason(failover),
        pause_ms=failover_pause_ms(failover),
        description=describe_failover(failover, has_ended=has_ended),
    )


def _tokens_by_source(usage: common_pb2.Usage, *, with_device: bool) -> Counter[str]:
    tokens = Counter(computed=usage.computed_tokens)
    if with_device:  # `cached_tokens` includes the restored tokens. The rest of them were already on the device.
        tokens["device"] = usage.cached_tokens - usage.restored_tokens
    for part in usage.restored_by_tier:
        tokens[tier_label(tier_name(part))] += part.tokens
    return tokens
