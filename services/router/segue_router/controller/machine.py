"""The router's state machine: it assigns each request to one worker at a time and delivers each token once.

`RouterMachine.handle` takes an event and the time, and returns effects for the interpreter to apply. It does no I/O.
Each request moves through these phases:

    PLANNING   The planner is ranking workers.
    OFFERED    The best remaining candidate has an offer. A decline or timeout moves on to the next one.
    ACCEPTED   The worker has reserved KV cache capacity and is restoring or prefilling.
    STREAMING  The attempt's delta has arrived and bound it: further tokens bypass the machine (see `output`). After a
               failure the request is planned again with its tokens appended (a resume).
    WAITING    The request is in the fair queue, for one of the reasons in `fair_queue.WaitReason`.
    DONE       The final delivery is sent and the request is forgotten.

An event is handled in three steps. Guards (fences) ignore it unless it concerns the active attempt of a live request.
It is then classified as a `Trigger`, and ignored if `TABLE` has no row for it in the current phase. Finally the action
runs, and the resulting phase is checked against the row.

Under overload, freed capacity starts a wake round. Queued requests are planned in fair order, each at most once per
round, and a request that cannot use the slot (a *miss*) passes it on. Every heartbeat starts a round, so misses are
rationed: beyond `MAX_MISSES`, a round wakes only the first request, and each acceptance wakes the next.

A new request is planned at once, so that an impossible one fails fast, but it then queues behind the requests that
already wait, and so does a later slice of an answer. A new request whose predicted wait is too long is shed (see
`backlog`). A request that a worker preempts is resumed like one whose worker failed, except that nothing counts against
it, and that it ends with LENGTH if it has outgrown every worker.

The deadline bounds the wait for the next token. Tokens bypass the machine, so it looks at a stream every
`PROGRESS_CHECK_MS`, and may notice a stall that much too late.

Passing the slot on could starve a large request. Each tenant's oldest blocked request therefore becomes *starved* after
`starved_ms`. It is then offered once a second to a worker that saves room for it (see the worker's `starvation`).

A stream leaves a draining or unresponsive worker once another worker has its KV cache (see `handovers`). The prefetches
that bring it there go through the same phases as other requests, but nothing is delivered for them.

A prompt that may have crashed a worker is tried once more on one chosen worker, and then refused (see `quarantine`).

Request ids can repeat, so each submission has its own number, its *submission_id*. Whatever workers and the network do, each
submission gets:

- exactly one final delivery, at the latest when a token misses its deadline;
- consecutive tokens without gaps or repeats, from one attempt at a time;
- all its tokens from the same weights.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from enum import StrEnum

from segue.protocol.errors import ControllerBugError
from segue.protocol.fences import Fence
from segue.protocol.messages import (
    LONG_CONVERSATION_TOKENS,
    MAX_PROMPT_LOGPROBS,
    QUANTUM_TOKENS,
    AssignmentId,
    Cancel,
    CancelledDelivery,
    CompletedDelivery,
    DeclineReason,
    ErrorDelivery,
    FinishReason,
    Offer,
    OfferReply,
    Process,
    Result,
    ResultStatus,
    StatusCode,
    Submission,
    TokensDelivery,
)
from segue_router.controller.backlog import Backlog
from segue_router.controller.config import ROUTER_CONFIG, RouterConfig
from segue_router.controller.effects import (
    AttemptRecord,
    CancelTimer,
    CloseRoute,
    Deliver,
    Outcome,
    PlanRequested,
    RecordDecision,
    RouterEffect,
    SendCancel,
    SendOffer,
    SetTimer,
    TimerId,
    TimerKind,
)
from segue_router.controller.events import (
    CapacityFreed,
    CoverageChanged,
    DeadlineReached,
    DeltaReceived,
    OfferTimedOut,
    Planned,
    ReplyReceived,
    RequestCancelled,
    RequestStarved,
    ResultReceived,
    RouteDropped,
    RouterEvent,
    Submitted,
    WaitExpired,
)
from segue_router.controller.fair_queue import FairQueue, FlowKey, Waiter, WaitReason
from segue_router.controller.fences import RouterFence
from segue_router.controller.handovers import MAX_ROUNDS, Handovers, prefetch_id, prefetch_request, record_round
from segue_router.controller.offer_windows import OfferWindows
from segue_router.controller.output import UNBOUND, Output
from segue_router.controller.quarantine import Quarantine, prompt_key
from segue_router.controller.state import Attempt, Handover, Phase, RequestState
from segue_router.routing.discovery import Loss, WorkerUnavailable
from segue_router.routing.feedback import (
    NO_PROMPT,
    AttemptJudged,
    AttemptMeasured,
    LoadAssumed,
    LoadReleased,
    OfferAccepted,
)
from segue_router.routing.fleet import LeavingWorkers
from segue_router.routing.plan import Demand, Obstacle, ObstacleKind, Plan
from segue_router.routing.suspects import Suspect


class Trigger(StrEnum):
    """The cause of a transition."""

    PLAN_RANKED = "plan-ranked"
    PLAN_BLOCKED = "plan-blocked"  # No worker can take the request now, but waiting may help.
    PLAN_IMPOSSIBLE = "plan-impossible"
    WOKEN = "woken"
    REPLY_ACCEPTED = "reply-accepted"
    REPLY_DECLINED = "reply-declined"
    OFFER_TIMEOUT = "offer-timeout"
    DELTA = "delta"
    RESULT_COMPLETED = "result-completed"
    RESULT_SHORT = "result-short"  # The worker completed, but some of its tokens never arrived.
    RESULT_FAILED = "result-failed"
    RESULT_CANCELLED = "result-cancelled"  # The worker cancelled on its own, for example in a drain.
    RESULT_PREEMPTED = "result-preempted"  # The worker needs the room for another request.
    HANDED_OVER = "handed-over"  # The stream's successor is ready.
    WORKER_LOST = "worker-lost"
    WORKER_RETIRED = "worker-retired"
    ROUTE_DROPPED = "route-dropped"
    COPY_CRASHED = "copy-crashed"  # Another request with the same prompt may have crashed a worker.
    CANCELLED = "cancelled"
    DEADLINE = "deadline"


# After a failed attempt, the request tries the next candidate, is planned again, queues or fails.
_RETRY_OR_END = frozenset({Phase.OFFERED, Phase.PLANNING, Phase.WAITING, Phase.DONE})
_DONE = frozenset({Phase.DONE})

# (current phase, trigger) -> the phases that may follow.
TABLE: dict[tuple[Phase, Trigger], frozenset[Phase]] = {
    (Phase.PLANNING, Trigger.PLAN_RANKED): _RETRY_OR_END,
    (Phase.PLANNING, Trigger.PLAN_BLOCKED): frozenset({Phase.WAITING, Phase.PLANNING, Phase.DONE}),
    (Phase.PLANNING, Trigger.PLAN_IMPOSSIBLE): _DONE,
    (Phase.WAITING, Trigger.WOKEN): frozenset({Phase.PLANNING, Phase.WAITING, Phase.DONE}),
    (Phase.OFFERED, Trigger.REPLY_ACCEPTED): frozenset({Phase.ACCEPTED}),
    (Phase.OFFERED, Trigger.REPLY_DECLINED): _RETRY_OR_END,
    (Phase.OFFERED, Trigger.OFFER_TIMEOUT): _RETRY_OR_END,
    (Phase.STREAMING, Trigger.HANDED_OVER): _RETRY_OR_END,
    **{(phase, Trigger.COPY_CRASHED): _RETRY_OR_END for phase in (Phase.PLANNING, Phase.OFFERED, Phase.ACCEPTED)},
    # A delta or result that overtakes the reply implies acceptance.
    **{(phase, Trigger.DELTA): frozenset({Phase.STREAMING}) for phase in (Phase.OFFERED, Phase.ACCEPTED)},
    **{
        (phase, trigger): _DONE if trigger is Trigger.RESULT_COMPLETED else _RETRY_OR_END
        for phase in (Phase.OFFERED, Phase.ACCEPTED, Phase.STREAMING)
        for trigger in (
            Trigger.RESULT_COMPLETED,
            Trigger.RESULT_SHORT,
            Trigger.RESULT_FAILED,
            Trigger.RESULT_CANCELLED,
            Trigger.RESULT_PREEMPTED,
            Trigger.WORKER_LOST,
            Trigger.WORKER_RETIRED,
            Trigger.ROUTE_DROPPED,
        )
    },
    **{
        (phase, trigger): _DONE
        for phase in (Phase.PLANNING, Phase.WAITING, Phase.OFFERED, Phase.ACCEPTED, Phase.STREAMING)
        for trigger in (Trigger.CANCELLED, Trigger.DEADLINE)
    },
}


# These declines indicate overload rather than a bad plan, so they do not count towards `max_attempts`.
CAPACITY_DECLINES = frozenset({DeclineReason.INSUFFICIENT_PAGES, DeclineReason.QUEUE_FULL, DeclineReason.DRAINING})

_UNCOVERED = frozenset({ObstacleKind.NO_WORKER, ObstacleKind.REPLACED})
_MAX_LAST_ATTEMPT = 1 << 31  # Later attempt numbers must still fit their 32-bit field.
_MAX_DOUBLED_ATTEMPT = 1 << 16  # A worker that calls every attempt a duplicate must not keep a request forever.
_MAX_OFFER_TIMEOUT_FACTOR = 8
_PREFETCH_STOP_MS = 2_000.0  # A worker stops a prefetch after its current step, which can take over a second.
_NO_ORIGIN = -1  # A prefetch has no submitter.
_SAVE_ROOM_INTERVAL_MS = 1_000.0  # An offer carries the whole prompt. Saved room lasts three times as long.
_SUSPECT_RECHECK_MS = 1_000.0  # How often a waiting suspect looks for a restarted worker.
_MAX_RETRY_AFTER_MS = 60_000  # The official clients ignore a longer one.
# A queue this short is a burst, such as one agent's parallel requests on a slow device, and is never shed.
MIN_REQUESTS_AHEAD = 16
MAX_MISSES = 128
"""Woken requests that may find no room within `MISS_WINDOW_MS`. With 200 workers, each costs about 1 ms of CPU."""
MISS_WINDOW_MS = 500.0
PROGRESS_CHECK_MS = 10_000.0
MAX_HANDOVERS_PER_EVENT = 4
"""Planning a long stream's prefetch takes about 5 ms of CPU, and a hundred workers can miss a heartbeat together."""


class RouterMachine:
    """Tracks all requests of one router process. It is not reentrant; see `inbox.Inbox`."""

    def __init__(
        self,
        config: RouterConfig = ROUTER_CONFIG,
        fence: Fence | None = None,
    ) -> None:
        self.config = config
        self.fence = fence if fence is not None else Fence()
        self._quarantine = Quarantine()
        self._weights = dict(config.tenant_weights)
        self._queue = FairQueue(config.max_queue_size, self._weights)
        self._backlog = Backlog(self._weights)
        self._windows = OfferWindows(config.max_inflight_offers, self._queue)
        self._handovers = Handovers()
        self._may_begin_handover = False  # Set when that is worth checking at the end of the event.
        self._last_prefetch_number = 0
        self._requests: dict[str, RequestState] = {}
        self._by_process: dict[Process, dict[str, None]] = {}  # Ordered sets of the request ids active on each.
        self._arrivals = 0
        self._last_plan_id = 0
        self._woken_this_round: set[str] = set()
        self._misses = 0
        self._miss_window_end_ms = 0.0
        self._oldest: dict[FlowKey, RequestState] = {}  # The requests that are starved, or will be next.
        self._effects: list[RouterEffect] = []
        self._transitions: list[tuple[RequestState, Phase, Trigger]] = []
        self._now = 0.0
        self.reached: Counter[tuple[Phase, Trigger, Phase]] = Counter()  # Read by the simulator's coverage.
        self.uncovered_refused = 0  # Requests that failed because their model had no worker for too long.

    # --- Queries ---

    def __len__(self) -> int:
        """Return the number of requests that have not ended, including prefetches."""
        return len(self._requests)

    @property
    def waiting(self) -> int:
        """The number of requests in the fair queue, including prefetches."""
        return len(self._queue)

    @property
    def handovers(self) -> int:
        """The number of handovers in progress, each of which has one prefetch."""
        return len(self._handovers)

    @property
    def uncovered(self) -> int:
        """The number of requests whose model has no ready worker."""
        return sum(state.no_worker_since_ms is not None for state in self._requests.values())

    @property
    def uncovered_models(self) -> set[str]:
        """The model names of the `uncovered` requests."""
        return {state.request.model for state in self._requests.values() if state.no_worker_since_ms is not None}

    def phase(self, request_id: str) -> Phase:
        """Return the request's phase, or DONE if it is unknown."""
        state = self._requests.get(request_id)
        return state.phase if state else Phase.DONE

    def wait_reason(self, request_id: str) -> WaitReason | None:
        """Return why the request is queued, or None if it is not."""
        waiter = self._queue.get(request_id)
        return waiter.reason if waiter else None

    def phases(self) -> dict[Phase, int]:
        """Return the number of requests in each phase, without prefetches."""
        counts = dict.fromkeys(Phase, 0)
        for state in self._requests.values():
            if not state.request.prefetch:
                counts[state.phase] += 1
        return counts

    # --- Events ---

    def handle(self, event: RouterEvent, now_ms: float) -> list[RouterEffect]:
        """Apply one event at monotonic time `now_ms` and return the effects, which must be applied in order.

        Raises:
            ControllerBugError: If a plan is malformed or an action violates the transition table.
        """
        self._now = now_ms
        self._effects = []
        self._transitions = []
        if now_ms >= self._miss_window_end_ms:
            self._misses = 0
            self._miss_window_end_ms = now_ms + MISS_WINDOW_MS
        match event:
            case Submitted():
                self._on_submitted(event)
            case Planned():
                self._on_planned(event)
            case ReplyReceived():
                self._on_reply(event)
            case DeltaReceived():
                self._on_delta(event)
            case ResultReceived():
                self._on_result(event)
            case OfferTimedOut():
                self._on_offer_timeout(event)
            case WaitExpired():
                self._on_wait_expired(event)
            case RequestStarved():
                self._on_starved(event)
            case WorkerUnavailable():
                self._on_worker_unavailable(event)
            case RouteDropped():
                self._on_route_dropped(event)
            case RequestCancelled():
                self._on_cancelled(event)
            case DeadlineReached():
                self._on_deadline(event)
            case CapacityFreed():
                self._start_wake_round(event.slots)
            case CoverageChanged():
                self._on_coverage_changed()
            case LeavingWorkers():
                self._on_leaving_workers(event)
        if self._may_begin_handover:
            self._begin_handovers()
        while (waiter := self._windows.wake_next()) is not None:
            self._wake(waiter)
        for state, before, trigger in self._transitions:
            self.reached[before, trigger, state.phase] += 1
            if state.phase not in TABLE[before, trigger]:
                raise ControllerBugError(before.value, trigger.value, f"the action led to {state.phase.value}")
        return self._effects

    def _on_submitted(self, event: Submitted) -> None:
        request = event.submission.request
        delivered_elsewhere = event.submission.delivered
        if self.fence.stops(RouterFence.DUPLICATE_SUBMISSION, request.request_id in self._requests, event):
            self._reject_submission(event, StatusCode.ALREADY_EXISTS, "already in progress; use a new request id")
            return
        problem = _validate(event.submission)
        if problem:
            self._reject_submission(event, StatusCode.INVALID_ARGUMENT, problem)
            return
        output = Output(self.fence, event.submission_id, delivered_elsewhere, request.max_new_tokens)
        self._arrivals += 1
        budget_ms = request.deadline_ms or self.config.default_deadline_ms
        state = RequestState(
            request=request,
            output=output,
            arrival=self._arrivals,
            submitted_ms=self._now,
            deadline_at_ms=self._now + budget_ms,
            prompt_key=prompt_key(request),
            fingerprint=event.submission.fingerprint,
            has_alternative=event.submission.has_alternative,
            renewed_at_index=delivered_elsewhere,
            admitted=event.submission.admitted or delivered_elsewhere > 0,
            attempt_number=event.submission.last_attempt,
        )
        self._requests[request.request_id] = state
        self._effects.append(SetTimer(_deadline_timer(state), budget_ms))
        self._request_plan(state, query_catalog=True)

    def _on_planned(self, event: Planned) -> None:
        state = self._find_request(event, event.request_id)
        if state is None or self.fence.stops(RouterFence.STALE_PLAN, event.plan_id != state.plan_id, event):
            return
        plan = event.plan
        if plan.obstacle is None:
            if not plan.ranked:
                raise ControllerBugError(state.phase.value, "Planned", "neither candidates nor an obstacle")
            if not self._begin_or_fence(state, Trigger.PLAN_RANKED, event) or not self._admit(state, plan.demand):
                return
            if state.request.prefetch and self._switch_if_ready(_handover_of(state), plan):
                return
            self._adopt_plan(state, plan)
            if _queues_behind_others(state) and self._queue.lacks_capacity(state.request.model):
                state.ranked = ()
                state.remaining = []
                if self._enqueue(state, WaitReason.CAPACITY):
                    # A few blocked requests must not delay every new one until misses are allowed again.
                    queued = self._queue.counts[WaitReason.CAPACITY]
                    self._start_wake_round(min_tries=queued if queued <= self.config.wake_passes else 1)
            else:
                self._offer_next(state)
            return
        obstacle = plan.obstacle
        # After the loss of a worker, the answer waits instead, because that worker may have been the largest.
        if obstacle.kind is ObstacleKind.TOO_LONG and state.delivered and (state.preempted or not state.interrupted):
            if self._begin_or_fence(state, Trigger.PLAN_IMPOSSIBLE, event):
                self._complete(state, FinishReason.LENGTH)
        elif (error := self._fatal_error(state, obstacle)) is not None:
            if self._begin_or_fence(state, Trigger.PLAN_IMPOSSIBLE, event):
                self._end_request(state, error)
        elif self._begin_or_fence(state, Trigger.PLAN_BLOCKED, event) and self._admit(state, plan.demand):
            state.obstacle = obstacle
            if obstacle.kind is ObstacleKind.NO_CAPACITY:
                state.no_worker_since_ms = None
                self._enqueue(state, WaitReason.CAPACITY)
            elif obstacle.kind is ObstacleKind.SUSPECT:
                self._enqueue(state, WaitReason.SUSPECT, timeout_ms=_SUSPECT_RECHECK_MS)
            else:
                self._wait_for_worker(state, obstacle)

    def _on_reply(self, event: ReplyReceived) -> None:
        reply = event.reply
        state = self._find_by_attempt(event, reply.assignment, event.worker, reply.epoch)
        if state is None:
            if reply.accepted and not self._is_active(reply.assignment):
                # The cancel sent at the timeout may have overtaken the offer, so cancel again.
                self._effects.append(SendCancel(event.worker, Cancel(reply.assignment, reply.epoch)))
            return
        if reply.accepted:
            if self._begin_or_fence(state, Trigger.REPLY_ACCEPTED, event):
                self._accept(state)
        elif self._begin_or_fence(state, Trigger.REPLY_DECLINED, event):
            self._on_declined(state, reply)

    def _on_declined(self, state: RequestState, reply: OfferReply) -> None:
        candidate = _active_attempt(state).candidate
        is_avoided = candidate.worker in state.avoid
        # The reply corrects the router's estimate of the queue. If a plan underestimates it again, it is growing fast.
        queue_longer = reply.reason is DeclineReason.QUEUE_LONGER
        out_of_capacity = reply.reason in CAPACITY_DECLINES or (queue_longer and is_avoided)
        # The worker evicted the prefix, but its candidates for other tiers are still valid.
        stale_prefix = reply.reason is DeclineReason.PREFIX_GONE
        # Several candidates of one plan can build on the same evicted prefix, which counts as one failure.
        stale_again = stale_prefix and any(record.decline is reply.reason for record in state.records)
        # An earlier submission of the request used this attempt number on the worker, and after a long wait many more.
        # Retry there with twice the number.
        duplicate = reply.reason is DeclineReason.DUPLICATE
        catching_up = duplicate and state.attempt_number < _MAX_DOUBLED_ATTEMPT
        # In a rollout, any number of workers may be too old. Each then ranks last, and only its second decline counts.
        too_old = reply.reason is DeclineReason.UNKNOWN_FIELD
        first_too_old = too_old and not is_avoided
        choice = _active_attempt(state).choice
        self._end_attempt(
            state,
            Outcome.DECLINED,
            f"declined {reply.reason.name}{': ' + reply.detail if reply.detail else ''}",
            decline=reply.reason,
            count_failure=not (out_of_capacity or queue_longer or stale_again or first_too_old or catching_up),
            out_of_capacity=out_of_capacity,
            drop_worker=not (stale_prefix or duplicate),
            avoid=not (stale_prefix or duplicate),
        )
        if catching_up:
            state.attempt_number = 2 * state.attempt_number - 1
        if duplicate:
            state.remaining.insert(0, choice)
        self._offer_next(state)

    def _on_delta(self, event: DeltaReceived) -> None:
        delta = event.delta
        state = self._find_by_attempt(event, delta.assignment, event.worker, delta.epoch)
        if state is None or state.output.rejects(delta, event) or not self._begin_or_fence(state, Trigger.DELTA, event):
            return
        attempt = _active_attempt(state)
        if state.phase is Phase.OFFERED:
            self._accept(state)
        attempt.first_delta_ms = self._now - attempt.offered_ms
        attempt.usage = delta.usage
        attempt.timings = delta.timings
        state.output.tokens.extend(delta.tokens)
        state.output.bound_attempt = attempt.assignment.attempt
        state.failed_attempts, state.avoid = 0, ()  # Progress resets the retry limit.
        state.successor = ""
        state.interrupted_on = None
        state.suspect_wait_end_ms = None
        self._quarantine.clear_suspect(state.prompt_key)
        self._backlog.discard(state.request)
        state.fingerprint = attempt.candidate.fingerprint
        if state.first_usage is None:
            state.first_usage = delta.usage
            state.first = attempt
        if not state.workers or state.workers[-1] != attempt.candidate.worker:
            state.workers += (attempt.candidate.worker,)
        state.phase = Phase.STREAMING
        state.preempted = False
        if not state.request.prefetch:
            delivery = TokensDelivery(
                state.request.request_id,
                delta.index,
                delta.tokens,
                delta.logprobs,
                state.usage(),
                attempt.candidate.fingerprint,
                (attempt.report(attempt.first_delta_ms),),
                delta.prompt_logprobs,
            )
            self._effects.append(Deliver(state.submission_id, delivery))
        self._renew_deadline(state, check_progress=True)
        if attempt.process in self._handovers.leaving:
            self._may_begin_handover = True

    def _on_result(self, event: ResultReceived) -> None:
        result = event.result
        state = self._find_by_attempt(event, result.assignment, event.worker, result.epoch)
        if state is None:
            return
        attempt = _active_attempt(state)
        reported = result.usage.generated_tokens
        delivered = state.delivered - attempt.resumed_at
        if result.status is ResultStatus.INVALID:
            if self._begin_or_fence(state, Trigger.RESULT_FAILED, event):
                self._end_attempt(state, Outcome.FAILED, result.error)
                error = self._error(state.request.request_id, StatusCode.INVALID_ARGUMENT, result.error, state)
                self._end_request(state, replace(error, lost_images=result.lost_images))
        elif result.status is ResultStatus.PREEMPTED:
            if self._begin_or_fence(state, Trigger.RESULT_PREEMPTED, event):
                self._store_result(attempt, result)
                self._end_attempt(state, Outcome.PREEMPTED, "preempted for another request", count_failure=False)
                state.remaining, state.preempted = [], True  # The plan is as old as the attempt.
                if delivered:  # Answers that take turns must not keep a request that has had none from being starved.
                    self._arrivals += 1
                    state.arrival = self._arrivals
                self._offer_next(state)
        elif result.status is not ResultStatus.COMPLETED:
            failed = result.status is ResultStatus.FAILED
            trigger = Trigger.RESULT_FAILED if failed else Trigger.RESULT_CANCELLED
            if self._begin_or_fence(state, trigger, event):
                self._store_result(attempt, result)
                if failed:
                    self._effects.append(AttemptJudged(attempt.assignment, state.request.tenant, completed=False))
                    state.interrupted_on = attempt.process
                outcome = Outcome.FAILED if failed else Outcome.CANCELLED
                self._end_attempt(state, outcome, result.error or "cancelled by the worker", avoid=True)
                self._offer_next(state)
        elif reported > delivered:
            if self._begin_or_fence(state, Trigger.RESULT_SHORT, event):
                self._end_attempt(
                    state, Outcome.FAILED, f"{reported - delivered} tokens never arrived", drop_worker=False
                )
                self._offer_next(state)
        elif self._begin_or_fence(state, Trigger.RESULT_COMPLETED, event):
            if reported < delivered:
                self.fence.count(RouterFence.USAGE_MISMATCH, event)
            # The remote engine learns its cache hits only at the end.
            has_late_hits = state.first is attempt and result.usage.cached_tokens > attempt.usage.cached_tokens
            if state.first_usage is None or has_late_hits:
                state.first_usage = result.usage
            self._store_result(attempt, result)
            if _was_predictable(state):
                self._effects.append(_measurement(attempt, result))
            self._credit(state)
            self._complete(state, result.finish_reason)

    def _on_offer_timeout(self, event: OfferTimedOut) -> None:
        state = self._find_by_attempt(event, event.assignment)
        if state is not None and self._begin_or_fence(state, Trigger.OFFER_TIMEOUT, event):
            # The worker is probably overloaded, so treat the timeout like a decline for lack of capacity.
            # Without backoff, a worker that is slower than the timeout would only ever process cancelled offers.
            state.offer_timeout_factor = min(2 * state.offer_timeout_factor, _MAX_OFFER_TIMEOUT_FACTOR)
            detail = "offer not answered in time"
            self._end_attempt(
                state, Outcome.TIMED_OUT, detail, cancel=True, count_failure=False, out_of_capacity=True, avoid=True
            )
            self._offer_next(state)

    def _on_wait_expired(self, event: WaitExpired) -> None:
        state = self._find_request(event, event.request_id)
        if state is None or self.fence.stops(RouterFence.STALE_PLAN, event.plan_id != state.plan_id, event):
            return
        if not self.fence.stops(RouterFence.WRONG_PHASE, not state.has_wait_timer, event):
            self._wake(self._queue.checkout_key(event.request_id))

    def _on_starved(self, event: RequestStarved) -> None:
        state = self._find_request(event, event.request_id)
        if state is None or self.fence.stops(RouterFence.OTHER_SUBMISSION, event.submission_id != state.submission_id, event):
            return
        if not self.fence.stops(RouterFence.WRONG_PHASE, state.oldest_since_ms is None, event):
            state.reserve_if_declined = True
            self._effects.append(SetTimer(_starved_timer(state), _SAVE_ROOM_INTERVAL_MS))
            if self.wait_reason(event.request_id) is WaitReason.CAPACITY:
                self._wake(self._queue.checkout_key(event.request_id))

    def _on_coverage_changed(self) -> None:
        """Plan all requests that lack a worker or capacity again, because either may have become the other."""
        self._woken_this_round = set()
        for reason in (WaitReason.NO_WORKER, WaitReason.CAPACITY):
            while (waiter := self._queue.checkout(reason)) is not None:
                self._wake(waiter)

    def _on_route_dropped(self, event: RouteDropped) -> None:
        state = self._find_by_attempt(event, event.assignment, event.worker, event.epoch)
        if state is not None and self._begin_or_fence(state, Trigger.ROUTE_DROPPED, event):
            # Avoid the worker only if it never answered. Otherwise it has the KV cache and is the best place to resume.
            unanswered = state.phase is Phase.OFFERED
            self._end_attempt(state, Outcome.ROUTE_DROPPED, event.reason, cancel=True, avoid=unanswered)
            if not unanswered:
                state.interrupted_on = (event.worker, event.epoch)
            self._offer_next(state)

    def _on_cancelled(self, event: RequestCancelled) -> None:
        state = self._find_request(event, event.request_id)
        if state is None or self.fence.stops(RouterFence.OTHER_SUBMISSION, event.submission_id not in (None, state.submission_id), event):
            return
        if self._begin_or_fence(state, Trigger.CANCELLED, event):
            self._abandon(state, Outcome.CANCELLED, "cancelled by the requester")
            self._end_request(state, CancelledDelivery(state.request.request_id, state.usage(), state.served()))

    def _on_deadline(self, event: DeadlineReached) -> None:
        state = self._find_request(event, event.request_id)
        if state is None or self.fence.stops(RouterFence.OTHER_SUBMISSION, event.submission_id != state.submission_id, event):
            return
        if state.delivered > state.renewed_at_index:
            self._renew_deadline(state, check_progress=True)
            attempt = _active_attempt(state)
            if state.delivered - attempt.resumed_at >= QUANTUM_TOKENS and not attempt.credited:
                self._credit(state)
        elif not state.deadline_is_next:
            state.deadline_is_next = True
            self._effects.append(SetTimer(_deadline_timer(state), max(0.0, state.deadline_at_ms - self._now)))
        elif self._begin_or_fence(state, Trigger.DEADLINE, event):
            cause = f" while queued: {state.obstacle.detail}" if state.obstacle else ""
            self._abandon(state, Outcome.DEADLINE, "deadline reached")
            self._fail(state, StatusCode.DEADLINE_EXCEEDED, f"deadline passed{cause}")

    def _on_worker_unavailable(self, event: WorkerUnavailable) -> None:
        """Retry the process's requests elsewhere, after recording which prompts may have crashed it."""
        lost = event.loss is not Loss.RETIRED
        process = (event.worker, event.epoch)
        dangerous_prompts = set(event.named_prompts)
        for prompt in dangerous_prompts:
            self._quarantine.name(prompt, self._now)
        if lost and not event.draining:
            dangerous_prompts |= self._count_loss(process)
        copies = [
            state
            for state in self._requests.values()
            if state.prompt_key in dangerous_prompts and (state.active is None or state.active.process != process)
        ]
        for state in copies:
            self._stop_copy(state)
        trigger = Trigger.WORKER_LOST if lost else Trigger.WORKER_RETIRED
        outcome = Outcome.WORKER_LOST if lost else Outcome.WORKER_RETIRED
        detail = f"worker {event.worker} became unavailable, reason: {event.loss.value}"
        for state in self._requests_on(process):
            if not self._begin_or_fence(state, trigger, event):
                continue
            # A worker that only missed heartbeats may still be computing, so send a cancel anyway.
            self._end_attempt(state, outcome, detail, cancel=True, avoid=True)
            if state.prompt_key in dangerous_prompts:
                state.remaining = []
            self._offer_next(state)

    # --- Crashes ---

    def _count_loss(self, process: Process) -> set[int]:
        """Count a lost process against the requests that ran on it, and return the prompts that this quarantines."""
        for state in self._requests_on(process):
            # When a node is lost, a request may be offered to each of its workers in turn. It has run on none of them.
            if state.phase is not Phase.OFFERED:
                state.interrupted_on = process
        quarantined = set()
        # A dying process may fail its requests or break their tunnel first, so they need not be on it any more.
        for state in self._requests.values():
            if state.interrupted_on != process or state.finished_early() is not None:
                continue
            if state.lost_workers.add(process, state.delivered):
                self._quarantine.refuse(state.prompt_key, self._now)
                quarantined.add(state.prompt_key)
        return quarantined

    def _stop_copy(self, state: RequestState) -> None:
        """Keep another request with a dangerous prompt from crashing its worker, unless it is already streaming."""
        if state.request.prefetch:
            self._cancel_handover(_handover_of(state), "its prompt may have crashed a worker")
        elif self._begin_transition(state, Trigger.COPY_CRASHED):
            if state.active is not None:
                detail = "its prompt may have crashed a worker"
                self._end_attempt(state, Outcome.CANCELLED, detail, cancel=True, count_failure=False)
                self._record_decision(state)
            self._request_plan(state, query_catalog=True)

    def _suspect(self, state: RequestState) -> Suspect | None:
        """Describe the request for the planner if its prompt is a suspect. The first call begins its wait."""
        crashed_at_ms = self._quarantine.suspect_since_ms(state.prompt_key, self._now)
        if crashed_at_ms is None:
            return None
        if state.suspect_wait_end_ms is None:
            state.suspect_wait_end_ms = (self._now + state.deadline_at_ms) / 2
        return Suspect(crashed_at_ms, may_wait=self._now + _SUSPECT_RECHECK_MS <= state.suspect_wait_end_ms)

    def _quarantine_error(self, state: RequestState) -> ErrorDelivery | None:
        """Return the request's error if its prompt is quarantined."""
        wait_s = math.ceil(self._quarantine.remaining_ms(state.prompt_key, self._now) / 1_000)
        if not wait_s:
            return None
        detail = f"prompt quarantined after repeated worker crashes; change it, or retry in {wait_s} s"
        error = self._error(state.request.request_id, StatusCode.FAILED_PRECONDITION, detail, state)
        return replace(error, retry_after_ms=1_000 * wait_s)

    # --- Handovers ---

    def _on_leaving_workers(self, leaving: LeavingWorkers) -> None:
        for handover in self._handovers.set_leaving(leaving):
            self._cancel_handover(handover, "the stream's worker responds again")
        for handover in self._handovers.blocked(self._now):
            self._cancel_handover(handover, "no worker has room")
        self._may_begin_handover = True

    def _begin_handovers(self) -> None:
        """Begin a few handovers. The next report of leaving workers, or the end of a handover, begins more."""
        self._may_begin_handover = False
        begun = 0
        for process in self._handovers.leaving.processes:
            while (handover := self._handovers.begin_next(process, self._movable(process), self._now)) is not None:
                self._start_prefetch(handover)
                begun += 1
                if begun == MAX_HANDOVERS_PER_EVENT:
                    return

    def _movable(self, process: Process) -> Iterator[RequestState]:
        """Yield a worker's requests, except those whose prefetches could crash a successor while they run well here."""
        for state in self._requests_on(process):
            if self._quarantine.is_ordinary(state.prompt_key, self._now):
                yield state

    def _start_prefetch(self, handover: Handover) -> None:
        stream = handover.stream
        request = prefetch_request(handover, self._unused_prefetch_id(stream), self._now)
        budget_ms = request.deadline_ms or self.config.default_deadline_ms
        prefetch = handover.prefetch = RequestState(
            request=request,
            output=Output(self.fence, _NO_ORIGIN, start=0, max_new_tokens=request.max_new_tokens),
            arrival=stream.arrival,
            submitted_ms=self._now,
            deadline_at_ms=self._now + budget_ms,
            prompt_key=stream.prompt_key,
            fingerprint=stream.fingerprint,
            admitted=True,
            avoid=(handover.source.candidate.worker,),
            handover=handover,
        )
        self._requests[request.request_id] = prefetch
        self._effects.append(SetTimer(_deadline_timer(prefetch), budget_ms))
        # A later prefetch adds only tokens that are too new to be in the object store.
        self._request_plan(prefetch, query_catalog=handover.rounds == 0)

    def _unused_prefetch_id(self, stream: RequestState) -> str:
        while True:
            self._last_prefetch_number += 1
            request_id = prefetch_id(stream.request.request_id, self._last_prefetch_number)
            if request_id not in self._requests:
                return request_id

    def _on_prefetch_ended(self, handover: Handover, *, completed: bool) -> None:
        """Start the next round, or else end the handover and wake the stream if it has been waiting for that."""
        if handover not in self._handovers:  # It was cancelled, or its stream has switched.
            return
        if completed:
            record_round(handover, handover.prefetch)
        if completed and handover.is_streaming and handover.rounds < MAX_ROUNDS:
            self._start_prefetch(handover)
            return
        self._handovers.end(handover, self._now, failed=handover.is_streaming)
        self._may_begin_handover = True
        stream = handover.stream
        if stream.phase is Phase.WAITING:
            self._wake(self._queue.checkout_key(stream.request.request_id))

    def _switch_if_ready(self, handover: Handover, plan: Plan) -> bool:
        """Use a prefetch's plan for the stream itself if the successor is ready, and return whether it was."""
        stream = handover.stream
        ranked = self._handovers.switch_candidates(handover, plan)
        # Waiting for an offer slot would stall the stream.
        if not ranked or not self._windows.can_offer(stream.request.request_id, ranked[0].candidate.process):
            return False
        if not self._begin_transition(stream, Trigger.HANDED_OVER):
            raise ControllerBugError(stream.phase.value, Trigger.HANDED_OVER.value, "a switch without a running stream")
        self._cancel_handover(handover, "the stream has switched")
        self._handovers.end_backoff(handover.source.process)
        successor = ranked[0].candidate.worker
        detail = f"handed over to {successor}"
        self._end_attempt(stream, Outcome.HANDED_OVER, detail, cancel=True, count_failure=False, avoid=True)
        self._record_decision(stream)
        stream.successor = successor
        stream.was_handed_over = True
        if handover.source.process in self._handovers.leaving.unresponsive:
            stream.left_unresponsive_worker = True
        finish_reason = stream.finished_early()
        if finish_reason is not None:
            self._complete(stream, finish_reason)
            return True
        stream.plan_id = handover.prefetch.plan_id
        stream.plans += 1
        self._adopt_plan(stream, replace(plan, ranked=ranked))
        self._offer_next(stream)
        return True

    def _stop_prefetch(self, stream: RequestState) -> bool:
        """Stop the prefetch of an interrupted stream, and return whether the stream must wait until it has stopped.

        The stream needs the prefetch's pages and what was loaded into them. A worker therefore sends the result of a
        cancelled prefetch only after it has released and advertised both.
        """
        handover = stream.handover
        if handover is None or stream.request.prefetch:
            return False
        prefetch = handover.prefetch
        if prefetch.phase in (Phase.ACCEPTED, Phase.STREAMING):
            stream.successor = _active_attempt(prefetch).candidate.worker
        elif handover.successor is not None:
            stream.successor = handover.successor[0]
        has_waited = stream.waiter is not None
        if prefetch.phase is not Phase.ACCEPTED or has_waited:
            self._cancel_handover(handover, "the stream was interrupted")
            return False
        attempt = _active_attempt(prefetch)
        self._effects.append(SendCancel(attempt.candidate.worker, Cancel(attempt.assignment, attempt.candidate.epoch)))
        return True

    def _cancel_handover(self, handover: Handover, detail: str) -> None:
        if handover not in self._handovers:  # The end of another prefetch has woken this one, and it has failed.
            return
        self._handovers.end(handover, self._now)
        self._may_begin_handover = True
        self._abandon(handover.prefetch, Outcome.CANCELLED, detail)
        self._end_prefetch(handover.prefetch)

    def _end_prefetch(self, prefetch: RequestState) -> None:
        """End a prefetch that has no active attempt, and has not completed."""
        self._end_request(prefetch, CancelledDelivery(prefetch.request.request_id))

    # --- Guards ---

    def _find_request(self, event: RouterEvent, request_id: str) -> RequestState | None:
        state = self._requests.get(request_id)
        if state is None:
            self.fence.count(RouterFence.UNKNOWN_REQUEST, event)
        return state

    def _requests_on(self, process: Process) -> list[RequestState]:
        return [self._requests[request_id] for request_id in self._by_process.get(process, ())]

    def _is_active(self, assignment: AssignmentId) -> bool:
        state = self._requests.get(assignment.request_id)
        return state is not None and state.active is not None and state.active.assignment == assignment

    def _find_by_attempt(
        self, event: RouterEvent, assignment: AssignmentId, worker: str | None = None, epoch: int = 0
    ) -> RequestState | None:
        """Return the request if `assignment` is its active attempt and, if given, runs on that worker and epoch."""
        state = self._find_request(event, assignment.request_id)
        if state is None:
            return None
        active = state.active
        stops = self.fence.stops
        if active is None:
            self.fence.count(RouterFence.STALE_ATTEMPT, event)
            return None
        if stops(RouterFence.STALE_ATTEMPT, active.assignment != assignment, event):
            return None
        if worker is not None and (
            stops(RouterFence.WRONG_WORKER, active.candidate.worker != worker, event)
            or stops(RouterFence.WRONG_EPOCH, active.candidate.epoch != epoch, event)
        ):
            return None
        return state

    def _begin_or_fence(self, state: RequestState, trigger: Trigger, event: RouterEvent) -> bool:
        """Begin the transition for `trigger`, or count `event` as fenced and return False if there is none."""
        return not self.fence.stops(RouterFence.WRONG_PHASE, not self._begin_transition(state, trigger), event)

    def _begin_transition(self, state: RequestState, trigger: Trigger) -> bool:
        """Return whether the table allows `trigger`. If so, record it so that `handle` checks the outcome."""
        if (state.phase, trigger) not in TABLE:
            return False
        self._transitions.append((state, state.phase, trigger))
        return True

    # --- Actions ---

    def _request_plan(self, state: RequestState, *, query_catalog: bool, skip_fast_path: bool = False) -> None:
        """Request a new plan, unless the request is complete, is quarantined, is out of retries or must wait."""
        finish_reason = state.finished_early()
        if finish_reason is not None:
            self._complete(state, finish_reason)
        elif (error := self._quarantine_error(state)) is not None:
            self._end_request(state, error)
        elif state.failed_attempts >= self.config.max_attempts:
            text = f"{state.failed_attempts} attempts failed, the last one: {state.last_failure}; try again later"
            self._fail(state, StatusCode.UNAVAILABLE, text)
        elif self._stop_prefetch(state):
            self._enqueue(state, WaitReason.PREFETCH, timeout_ms=_PREFETCH_STOP_MS)
        else:
            self._last_plan_id += 1
            state.plan_id = self._last_plan_id
            state.plans += 1
            state.phase = Phase.PLANNING
            request = state.attempt_request(self._now)
            self._effects.append(
                PlanRequested(
                    request.request_id,
                    state.plan_id,
                    request,
                    state.fingerprint,
                    state.avoid,
                    query_catalog,
                    skip_fast_path,
                    state.waiter.reason if state.waiter else None,
                    state.reserve_if_declined,
                    self._suspect(state),
                )
            )

    def _adopt_plan(self, state: RequestState, plan: Plan) -> None:
        """Make a plan's candidates the ones that the request is offered to next."""
        state.plan = plan
        state.obstacle = None
        state.no_worker_since_ms = None
        state.ranked = plan.ranked[: self.config.ranked_recorded]
        state.remaining = list(range(len(state.ranked)))
        state.planned_ms = self._now
        state.planned_at_index = state.delivered
        state.planned_avoid = state.avoid
        state.records = []
        state.out_of_capacity = True

    def _fatal_error(self, state: RequestState, obstacle: Obstacle) -> ErrorDelivery | None:
        """Return the error with which a request fails when it has no candidate, or None if it should wait."""
        request_id = state.request.request_id
        kind = obstacle.kind
        if state.request.prefetch and kind is not ObstacleKind.NO_CAPACITY:
            return self._error(request_id, StatusCode.UNAVAILABLE, obstacle.detail, state)
        if kind is ObstacleKind.REFUSED or (kind in _UNCOVERED and state.has_alternative):
            return replace(self._error(request_id, StatusCode.UNAVAILABLE, obstacle.detail, state), refused=True)
        # A stream that has begun was feasible once, so it waits until its deadline for a suitable worker.
        if kind.code is None or state.delivered:
            return None
        return self._error(request_id, kind.code, obstacle.detail, state)

    def _wait_for_worker(self, state: RequestState, obstacle: Obstacle) -> None:
        """Queue a request that no ready worker suits, or fail it if it has waited as long as it may."""
        if state.no_worker_since_ms is None:
            state.no_worker_since_ms = self._now
        remaining_ms = state.no_worker_since_ms + obstacle.max_wait_ms - self._now
        if remaining_ms > 0:
            timeout_ms = min(remaining_ms, self.config.coverage_check_ms if state.delivered else math.inf)
            self._enqueue(state, WaitReason.NO_WORKER, timeout_ms=timeout_ms)
        elif obstacle.kind is ObstacleKind.REPLACED:
            model = state.request.model
            text = (
                f"the workers of model {model!r} have been replaced by ones with other weights, another tokenizer or "
                "too short a context; send the request again"
            )
            self._fail(state, StatusCode.UNAVAILABLE, text)
        else:
            self.uncovered_refused += 1
            waited_s = obstacle.max_wait_ms / 1_000
            text = f"no worker can be reached that serves its model (waited {waited_s:g} s); try again later"
            self._fail(state, StatusCode.UNAVAILABLE, text)

    def _admit(self, state: RequestState, demand: Demand | None) -> bool:
        """Add a planned request to the backlog. If its first wait is too long, shed it and return False."""
        request = state.request
        is_first_plan = state.plans == 1
        if demand is None:  # No worker serves the model, so there is nothing to predict from.
            return True
        if request.prefetch:  # No request is shed because of it.
            return True
        if is_first_plan and not state.admitted:
            wait = self._backlog.wait(request, state.arrival, demand)
            limit_ms = self.config.max_queue_wait_ms
            if wait.ms > limit_ms and wait.requests_ahead >= MIN_REQUESTS_AHEAD:
                detail = (
                    f"the cluster is overloaded: the request would wait about {wait.ms / 1e3:.0f} s, and the limit is "
                    f"{limit_ms / 1e3:g} s; try again later"
                )
                error = self._error(request.request_id, StatusCode.RESOURCE_EXHAUSTED, detail, state)
                self._end_request(state, replace(error, retry_after_ms=min(round(wait.ms), _MAX_RETRY_AFTER_MS)))
                return False
        self._backlog.put(request, state.arrival, demand)
        return True

    def _offer_next(self, state: RequestState) -> None:
        """Offer the request to the best remaining candidate. If there is none, queue it or plan again."""
        processes = {i: state.ranked[i].candidate.process for i in state.remaining}
        if state.request.prefetch:
            state.remaining = [i for i in state.remaining if processes[i] not in self._handovers.leaving]
            handover = _handover_of(state)
            if state.interrupted_on is not None:
                handover.stream.lost_successors += 1
                state.remaining = []
            # Its handover begins again later, which costs less than being declined at every heartbeat.
            if not state.remaining or not handover.is_streaming:
                self._end_prefetch(state)
                return
        if state.out_of_capacity and any(record.outcome is Outcome.DECLINED for record in state.records):
            # A wait for an offer slot ends in a new plan. If all workers are full, the request would go from one such
            # wait to the next, and such requests would keep each other's offer windows full.
            request_id = state.request.request_id
            state.remaining = [i for i in state.remaining if self._windows.can_offer(request_id, processes[i])]
        exhausted = not state.remaining
        must_stop = state.failed_attempts >= self.config.max_attempts
        if exhausted or must_stop:
            self._record_decision(state)
            was_fast_path = state.plan.is_fast_path
            if exhausted and state.out_of_capacity and not must_stop and not was_fast_path:
                self._enqueue(state, WaitReason.CAPACITY)
            else:
                self._request_plan(state, query_catalog=True, skip_fast_path=was_fast_path)
            return
        option = state.ranked[state.remaining[0]]
        candidate = option.candidate
        process = processes[state.remaining[0]]
        if not self._windows.can_offer(state.request.request_id, process):
            self._record_decision(state)
            self._enqueue(state, WaitReason.OFFER_SLOT, process)
            return
        choice = state.remaining.pop(0)
        state.attempt_number += 1
        request = state.attempt_request(self._now)
        assignment = AssignmentId(request.request_id, state.attempt_number)
        state.active = state.last = Attempt(assignment, choice, candidate, self._now, state.delivered)
        state.phase = Phase.OFFERED
        self._by_process.setdefault(process, {})[request.request_id] = None
        self._windows.release_slot(request.request_id)
        self._windows.sent(process)
        oldest_ms = 0.0 if state.oldest_since_ms is None else self._now - state.oldest_since_ms
        reserve_if_declined = candidate.worker == state.plan.reserve_on
        state.reserve_if_declined = state.reserve_if_declined and not reserve_if_declined
        offer = Offer(
            assignment,
            candidate.epoch,
            request,
            candidate.fingerprint,
            candidate,
            option.chain,
            tenant_weight=self._weights.get(request.tenant, 0.0),
            suspect=self._quarantine.suspect_since_ms(state.prompt_key, self._now) is not None,
            shared_tokens=option.shared_tokens,
            starved_ms=round(oldest_ms) if reserve_if_declined or oldest_ms >= self.config.starved_ms else 0,
            reserve_if_declined=reserve_if_declined,
            prompt_key=state.prompt_key,
        )
        timer = TimerId(TimerKind.OFFER, request.request_id, assignment.attempt)
        self._effects += [
            LoadAssumed(assignment, candidate, state.plan.prompt),
            SetTimer(timer, self.config.offer_timeout_ms * state.offer_timeout_factor),
            SendOffer(candidate.worker, offer, state.output),
        ]

    def _accept(self, state: RequestState) -> None:
        state.plan = replace(state.plan, prompt=NO_PROMPT)  # The fleet has it, and a stream may run for minutes.
        attempt = _active_attempt(state)
        self._windows.answered((attempt.candidate.worker, attempt.candidate.epoch))
        state.phase = Phase.ACCEPTED
        state.admitted = True
        if state.waiter is not None and self._misses >= MAX_MISSES:  # Its round may have left other slots unused.
            self._start_wake_round()
        self._leave_queue(state)
        state.wakes_left = 0
        timer = TimerId(TimerKind.OFFER, attempt.assignment.request_id, attempt.assignment.attempt)
        self._effects += [CancelTimer(timer), OfferAccepted(attempt.assignment)]

    def _renew_deadline(self, state: RequestState, *, check_progress: bool) -> None:
        """Begin the wait for the token after those that are delivered."""
        budget_ms = state.request.deadline_ms or self.config.default_deadline_ms
        after_ms = min(budget_ms, PROGRESS_CHECK_MS) if check_progress else budget_ms
        state.deadline_at_ms, state.renewed_at_index = self._now + budget_ms, state.delivered
        state.deadline_is_next = after_ms == budget_ms
        self._effects.append(SetTimer(_deadline_timer(state), after_ms))

    def _credit(self, state: RequestState) -> None:
        """Count an attempt that has completed, or run for a whole turn, in favour of its worker."""
        attempt = _active_attempt(state)
        attempt.credited = True
        self._effects.append(AttemptJudged(attempt.assignment, state.request.tenant, completed=True))

    def _end_attempt(
        self,
        state: RequestState,
        outcome: Outcome,
        detail: str,
        *,
        decline: DeclineReason = DeclineReason.UNSPECIFIED,
        cancel: bool = False,
        count_failure: bool = True,
        out_of_capacity: bool = False,
        drop_worker: bool = True,
        avoid: bool = False,
    ) -> None:
        """End and record the active attempt. Later messages about it are ignored.

        Args:
            cancel: Send a cancel, because the worker may still be running the attempt.
            count_failure: Count the attempt towards `max_attempts`.
            out_of_capacity: The cause was overload. If this holds for a whole plan, the request is queued.
            drop_worker: Skip the worker's other candidates in the current plan.
            avoid: Rank the worker last in later plans.
        """
        attempt = _active_attempt(state)
        assignment = attempt.assignment
        candidate = attempt.candidate
        state.active = None
        state.output.bound_attempt = UNBOUND
        if state.delivered > state.renewed_at_index and outcome is not Outcome.COMPLETED:
            self._renew_deadline(state, check_progress=False)
        delivered = state.delivered - attempt.resumed_at
        if attempt.usage.generated_tokens < delivered:  # Token runs carry no usage, and no result has arrived.
            attempt.usage = replace(attempt.usage, generated_tokens=delivered)
        state.last_failure = detail
        state.failed_attempts += count_failure
        state.out_of_capacity = state.out_of_capacity and out_of_capacity
        if drop_worker:
            state.remaining = [i for i in state.remaining if state.ranked[i].candidate.worker != candidate.worker]
        if avoid and candidate.worker not in state.avoid:
            state.avoid += (candidate.worker,)
        request_ids = self._by_process[candidate.worker, candidate.epoch]
        request_ids.pop(assignment.request_id)
        if not request_ids:
            del self._by_process[candidate.worker, candidate.epoch]
        state.records.append(
            AttemptRecord(
                assignment.attempt,
                attempt.choice,
                outcome,
                decline,
                detail,
                candidate.ttft_ms,
                attempt.first_delta_ms,
                attempt.usage,
                attempt.timings,
            )
        )
        if state.phase is Phase.OFFERED:
            self._windows.answered((candidate.worker, candidate.epoch))
            self._effects.append(CancelTimer(TimerId(TimerKind.OFFER, assignment.request_id, assignment.attempt)))
        if cancel:
            self._effects.append(SendCancel(candidate.worker, Cancel(assignment, candidate.epoch)))
        self._effects += [CloseRoute(candidate.worker, assignment, outcome, detail), LoadReleased(assignment)]
        if delivered:
            # The input has grown since the plan was made, so a resume needs a new plan.
            state.remaining = []
            state.out_of_capacity = False

    def _enqueue(
        self, state: RequestState, reason: WaitReason, process: Process | None = None, timeout_ms: float = math.inf
    ) -> bool:
        """Queue the request, and wake it after `timeout_ms` at the latest. If the queue is full, fail it instead.

        Returns:
            Whether the request is queued.
        """
        request_id = state.request.request_id
        waiter = _waiter(state, reason, process)
        self._windows.release_slot(request_id)
        if state.waiter is not None:
            self._queue.restore(waiter)
            self._woken_this_round.add(request_id)
            self._misses += reason is WaitReason.CAPACITY
        elif not self._queue.add(waiter):
            text = f"{self.config.max_queue_size} requests already wait at the router; try again later"
            self._fail(state, StatusCode.RESOURCE_EXHAUSTED, text)
            return False
        state.phase = Phase.WAITING
        state.waiter = None
        state.has_wait_timer = timeout_ms < math.inf
        if state.has_wait_timer:
            self._effects.append(SetTimer(TimerId(TimerKind.WAIT, request_id, state.plan_id), timeout_ms))
        if reason is not WaitReason.OFFER_SLOT:  # That request has found room, and is about to use it.
            oldest = self._oldest.get(state.flow)
            is_outranked = oldest is None or oldest.request.priority > state.request.priority
            if is_outranked or (oldest is state and reason is not WaitReason.CAPACITY):
                self._choose_oldest(state.flow)
            self._pass_turn(state)
        return True

    def _leave_queue(self, state: RequestState) -> None:
        """Take the request out of the queue for good. If it is checked out, this charges its tenant."""
        waiter = state.waiter
        state.waiter = None
        if waiter is not None:
            self._queue.commit(waiter)
        self._queue.discard(state.request.request_id)
        self._woken_this_round.discard(state.request.request_id)
        self._cancel_wait_timer(state)
        if state.oldest_since_ms is not None:
            self._choose_oldest(state.flow)

    def _choose_oldest(self, flow: FlowKey) -> None:
        """Start the clock of the flow's oldest blocked request, unless it is running, and stop that of any other."""
        waiter = self._queue.oldest(flow)
        previous = self._oldest.get(flow)
        state = self._requests[waiter.key] if waiter else None
        if previous is not None and previous is not state:
            del self._oldest[flow]
            previous.oldest_since_ms = None
            previous.reserve_if_declined = False
            self._effects.append(CancelTimer(_starved_timer(previous)))
        if state is not None and state is not previous:
            self._oldest[flow], state.oldest_since_ms = state, self._now
            self._effects.append(SetTimer(_starved_timer(state), self.config.starved_ms))

    def _cancel_wait_timer(self, state: RequestState) -> None:
        if state.has_wait_timer:
            state.has_wait_timer = False
            self._effects.append(CancelTimer(TimerId(TimerKind.WAIT, state.request.request_id, state.plan_id)))

    def _start_wake_round(self, slots: int = 1, min_tries: int = 1) -> None:
        """Wake one request per free slot, as far as misses are left. All that wait for capacity are eligible again."""
        self._woken_this_round = set()
        tries = max(min_tries, MAX_MISSES - self._misses)
        slots = min(slots, self._queue.counts[WaitReason.CAPACITY], tries)
        for _ in range(slots):
            self._wake_next(min(self.config.wake_passes, tries // slots))

    def _pass_turn(self, state: RequestState) -> None:
        """If the request was woken for a free slot that it will not use, let the next one try."""
        wakes_left = state.wakes_left
        state.wakes_left = 0
        self._wake_next(wakes_left)

    def _wake_next(self, wakes_left: int) -> None:
        """Let the next queued request try a free slot. At most `wakes_left` requests may still try it."""
        if wakes_left > 0 and (waiter := self._queue.checkout(WaitReason.CAPACITY, self._woken_this_round)):
            self._requests[waiter.key].wakes_left = wakes_left - 1
            self._wake(waiter)

    def _wake(self, waiter: Waiter) -> None:
        """Plan a checked-out request again."""
        state = self._requests[waiter.key]
        if not self._begin_transition(state, Trigger.WOKEN):
            raise ControllerBugError(state.phase.value, Trigger.WOKEN.value, "a queued request that does not wait")
        self._cancel_wait_timer(state)
        state.waiter = waiter
        # A lost worker may have stored the tokens that it generated since the last lookup.
        was_interrupted = waiter.reason is WaitReason.PREFETCH
        self._request_plan(state, query_catalog=state.plan.is_fast_path or was_interrupted)

    def _store_result(self, attempt: Attempt, result: Result) -> None:
        attempt.usage = result.usage
        attempt.timings = result.timings

    def _abandon(self, state: RequestState, outcome: Outcome, detail: str) -> None:
        """Cancel the active attempt, if any, because the request is ending."""
        if state.active is not None:
            self._end_attempt(state, outcome, detail, cancel=True)

    def _complete(self, state: RequestState, reason: FinishReason) -> None:
        if state.active is not None:
            self._end_attempt(state, Outcome.COMPLETED, "", count_failure=False)
        self._end_request(state, CompletedDelivery(state.request.request_id, reason, state.usage(), state.served()))

    def _fail(self, state: RequestState, code: StatusCode, detail: str) -> None:
        self._end_request(state, self._error(state.request.request_id, code, detail, state))

    def _error(self, request_id: str, code: StatusCode, detail: str, state: RequestState | None) -> ErrorDelivery:
        retriable = code in (StatusCode.UNAVAILABLE, StatusCode.RESOURCE_EXHAUSTED)
        retry_after = self.config.retry_after_ms if retriable else 0
        text = f"request {request_id}: {detail}"
        if state is None:
            return ErrorDelivery(request_id, code, text, retry_after)
        return ErrorDelivery(request_id, code, text, retry_after, state.usage(), state.served())

    def _reject_submission(self, event: Submitted, code: StatusCode, detail: str) -> None:
        """Answer a submission with an error without creating a request."""
        request_id = event.submission.request.request_id
        self._effects.append(Deliver(event.submission_id, self._error(request_id, code, detail, None)))

    def _end_request(
        self,
        state: RequestState,
        delivery: CompletedDelivery | ErrorDelivery | CancelledDelivery,
    ) -> None:
        """Send the final delivery and forget the request. Every request ends here."""
        request_id = state.request.request_id
        # A waiting request frees nothing. If it woke others, a queue of failing requests would end by recursion.
        may_free_capacity = state.last is not None and state.phase is not Phase.WAITING
        self._record_decision(state)
        self._backlog.discard(state.request)
        if state.output.tokens and not state.request.prefetch:
            self._backlog.learn(state.request, len(state.output.tokens))
        self._windows.release_slot(request_id)
        self._leave_queue(state)
        state.phase = Phase.DONE
        del self._requests[request_id]
        self._effects.append(CancelTimer(_deadline_timer(state)))
        completed = isinstance(delivery, CompletedDelivery)
        if state.request.prefetch:
            self._on_prefetch_ended(_handover_of(state), completed=completed)
        else:
            self._effects.append(Deliver(state.submission_id, delivery))
            if state.handover is not None and not (completed and _prepares_next_turn(state.handover)):
                self._cancel_handover(state.handover, "the stream has ended")
        if state.wakes_left:
            self._pass_turn(state)
        elif may_free_capacity:
            self._start_wake_round()

    def _record_decision(self, state: RequestState) -> None:
        """Emit the decision record of the current plan, once, if the plan led to an attempt."""
        if state.records:
            self._effects.append(RecordDecision(state.decision()))
        state.records = []


def _waiter(state: RequestState, reason: WaitReason, process: Process | None) -> Waiter:
    """Build the request's entry for the queue."""
    request = state.request
    cost = 0.0 if request.prefetch else float(len(request.tokens) + request.predicted_tokens())
    order = (request.is_background or not state.interrupted, request.priority, state.arrival)
    return Waiter(
        *order,
        key=request.request_id,
        model=request.model,
        tenant=request.tenant,
        cost=cost,
        admitted=state.admitted,
        reason=reason,
        process=process,
        prefetch=request.prefetch,
    )


def _queues_behind_others(state: RequestState) -> bool:
    """Return whether a request with a plan must first join the requests that wait for capacity, if there are any."""
    if state.waiter is not None:  # It comes from the queue, so it is its turn.
        return False
    if state.request.prefetch:
        return _handover_of(state).rounds == 0  # Later rounds need almost no room.
    # Preempted background work must not take back the room for which its tenant's other requests wait.
    if state.request.is_background:
        return True
    return state.last is None and not state.interrupted


def _was_predictable(state: RequestState) -> bool:
    """Return whether the timings of the request's last attempt may calibrate predictions.

    Predictions cover neither a prefix that is not advertised yet, the work of prompt logprobs, nor a prefetch's wait
    behind other restores.
    """
    request = state.request
    return not (request.preferred_worker or request.scores_prompt or request.prefetch or state.was_handed_over)


def _prepares_next_turn(handover: Handover) -> bool:
    """Return whether a prefetch is worth finishing although its stream's answer is complete."""
    return handover.prefetch.phase is Phase.ACCEPTED and handover.stream.length >= LONG_CONVERSATION_TOKENS


def _handover_of(prefetch: RequestState) -> Handover:
    assert prefetch.handover is not None
    return prefetch.handover


def _deadline_timer(state: RequestState) -> TimerId:
    return TimerId(TimerKind.DEADLINE, state.request.request_id, state.submission_id)


def _starved_timer(state: RequestState) -> TimerId:
    return TimerId(TimerKind.STARVED, state.request.request_id, state.submission_id)


def _active_attempt(state: RequestState) -> Attempt:
    if state.active is None:
        raise ControllerBugError(state.phase.value, "an attempt's event", "no attempt is active")
    return state.active


def _measurement(attempt: Attempt, result: Result) -> AttemptMeasured:
    """Build the calibration sample of a completed attempt. The round trip is added to the first token's time."""
    reported = result.timings
    rtt_ms = max(0.0, attempt.first_delta_ms - reported.ttft_ms) if attempt.first_delta_ms is not None else 0.0
    timings = replace(reported, first_token_ms=reported.first_token_ms + rtt_ms)
    # A worker can reuse more than it advertises, which must not make its prefill look faster.
    computed_tokens = result.usage.computed_tokens or attempt.candidate.compute_tokens
    return AttemptMeasured(attempt.assignment, replace(attempt.candidate, compute_tokens=computed_tokens), timings)


def _validate(submission: Submission) -> str:
    """Return the reason why a submission is invalid, or an empty string if it is valid."""
    request = submission.request
    delivered = submission.delivered
    if not request.request_id:
        return "has no id: set request_id"
    if request.prefetch:
        return "is marked as a prefetch, which only a router may do: leave prefetch unset"
    if not request.tokens:
        return "has no tokens: at least one is needed"
    if not 1 <= request.output_start <= len(request.tokens):
        return f"output_start {request.output_start} is not within its {len(request.tokens)} tokens"
    if len(request.tokens) - request.output_start != delivered:
        return (
            f"has {len(request.tokens) - request.output_start} tokens after output_start but {delivered} delivered: "
            "they must be the same"
        )
    if request.max_new_tokens < (0 if delivered else 1):
        return f"max_new_tokens {request.max_new_tokens} is too small: use at least 1"
    if submission.last_attempt > _MAX_LAST_ATTEMPT:
        return f"last_attempt {submission.last_attempt} is too large: use at most {_MAX_LAST_ATTEMPT}"
    values = request.output_start * request.sampling.prompt_logprobs
    if values > MAX_PROMPT_LOGPROBS:
        return (
            f"asks for {values} prompt logprobs, but the limit is {MAX_PROMPT_LOGPROBS}: "
            "shorten the prompt or ask for fewer alternatives per token"
        )
    return ""
