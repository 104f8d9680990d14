"""Convert between decision records and the text of `segue decisions`: filter values, enum names and JSON.

protos/segue/v1/decisions.proto explains a record's fields.
"""

from __future__ import annotations

import datetime as dt
import re
from typing import Any, NamedTuple

from segue.contracts.v1 import common_pb2, decisions_pb2
from segue.protocol.common import Candidate, TaskStep
from segue.protocol.wire.convert import from_proto

_UNIT_SECONDS = {"s": 1, "m": 60, "h": 3_600, "d": 86_400}
_DURATION = re.compile(r"(\d+(?:\.\d+)?)([smhd])")
_FAILOVER_CAUSES = {
    "worker-lost": "{} was lost",
    "worker-retired": "{} shut down",
    "handed-over": "{} handed the request over",
    "route-dropped": "the connection to {} broke",
    "cancelled": "{} gave the request up",
    "router-lost": "the request lost its router",
}
_RESTORE_PLACES = {"ram": "RAM", "ssd": "its SSD", "peer": "a peer", "object": "the object store"}


def _enum_names(enum: Any, name_prefix: str) -> dict[int, str]:
    """Return a protobuf enum's names by number. ATTEMPT_OUTCOME_TIMED_OUT, for example, becomes `timed-out`."""
    return {number: name.removeprefix(name_prefix).lower().replace("_", "-") for name, number in enum.items()}


def _specified_names(enum: Any, name_prefix: str) -> dict[int, str]:
    """Like `_enum_names`, but without the number 0, which means "unspecified"."""
    return {number: name for number, name in _enum_names(enum, name_prefix).items() if number != 0}


_OUTCOME_NAMES = _specified_names(decisions_pb2.AttemptOutcome, "ATTEMPT_OUTCOME_")
_DECLINE_NAMES = _specified_names(common_pb2.DeclineReason, "DECLINE_REASON_")
_REQUEST_OUTCOME_NAMES = _specified_names(decisions_pb2.RequestOutcome, "REQUEST_OUTCOME_")
_TIER_NAMES = _enum_names(common_pb2.Tier, "TIER_")
_TASK_STEP_NAMES = {step.value: step.label for step in TaskStep}
_OUTCOME_NUMBERS = {name: number for number, name in _OUTCOME_NAMES.items()}
_DECLINE_NUMBERS = {name: number for number, name in _DECLINE_NAMES.items()}


class ReasonFilter(NamedTuple):
    """The values of the filters in `ListDecisionsRequest`. Each default matches any decision."""

    outcome: int = 0
    decline: int = 0
    shed: bool | None = None
    failover: bool = False


def outcome_name(attempt: decisions_pb2.DecisionAttempt) -> str:
    """Return how an attempt ended, such as `completed` or `timed-out`."""
    return _OUTCOME_NAMES.get(attempt.outcome, "unknown")


def request_outcome(record: decisions_pb2.DecisionRecord) -> str:
    """Return the request's state after a decision, such as `running`, `completed`, `failed` or `shed`.

    A record that was stored without one gives the outcome of its last attempt.
    """
    if record.shed_reason:
        return "shed"
    if not record.outcome:
        return outcome_name(record.attempts[-1])
    return _REQUEST_OUTCOME_NAMES.get(record.outcome, "unknown")


def failover_reason(failover: decisions_pb2.Failover) -> str:
    """Return why a request moved, such as `worker-lost`, `handed-over` or `router-lost`."""
    return _OUTCOME_NAMES.get(failover.reason, "unknown") if failover.from_worker else "router-lost"


def failover_pause_ms(failover: decisions_pb2.Failover) -> float | None:
    """Return a failover's pause, or None after a lost router. The next router measures only from its own submission."""
    return failover.pause_ms if failover.from_worker else None


def describe_failover(failover: decisions_pb2.Failover, *, has_ended: bool) -> str:
    """Say in a few sentences why a request moved, where it continued, and what that cost.

    Args:
        failover: As the request's latest record has it.
        has_ended: Whether that record is of the request's end.
    """
    cause = _FAILOVER_CAUSES.get(failover_reason(failover), "{} failed").format(failover.from_worker)
    if failover.handover_cause:
        cause += f", because it was {failover.handover_cause}"
    when = f"After {_tokens(failover.resumed_at)}" if failover.resumed_at else "Before the first token"
    if not failover.to_worker:
        sequel = "No token has followed" if has_ended else "The rest is recorded when the request ends"
        return f"{when}, {cause}. {sequel}."
    pause_ms = failover_pause_ms(failover)
    pause = "that only the ingress's request log has" if pause_ms is None else f"of {format_duration(pause_ms)}"
    continued = f"The request continued on {failover.to_worker} after a pause {pause}"
    restores = [
        f"{_tokens(part.tokens)} from {_RESTORE_PLACES.get(tier_name(part), 'a tier')}"
        for part in failover.usage.restored_by_tier
    ]
    restored = f"restored {' and '.join(restores)}, and " if restores else ""
    return f"{when}, {cause}. {continued}. That worker {restored}computed {_tokens(failover.usage.computed_tokens)}."


def _tokens(count: int) -> str:
    return "1 token" if count == 1 else f"{count:,} tokens"


def format_duration(ms: float) -> str:
    """Format a time as `840 ms` or `12.5 s`."""
    return f"{ms:.0f} ms" if ms < 1_000 else f"{ms / 1_000:,.1f} s"


def decline_name(attempt: decisions_pb2.DecisionAttempt) -> str:
    """Return why the worker declined, such as `queue-full`, or an empty string if it did not."""
    return _DECLINE_NAMES.get(attempt.decline, "unknown") if attempt.decline else ""


def task_step_name(record: decisions_pb2.DecisionRecord) -> str:
    """Return the request's place in an agent's task: `first`, `later` or `none`."""
    return _TASK_STEP_NAMES.get(record.task_step, "unknown")


def tier_name(message: common_pb2.Candidate | common_pb2.TierTokens) -> str:
    """Return the tier of a candidate's cached prefix or of restored tokens; `none` means a full prefill."""
    return _TIER_NAMES.get(message.tier, "unknown")


def has_prediction(candidate: common_pb2.Candidate) -> bool:
    """Return whether the router predicted a TTFT for this candidate.

    It makes no prediction for a worker without heartbeats, or for the draining worker that a handover falls back to.
    """
    return candidate.ttft_ms > 0


def score_ms(candidate: common_pb2.Candidate) -> float:
    """Return the value by which the router ranked this candidate, lowest first."""
    return from_proto(Candidate, candidate).score_ms


def parse_reason(name: str) -> ReasonFilter:
    """Parse `--reason`: `shed`, `failover`, an attempt's outcome or a reason to decline. Empty text matches any.

    Raises:
        ValueError: If the name is none of these.
    """
    normalized = name.lower().replace("_", "-")
    if not normalized:
        return ReasonFilter()
    if normalized == "shed":
        return ReasonFilter(shed=True)
    if normalized == "failover":
        return ReasonFilter(failover=True)
    if normalized in _OUTCOME_NUMBERS:
        return ReasonFilter(outcome=_OUTCOME_NUMBERS[normalized])
    if normalized in _DECLINE_NUMBERS:
        return ReasonFilter(decline=_DECLINE_NUMBERS[normalized])
    known = ", ".join([*_OUTCOME_NUMBERS, *_DECLINE_NUMBERS, "shed", "failover"])
    raise ValueError(f"{name!r} is not a known reason: use one of {known}")


def parse_time(text: str, now_ms: int) -> int:
    """Parse an age such as `15m`, or an ISO 8601 time (local by default), into Unix ms. Empty text gives 0.

    Raises:
        ValueError: If the text has neither form.
    """
    if not text:
        return 0
    duration = _DURATION.fullmatch(text)
    if duration:
        number, unit = duration.groups()
        age_ms = round(float(number) * _UNIT_SECONDS[unit] * 1_000)
        return max(1, now_ms - age_ms)  # 0 would mean that no time was given.
    try:
        return round(dt.datetime.fromisoformat(text).timestamp() * 1_000)
    except ValueError:
        raise ValueError(
            f"{text!r} is not a time: use an age such as 90s, 15m, 2h or 3d, or an ISO 8601 time"
        ) from None


def format_time(unix_ms: int) -> str:
    """Format a timestamp as local time with milliseconds."""
    return dt.datetime.fromtimestamp(unix_ms / 1_000).isoformat(" ", "milliseconds")


def to_json(record: decisions_pb2.DecisionRecord) -> dict[str, Any]:
    """Return a record as JSON-compatible values."""
    return {
        "request_id": record.request_id,
        "plan_id": record.plan_id,
        "decided_ms": record.decided_ms,
        "router": record.router,
        "model": record.model,
        "fingerprint": record.fingerprint,
        "worker": record.worker,
        "prompt_tokens": record.prompt_tokens,
        "resumed_at": record.resumed_at,
        "task_step": task_step_name(record),
        "shed_reason": record.shed_reason,
        "prefetch": record.prefetch,
        "outcome": request_outcome(record),
        "error": record.error,
        "elapsed_ms": record.elapsed_ms,
        "longest_pause_ms": record.longest_pause_ms,
        "failovers": [_failover_to_json(failover) for failover in record.failovers],
        "facts_revision": record.facts_revision,
        "avoid": list(record.avoid),
        "attempts": [_attempt_to_json(attempt) for attempt in record.attempts],
        "ranked": [_candidate_to_json(candidate) for candidate in record.ranked],
        "pruned": {pruned.reason: pruned.count for pruned in record.pruned},
    }


def _failover_to_json(failover: decisions_pb2.Failover) -> dict[str, Any]:
    return {
        "from_worker": failover.from_worker,
        "reason": failover_reason(failover),
        "handover_cause": failover.handover_cause,
        "resumed_at": failover.resumed_at,
        "to_worker": failover.to_worker,
        "pause_ms": failover_pause_ms(failover),
        "restored_by_tier": {tier_name(part): part.tokens for part in failover.usage.restored_by_tier},
        "computed_tokens": failover.usage.computed_tokens,
    }


def _attempt_to_json(attempt: decisions_pb2.DecisionAttempt) -> dict[str, Any]:
    usage = attempt.usage
    timings = attempt.timings
    return {
        "attempt": attempt.attempt,
        "choice": attempt.choice,
        "outcome": outcome_name(attempt),
        "decline": decline_name(attempt),
        "detail": attempt.detail,
        "predicted_ttft_ms": attempt.predicted_ttft_ms,
        "measured_ttft_ms": attempt.measured_ttft_ms if attempt.HasField("measured_ttft_ms") else None,
        "usage": {
            "prompt_tokens": usage.prompt_tokens,
            "cached_tokens": usage.cached_tokens,
            "restored_tokens": usage.restored_tokens,
            "computed_tokens": usage.computed_tokens,
            "generated_tokens": usage.generated_tokens,
        },
        "timings": {field.name: getattr(timings, field.name) for field in timings.DESCRIPTOR.fields},
    }


def _candidate_to_json(candidate: common_pb2.Candidate) -> dict[str, Any]:
    row = {field.name: getattr(candidate, field.name) for field in candidate.DESCRIPTOR.fields}
    return row | {"tier": tier_name(candidate), "score_ms": score_ms(candidate)}
