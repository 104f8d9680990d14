"""The mutable state that `RouterMachine` keeps for each request, and the reports derived from it."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from enum import StrEnum

from segue.protocol.messages import (
    AssignmentId,
    AttemptReport,
    Candidate,
    FinishReason,
    GenerationRequest,
    Process,
    RankedCandidate,
    Served,
    Tier,
    Timings,
    Usage,
)
from segue_router.controller.effects import AttemptRecord, Decision
from segue_router.controller.fair_queue import FlowKey, Waiter
from segue_router.controller.output import Output
from segue_router.controller.quarantine import LostWorkers
from segue_router.routing.plan import Obstacle, Plan

NO_USAGE = Usage()
NO_TIMINGS = Timings()
NO_PLAN = Plan()


class Phase(StrEnum):
    """The state of a request. `machine.TABLE` lists the transitions."""

    PLANNING = "planning"
    WAITING = "waiting"
    OFFERED = "offered"
    ACCEPTED = "accepted"
    STREAMING = "streaming"
    DONE = "done"


@dataclass(slots=True)
class Attempt:
    """One offer of a request to a worker, and the progress made on it."""

    assignment: AssignmentId
    choice: int  # Index into the plan's ranked candidates.
    candidate: Candidate
    offered_ms: float
    resumed_at: int  # The index of its first token.
    first_delta_ms: float | None = None  # Time from the offer to the first token.
    credited: bool = False  # Whether it has been counted as a success.
    usage: Usage = NO_USAGE
    timings: Timings = NO_TIMINGS

    @property
    def process(self) -> Process:
        """The worker process that got the offer."""
        return self.candidate.process

    def report(self, ttft_ms: float) -> AttemptReport:
        """Describe the attempt, given the delay of its first tokens."""
        return AttemptReport(
            attempt=self.assignment.attempt,
            worker=self.candidate.worker,
            epoch=self.candidate.epoch,
            resumed_at=self.resumed_at,
            tier=_tier_used(self.candidate.tier, self.usage),
            usage=self.usage,
            timings=self.timings,
            predicted_ttft_ms=self.candidate.ttft_ms,
            ttft_ms=ttft_ms,
        )


def _tier_used(planned: Tier, usage: Usage) -> Tier:
    """The farthest tier that supplied cached tokens. A planned restore may fail, fall back or be unnecessary."""
    if not usage.cached_tokens:
        return Tier.NONE
    on_device = Tier.INFLIGHT if planned is Tier.INFLIGHT else Tier.GPU
    return max((part.tier for part in usage.restored_by_tier if part.tokens), default=on_device)


@dataclass(slots=True, eq=False)
class Handover:
    """The progress of moving one stream off a worker that is leaving."""

    stream: RequestState
    source: Attempt  # The stream's attempt on that worker.
    prefetch: RequestState = field(init=False, repr=False)  # The current one.
    rounds: int = 0  # The number of completed prefetches.
    successor: Process | None = None  # Where the latest of them ran.
    is_caught_up: bool = False

    @property
    def is_streaming(self) -> bool:
        """Whether the stream is still running on the worker that is leaving."""
        return self.stream.active is self.source


@dataclass(slots=True)
class RequestState:
    """The state of a request between its submission and its final delivery."""

    request: GenerationRequest  # As submitted; see `attempt_request`.
    output: Output
    arrival: int  # Sequence number for queue ordering.
    submitted_ms: float
    deadline_at_ms: float  # For the next token after `renewed_at_index`.
    prompt_key: int  # See `quarantine.prompt_key`. A prefetch has that of its stream.
    fingerprint: str = ""  # The model variant that generated the latest token. Empty before the first.
    has_alternative: bool = False  # Whether the ingress can try another router.
    admitted: bool = False  # A worker accepted it or another part of the client's request, so it is never shed.
    phase: Phase = Phase.PLANNING
    attempt_number: int = 0
    failed_attempts: int = 0  # Since the last attempt that produced tokens; excludes capacity declines.
    offer_timeout_factor: int = 1  # Doubles with each offer that times out.
    avoid: tuple[str, ...] = ()  # Workers that recently failed this request.
    active: Attempt | None = None
    last: Attempt | None = None  # The most recent attempt, even if it has ended.
    last_failure: str = ""
    preempted: bool = False  # Whether a worker has preempted it since its last token.
    renewed_at_index: int = 0  # Output tokens delivered when the deadline was set.
    deadline_is_next: bool = True  # Whether the deadline timer is set for the deadline, rather than for a check.
    # The current plan.
    plans: int = 0  # The number of plans that were requested.
    plan_id: int = 0
    plan: Plan = NO_PLAN
    planned_ms: float = 0.0
    planned_at_index: int = 0  # Output tokens delivered when the plan was made.
    planned_avoid: tuple[str, ...] = ()
    ranked: tuple[RankedCandidate, ...] = ()
    remaining: list[int] = field(default_factory=list)  # Indices into `ranked` that are still to be tried.
    records: list[AttemptRecord] = field(default_factory=list)
    out_of_capacity: bool = False  # Whether every attempt of this plan failed for lack of capacity.
    # Waiting in the queue.
    obstacle: Obstacle | None = None
    waiter: Waiter | None = None  # Set while the request is checked out of the fair queue.
    wakes_left: int = 0  # How many more queued requests may try the slot if this one cannot use it.
    has_wait_timer: bool = False
    no_worker_since_ms: float | None = None
    oldest_since_ms: float | None = None  # Set while it is the oldest blocked request of its tenant and model.
    reserve_if_declined: bool = False  # Whether its next plan should ask a worker to save room.
    # Crashes; see `quarantine`.
    interrupted_on: Process | None = None  # Where an attempt last broke off, until the next token.
    lost_workers: LostWorkers = field(default_factory=LostWorkers)
    suspect_wait_end_ms: float | None = None  # When it stops waiting for a worker that can be spared.
    # Leaving a worker; see `handovers`.
    handover: Handover | None = field(default=None, repr=False, compare=False)  # Set in a stream and in its prefetch.
    next_handover_ms: float = 0.0
    successor: str = ""  # The worker that a prefetch has prepared, until the stream's next token.
    lost_successors: int = 0  # Prefetches that broke off, and so may have crashed their workers.
    was_handed_over: bool = False
    left_unresponsive_worker: bool = False
    # Reported to the client.
    first_usage: Usage | None = None  # Usage of the first attempt that delivered tokens.
    workers: tuple[str, ...] = ()
    first: Attempt | None = None  # The first attempt that delivered tokens.

    @property
    def interrupted(self) -> bool:
        """Whether the stream was preempted or lost its worker or router. The end of a slice is no interruption."""
        return self.request.interrupted or bool(self.output.tokens)

    @property
    def flow(self) -> FlowKey:
        return self.request.model, self.request.tenant

    @property
    def delivered(self) -> int:
        """The number of output tokens the client has, which is also the index of the next token."""
        return self.output.next_index

    @property
    def length(self) -> int:
        """The number of tokens in the prompt and the output so far."""
        return len(self.request.tokens) + len(self.output.tokens)

    @property
    def submission_id(self) -> int:
        """The interpreter's id of the submission."""
        return self.output.submission_id

    def finished_early(self) -> FinishReason | None:
        """Return the finish reason if all tokens were delivered and only the worker's result was lost."""
        if self.delivered and (self.output.tokens or self.request.tokens)[-1] in self.request.stop_token_ids:
            return FinishReason.STOP
        return FinishReason.LENGTH if self.output.budget <= 0 else None

    def attempt_request(self, now_ms: float) -> GenerationRequest:
        """Build the request for a new attempt: delivered tokens are appended, and the budget is reduced."""
        return replace(
            self.request,
            tokens=self.request.tokens + self.output.tokens,
            max_new_tokens=self.output.budget,
            deadline_ms=max(1, math.ceil(self.deadline_at_ms - now_ms)),
            age_ms=self.request.age_ms + math.ceil(now_ms - self.submitted_ms),
            interrupted=self.interrupted,
            preferred_worker=self.successor or self.request.preferred_worker,
        )

    def usage(self) -> Usage:
        """Return the client's usage. Cache hits are those of the first attempt that delivered tokens."""
        prompt = self.request.output_start
        first = self.first_usage
        if first is None:
            return Usage(prompt_tokens=prompt, generated_tokens=self.delivered)
        cached = min(first.cached_tokens, prompt)
        return Usage(
            prompt_tokens=prompt,
            cached_tokens=cached,
            restored_tokens=min(first.restored_tokens, cached),
            computed_tokens=prompt - cached,
            generated_tokens=self.delivered,
            restored_by_tier=first.restored_by_tier,
        )

    def served(self) -> Served:
        """Summarize the workers and the cache tier that have served the request so far."""
        attempt = self.last
        if attempt is None:
            return Served()
        first = self.first or attempt
        planned = first.candidate.tier
        return Served(
            worker=attempt.candidate.worker,
            workers=self.workers,
            epoch=attempt.candidate.epoch,
            attempts=self.attempt_number,
            tier=planned if self.first_usage is None else _tier_used(planned, self.first_usage),
            timings=first.timings,
            predicted_ttft_ms=first.candidate.ttft_ms,
        )

    def decision(self) -> Decision:
        """Build the decision record of the current plan."""
        return Decision(
            request_id=self.request.request_id,
            plan_id=self.plan_id,
            tenant=self.request.tenant,
            model=self.request.model,
            prompt_tokens=self.request.output_start,
            resumed_at=self.planned_at_index,
            decided_ms=self.planned_ms,
            ranked=self.ranked,
            pruned=self.plan.pruned,
            attempts=tuple(self.records),
            avoid=self.planned_avoid,
            revision=self.plan.revision,
            tiebreak=self.plan.tiebreak,
            prefetch=self.request.prefetch,
        )
