"""The state that `RouterMachine` keeps for each request, and the reports that are derived from it.

Start with `RequestState`, at the end of this file. It has one part for each concern, such as the plan or the attempts.

If a submission continues an answer, such as one that another router began, its `request.tokens` end with the earlier
output:

    |           request.tokens           | output.tokens |
    | prompt            | earlier output | new output    |
                        ^ request.output_start

A token index counts output tokens only, from 0, including the earlier output. Times are milliseconds on the router's
monotonic clock.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from enum import StrEnum

from segue.protocol.common import (
    AssignmentId,
    Candidate,
    DeclineReason,
    FinishReason,
    GenerationRequest,
    RankedCandidate,
    TaskStep,
    Tier,
    Timings,
    Usage,
    WorkerProcess,
)
from segue.protocol.router_messages import AttemptReport, CompletedDelivery, Served
from segue.protocol.worker_messages import Delta, Result
from segue_router.controller.effects import (
    AttemptRecord,
    Decision,
    Failover,
    FinalDelivery,
    Outcome,
    TimerId,
    TimerKind,
)
from segue_router.controller.fair_queue import Precedence, SubqueueKey, Waiter, WaitReason
from segue_router.controller.nan_prefixes import Recomputation
from segue_router.controller.output import Output
from segue_router.controller.quarantine import CrashHistory
from segue_router.controller.retries import Failures, NextOffer, RetryRule
from segue_router.routing.feedback import AttemptMeasured
from segue_router.routing.match import HashedPrompt
from segue_router.routing.plan import Obstacle, Plan

NO_USAGE = Usage()
NO_TIMINGS = Timings()
NO_PLAN = Plan()
_MAX_RECORDED_FAILOVERS = 8


class Phase(StrEnum):
    """Where a request is in its life. The `machine` module explains the phases, and its `TABLE` has the transitions."""

    PLANNING = "planning"
    WAITING = "waiting"
    OFFERED = "offered"
    ACCEPTED = "accepted"
    STREAMING = "streaming"
    DONE = "done"


@dataclass(slots=True)
class Deadline:
    """The time by which a request needs its next token.

    Most tokens arrive in token runs, which bypass the machine and so cannot renew the deadline. Instead, the machine
    checks whenever the deadline's timer fires whether token `token_index` has been delivered, and renews it if so.
    """

    timeout_ms: float  # The longest wait for any one token.
    at_ms: float
    token_index: int  # The token that is due at `at_ms`.
    is_timer_early: bool = False  # Whether the timer is set to check for progress before `at_ms`.

    def renew(self, now_ms: float, token_index: int, check_after_ms: float) -> float:
        """Begin the wait for another token, and return the timer's delay, which is at most `check_after_ms`."""
        self.at_ms = now_ms + self.timeout_ms
        self.token_index = token_index
        self.is_timer_early = check_after_ms < self.timeout_ms
        return min(self.timeout_ms, check_after_ms)


@dataclass(slots=True)
class Attempt:
    """One offer of a request to a worker, and the progress made on it."""

    assignment: AssignmentId
    rank: int  # The index of `candidate` in `CurrentPlan.ranked`.
    candidate: Candidate
    offered_ms: float
    resumed_at: int  # The index of its first token, which is 0 unless it continues an answer.
    ttft_ms: float | None = None  # From the offer to the first token's arrival at the router, once it has arrived.
    request_was_new: bool = False  # Whether its acceptance was the request's first.
    charged_entry: Waiter | None = None  # The queue entry for which its acceptance has charged the tenant.
    oldest_since_ms: float | None = None  # The start of the starvation clock that its acceptance has stopped.
    success_reported: bool = False  # Whether routing has been told that the worker ran it well.
    usage: Usage = NO_USAGE  # The worker's latest report of its token counts.
    timings: Timings = NO_TIMINGS  # The worker's latest report of its measured times.

    @property
    def process(self) -> WorkerProcess:
        """The worker process that got the offer."""
        return self.candidate.process

    @property
    def offer_timer(self) -> TimerId:
        return TimerId(TimerKind.OFFER, self.assignment.request_id, self.assignment.attempt)

    def store_result(self, result: Result) -> None:
        """Keep the worker's final usage and timings."""
        self.usage = result.usage
        self.timings = result.timings

    def report(self) -> AttemptReport:
        """Describe the attempt for the ingress, once its first tokens have arrived."""
        assert self.ttft_ms is not None
        return AttemptReport(
            attempt=self.assignment.attempt,
            worker=self.candidate.worker,
            epoch=self.candidate.epoch,
            resumed_at=self.resumed_at,
            tier=_tier_used(self.candidate.tier, self.usage),
            usage=self.usage,
            timings=self.timings,
            predicted_ttft_ms=self.candidate.ttft_ms,
            ttft_ms=self.ttft_ms,
        )

    def record(self, outcome: Outcome, decline: DeclineReason, detail: str) -> AttemptRecord:
        """Describe the attempt for the decision record, once it has ended."""
        return AttemptRecord(
            attempt=self.assignment.attempt,
            choice=self.rank,
            outcome=outcome,
            decline=decline,
            detail=detail,
            predicted_ttft_ms=self.candidate.ttft_ms,
            measured_ttft_ms=self.ttft_ms,
            usage=self.usage,
            timings=self.timings,
        )

    def measurement(self) -> AttemptMeasured:
        """Build the sample with which routing calibrates its predictions, once the result is stored."""
        # Use the number of tokens that were really prefilled, if the worker has reported it. A worker can reuse more
        # than the plan assumed, and its prefill would then look faster than it is.
        computed_tokens = self.usage.computed_tokens or self.candidate.compute_tokens
        candidate = replace(self.candidate, compute_tokens=computed_tokens)
        return AttemptMeasured(self.assignment, candidate, self.timings)


def _tier_used(planned: Tier, usage: Usage) -> Tier:
    """Return the slowest tier that supplied cached tokens. Tiers compare in the order from the device to S3.

    It can differ from the `planned` tier, because a restore may fail, fall back to another tier or be unnecessary.
    """
    if not usage.cached_tokens:
        return Tier.NONE
    on_device = Tier.INFLIGHT if planned is Tier.INFLIGHT else Tier.GPU
    return max((part.tier for part in usage.restored_by_tier if part.tokens), default=on_device)


@dataclass(slots=True)
class Attempts:
    """A request's attempts. At most one is active at a time."""

    last_number: int = 0  # The latest attempt's number. The numbers continue from those of an earlier submission.
    fingerprint: str = ""  # The variant that generated the latest token. It is empty before the first.
    active: Attempt | None = None  # Set exactly in the phases OFFERED, ACCEPTED and STREAMING.
    last: Attempt | None = None  # The most recent attempt, even if it has ended.
    first_streamed: Attempt | None = None  # The first attempt that delivered tokens.
    first_usage: Usage | None = None  # The usage of `first_streamed`. The client's usage reports its cache hits.
    workers: tuple[str, ...] = ()  # The workers that have delivered tokens, in order.
    preempted: bool = False  # Whether a worker has preempted the request since its last token.

    def record_first_tokens(self, attempt: Attempt, delta: Delta, now_ms: float) -> None:
        """Record that the active attempt has begun to stream."""
        attempt.ttft_ms = now_ms - attempt.offered_ms
        attempt.usage = delta.usage
        attempt.timings = delta.timings

        self.fingerprint = attempt.candidate.fingerprint
        self.preempted = False
        if self.first_usage is None:
            self.first_streamed = attempt
            self.first_usage = delta.usage
        if not self.workers or self.workers[-1] != attempt.candidate.worker:
            self.workers += (attempt.candidate.worker,)

    def record_completion(self, attempt: Attempt, result: Result) -> None:
        """Record that the active attempt has completed the answer."""
        # The remote engine learns its cache hits only at the end.
        has_late_hits = attempt is self.first_streamed and result.usage.cached_tokens > attempt.usage.cached_tokens
        if self.first_usage is None or has_late_hits:
            self.first_usage = result.usage
        attempt.store_result(result)

    def served(self) -> Served:
        """Summarize the workers and the cache tier that have served the request so far."""
        if self.last is None:
            return Served()
        first = self.first_streamed or self.last
        planned_tier = first.candidate.tier
        return Served(
            worker=self.last.candidate.worker,
            workers=self.workers,
            epoch=self.last.candidate.epoch,
            attempts=self.last_number,
            tier=planned_tier if self.first_usage is None else _tier_used(planned_tier, self.first_usage),
            timings=first.timings,
            predicted_ttft_ms=first.candidate.ttft_ms,
        )


@dataclass(slots=True)
class CurrentPlan:
    """The plan from which a request is being offered, and the attempts made from it.

    A new plan replaces it only if the new plan has candidates. Otherwise its obstacle is kept in `QueueWait`.
    """

    source: Plan = NO_PLAN  # As the planner returned it.
    ranked: tuple[RankedCandidate, ...] = ()  # The candidates that may be tried, best first.
    remaining: list[int] = field(default_factory=list)  # The indices in `ranked` that are still to be tried.
    records: list[AttemptRecord] = field(default_factory=list)  # Ended attempts that are in no decision record yet.
    out_of_capacity: bool = True  # Whether every attempt so far has failed for lack of capacity.

    # The request's state when the plan was adopted, for the decision record.
    adopted_ms: float = 0.0
    resumed_at: int = 0  # The index of the next token.
    avoid: tuple[str, ...] = ()  # The workers that the plan ranks last.

    def keep_candidates(self, should_keep: Callable[[Candidate], bool]) -> None:
        """Drop the remaining candidates for which `should_keep` returns False."""
        self.remaining = [index for index in self.remaining if should_keep(self.ranked[index].candidate)]

    def advance(self, ended: Attempt, rule: RetryRule) -> None:
        """Update the remaining candidates after an attempt that has ended early.

        The `rule` says whether the cause was overload (`out_of_capacity`), and where the next offer goes.
        """
        if not rule.out_of_capacity:
            self.out_of_capacity = False
        match rule.next_offer:
            case NextOffer.SAME_CANDIDATE:
                self.remaining.insert(0, ended.rank)
            case NextOffer.NEXT_CANDIDATE:
                pass  # The ended attempt's candidate was removed when it got the offer.
            case NextOffer.OTHER_WORKER:
                self.keep_candidates(lambda candidate: candidate.worker != ended.candidate.worker)
            case NextOffer.NEW_PLAN:
                self.remaining = []  # The machine asks for a new plan when no candidate is left.


@dataclass(slots=True)
class QueueWait:
    """A request's place in the fair queue, and the state of its current wait."""

    arrival: int  # A sequence number, which orders the requests of a tenant.
    # Whether a worker has accepted any part of the client's request: this submission, an earlier slice of its answer,
    # or another of its `n` answers. An admitted request is never refused because of overload.
    admitted: bool
    # When the queue picks a request for another try, it takes the request's entry out and the entry is kept here. It
    # is cleared when the request is accepted, ends or queues again.
    checked_out: Waiter | None = None
    timer: TimerId | None = None  # Set while a timer limits the wait.
    obstacle: Obstacle | None = None  # Why its latest plan had no candidate.
    oldest_since_ms: float | None = None  # After a full server's refusal, its starvation clock resumes from this.
    no_worker_since_ms: float | None = None  # Set while no ready worker can run it.
    # Whether it has ever waited for a worker to start. That worker may need long for all such requests, so their wait
    # for its capacity has no limit.
    waited_for_worker: bool = False
    is_overdue: bool = False  # Whether it was woken in vain at or after the queue's limit, and is about to be shed.
    first_held_ms: float = math.inf  # When a hold first kept it from one of its candidates.
    held_candidate: Candidate | None = None  # Its best candidate at that time, if that one was held.
    workers_to_hold: tuple[str, ...] = ()  # From its latest plan, whether or not that had candidates.
    hashed: tuple[HashedPrompt, ...] = ()  # While it is deferred, its prompt's hashes for the next plan.


@dataclass(slots=True, eq=False)
class Handover:
    """The progress of moving one stream off a worker that is leaving. The `handovers` module explains the steps."""

    stream: RequestState
    source: Attempt  # The stream's attempt on the leaving worker.
    cause: str  # From `LeavingWorkers.cause`.
    prefetch: RequestState = field(init=False, repr=False)  # The current prefetch.
    completed_prefetches: int = 0
    successor: WorkerProcess | None = None  # Where the latest completed prefetch ran.
    is_caught_up: bool = False  # Whether the successor has the KV cache of nearly all the stream's tokens.

    @property
    def is_streaming(self) -> bool:
        """Whether the stream is still running on the worker that is leaving."""
        return self.stream.attempts.active is self.source


@dataclass(slots=True)
class HandoverHistory:
    """The results of a stream's past handovers."""

    retry_at_ms: float = 0.0  # The earliest time for its next handover.
    # The successor that has the stream's KV cache, or "" if there is none. Plans prefer it until a new attempt streams.
    prepared_worker: str = ""
    broken_prefetches: int = 0  # Prefetches that failed or lost their worker, which they may have crashed.
    has_switched: bool = False  # Whether any handover has succeeded.
    left_unresponsive_worker: bool = False  # Whether it has left such a worker, with or without a handover.


@dataclass(slots=True)
class RequestState:
    """A request between its submission and its final delivery."""

    request: GenerationRequest  # As submitted, apart from its cache salt. `attempt_request` adds the later output.
    submitted_ms: float
    prompt_key: int  # The hash by which crash reports name the prompt. A prefetch has that of its stream.
    output: Output
    deadline: Deadline
    attempts: Attempts
    wait: QueueWait
    has_other_router: bool = False  # Whether the ingress can try another router if this one refuses the request.

    phase: Phase = Phase.PLANNING
    plan_id: int = 0  # Identifies the latest plan that was requested, among those of all requests.
    plan_avoids: tuple[str, ...] = ()  # The workers that this plan was asked to rank last.
    plans_requested: int = 0  # How often this submission has been planned.
    plan: CurrentPlan = field(default_factory=CurrentPlan)
    failures: Failures = field(default_factory=Failures)
    crashes: CrashHistory = field(default_factory=CrashHistory)
    moves: HandoverHistory = field(default_factory=HandoverHistory)
    recomputation: Recomputation | None = None  # Set from NaN after a cached prefix until a token or a failure.
    failovers: tuple[Failover, ...] = ()  # The latest ones that have ended with a token.
    open_failover: Failover | None = None  # Set from an interruption until the next token.

    # A client's stream has `handover` while it is being moved. A prefetch always has `prefetch_for` instead.
    handover: Handover | None = field(default=None, repr=False, compare=False)
    prefetch_for: Handover | None = field(default=None, repr=False, compare=False)

    @property
    def request_id(self) -> str:
        return self.request.request_id

    @property
    def submission_id(self) -> int:
        return self.output.submission_id

    @property
    def subqueue(self) -> SubqueueKey:
        """The part of the fair queue in which the request waits."""
        return self.request.model, self.request.tenant

    @property
    def deadline_timer(self) -> TimerId:
        return TimerId(TimerKind.DEADLINE, self.request_id, self.submission_id)

    @property
    def delivered(self) -> int:
        """The number of output tokens that the client has, which is also the index of the next token."""
        return self.output.next_index

    @property
    def length(self) -> int:
        """The number of tokens in the prompt and the output so far."""
        return len(self.request.tokens) + len(self.output.tokens)

    @property
    def interrupted(self) -> bool:
        """Whether a new attempt would resume a stream that was preempted, or has lost its worker or router.

        The next slice of an answer has earlier output too, but does not count as interrupted.
        """
        return self.request.interrupted or bool(self.output.tokens)

    @property
    def goes_first(self) -> bool:
        """Whether this is an interactive stream or its prefetch, which go before their tenant's other requests."""
        return self.interrupted and not self.request.is_background

    @property
    def is_new(self) -> bool:
        """Whether no worker has accepted any part of the client's request yet."""
        return not self.wait.admitted and not self.interrupted

    def finish_reason(self) -> FinishReason | None:
        """Return why the answer is complete if all its tokens are delivered, even without the worker's result."""
        if self.delivered:
            # Until this router has delivered a token, the last one is at the end of the submitted input.
            last_token = (self.output.tokens or self.request.tokens)[-1]
            if last_token in self.request.stop_token_ids:
                return FinishReason.STOP
        return FinishReason.LENGTH if self.output.remaining_tokens <= 0 else None

    def adopt_plan(self, plan: Plan, max_candidates: int, now_ms: float) -> None:
        """Offer the request to this plan's candidates from now on."""
        ranked = plan.ranked[:max_candidates]
        self.plan = CurrentPlan(
            source=plan,
            ranked=ranked,
            remaining=list(range(len(ranked))),
            adopted_ms=now_ms,
            resumed_at=self.delivered,
            avoid=self.plan_avoids,
        )
        self.wait.obstacle = None
        self.wait.workers_to_hold = plan.workers_to_hold
        self.wait.no_worker_since_ms = None

    def begin_attempt(self, now_ms: float) -> Attempt:
        """Make an attempt on the plan's best remaining candidate the active attempt, and return it."""
        rank = self.plan.remaining.pop(0)
        self.attempts.last_number += 1
        attempt = Attempt(
            assignment=AssignmentId(self.request_id, self.attempts.last_number),
            rank=rank,
            candidate=self.plan.ranked[rank].candidate,
            offered_ms=now_ms,
            resumed_at=self.delivered,
        )
        self.attempts.active = attempt
        self.attempts.last = attempt
        return attempt

    def begin_failover(self, from_worker: str, reason: Outcome | None, handover_cause: str = "") -> None:
        """Record an interruption. Further ones before the next token belong to the same failover."""
        if self.open_failover is None:
            self.open_failover = Failover(from_worker, reason, resumed_at=self.delivered, handover_cause=handover_cause)

    def record_first_tokens(self, attempt: Attempt, delta: Delta, now_ms: float) -> None:
        """Deliver the active attempt's first tokens. From now on, `output` accepts its further tokens directly."""
        if self.open_failover is not None:
            pause_ms = self._pause_ms(now_ms)
            ended = replace(
                self.open_failover, to_worker=attempt.candidate.worker, pause_ms=pause_ms, usage=delta.usage
            )
            self.failovers = (*self.failovers, ended)[-_MAX_RECORDED_FAILOVERS:]
            self.open_failover = None
        self.output.append(delta.tokens, now_ms)
        self.output.bound_attempt = attempt.assignment.attempt
        self.attempts.record_first_tokens(attempt, delta, now_ms)

    def _pause_ms(self, now_ms: float) -> float:
        """Return the time since the last token, or since the submission if there was none."""
        last_token_ms = self.output.last_token_ms
        return now_ms - (self.submitted_ms if last_token_ms is None else last_token_ms)

    def prepare_retry(self, ended: Attempt, rule: RetryRule, detail: str) -> None:
        """Update the plan and the failures after an attempt has ended without completing the answer.

        Args:
            ended: The attempt.
            rule: The consequences of the way in which it ended, such as where the next offer goes.
            detail: A description of the cause.
        """
        if self.delivered > ended.resumed_at:
            # The attempt has delivered tokens, so the input has grown and the plan is out of date.
            rule = replace(rule, next_offer=NextOffer.NEW_PLAN, out_of_capacity=False)
        self.plan.advance(ended, rule)
        self.failures.record(rule, ended.candidate.worker, detail)
        if rule.double_attempt_number:
            # The worker has declined the attempt as a duplicate, because an earlier submission used its number or a
            # higher one. Doubling passes the used numbers in a few offers.
            next_number = 2 * self.attempts.last_number
            self.attempts.last_number = next_number - 1  # `begin_attempt` adds 1.

    def attempt_request(self, now_ms: float) -> GenerationRequest:
        """Build the request for a new attempt: delivered tokens are appended, and `max_new_tokens` is reduced."""
        preferred_worker = self.moves.prepared_worker or self.request.preferred_worker
        if self.recomputation is not None:
            preferred_worker = self.recomputation.process.worker
        return replace(
            self.request,
            tokens=self.request.tokens + self.output.tokens,
            max_new_tokens=self.output.remaining_tokens,
            deadline_ms=max(1, math.ceil(self.deadline.at_ms - now_ms)),
            age_ms=self.request.age_ms + math.ceil(now_ms - self.submitted_ms),
            interrupted=self.interrupted,
            preferred_worker=preferred_worker,
            refused_by=tuple(self.failures.refusals),
        )

    def queue_entry(self, reason: WaitReason, process: WorkerProcess | None) -> Waiter:
        """Build the request's entry for the fair queue.

        Its cost, which counts against the tenant's fair share, is the input plus the expected output, in tokens.
        A tenant is not charged for the router's own prefetches.

        Args:
            reason: What the request waits for.
            process: With `WaitReason.OFFER_SLOT`, the worker process that has too many unanswered offers.
        """
        request = self.request
        return Waiter(
            precedence=Precedence.INTERRUPTED_STREAM if self.goes_first else Precedence.NORMAL,
            priority=request.priority,
            arrival=self.wait.arrival,
            request_id=request.request_id,
            model=request.model,
            tenant=request.tenant,
            cost=0.0 if request.prefetch else float(len(request.tokens) + request.predicted_tokens()),
            admitted=self.wait.admitted or request.task_step is TaskStep.LATER,
            reason=reason,
            process=process,
            prefetch=request.prefetch,
        )

    def usage(self) -> Usage:
        """Return the client's usage. Cache hits are those of the first attempt that delivered tokens."""
        prompt_tokens = self.request.output_start
        first = self.attempts.first_usage
        if first is None:
            return Usage(prompt_tokens=prompt_tokens, generated_tokens=self.delivered)

        # The input of a resubmitted stream includes earlier output, which the client does not count as prompt.
        cached_tokens = min(first.cached_tokens, prompt_tokens)
        return Usage(
            prompt_tokens=prompt_tokens,
            cached_tokens=cached_tokens,
            restored_tokens=min(first.restored_tokens, cached_tokens),
            computed_tokens=prompt_tokens - cached_tokens,
            generated_tokens=self.delivered,
            restored_by_tier=first.restored_by_tier,
        )

    def decision(self, now_ms: float, ending: FinalDelivery | None = None) -> Decision:
        """Build the decision record of the current plan. `ending` is given if the request has just ended."""
        plan = self.plan
        output = self.output
        longest_pause_ms = output.longest_pause_ms
        failovers = self.failovers
        if not isinstance(ending, CompletedDelivery):  # The client is still waiting for a token.
            if output.last_token_ms is not None:
                longest_pause_ms = max(longest_pause_ms, now_ms - output.last_token_ms)
            if self.open_failover is not None:
                failovers += (replace(self.open_failover, pause_ms=self._pause_ms(now_ms)),)

        decision = Decision(
            request_id=self.request_id,
            plan_id=self.plan_id,
            tenant=self.request.tenant,
            model=self.request.model,
            prompt_tokens=self.request.output_start,
            resumed_at=plan.resumed_at,
            decided_ms=plan.adopted_ms,
            ranked=plan.ranked,
            pruned=plan.source.pruned,
            attempts=tuple(plan.records),
            avoid=plan.avoid,
            revision=plan.source.revision,
            prefetch=self.request.prefetch,
            task_step=self.request.task_step,
            ending=ending,
            elapsed_ms=now_ms - self.submitted_ms,
            longest_pause_ms=longest_pause_ms,
            failovers=failovers,
        )
        if not plan.records:
            return replace(decision, decided_ms=now_ms, resumed_at=self.delivered, ranked=(), pruned=())
        return decision
