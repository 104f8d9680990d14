"""The router's state machine: it assigns each request to one worker at a time and delivers each token once.

`RouterMachine.handle` takes an event and the time, and returns effects for the interpreter to apply. It does no I/O.
A request that meets no trouble goes straight through its phases:

    PLANNING --> OFFERED --> ACCEPTED --> STREAMING --> DONE
      |   ^
      v   |
     WAITING

    PLANNING   The planner is ranking the workers.
    OFFERED    The plan's best remaining candidate has an offer.
    ACCEPTED   The worker has reserved KV cache, and is restoring or prefilling.
    STREAMING  The attempt's first tokens (its `Delta`) have arrived. Further ones go to the client without events.
    WAITING    The request is in the router's only queue, which is fair among tenants. A `WaitReason` says why.
    DONE       The request's final delivery (completed, error or cancelled) is sent, and the request is forgotten.

An attempt can end early by a decline, a timeout, a preemption or the loss of its worker. `_retry` handles all of these:

1. If the plan has another candidate, that candidate gets an offer.
2. Otherwise, if every candidate was full, the request waits in the queue.
3. Otherwise the request is planned again, with its delivered tokens appended (a resume).

A request returns to a worker that has failed it only after a growing pause, which it spends in the queue.

An event is handled in three steps:

1. Fences check that it concerns the active attempt of a live request. If not, it is counted and ignored.
2. It is classified as a `Trigger`. It is likewise ignored if `TABLE` does not allow that in the request's phase.
3. The action runs, and the resulting phase is checked against the row.

The machine also sheds load as `admission` decides, quarantines prompts that crash workers, and hands streams over from
leaving workers. A handover's prefetches are requests too. They go through the same phases, but have no client.

Whatever workers and the network do, each submission gets:

- exactly one final delivery, at the latest when a token misses its deadline;
- consecutive tokens without gaps or repeats, from one attempt at a time;
- all its tokens from variants with the same weights hash.

Throughout, `state` is a `RequestState`. Token runs bypass the machine, so `state.delivered` can grow between events.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from enum import StrEnum
from itertools import count

from segue.protocol.common import (
    QUANTUM_TOKENS,
    AssignmentId,
    DeclineReason,
    FinishReason,
    GenerationRequest,
    RankedCandidate,
    ResultStatus,
    StatusCode,
    TaskStep,
    WorkerProcess,
)
from segue.protocol.errors import ControllerBugError
from segue.protocol.fences import Fence
from segue.protocol.router_messages import CancelledDelivery, CompletedDelivery, ErrorDelivery, TokensDelivery
from segue.protocol.worker_messages import Cancel, Offer, OfferReply, Result
from segue_router.controller import retries
from segue_router.controller.admission import Admission, Defer
from segue_router.controller.config import ROUTER_CONFIG, RouterConfig
from segue_router.controller.effects import (
    CancelTimer,
    CloseRoute,
    Deliver,
    FinalDelivery,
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
from segue_router.controller.fair_queue import RECHECK_MS, FairQueue, Waiter, WaitReason
from segue_router.controller.fences import RouterFence
from segue_router.controller.handovers import (
    MAX_PREFETCHES,
    Handovers,
    prefetch_id,
    prefetch_request,
    prefetch_target,
    prepares_next_turn,
    record_completed_prefetch,
)
from segue_router.controller.holds import Holds, wait_end_ms
from segue_router.controller.nan_prefixes import CachedPrefix, NanPrefixes, Recomputation, with_derived_salt
from segue_router.controller.offer_slots import OfferSlots
from segue_router.controller.output import UNBOUND, Output
from segue_router.controller.quarantine import Quarantine, prompt_key
from segue_router.controller.retries import Failures, NextOffer, RetryRule
from segue_router.controller.shedding import Shed, without_capacity
from segue_router.controller.starvation import StarvationClocks
from segue_router.controller.state import Attempt, Attempts, Deadline, Handover, Phase, QueueWait, RequestState
from segue_router.controller.validation import find_problem
from segue_router.controller.wake_rounds import WakeRounds
from segue_router.routing.discovery import Loss, WorkerUnavailable
from segue_router.routing.feedback import NO_PROMPT, AttemptJudged, LoadAssumed, LoadReleased, OfferAccepted
from segue_router.routing.fleet import LeavingWorkers
from segue_router.routing.plan import Obstacle, ObstacleKind, Plan
from segue_router.routing.suspects import Suspect


class Trigger(StrEnum):
    """The cause of a transition."""

    PLAN_RANKED = "plan-ranked"  # The plan has candidates.
    PLAN_BLOCKED = "plan-blocked"  # No worker can take the request now, but waiting may help.
    PLAN_IMPOSSIBLE = "plan-impossible"  # No worker can take the request, and waiting would not help.
    WOKEN = "woken"  # The request is taken from the queue to be planned again.
    WAITED_TOO_LONG = "waited-too-long"  # A new request has found no capacity within the queue's limit.
    REPLY_ACCEPTED = "reply-accepted"
    REPLY_DECLINED = "reply-declined"
    OFFER_TIMEOUT = "offer-timeout"
    DELTA = "delta"  # The attempt's first tokens have arrived.
    RESULT_COMPLETED = "result-completed"
    RESULT_SHORT = "result-short"  # The worker completed, but some of its tokens never arrived.
    RESULT_FAILED = "result-failed"
    RESULT_CANCELLED = "result-cancelled"  # The worker cancelled on its own, for example in a drain.
    RESULT_PREEMPTED = "result-preempted"  # The worker needs the lane or the KV cache for another request.
    RESULT_FULL = "result-full"  # The worker had accepted the request, but its server has no room.
    HANDED_OVER = "handed-over"  # The stream's successor is ready.
    WORKER_LOST = "worker-lost"
    WORKER_RETIRED = "worker-retired"  # The worker has left in an orderly way.
    ROUTE_DROPPED = "route-dropped"
    SAME_PROMPT_CRASHED = "same-prompt-crashed"  # Another request with the same prompt may have crashed a worker.
    CANCELLED = "cancelled"
    DEADLINE = "deadline"


_HAS_ATTEMPT = {Phase.OFFERED, Phase.ACCEPTED, Phase.STREAMING}
_LIVE = {Phase.PLANNING, Phase.WAITING, *_HAS_ATTEMPT}
# The request is offered to a candidate, is planned again, queues or ends.
_RETRY_OR_END = {Phase.OFFERED, Phase.PLANNING, Phase.WAITING, Phase.DONE}

# Each row is a trigger, the phases in which it applies, and the phases that may follow.
# A delta or a result applies in OFFERED too, because it can overtake the reply. It then implies acceptance.
_ROWS = (
    (Trigger.PLAN_RANKED, {Phase.PLANNING}, _RETRY_OR_END),
    (Trigger.PLAN_BLOCKED, {Phase.PLANNING}, {Phase.WAITING, Phase.PLANNING, Phase.DONE}),
    (Trigger.PLAN_IMPOSSIBLE, {Phase.PLANNING}, {Phase.DONE}),
    (Trigger.WOKEN, {Phase.WAITING}, {Phase.PLANNING, Phase.WAITING, Phase.DONE}),
    (Trigger.WAITED_TOO_LONG, {Phase.WAITING}, {Phase.DONE}),
    (Trigger.REPLY_ACCEPTED, {Phase.OFFERED}, {Phase.ACCEPTED}),
    (Trigger.REPLY_DECLINED, {Phase.OFFERED}, _RETRY_OR_END),
    (Trigger.OFFER_TIMEOUT, {Phase.OFFERED}, _RETRY_OR_END),
    (Trigger.DELTA, {Phase.OFFERED, Phase.ACCEPTED}, {Phase.STREAMING}),
    (Trigger.RESULT_COMPLETED, _HAS_ATTEMPT, {Phase.DONE}),
    (Trigger.RESULT_SHORT, _HAS_ATTEMPT, _RETRY_OR_END),
    (Trigger.RESULT_FAILED, _HAS_ATTEMPT, _RETRY_OR_END),
    (Trigger.RESULT_CANCELLED, _HAS_ATTEMPT, _RETRY_OR_END),
    (Trigger.RESULT_PREEMPTED, _HAS_ATTEMPT, _RETRY_OR_END),
    (Trigger.RESULT_FULL, _HAS_ATTEMPT, _RETRY_OR_END),
    (Trigger.WORKER_LOST, _HAS_ATTEMPT, _RETRY_OR_END),
    (Trigger.WORKER_RETIRED, _HAS_ATTEMPT, _RETRY_OR_END),
    (Trigger.ROUTE_DROPPED, _HAS_ATTEMPT, _RETRY_OR_END),
    (Trigger.HANDED_OVER, {Phase.STREAMING}, _RETRY_OR_END),
    (Trigger.SAME_PROMPT_CRASHED, {Phase.PLANNING, Phase.OFFERED, Phase.ACCEPTED}, _RETRY_OR_END),
    (Trigger.CANCELLED, _LIVE, {Phase.DONE}),
    (Trigger.DEADLINE, _LIVE, {Phase.DONE}),
)

TABLE = {(phase, trigger): frozenset(after) for trigger, before, after in _ROWS for phase in sorted(before)}
"""Maps a phase and a trigger to the phases that may follow."""

PROGRESS_CHECK_MS = 10_000.0
"""How often the machine checks a stream for new tokens. It may notice a missed deadline this much too late."""
MAX_HANDOVERS_PER_EVENT = 4
"""Limits the handovers that one event begins, which would otherwise stall the router.

Planning a long stream's prefetch takes about 5 ms of CPU, and a hundred workers can miss a heartbeat together.
"""

_PREFETCH_STOP_MS = 2_000.0  # A worker stops a prefetch after its current step, which can take over a second.
_NO_SUBMISSION_ID = -1  # The submission id of a prefetch, which no client has submitted.


class _FencedError(Exception):
    """A fence has counted the current event, which must be ignored. It is raised before any state has changed."""


class RouterMachine:
    """Tracks all requests of one router process. Call `handle` only after the last event's effects are applied.

    Attributes:
        admission: Decides on shedding. Routers exchange its late steps, which has no effects of its own.
        fence: Counts the ignored events by their reason.
        reached: Counts each (phase, trigger, next phase), for the simulator's coverage.
        uncovered_refused: The number of requests that failed because their model had no ready worker (was uncovered)
            for too long.
    """

    def __init__(self, config: RouterConfig = ROUTER_CONFIG, fence: Fence | None = None) -> None:
        self.config = config
        self.fence = fence if fence is not None else Fence()
        self.reached: Counter[tuple[Phase, Trigger, Phase]] = Counter()
        self.uncovered_refused = 0

        # The requests that have not ended.
        self._requests: dict[str, RequestState] = {}
        self._by_process: dict[WorkerProcess, dict[str, RequestState]] = {}  # Those that have an active attempt.
        self._arrivals = count(1)
        self._prefetch_numbers = count(1)
        self._last_plan_id = 0

        # The policies, which the sections below explain.
        self._tenant_weights = dict(config.tenant_weights)
        self._queue = FairQueue(config.max_queue_size, self._tenant_weights)
        self._wake_rounds = WakeRounds(self._queue, config.max_wakeups_per_vacancy, wake=self._wake)
        self._starvation = StarvationClocks(self._queue, self._requests, config.starved_ms)
        self._holds = Holds()
        self._offer_slots = OfferSlots(config.max_inflight_offers, self._queue)
        self.admission = Admission(config)
        self._quarantine = Quarantine()
        self._nan_prefixes = NanPrefixes()
        self._handovers = Handovers()
        self._may_begin_handover = False  # Makes `handle` look for streams to move, at the end of the event.

        # The event that is being handled.
        self._event: RouterEvent | None = None
        self._now = 0.0
        self._effects: list[RouterEffect] = []
        self._transitions: list[tuple[RequestState, Phase, Trigger]] = []  # Each with the phase that it started from.

    def handle(self, event: RouterEvent, now_ms: float) -> list[RouterEffect]:
        """Apply one event at monotonic time `now_ms` and return the effects, which must be applied in order.

        Raises:
            ControllerBugError: If a plan is malformed or an action violates the transition table.
        """
        self._event = event
        self._now = now_ms
        self._effects = []
        self._transitions = []
        self._wake_rounds.renew_budget(now_ms)  # The budget limits how often queued requests are planned in vain.

        try:  # noqa: SIM105 - `contextlib.suppress` would slow down every event.
            self._dispatch(event)
        except _FencedError:
            pass

        # The event may have made a handover possible, or let a worker take the offer of a queued request.
        if self._may_begin_handover:
            self._begin_handovers()
        while (waiter := self._offer_slots.wake_next()) is not None:
            self._wake(waiter)

        for state, before, trigger in self._transitions:
            self.reached[before, trigger, state.phase] += 1
            if state.phase not in TABLE[before, trigger]:
                raise ControllerBugError(before.value, trigger.value, f"the action led to {state.phase.value}")
        return self._effects

    def _dispatch(self, event: RouterEvent) -> None:
        match event:
            # From the workers' heartbeats and connections.
            case CapacityFreed():  # A worker may be able to take `event.vacancies` more requests.
                self._wake_rounds.start(event.vacancies)
            case CoverageChanged():  # For example, a model has gained its first ready worker or lost its last.
                self._wake_rounds.wake_all()
            case LeavingWorkers():
                self._on_leaving_workers(event)
            case WorkerUnavailable():
                self._on_worker_unavailable(event)
            # From clients and the planner.
            case Submitted():
                self._on_submitted(event)
            case RequestCancelled():
                self._on_cancelled(event)
            case Planned():
                self._on_planned(event)
            # From an attempt's route.
            case ReplyReceived():
                self._on_reply(event)
            case DeltaReceived():
                self._on_delta(event)
            case ResultReceived():
                self._on_result(event)
            case RouteDropped():
                self._on_route_dropped(event)
            # From timers.
            case OfferTimedOut():
                self._on_offer_timeout(event)
            case WaitExpired():
                self._on_wait_expired(event)
            case RequestStarved():
                self._on_starved(event)
            case DeadlineReached():
                self._on_deadline(event)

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
        return sum(1 for state in self._requests.values() if state.wait.no_worker_since_ms is not None)

    @property
    def uncovered_models(self) -> set[str]:
        """The names of the models that have requests but no ready worker."""
        return {state.request.model for state in self._requests.values() if state.wait.no_worker_since_ms is not None}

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

    # --- Fences, which raise `_FencedError` if the current event must be ignored ---
    #
    # `fence.stops` does not raise. It returns its condition, and counts the event if that is true.

    def _ignore_if(self, reason: RouterFence, condition: bool) -> None:
        if self.fence.stops(reason, condition, self._event):
            raise _FencedError

    def _live_request(self, request_id: str) -> RequestState:
        """Return a request that has not ended."""
        state = self._requests.get(request_id)
        if state is None:
            self.fence.count(RouterFence.UNKNOWN_REQUEST, self._event)
            raise _FencedError
        return state

    def _request_of_attempt(
        self, assignment: AssignmentId, sender: WorkerProcess | None
    ) -> tuple[RequestState, Attempt]:
        """Return the request whose active attempt is `assignment`, and that attempt. A timer has no `sender`."""
        state = self._live_request(assignment.request_id)
        attempt = state.attempts.active
        if attempt is None:
            self.fence.count(RouterFence.STALE_ATTEMPT, self._event)
            raise _FencedError

        self._ignore_if(RouterFence.STALE_ATTEMPT, attempt.assignment != assignment)
        if sender is not None:
            self._ignore_if(RouterFence.WRONG_WORKER, attempt.candidate.worker != sender.worker)
            self._ignore_if(RouterFence.WRONG_EPOCH, attempt.candidate.epoch != sender.epoch)
        return state, attempt

    def _begin_transition(self, state: RequestState, trigger: Trigger) -> None:
        """Begin the transition for `trigger`. The event is fenced unless `TABLE` allows it in the request's phase."""
        self._ignore_if(RouterFence.WRONG_PHASE, not self._try_transition(state, trigger))

    def _try_transition(self, state: RequestState, trigger: Trigger) -> bool:
        """Begin a transition and return True, or return False if `TABLE` has no row for it.

        This only records the transition. The caller changes the phase, and `handle` checks the result at the end.
        """
        if (state.phase, trigger) not in TABLE:
            return False
        self._transitions.append((state, state.phase, trigger))
        return True

    # --- The start of a request ---

    def _on_submitted(self, event: Submitted) -> None:
        submission = event.submission
        request = submission.request
        if self.fence.stops(RouterFence.DUPLICATE_SUBMISSION, request.request_id in self._requests, event):
            self._reject(event, StatusCode.ALREADY_EXISTS, "already in progress; use a new request id")
            return
        problem = find_problem(submission)
        if problem is not None:
            self._reject(event, StatusCode.INVALID_ARGUMENT, problem)
            return

        state = RequestState(
            request=self._nan_prefixes.avoid(request),
            submitted_ms=self._now,
            prompt_key=prompt_key(request),
            output=Output(self.fence, event.submission_id, submission.delivered, request.max_new_tokens),
            deadline=self._first_deadline(request, token_index=submission.delivered),
            attempts=Attempts(last_number=submission.last_attempt, fingerprint=submission.fingerprint),
            wait=QueueWait(arrival=next(self._arrivals), admitted=submission.admitted or submission.delivered > 0),
            has_other_router=submission.has_alternative,
        )
        if submission.delivered:  # The client is already waiting for a further token.
            state.output.last_token_ms = self._now
        if request.interrupted:
            state.begin_failover(from_worker="", reason=None)
        # Even under overload the request is planned at once, so that an impossible request fails fast.
        self._start_request(state, query_catalog=True)

    def _reject(self, event: Submitted, code: StatusCode, detail: str) -> None:
        """Answer a submission with an error without creating a request."""
        request_id = event.submission.request.request_id
        error = ErrorDelivery(request_id, code, f"request {request_id}: {detail}")
        self._effects.append(Deliver(event.submission_id, error))

    def _start_request(self, state: RequestState, *, query_catalog: bool) -> None:
        self._requests[state.request_id] = state
        self._effects.append(SetTimer(state.deadline_timer, state.deadline.timeout_ms))
        self._request_plan(state, query_catalog=query_catalog)

    # --- Planning ---
    #
    # A plan has either ranked candidates or an obstacle, whose kind says why there is none:
    #
    #     NO_CAPACITY    Every worker is full.
    #     NO_WORKER      No worker of the model is ready. The request may wait for `obstacle.max_wait_ms`.
    #     REPLACED       Like NO_WORKER, but a rollout seems to have replaced the request's weights or tokenizer.
    #     SUSPECT        The prompt may have crashed a worker, and no other worker can be put at risk now.
    #     REFUSED        This router cannot plan the request, but another router may.
    #     UNKNOWN_MODEL  The catalog does not know the model name.
    #     TOO_LONG       The input is too long for every worker.
    #     INVALID        Every worker has refused to continue the stream.
    #     MEMORY_ONLY    No worker can keep the request off disks.
    #
    # For the last five, `kind.code` is the status of the client's error. For the others it is None.
    #
    # The planner may save time with a fast path, which ranks only the workers that have the prompt on their device.
    # Such a plan has not looked up the whole prompt in the catalog, and says nothing about the other workers.

    def _request_plan(self, state: RequestState, *, query_catalog: bool, skip_fast_path: bool = False) -> None:
        """Ask the planner for a new plan, unless the request must end or must first wait for its prefetch to stop.

        Args:
            query_catalog: Look up the prompt's stored chunks in the catalog, instead of using only cached entries.
            skip_fast_path: Rank all workers.
        """
        finish_reason = state.finish_reason()
        if finish_reason is not None:  # Only the worker's result was lost.
            self._complete(state, finish_reason)
            return

        quarantine_s = math.ceil(self._quarantine.remaining_ms(state.prompt_key, self._now) / 1_000)
        if quarantine_s:
            detail = f"prompt quarantined after repeated worker crashes; change it, or retry in {quarantine_s} s"
            self._fail(state, StatusCode.FAILED_PRECONDITION, detail, retry_after_ms=1_000 * quarantine_s)
            return

        failures = state.failures
        if failures.count >= self.config.max_attempts:
            detail = f"{failures.count} attempts failed, the last one: {failures.last_detail}; try again later"
            self._fail(state, StatusCode.UNAVAILABLE, detail)
            return

        handover = state.handover
        if handover is not None:  # The stream's attempt has ended before its handover could switch.
            # Prefer the worker that has loaded the stream's KV cache, if there is one.
            state.moves.prepared_worker = prefetch_target(handover) or state.moves.prepared_worker
            if _must_wait_for_prefetch(handover):
                self._send_cancel(_active_attempt(handover.prefetch))
                self._enqueue(state, WaitReason.PREFETCH, timeout_ms=_PREFETCH_STOP_MS)
                return
            self._cancel_handover(handover, "the stream was interrupted")

        crashed_at_ms = self._quarantine.suspect_since_ms(state.prompt_key, self._now)
        suspect = None if crashed_at_ms is None else self._begin_or_continue_suspect_wait(state, crashed_at_ms)

        self._last_plan_id += 1
        state.plan_id = self._last_plan_id
        state.plans_requested += 1
        state.phase = Phase.PLANNING
        waiter = state.wait.checked_out
        clock = self._starvation.clock_of(state)
        state.plan_avoids = failures.avoid
        if state.wait.first_held_ms < math.inf:
            # Rank held workers last, so that they displace no other candidate. `_offer_next` skips them.
            held_workers = self._holds.held_workers(state, clock, self._now)
            state.plan_avoids += tuple(sorted(held_workers.difference(failures.avoid)))
        self._effects.append(
            PlanRequested(
                request_id=state.request_id,
                plan_id=state.plan_id,
                request=state.attempt_request(self._now),
                fingerprint=state.attempts.fingerprint,
                avoid=state.plan_avoids,
                query_catalog=query_catalog,
                skip_fast_path=skip_fast_path,
                waited_for=waiter.reason if waiter else None,
                reserve_if_declined=clock is not None and clock.needs_reservation,
                suspect=suspect,
                may_use_slow_worker=self._now >= self.admission.shed_at_ms(state),
                hashed=state.wait.hashed,
            )
        )
        state.wait.hashed = ()  # After this plan, an attempt may change the tokens or the salt.

    def _on_planned(self, event: Planned) -> None:
        state = self._live_request(event.request_id)
        self._ignore_if(RouterFence.STALE_PLAN, event.plan_id != state.plan_id)

        plan = event.plan
        if plan.obstacle is not None:
            self._on_obstacle(state, plan.obstacle, plan)
        elif plan.ranked:
            self._on_plan_with_candidates(state, plan)
        else:
            raise ControllerBugError(state.phase.value, "Planned", "neither candidates nor an obstacle")

    def _on_plan_with_candidates(self, state: RequestState, plan: Plan) -> None:
        """Act on a plan that has candidates."""
        self._begin_transition(state, Trigger.PLAN_RANKED)
        if not self._admit(state, plan):
            return
        if state.prefetch_for is not None and self._switch_if_ready(state.prefetch_for, plan):
            return

        must_queue = _queues_behind_others(state) and self._queue.any_waits_for_capacity(state.request.model)
        if must_queue:
            # The request is planned again when it is woken, so it keeps no candidates.
            state.adopt_plan(plan, max_candidates=0, now_ms=self._now)
            is_queued = self._wait_for_capacity(state)
            if is_queued:  # Its plan has shown free capacity, which the first queued request may now try.
                self._wake_rounds.start_for_new_request()
        else:
            state.adopt_plan(plan, self.config.max_candidates, self._now)
            self._offer_next(state)

    def _on_obstacle(self, state: RequestState, obstacle: Obstacle, plan: Plan) -> None:
        """Act on a plan that has no candidate: end the request, or queue it if waiting may help."""
        final_delivery = self._final_delivery_for(state, obstacle)
        self._begin_transition(state, Trigger.PLAN_BLOCKED if final_delivery is None else Trigger.PLAN_IMPOSSIBLE)
        if final_delivery is not None:
            self._end_request(state, final_delivery)
            return

        state.wait.obstacle = obstacle
        state.wait.workers_to_hold = plan.workers_to_hold
        if not self._admit(state, plan):
            return
        if obstacle.kind is ObstacleKind.NO_CAPACITY:
            state.wait.no_worker_since_ms = None
            self._wait_for_capacity(state)
        elif obstacle.kind is ObstacleKind.SUSPECT:
            state.wait.waited_for_worker = True
            self._enqueue(state, WaitReason.DEFERRED, timeout_ms=RECHECK_MS)
        else:
            self._wait_for_worker(state, obstacle)

    def _final_delivery_for(self, state: RequestState, obstacle: Obstacle) -> CompletedDelivery | ErrorDelivery | None:
        """Return the delivery with which a request ends because of `obstacle`, or None if it should wait."""
        kind = obstacle.kind

        # An answer that has outgrown every worker ends as if it had reached its token limit. After a loss it waits
        # instead, because the lost worker may have been the only one that is large enough, and may return.
        was_lost = state.interrupted and not state.attempts.preempted
        if kind is ObstacleKind.TOO_LONG and state.delivered and not was_lost:
            return _completion(state, FinishReason.LENGTH)

        # A prefetch waits only for capacity.
        if state.request.prefetch and kind is not ObstacleKind.NO_CAPACITY:
            return self._error(state, StatusCode.UNAVAILABLE, obstacle.detail)

        if kind is ObstacleKind.INVALID:
            *_, last_refusal = state.failures.refusals.values()
            return self._error(state, StatusCode.INVALID_ARGUMENT, f"{obstacle.detail}: {last_refusal}")

        # Another router may be able to serve the request.
        has_no_worker = kind in (ObstacleKind.NO_WORKER, ObstacleKind.REPLACED)
        if kind is ObstacleKind.REFUSED or (has_no_worker and state.has_other_router):
            return replace(self._error(state, StatusCode.UNAVAILABLE, obstacle.detail), refused=True)

        # A stream that has begun was feasible once, so it waits until its deadline for a suitable worker.
        if kind.code is None or state.delivered > 0:
            return None
        return self._error(state, kind.code, obstacle.detail)

    def _wait_for_capacity(self, state: RequestState) -> bool:
        """Queue a request like `_enqueue`. At the queue's limit it is planned once more, and is shed if that fails."""
        remaining_ms = self.admission.shed_at_ms(state) - self._now
        state.wait.is_overdue = remaining_ms <= 0 and state.wait.checked_out is not None
        return self._enqueue(state, WaitReason.CAPACITY, timeout_ms=max(0.0, remaining_ms))

    def _wait_for_worker(self, state: RequestState, obstacle: Obstacle) -> None:
        """Queue a request that no ready worker can run, or fail it if it has waited as long as it may."""
        state.wait.waited_for_worker = True
        if state.wait.no_worker_since_ms is None:
            state.wait.no_worker_since_ms = self._now
        remaining_ms = state.wait.no_worker_since_ms + obstacle.max_wait_ms - self._now

        if remaining_ms > 0:
            # How long a stream or a later step may wait depends on the other workers, so it is checked periodically.
            may_change = state.delivered or state.request.task_step is TaskStep.LATER
            timeout_ms = min(remaining_ms, self.config.coverage_check_ms) if may_change else remaining_ms
            self._enqueue(state, WaitReason.NO_WORKER, timeout_ms=timeout_ms)
        elif obstacle.kind is ObstacleKind.REPLACED:
            detail = (
                f"the workers of model {state.request.model!r} have been replaced by ones with other weights, another "
                "tokenizer or too short a context; send the request again"
            )
            self._fail(state, StatusCode.UNAVAILABLE, detail)
        else:
            self.uncovered_refused += 1
            waited_s = obstacle.max_wait_ms / 1_000
            detail = f"no worker can be reached that serves its model (waited {waited_s:g} s); try again later"
            self._fail(state, StatusCode.UNAVAILABLE, detail)

    # --- Shedding ---
    #
    # A new request is shed in three cases:
    #
    # 1. `admission` says so when the request has been planned (`_admit`).
    # 2. It has found no capacity by `shed_at_ms` (`_on_wait_expired`).
    # 3. The queue is full (`_enqueue`).

    def _admit(self, state: RequestState, plan: Plan) -> bool:
        """Return whether a request may use its plan. Otherwise defer it or shed it."""
        match self.admission.judge(state, plan, self._now):
            case Shed() as verdict:
                self._shed(state, verdict)
            case Defer(max_ms):
                state.wait.no_worker_since_ms = None
                state.wait.hashed = plan.hashed
                timeout_ms = min(max_ms, self._queue.recheck_ms(state.request.model))
                self._enqueue(state, WaitReason.DEFERRED, timeout_ms=timeout_ms)
            case None:
                return True
        return False

    def _shed(self, state: RequestState, verdict: Shed) -> None:
        """Refuse a new request because of overload, and record that decision."""
        detail = f"the cluster is overloaded: {verdict.reason}; try again later"
        error = self._error(state, StatusCode.RESOURCE_EXHAUSTED, detail, verdict.retry_after_ms)
        self._record_decision(state)
        self._effects.append(RecordDecision(replace(state.decision(self._now, error), shed_reason=verdict.reason)))
        self._end_request(state, error)

    # --- Offers ---
    #
    # A worker may have only a few unanswered offers, and `_offer_slots` has a slot for each. An offer occupies
    # its slot from `sent` to `answered`. A request whose best worker has no free offer slot waits in the queue.
    # `wake_next` later sets a slot aside for it, until `release_slot` when the request is offered, queues or ends.
    #
    # `plan.out_of_capacity` is True until an attempt of the plan fails for any reason other than overload.

    def _offer_next(self, state: RequestState) -> None:
        """Offer the request to its plan's best remaining candidate, if possible. The first matching case applies:

        #   case                                                   the request
        1.  it is a prefetch that has become futile                ends
        2.  its best worker is held, for the first time            is planned again, with held workers ranked last

        Otherwise, `_drop_unavailable_candidates` shortens the plan, and the cases continue:

        3.  all workers are full, and it has retries left          queues for capacity
        4.  no candidate is left, or no retry                      is planned again, or fails without a retry
        5.  it has just failed on the best candidate's process     queues until its pause ends
        6.  a held worker would be much faster                     queues until the hold ends, for a limited time
        7.  the best candidate has no free offer slot              queues for a slot
        8.  none of these                                          is offered
        """
        plan = state.plan
        if state.prefetch_for is not None and self._end_prefetch_if_futile(state.prefetch_for):  # Case 1.
            return

        held_workers = self._holds.held_workers(state, self._starvation.clock_of(state), self._now)
        if held_workers and any(plan.ranked[index].candidate.worker in held_workers for index in plan.remaining):
            is_first_hold = state.wait.first_held_ms == math.inf
            state.wait.first_held_ms = min(state.wait.first_held_ms, self._now)
            best_candidate = plan.ranked[plan.remaining[0]].candidate
            if is_first_hold and best_candidate.worker in held_workers:  # Case 2.
                # The plan may lack the best worker that is not held, for example because it took the fast path.
                state.wait.held_candidate = best_candidate
                self._record_decision(state)
                self._request_plan(state, query_catalog=plan.source.is_fast_path)
                return

        self._drop_unavailable_candidates(state, held_workers)

        is_out_of_retries = state.failures.count >= self.config.max_attempts
        was_fast_path = plan.source.is_fast_path
        all_workers_are_full = not plan.remaining and plan.out_of_capacity and not was_fast_path
        if all_workers_are_full and not is_out_of_retries:  # Case 3.
            self._record_decision(state)
            self._wait_for_capacity(state)
            return
        if not plan.remaining or is_out_of_retries:  # Case 4.
            self._record_decision(state)
            self._request_plan(state, query_catalog=True, skip_fast_path=was_fast_path)
            return

        best = plan.ranked[plan.remaining[0]]
        pause_ms = state.failures.paused_until_ms - self._now
        wait_until_ms = min(wait_end_ms(state, best.candidate, held_workers), self.admission.shed_at_ms(state))
        if best.candidate.process in state.failures.failed_on and pause_ms > 0:  # Case 5. Its server may be restarting.
            self._record_decision(state)
            self._enqueue(state, WaitReason.NO_WORKER, timeout_ms=pause_ms)
        elif self._now < wait_until_ms:  # Case 6.
            self._record_decision(state)
            self._enqueue(state, WaitReason.CAPACITY, timeout_ms=wait_until_ms - self._now)
        elif not self._offer_slots.can_offer(state.request_id, best.candidate.process):  # Case 7.
            self._record_decision(state)
            self._offer_slots.pause_slot(state.request_id)
            self._enqueue(state, WaitReason.OFFER_SLOT, process=best.candidate.process)
        else:  # Case 8.
            self._send_offer(state, best)

    def _drop_unavailable_candidates(self, state: RequestState, held_workers: set[str]) -> None:
        """Remove the held workers from the plan. If the workers seem full, also remove those without an offer slot."""
        plan = state.plan
        if held_workers:
            plan.keep_candidates(lambda candidate: candidate.worker not in held_workers)

        workers_seem_full = plan.out_of_capacity and any(record.outcome is Outcome.DECLINED for record in plan.records)
        if workers_seem_full:
            # The plan then runs out, and the request queues for capacity. A wait for a slot would end in a new plan,
            # whose offers the full workers would decline again.
            plan.keep_candidates(lambda candidate: self._offer_slots.can_offer(state.request_id, candidate.process))

    def _send_offer(self, state: RequestState, best: RankedCandidate) -> None:
        """Begin an attempt on `best`, which is the plan's best remaining candidate, and remove it from those."""
        attempt = state.begin_attempt(self._now)
        candidate = attempt.candidate
        state.phase = Phase.OFFERED
        self._by_process.setdefault(attempt.process, {})[state.request_id] = state
        self._offer_slots.release_slot(state.request_id)
        self._offer_slots.sent(attempt.process)

        # Every offer of a starved request says how long it has waited (see "The queue" below). Only the plan's
        # `reserve_on` worker is asked for a starvation reservation.
        reserve_if_declined = candidate.worker == state.plan.source.reserve_on
        starved_ms = 0
        clock = self._starvation.clock_of(state)
        if clock is not None:
            waited_ms = self._now - clock.started_ms
            if reserve_if_declined or waited_ms >= self.config.starved_ms:
                starved_ms = round(waited_ms)
            if reserve_if_declined:
                clock.needs_reservation = False
                clock.reserved_on = candidate.worker

        offer = Offer(
            assignment=attempt.assignment,
            epoch=candidate.epoch,
            request=state.attempt_request(self._now),
            fingerprint=candidate.fingerprint,
            candidate=candidate,
            chain=best.chain,
            tenant_weight=self._tenant_weights.get(state.request.tenant, 0.0),  # A worker reads 0 as 1.
            suspect=self._quarantine.suspect_since_ms(state.prompt_key, self._now) is not None,
            shared_tokens=best.shared_tokens,
            starved_ms=starved_ms,
            reserve_if_declined=reserve_if_declined,
            prompt_key=state.prompt_key,
        )
        self._effects += [
            # Routing counts the offer as load at once, since the worker's heartbeats will show it only later.
            LoadAssumed(attempt.assignment, candidate, state.plan.source.prompt),
            SetTimer(attempt.offer_timer, self.config.offer_timeout_ms * state.failures.offer_timeout_factor),
            SendOffer(candidate.worker, offer, state.output),
        ]

    def _on_reply(self, event: ReplyReceived) -> None:
        reply = event.reply
        try:
            state, attempt = self._request_of_attempt(reply.assignment, sender=WorkerProcess(event.worker, reply.epoch))
        except _FencedError:
            if reply.accepted and not self._is_active(reply.assignment):
                # The cancel that was sent at the offer's timeout may have overtaken the offer, so cancel again.
                self._effects.append(SendCancel(event.worker, Cancel(reply.assignment, reply.epoch)))
            raise

        if reply.accepted:
            self._begin_transition(state, Trigger.REPLY_ACCEPTED)
            self._accept(state, attempt)
        else:
            self._begin_transition(state, Trigger.REPLY_DECLINED)
            self._on_declined(state, attempt, reply)

    def _is_active(self, assignment: AssignmentId) -> bool:
        state = self._requests.get(assignment.request_id)
        attempt = None if state is None else state.attempts.active
        return attempt is not None and attempt.assignment == assignment

    def _accept(self, state: RequestState, attempt: Attempt) -> None:
        """Enter ACCEPTED: free the offer slot, and take the request out of the queue for good."""
        state.phase = Phase.ACCEPTED
        attempt.request_was_new = state.is_new
        attempt.charged_entry = state.wait.checked_out
        clock = self._starvation.clock_of(state)
        attempt.oldest_since_ms = clock.started_ms if clock else state.wait.oldest_since_ms
        state.wait.oldest_since_ms = None
        state.wait.admitted = True
        # The plan's `prompt` has the chunk hashes for `LoadAssumed`. Free them, because a stream may run for minutes.
        state.plan.source = replace(state.plan.source, prompt=NO_PROMPT, hashed=())

        self._offer_slots.answered(attempt.process)
        self._wake_rounds.on_accepted(state.request_id, was_woken=state.wait.checked_out is not None)
        self._leave_queue(state)
        self._effects += [CancelTimer(attempt.offer_timer), OfferAccepted(attempt.assignment)]
        if self._holds.release(state):
            self._wake_rounds.start()  # The stream may have left capacity over.

    def _undo_acceptance(self, state: RequestState, attempt: Attempt) -> None:
        """Give a request back its tenant's charge and its starvation clock, because nothing has been computed."""
        if attempt.charged_entry is not None:
            self._queue.refund(attempt.charged_entry)
        state.wait.oldest_since_ms = attempt.oldest_since_ms

    def _on_declined(self, state: RequestState, attempt: Attempt, reply: OfferReply) -> None:
        rule = retries.rule_for_decline(
            reply.reason,
            attempt=attempt.assignment.attempt,
            is_worker_avoided=attempt.candidate.worker in state.failures.avoid,
            is_repeat=any(record.decline is reply.reason for record in state.plan.records),
        )
        detail = f"declined {reply.reason.name}"
        if reply.detail:
            detail += f": {reply.detail}"
        self._retry(state, rule, Outcome.DECLINED, detail, decline=reply.reason)

    def _on_offer_timeout(self, event: OfferTimedOut) -> None:
        state, _ = self._request_of_attempt(event.assignment, sender=None)
        self._begin_transition(state, Trigger.OFFER_TIMEOUT)
        state.failures.double_offer_timeout()
        # The worker is probably overloaded, so the timeout is treated like a decline for lack of capacity.
        self._retry(state, retries.WORKER_FULL, Outcome.TIMED_OUT, "offer not answered in time", cancel=True)

    # --- Tokens and deadlines ---
    #
    # A deadline limits the wait for one token, `deadline.token_index`. The machine sees only an attempt's first tokens,
    # so a stream's timer is set early (`deadline.is_timer_early`), and `_on_deadline` then checks for progress.

    def _on_delta(self, event: DeltaReceived) -> None:
        delta = event.delta
        state, attempt = self._request_of_attempt(delta.assignment, sender=WorkerProcess(event.worker, delta.epoch))
        is_fenced = state.output.reject_unless_next(delta, event)  # It is malformed, repeats tokens or leaves a gap.
        if is_fenced:
            return
        self._begin_transition(state, Trigger.DELTA)
        if state.phase is Phase.OFFERED:
            self._accept(state, attempt)

        state.phase = Phase.STREAMING
        state.record_first_tokens(attempt, delta, self._now)

        # The request is making progress, so its earlier troubles no longer count.
        state.failures.reset_after_progress()
        state.crashes.reset_after_progress()
        state.moves.prepared_worker = ""  # Later plans no longer prefer the successor of an earlier handover.
        self._quarantine.clear_suspect(state.prompt_key)
        self.admission.on_wait_ended(state)
        if state.recomputation is not None and state.recomputation.process == attempt.process:
            self._nan_prefixes.add(state.recomputation.prefix, state.request.cache_salt)
            self._report_success(state, attempt)  # This clears the worker of all requests that the prefix has failed.
        state.recomputation = None

        if not state.request.prefetch:
            delivery = TokensDelivery(
                request_id=state.request_id,
                index=delta.index,
                tokens=delta.tokens,
                logprobs=delta.logprobs,
                usage=state.usage(),
                fingerprint=attempt.candidate.fingerprint,
                started=(attempt.report(),),
                prompt_logprobs=delta.prompt_logprobs,
            )
            self._effects.append(Deliver(state.submission_id, delivery))
        self._renew_deadline(state, check_after_ms=PROGRESS_CHECK_MS)
        if attempt.process in self._handovers.leaving:
            self._may_begin_handover = True

    def _on_deadline(self, event: DeadlineReached) -> None:
        state = self._live_request(event.request_id)
        self._ignore_if(RouterFence.OTHER_SUBMISSION, event.submission_id != state.submission_id)

        deadline = state.deadline
        if state.delivered > deadline.token_index:
            # Tokens have arrived since the timer was set.
            self._renew_deadline(state, check_after_ms=PROGRESS_CHECK_MS)
            attempt = _active_attempt(state)
            if state.delivered - attempt.resumed_at >= QUANTUM_TOKENS and not attempt.success_reported:
                self._report_success(state, attempt)
        elif deadline.is_timer_early:
            # The stream has stalled, but still has time.
            deadline.is_timer_early = False
            self._effects.append(SetTimer(state.deadline_timer, max(0.0, deadline.at_ms - self._now)))
        else:
            self._begin_transition(state, Trigger.DEADLINE)
            cause = f" while queued: {state.wait.obstacle.detail}" if state.wait.obstacle else ""
            if state.failures.count:
                cause += f"; its last failed attempt: {state.failures.last_detail}"
            self._cancel_any_attempt(state, Outcome.DEADLINE, "deadline reached")
            self._fail(state, StatusCode.DEADLINE_EXCEEDED, f"deadline passed{cause}")

    def _first_deadline(self, request: GenerationRequest, token_index: int) -> Deadline:
        timeout_ms = request.deadline_ms or self.config.default_deadline_ms
        return Deadline(timeout_ms, at_ms=self._now + timeout_ms, token_index=token_index)

    def _renew_deadline(self, state: RequestState, check_after_ms: float = math.inf) -> None:
        """Begin the wait for the next token. The timer fires at the deadline, or after `check_after_ms` if sooner."""
        after_ms = state.deadline.renew(self._now, state.delivered, check_after_ms)
        self._effects.append(SetTimer(state.deadline_timer, after_ms))

    # --- The end of an attempt ---

    def _on_result(self, event: ResultReceived) -> None:
        result = event.result
        state, attempt = self._request_of_attempt(result.assignment, sender=WorkerProcess(event.worker, result.epoch))
        delivered_by_attempt = state.delivered - attempt.resumed_at
        missing_tokens = result.usage.generated_tokens - delivered_by_attempt
        has_run_before = attempt.resumed_at > 0 or state.request.prefetch

        match result.status:
            case ResultStatus.COMPLETED if missing_tokens > 0:
                self._begin_transition(state, Trigger.RESULT_SHORT)
                self._retry(state, retries.TOKENS_MISSING, Outcome.FAILED, f"{missing_tokens} tokens never arrived")

            case ResultStatus.COMPLETED:
                self._begin_transition(state, Trigger.RESULT_COMPLETED)
                if result.usage.generated_tokens < delivered_by_attempt:
                    self.fence.count(RouterFence.USAGE_MISMATCH, event)
                self._on_completed(state, attempt, result)

            case ResultStatus.INVALID if has_run_before and not result.lost_images:
                # The cause may be this worker's own, such as a flag of its engine.
                self._begin_transition(state, Trigger.RESULT_FAILED)
                state.failures.refusals[event.worker] = result.error
                self._retry(state, retries.SUCCESSOR_REFUSED, Outcome.FAILED, result.error)

            case ResultStatus.INVALID:
                self._begin_transition(state, Trigger.RESULT_FAILED)
                self._end_attempt(state, Outcome.FAILED, result.error)
                error = self._error(state, StatusCode.INVALID_ARGUMENT, result.error)
                self._end_request(state, replace(error, lost_images=result.lost_images))

            case ResultStatus.PREEMPTED:
                self._begin_transition(state, Trigger.RESULT_PREEMPTED)
                attempt.store_result(result)
                state.attempts.preempted = True
                if delivered_by_attempt:
                    # Count as a new arrival. Otherwise answers that preempt each other would always be older than a
                    # stream that still waits. Only the oldest request can count as starved.
                    state.wait.arrival = next(self._arrivals)
                self._retry(state, retries.PREEMPTED, Outcome.PREEMPTED, "preempted for another request")

            case ResultStatus.FULL:
                self._begin_transition(state, Trigger.RESULT_FULL)
                if not delivered_by_attempt:
                    self._undo_acceptance(state, attempt)
                    state.wait.admitted = not attempt.request_was_new  # A new request can still be shed.
                self._retry(
                    state, retries.WORKER_FULL, Outcome.DECLINED, result.error, decline=DeclineReason.QUEUE_FULL
                )

            case ResultStatus.FAILED:
                self._begin_transition(state, Trigger.RESULT_FAILED)
                attempt.store_result(result)
                state.crashes.broke_off_on = attempt.process
                self._effects.append(AttemptJudged(attempt.assignment, state.request.tenant, completed=False))
                # NaN in a cached prefix shows in the very first step.
                may_be_cache = result.has_nan and result.usage.cached_tokens and not delivered_by_attempt
                if may_be_cache and not (state.recomputation and state.recomputation.has_own_salt):
                    self._compute_afresh(state, attempt, result)
                else:
                    self._on_failed(state, attempt, result)

            case ResultStatus.SHUTTING_DOWN:
                self._begin_transition(state, Trigger.RESULT_CANCELLED)
                self._undo_acceptance(state, attempt)
                self.admission.tasks.forget(state.request)  # The wait for a restart is no sign of overload.
                # Once other workers complete such requests, this suspends the worker.
                self._effects.append(AttemptJudged(attempt.assignment, state.request.tenant, completed=False))
                state.failures.pause(attempt.process, self._now)
                self._retry(state, retries.SERVER_SHUTTING_DOWN, Outcome.CANCELLED, result.error)

            case _:  # CANCELLED, or a status from a newer release.
                self._begin_transition(state, Trigger.RESULT_CANCELLED)
                attempt.store_result(result)
                self._retry(state, retries.WORKER_FAILED, Outcome.CANCELLED, result.error or "cancelled by the worker")

    def _compute_afresh(self, state: RequestState, attempt: Attempt, result: Result) -> None:
        """Retry on the same worker without the cached prefix, which shows whether that was the source of NaN."""
        if state.recomputation is None:
            prefix = CachedPrefix.of(state.attempt_request(self._now), result.usage.cached_tokens)
            state.recomputation = Recomputation(prefix, attempt.process)
            state.request = with_derived_salt(state.request)
        else:
            state.recomputation = Recomputation(state.recomputation.prefix, attempt.process, has_own_salt=True)
            state.request = with_derived_salt(state.request, label=str(attempt.assignment))
        self._retry(state, retries.CACHE_MAY_HAVE_NAN, Outcome.FAILED, result.error)

    def _on_failed(self, state: RequestState, attempt: Attempt, result: Result) -> None:
        """Retry after a failure for which the worker may be to blame."""
        rule = retries.WORKER_FAILED
        if state.recomputation is not None:  # The attempt has failed without the cache too, so the cache may be good.
            state.request = replace(state.request, cache_salt=state.recomputation.prefix.cache_salt)
            state.recomputation = None
            rule = replace(rule, next_offer=NextOffer.NEW_PLAN)
        state.failures.pause(attempt.process, self._now)
        self._retry(state, rule, Outcome.FAILED, result.error or "cancelled by the worker")

    def _on_completed(self, state: RequestState, attempt: Attempt, result: Result) -> None:
        state.attempts.record_completion(attempt, result)
        if _may_calibrate_predictions(state):
            self._effects.append(attempt.measurement())
        self._report_success(state, attempt)
        self._end_attempt(state, Outcome.COMPLETED, detail="")
        self._complete(state, result.finish_reason)

    def _report_success(self, state: RequestState, attempt: Attempt) -> None:
        """Tell routing that the worker is healthy, for example because the attempt has generated a whole quantum."""
        attempt.success_reported = True
        self._effects.append(AttemptJudged(attempt.assignment, state.request.tenant, completed=True))

    def _on_route_dropped(self, event: RouteDropped) -> None:
        state, _ = self._request_of_attempt(event.assignment, sender=WorkerProcess(event.worker, event.epoch))
        self._begin_transition(state, Trigger.ROUTE_DROPPED)
        if state.phase is Phase.OFFERED:  # The worker never answered.
            rule = retries.WORKER_FAILED
        else:
            rule = retries.ROUTE_BROKE
            state.crashes.broke_off_on = WorkerProcess(event.worker, event.epoch)
        if event.tunnel_replaced:
            rule = retries.TUNNEL_REPLACED
        self._retry(state, rule, Outcome.ROUTE_DROPPED, event.reason, cancel=True)

    def _retry(
        self,
        state: RequestState,
        rule: RetryRule,
        outcome: Outcome,
        detail: str,
        *,
        decline: DeclineReason = DeclineReason.UNSPECIFIED,
        cancel: bool = False,
    ) -> None:
        """End the active attempt with `_end_attempt`, and go on with the request.

        `rule` says which candidates remain, whether the attempt counts as a failure, and whether its worker is avoided.
        """
        attempt = _active_attempt(state)
        is_deliberate = outcome in (Outcome.DECLINED, Outcome.PREEMPTED) or rule is retries.CACHE_MAY_HAVE_NAN
        if state.phase is not Phase.OFFERED and not is_deliberate:
            state.begin_failover(attempt.candidate.worker, outcome)
        self._end_attempt(state, outcome, detail, decline=decline, cancel=cancel)
        state.prepare_retry(attempt, rule, detail)
        self._offer_next(state)

    def _cancel_any_attempt(self, state: RequestState, outcome: Outcome, detail: str) -> None:
        if state.attempts.active is not None:
            self._end_attempt(state, outcome, detail, cancel=True)

    def _end_attempt(
        self,
        state: RequestState,
        outcome: Outcome,
        detail: str,
        *,
        decline: DeclineReason = DeclineReason.UNSPECIFIED,
        cancel: bool = False,
    ) -> None:
        """End the active attempt, so that later messages about it are ignored. Every attempt ends here.

        Args:
            outcome: Goes into the decision record, like `detail` and `decline`.
            cancel: Send a cancel, because the worker may still be running the attempt.
        """
        attempt = _active_attempt(state)
        state.attempts.active = None
        state.output.bound_attempt = UNBOUND
        on_process = self._by_process[attempt.process]
        del on_process[state.request_id]
        if not on_process:
            del self._by_process[attempt.process]

        # Account for the tokens that have bypassed the machine. They carry no usage, and a result may never come.
        if state.delivered > state.deadline.token_index and outcome is not Outcome.COMPLETED:
            self._renew_deadline(state)
        delivered_by_attempt = state.delivered - attempt.resumed_at
        if attempt.usage.generated_tokens < delivered_by_attempt:
            attempt.usage = replace(attempt.usage, generated_tokens=delivered_by_attempt)
        state.plan.records.append(attempt.record(outcome, decline, detail))

        if state.phase is Phase.OFFERED:
            self._offer_slots.answered(attempt.process)
            self._effects.append(CancelTimer(attempt.offer_timer))
        if cancel:
            self._send_cancel(attempt)
        self._effects += [
            CloseRoute(attempt.candidate.worker, attempt.assignment, outcome, detail),
            LoadReleased(attempt.assignment),
        ]

    def _send_cancel(self, attempt: Attempt) -> None:
        candidate = attempt.candidate
        self._effects.append(SendCancel(candidate.worker, Cancel(attempt.assignment, candidate.epoch)))

    def _record_decision(self, state: RequestState) -> None:
        """Emit the decision record of the current plan, once, if the plan led to an attempt."""
        if state.plan.records:
            self._effects.append(RecordDecision(state.decision(self._now)))
            state.plan.records = []

    # --- The queue ---
    #
    # A woken request leaves the queue only tentatively, because under overload it often still finds no worker:
    #
    #     queued --_wake--> checked out --_leave_queue--> accepted or ended; its tenant is charged for it
    #        ^                  |
    #        +-----_enqueue-----+
    #
    # `_wake_rounds` wakes one request for each further request that the workers may be able to take. If the woken
    # request cannot use that vacancy, `pass_vacancy_on` wakes the next one. `_wake_rounds` calls `_wake` synchronously.
    #
    # Small requests could thus overtake a large one forever. `_starvation` therefore keeps a clock for the oldest
    # request that waits for capacity, for each tenant and model. After `config.starved_ms`, and then periodically,
    # `_on_starved` sets the clock's `needs_reservation`. The request's next plan then names one worker, which makes a
    # starvation reservation if it declines the offer.

    def _enqueue(
        self,
        state: RequestState,
        reason: WaitReason,
        *,
        process: WorkerProcess | None = None,
        timeout_ms: float = math.inf,
    ) -> bool:
        """Queue the request and return True. If the queue is full, fail the request and return False.

        Args:
            process: The worker for whose offer slot the request waits.
            timeout_ms: After this time, the request is woken, or is shed if it `is_overdue`.
        """
        self._offer_slots.release_slot(state.request_id)
        waiter = state.queue_entry(reason, process)
        if state.wait.checked_out is not None:
            state.wait.checked_out = None
            self._queue.put_back(waiter)
            self._wake_rounds.on_requeued(waiter)
        elif not self._queue.add(waiter):
            reason_to_shed = f"{self.config.max_queue_size} requests already wait at the router"
            self._shed(state, Shed(reason_to_shed, self.config.retry_after_ms))
            return False

        state.phase = Phase.WAITING
        if timeout_ms < math.inf:
            state.wait.timer = TimerId(TimerKind.WAIT, state.request_id, state.plan_id)
            self._effects.append(SetTimer(state.wait.timer, timeout_ms))

        # A request that waits only for an offer slot has found capacity, and is about to use it.
        if reason is not WaitReason.OFFER_SLOT:
            self._holds.put(state, _workers_to_hold(state, reason))
            self._effects += self._starvation.on_queued(state, waiter, self._now)
            self._wake_rounds.pass_vacancy_on(state.request_id)
        return True

    def _on_wait_expired(self, event: WaitExpired) -> None:
        state = self._live_request(event.request_id)
        self._ignore_if(RouterFence.STALE_PLAN, event.plan_id != state.plan_id)
        self._ignore_if(RouterFence.WRONG_PHASE, state.wait.timer is None)
        if not state.wait.is_overdue:
            self._wake(self._queue.checkout_request(state.request_id))
            return

        self._begin_transition(state, Trigger.WAITED_TOO_LONG)
        self._shed(state, without_capacity(self.config.max_queue_wait_ms))

    def _on_starved(self, event: RequestStarved) -> None:
        state = self._live_request(event.request_id)
        self._ignore_if(RouterFence.OTHER_SUBMISSION, event.submission_id != state.submission_id)
        clock = self._starvation.clock_of(state)
        self._ignore_if(RouterFence.WRONG_PHASE, clock is None)
        assert clock is not None

        self._effects.append(clock.ask_for_reservation())
        if self.wait_reason(state.request_id) is WaitReason.CAPACITY:
            self._wake(self._queue.checkout_request(state.request_id))

    def _wake(self, waiter: Waiter) -> None:
        """Plan a request again that has been checked out of the queue."""
        state = self._requests[waiter.request_id]
        if not self._try_transition(state, Trigger.WOKEN):
            raise ControllerBugError(state.phase.value, Trigger.WOKEN.value, "a queued request that does not wait")
        self._cancel_wait_timer(state)
        state.wait.checked_out = waiter
        state.wait.is_overdue = False

        # The cached result of the earlier catalog lookup still serves, with two exceptions:
        # - A fast-path plan did not look up the whole prompt.
        # - A stream that has waited for its prefetch to stop has generated tokens, which its worker may have stored.
        needs_lookup = state.plan.source.is_fast_path or waiter.reason is WaitReason.PREFETCH
        self._request_plan(state, query_catalog=needs_lookup)

    def _leave_queue(self, state: RequestState) -> None:
        """Take a request out of the queue for good, if it is there. If it is checked out, this charges its tenant."""
        if state.wait.checked_out is not None:
            self._queue.commit(state.wait.checked_out)
            state.wait.checked_out = None
        self._queue.discard(state.request_id)
        self._wake_rounds.on_left_queue(state.request_id)
        self._cancel_wait_timer(state)
        self._effects += self._starvation.on_left_queue(state, self._now)

    def _cancel_wait_timer(self, state: RequestState) -> None:
        if state.wait.timer is not None:
            self._effects.append(CancelTimer(state.wait.timer))
            state.wait.timer = None

    # --- Lost workers, and prompts that may have crashed them ---
    #
    # `state.prompt_key` is the hash by which a crash report names a prompt (`named_prompts`). The rules are:
    #
    # - The first report makes the prompt a suspect. The planner sends a suspect to the newest worker, and may make it
    #   wait for a restarted one for half of the time to its deadline. A first token clears the suspicion.
    # - The second report (on SGLang, the third) quarantines the prompt, and its requests then fail.
    # - A prompt is also quarantined if its request loses too many workers. `crashes.broke_off_on` is the process on
    #   which the request's attempt was cut short, until the next token. Only the loss of that process counts.

    def _on_worker_unavailable(self, event: WorkerUnavailable) -> None:
        process = WorkerProcess(event.worker, event.epoch)
        is_lost = event.loss is not Loss.RETIRED  # A retired worker has closed its tunnels gracefully.

        # Find the prompts that may have crashed the worker, before any request is planned again.
        dangerous_prompts = set(event.named_prompts)
        if event.may_be_kill:  # Such a report can follow a silence, in which a request has moved and got a token.
            dangerous_prompts -= {
                state.prompt_key
                for state in self._requests.values()
                if state.moves.left_unresponsive_worker and state.phase is Phase.STREAMING
            }
        for prompt in dangerous_prompts:
            self._quarantine.record_crash(prompt, self._now, may_be_kill=event.may_be_kill)
        if is_lost and not event.draining:
            dangerous_prompts |= self._count_loss(process)

        # Keep other requests with those prompts from crashing other workers.
        same_prompt = [
            state
            for state in self._requests.values()
            if state.prompt_key in dangerous_prompts and not _runs_on(state, process)
        ]
        for state in same_prompt:
            self._stop_same_prompt(state)

        # Retry the worker's own requests elsewhere.
        trigger = Trigger.WORKER_LOST if is_lost else Trigger.WORKER_RETIRED
        outcome = Outcome.WORKER_LOST if is_lost else Outcome.WORKER_RETIRED
        detail = f"worker {event.worker} became unavailable, reason: {event.loss.value}"
        for state in self._requests_on(process):
            # Retrying an earlier request of this list may have ended this one, if it is a prefetch.
            if self.fence.stops(RouterFence.WRONG_PHASE, not self._try_transition(state, trigger), event):
                continue
            rule = retries.PROMPT_MAY_CRASH if state.prompt_key in dangerous_prompts else retries.WORKER_FAILED
            # A worker that only missed heartbeats may still be computing, so send a cancel anyway.
            self._retry(state, rule, outcome, detail, cancel=True)

    def _requests_on(self, process: WorkerProcess) -> list[RequestState]:
        """Return the requests whose active attempt is on a worker process, in the order of their offers."""
        return list(self._by_process.get(process, {}).values())

    def _count_loss(self, process: WorkerProcess) -> set[int]:
        """Count a lost process against the requests that ran on it, and return the prompts that this quarantines."""
        for state in self._requests_on(process):
            # When a node is lost, a request may be offered to each of its workers. It has run on none of them.
            if state.phase is not Phase.OFFERED:
                state.crashes.broke_off_on = process

        # A dying process may first fail its requests or break their tunnel, so they need not be on it any more.
        quarantined = set()
        for state in self._requests.values():
            if state.crashes.broke_off_on != process or state.finish_reason() is not None:
                continue
            state.crashes.record_loss(process, state.delivered)
            if state.crashes.has_lost_too_many:
                self._quarantine.refuse(state.prompt_key, self._now)
                quarantined.add(state.prompt_key)
        return quarantined

    def _stop_same_prompt(self, state: RequestState) -> None:
        """Plan a request again whose prompt may have crashed another worker, unless it is queued or streaming."""
        detail = "its prompt may have crashed a worker"
        if state.prefetch_for is not None:
            self._cancel_handover(state.prefetch_for, detail)
        elif self._try_transition(state, Trigger.SAME_PROMPT_CRASHED):
            self._cancel_any_attempt(state, Outcome.CANCELLED, detail)
            self._record_decision(state)
            self._request_plan(state, query_catalog=True)

    def _begin_or_continue_suspect_wait(self, state: RequestState, crashed_at_ms: float) -> Suspect:
        """Fix the end of a suspect's wait at its first plan, and return what the planner must know about it."""
        crashes = state.crashes
        if crashes.suspect_wait_end_ms is None:
            crashes.suspect_wait_end_ms = (self._now + state.deadline.at_ms) / 2  # Halfway to the deadline.
        return Suspect(crashed_at_ms, may_wait=self._now + RECHECK_MS <= crashes.suspect_wait_end_ms)

    # --- Handovers (the module `handovers` has a worked example) ---
    #
    # 1. `_start_prefetch` loads the stream's KV cache onto a successor, while the stream runs on.
    # 2. `_on_prefetch_ended` starts another prefetch, for the tokens that were generated meanwhile.
    # 3. `_switch_if_ready` sees each prefetch's plan. Once the successor has caught up, the stream takes that plan.
    #
    # A `Handover` has the client's request (`stream`), its attempt on the leaving worker (`source`) and the current
    # `prefetch`. `is_streaming` means that the source attempt still runs. `stream.moves` is the stream's history of
    # handovers, which outlasts each of them.

    def _on_leaving_workers(self, leaving: LeavingWorkers) -> None:
        no_longer_needed = self._handovers.set_leaving(leaving)
        for handover in no_longer_needed:
            self._cancel_handover(handover, "the stream's worker responds again")
        for handover in self._handovers.queued_too_long(self._now):
            self._cancel_handover(handover, "no worker has capacity")
        for process in leaving.engine_expired:
            self._leave_expired_engine(process)
        self._may_begin_handover = True

    def _leave_expired_engine(self, process: WorkerProcess) -> None:
        """Retry a worker's requests elsewhere, including those without a token.

        Each request moves only once, because its own prompt may be what keeps a server too busy to respond.
        """
        for state in self._requests_on(process):
            # Retrying an earlier request of this list may have ended this one, if it is a prefetch.
            if not state.moves.left_unresponsive_worker and self._try_transition(state, Trigger.WORKER_LOST):
                state.moves.left_unresponsive_worker = True
                self._retry(state, retries.ENGINE_EXPIRED, Outcome.WORKER_LOST, "its engine is silent", cancel=True)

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

    def _movable(self, process: WorkerProcess) -> Iterator[RequestState]:
        """Yield a worker's requests, except those with a suspect or quarantined prompt, which may crash a successor."""
        for state in self._requests_on(process):
            if self._quarantine.is_ordinary(state.prompt_key, self._now):
                yield state

    def _start_prefetch(self, handover: Handover) -> None:
        stream = handover.stream
        request = prefetch_request(handover, self._unused_prefetch_id(stream), self._now)
        handover.prefetch = RequestState(
            request=request,
            submitted_ms=self._now,
            prompt_key=stream.prompt_key,
            output=Output(self.fence, _NO_SUBMISSION_ID, start=0, max_new_tokens=request.max_new_tokens),
            deadline=self._first_deadline(request, token_index=0),
            attempts=Attempts(fingerprint=stream.attempts.fingerprint),
            wait=QueueWait(arrival=stream.wait.arrival, admitted=True),
            failures=Failures(avoid=(handover.source.candidate.worker,), refusals=stream.failures.refusals),
            prefetch_for=handover,
        )
        # A later prefetch adds only tokens that are too new to be in the object store.
        self._start_request(handover.prefetch, query_catalog=handover.completed_prefetches == 0)

    def _unused_prefetch_id(self, stream: RequestState) -> str:
        while True:
            request_id = prefetch_id(stream.request_id, next(self._prefetch_numbers))
            if request_id not in self._requests:  # A client may have chosen this id.
                return request_id

    def _end_prefetch_if_futile(self, handover: Handover) -> bool:
        """End a prefetch instead of offering it, if it has no useful candidate left. Return whether it has ended.

        Its handover begins again later. If its last candidate only lacked pages, it goes on, to queue and hold workers.
        """
        prefetch = handover.prefetch
        prefetch.plan.keep_candidates(lambda candidate: candidate.process not in self._handovers.leaving)
        broke_off = prefetch.crashes.broke_off_on is not None
        if broke_off:
            handover.stream.moves.broken_prefetches += 1

        plan = prefetch.plan
        lacked_pages = bool(plan.records) and plan.records[-1].decline is DeclineReason.INSUFFICIENT_PAGES
        is_futile = broke_off or not (plan.remaining or lacked_pages) or not handover.is_streaming
        if is_futile:
            self._end_request(prefetch, CancelledDelivery(prefetch.request_id))
        return is_futile

    def _on_prefetch_ended(self, handover: Handover, *, completed: bool) -> None:
        """Start the next prefetch, or else end the handover."""
        if handover not in self._handovers:  # It was cancelled, or its stream has switched.
            return
        if completed:
            record_completed_prefetch(handover)
            if handover.is_streaming and handover.completed_prefetches < MAX_PREFETCHES:
                self._start_prefetch(handover)
                return

        # The handover has failed if its stream is still on the leaving worker. Otherwise it has become unnecessary.
        if handover.is_streaming:
            self._handovers.fail(handover, self._now)
        else:
            self._handovers.end(handover, self._now)
        self._may_begin_handover = True
        stream = handover.stream
        if stream.phase is Phase.WAITING:  # It was interrupted, and has waited for the prefetch to stop.
            self._wake(self._queue.checkout_request(stream.request_id))

    def _switch_if_ready(self, handover: Handover, plan: Plan) -> bool:
        """Use a prefetch's plan for the stream itself if the successor is ready. Return whether the stream switched."""
        stream = handover.stream
        ranked = self._handovers.switch_candidates(handover, plan)
        if not ranked:
            return False
        successor = ranked[0].candidate
        if not self._offer_slots.can_offer(stream.request_id, successor.process):
            return False  # Waiting for an offer slot would stall the stream.
        if not self._try_transition(stream, Trigger.HANDED_OVER):
            raise ControllerBugError(stream.phase.value, Trigger.HANDED_OVER.value, "a switch without a running stream")

        # Stop the prefetch, and the stream's attempt on the leaving worker.
        self._cancel_handover(handover, "the stream has switched")
        self._handovers.record_switch(handover, successor.worker)
        stream.begin_failover(handover.source.candidate.worker, Outcome.HANDED_OVER, handover.cause)
        self._end_attempt(stream, Outcome.HANDED_OVER, f"handed over to {successor.worker}", cancel=True)
        self._record_decision(stream)
        stream.failures.avoid_worker(handover.source.candidate.worker)

        # Continue on the successor, unless the last token has just arrived.
        finish_reason = stream.finish_reason()
        if finish_reason is not None:
            self._complete(stream, finish_reason)
        else:
            stream.plan_id = handover.prefetch.plan_id
            stream.plan_avoids = stream.failures.avoid
            stream.plans_requested += 1
            stream.adopt_plan(replace(plan, ranked=ranked), self.config.max_candidates, self._now)
            self._offer_next(stream)
        return True

    def _cancel_handover(self, handover: Handover, detail: str) -> None:
        """End a handover and its prefetch at once. The stream is left as it is."""
        # When several handovers are cancelled together, ending one can wake the prefetch of another, which may fail.
        if handover not in self._handovers:
            return
        self._handovers.end(handover, self._now)
        self._may_begin_handover = True
        self._cancel_any_attempt(handover.prefetch, Outcome.CANCELLED, detail)
        self._end_request(handover.prefetch, CancelledDelivery(handover.prefetch.request_id))

    # --- The end of a request ---

    def _on_cancelled(self, event: RequestCancelled) -> None:
        state = self._live_request(event.request_id)
        # A cancel without a submission id comes from the Cancel RPC, and applies to any submission.
        self._ignore_if(RouterFence.OTHER_SUBMISSION, event.submission_id not in (None, state.submission_id))
        self._begin_transition(state, Trigger.CANCELLED)
        self._cancel_any_attempt(state, Outcome.CANCELLED, "cancelled by the requester")
        self._end_request(state, CancelledDelivery(state.request_id, state.usage(), state.attempts.served()))

    def _complete(self, state: RequestState, reason: FinishReason) -> None:
        self._end_request(state, _completion(state, reason))

    def _fail(self, state: RequestState, code: StatusCode, detail: str, retry_after_ms: int | None = None) -> None:
        self._end_request(state, self._error(state, code, detail, retry_after_ms))

    def _error(
        self, state: RequestState, code: StatusCode, detail: str, retry_after_ms: int | None = None
    ) -> ErrorDelivery:
        if retry_after_ms is None:
            is_retriable = code in (StatusCode.UNAVAILABLE, StatusCode.RESOURCE_EXHAUSTED)
            retry_after_ms = self.config.retry_after_ms if is_retriable else 0
        message = f"request {state.request_id}: {detail}"
        return ErrorDelivery(state.request_id, code, message, retry_after_ms, state.usage(), state.attempts.served())

    def _end_request(self, state: RequestState, delivery: FinalDelivery) -> None:
        """Send the final delivery of a request that has no active attempt, and forget it. Every request ends here."""
        # A waiting request frees nothing. If it woke others, a queue of failing requests would end by recursion.
        may_free_capacity = state.attempts.last is not None and state.phase is not Phase.WAITING

        if state.plan.records or _needs_last_record(state, delivery):
            self._effects.append(RecordDecision(state.decision(self._now, delivery)))
        self.admission.on_ended(state)
        self._offer_slots.release_slot(state.request_id)
        self._leave_queue(state)
        self._holds.release(state)  # The next heartbeat wakes the requests that it has held back.
        state.phase = Phase.DONE
        del self._requests[state.request_id]
        self._effects.append(CancelTimer(state.deadline_timer))

        completed = isinstance(delivery, CompletedDelivery)
        if state.prefetch_for is not None:
            self._on_prefetch_ended(state.prefetch_for, completed=completed)
        else:
            self._effects.append(Deliver(state.submission_id, delivery))
            # After a completed answer, a prefetch may be worth finishing for the conversation's next turn.
            if state.handover is not None and not (completed and prepares_next_turn(state.handover)):
                self._cancel_handover(state.handover, "the stream has ended")

        # Let a queued request have the capacity for which this request was woken, or which it has used.
        passed_vacancy_on = self._wake_rounds.pass_vacancy_on(state.request_id)
        if may_free_capacity and not passed_vacancy_on:
            self._wake_rounds.start()


def _needs_last_record(state: RequestState, delivery: FinalDelivery) -> bool:
    """Return whether a request that ends without a further attempt needs a record of its end.

    It would otherwise seem to be running or complete, or have no record at all if it has found no worker in time.
    The record of a shed request does not serve for that, because the views of running requests leave those out.
    """
    if state.request.prefetch:
        return False
    is_refusal = isinstance(delivery, ErrorDelivery) and delivery.refused  # The ingress tries another router.
    found_no_worker = isinstance(delivery, ErrorDelivery) and state.wait.waited_for_worker
    return state.attempts.last is not None or ((state.delivered > 0 or found_no_worker) and not is_refusal)


def _active_attempt(state: RequestState) -> Attempt:
    if state.attempts.active is None:
        raise ControllerBugError(state.phase.value, "an attempt's event", "no attempt is active")
    return state.attempts.active


def _runs_on(state: RequestState, process: WorkerProcess) -> bool:
    return state.attempts.active is not None and state.attempts.active.process == process


def _completion(state: RequestState, reason: FinishReason) -> CompletedDelivery:
    return CompletedDelivery(state.request_id, reason, state.usage(), state.attempts.served())


def _must_wait_for_prefetch(handover: Handover) -> bool:
    """Return whether an interrupted stream must wait for its prefetch to stop before it is planned again.

    The stream needs the prefetch's pages and the KV cache that was loaded into them. A worker therefore sends the
    result of a cancelled prefetch only after it has released the pages and advertised the KV cache.
    """
    is_loading = handover.prefetch.phase is Phase.ACCEPTED
    has_waited = handover.stream.wait.checked_out is not None  # The stream was just woken, and does not wait twice.
    return is_loading and not has_waited


def _workers_to_hold(state: RequestState, reason: WaitReason) -> tuple[str, ...]:
    """Return the workers for whose capacity a queued stream waits."""
    if reason is WaitReason.CAPACITY:
        return state.wait.workers_to_hold
    if reason is WaitReason.PREFETCH:  # It needs the pages that its prefetch is about to release.
        return (state.moves.prepared_worker,)
    return ()


def _queues_behind_others(state: RequestState) -> bool:
    """Return whether a request with candidates must first queue behind any requests that wait for capacity."""
    if state.wait.checked_out is not None:  # The queue has just chosen it.
        return False
    if state.prefetch_for is not None:  # Only a handover's first prefetch needs much capacity.
        return state.prefetch_for.completed_prefetches == 0
    # Preempted background work must not take back the capacity for which its tenant's other requests wait.
    if state.request.is_background:
        return True
    # New requests and later slices queue. Retries and resumes do not.
    return state.attempts.last is None and not state.interrupted


def _may_calibrate_predictions(state: RequestState) -> bool:
    """Return whether the timings of the request's last attempt may calibrate the predictions of TTFT."""
    request = state.request
    if request.preferred_worker or state.moves.has_switched:
        return False  # The worker had a prefix that it had not advertised yet.
    # Predictions cover neither the work of prompt logprobs, nor a prefetch's wait behind other restores.
    return not request.scores_prompt and not request.prefetch
