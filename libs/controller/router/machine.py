"""The router machine: assigns each request to one worker at a time, and delivers each token once.

Decides without I/O: an event and the time (ms, any monotonic origin) go in, effects come out, in the order they must
happen in. `router_table` holds the automaton; this module holds its guards (`fences`) and actions.

What it guarantees for every `Submitted`, whatever workers and networks do, as long as time passes:
- exactly one terminal delivery, at the latest when the deadline timer fires;
- tokens with the indices base, base + 1, ... without gap or repetition, from one attempt at a time;
- after the first token only the variant that drew it goes on;
- whatever does not come from the active assignment changes nothing.

Overload: a request that no worker can take now waits in the fair queue; `CapacityFreed` opens a *wave* that wakes
waiters in fair order. A slot that a waiter cannot use passes on to the next one, each waiter at most once per wave.
A newcomer is planned at once (an impossible request must fail at once) but takes its place behind those who wait.

Of one worker only so many offers are unanswered at a time; whoever else would go there is held until it answers and
then planned anew (`offer_windows`). A request that would compute what others compute already is held until it can be
fetched (`holding`, `prefix_holds`). An offer that nobody answers in time speaks against nobody: like a decline for want
of room it spends no attempt, and a request that finds nobody else waits; its deadline bounds that.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import replace
from enum import Enum

from libs.controller.discovery import Loss, WorkerUnavailable
from libs.controller.errors import ControllerBugError
from libs.controller.feedback import AttemptMeasured, LoadAssumed, LoadReleased, OfferAccepted
from libs.controller.fences import Fence, RouterFence
from libs.controller.knobs import ROUTER_KNOBS, RouterKnobs
from libs.controller.protocol import (
    AssignmentId,
    AttemptReport,
    Cancel,
    CancelledDelivery,
    CompletedDelivery,
    DeclineReason,
    Delta,
    ErrorDelivery,
    FinishReason,
    GenerationRequest,
    Offer,
    OfferReply,
    Process,
    Result,
    ResultStatus,
    StatusCode,
    Submission,
    TokensDelivery,
)
from libs.controller.router.effects import (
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
from libs.controller.router.events import (
    CapacityFreed,
    DeadlineReached,
    DeltaReceived,
    HoldExpired,
    OfferTimedOut,
    Planned,
    PrefixesReported,
    ReplyReceived,
    RequestCancelled,
    ResultReceived,
    RouteDropped,
    RouterEvent,
    Submitted,
)
from libs.controller.router.fair_queue import FairQueue, Refusal, Waiter
from libs.controller.router.offer_windows import OfferWindows
from libs.controller.router.quarantine import PromptGuard, prompt_hash
from libs.controller.router.state import Attempt, Phase, RequestState
from libs.controller.routing.bursts import PrefixHolds
from libs.controller.routing.plan import HeldPrefix, Hold


class Trigger(Enum):
    """What a fenced event means for its request."""

    PLAN_RANKED = "plan-ranked"
    PLAN_BLOCKED = "plan-blocked"  # nothing feasible now, but waiting may help
    PLAN_IMPOSSIBLE = "plan-impossible"
    WOKEN = "woken"
    WINDOW_OPEN = "window-open"  # the worker it would go to may be sent an offer more
    PREFIX_NEWS = "prefix-news"  # of who computes the prefix it is held for
    HOLD_OVER = "hold-over"  # it was held long enough
    REPLY_ACCEPTED = "reply-accepted"
    REPLY_DECLINED = "reply-declined"
    OFFER_TIMEOUT = "offer-timeout"
    DELTA = "delta"
    RESULT_COMPLETED = "result-completed"
    RESULT_SHORT = "result-short"  # completed, but tokens of it never arrived
    RESULT_FAILED = "result-failed"
    RESULT_CANCELLED = "result-cancelled"  # though nobody here cancelled
    WORKER_LOST = "worker-lost"
    WORKER_RETIRED = "worker-retired"
    ROUTE_DROPPED = "route-dropped"
    CANCELLED = "cancelled"
    DEADLINE = "deadline"

    __hash__ = object.__hash__  # a member is one object: by default its name is hashed anew each time


_P, _T = Phase, Trigger
# What may follow when an attempt has ended without success: the next candidate, at once or once its worker can be
# asked, a new plan, the queue, or the end.
_ONWARD = frozenset({_P.OFFERED, _P.HELD, _P.PLANNING, _P.WAITING, _P.DONE})
_DONE = frozenset({_P.DONE})

TABLE: dict[tuple[Phase, Trigger], frozenset[Phase]] = {
    (_P.PLANNING, _T.PLAN_RANKED): _ONWARD,
    (_P.PLANNING, _T.PLAN_BLOCKED): frozenset({_P.WAITING, _P.PLANNING, _P.DONE}),
    (_P.PLANNING, _T.PLAN_IMPOSSIBLE): _DONE,
    (_P.WAITING, _T.WOKEN): frozenset({_P.PLANNING, _P.DONE}),
    **{
        (_P.HELD, trigger): frozenset({_P.PLANNING, _P.DONE})
        for trigger in (_T.WINDOW_OPEN, _T.PREFIX_NEWS, _T.HOLD_OVER)
    },
    (_P.OFFERED, _T.REPLY_ACCEPTED): frozenset({_P.ACCEPTED}),
    (_P.OFFERED, _T.REPLY_DECLINED): _ONWARD,
    (_P.OFFERED, _T.OFFER_TIMEOUT): _ONWARD,
    # A delta or result may overtake the reply where messages are reordered: it implies acceptance.
    **{(phase, _T.DELTA): frozenset({_P.STREAMING}) for phase in (_P.OFFERED, _P.ACCEPTED, _P.STREAMING)},
    **{
        (phase, trigger): _DONE if trigger is _T.RESULT_COMPLETED else _ONWARD
        for phase in (_P.OFFERED, _P.ACCEPTED, _P.STREAMING)
        for trigger in (
            _T.RESULT_COMPLETED,
            _T.RESULT_SHORT,
            _T.RESULT_FAILED,
            _T.RESULT_CANCELLED,
            _T.WORKER_LOST,
            _T.WORKER_RETIRED,
            _T.ROUTE_DROPPED,
        )
    },
    **{
        (phase, trigger): _DONE
        for phase in (_P.PLANNING, _P.WAITING, _P.HELD, _P.OFFERED, _P.ACCEPTED, _P.STREAMING)
        for trigger in (_T.CANCELLED, _T.DEADLINE)
    },
}


class RouterActions:
    """State of all requests, and the actions on them."""

    def __init__(
        self,
        knobs: RouterKnobs = ROUTER_KNOBS,
        hash_prompt: Callable[[GenerationRequest], str] = prompt_hash,
        fence: Fence | None = None,
    ) -> None:
        self.knobs = knobs
        self.fence = fence if fence is not None else Fence()
        self._hash_prompt = hash_prompt
        self._guard = PromptGuard(knobs.prompt_crashes, knobs.prompt_quarantine_ms, knobs.prompts_remembered)
        self._queue = FairQueue(knobs.max_queue_size, knobs.max_queue_size_per_tenant, dict(knobs.tenant_weights))
        self._holds = PrefixHolds()
        self._stirred: list[Process] = []  # whose leading attempts ended in this step, or which are gone
        self._windows = OfferWindows(knobs.max_inflight_offers, knobs.max_queue_size, dict(knobs.tenant_weights))
        self._requests: dict[str, RequestState] = {}
        self._by_process: dict[tuple[str, int], dict[str, None]] = {}  # (worker, epoch) -> requests active there
        # (worker, epoch) -> routes dropped there of late: (time, request, what a loss would say against it)
        self._dropped: dict[tuple[str, int], list[tuple[float, RequestState, float]]] = {}
        self._arrivals = 0
        self._plans = 0
        self._visited: set[str] = set()  # waiters this wave has tried
        self._out: list[RouterEffect] = []
        self._entered: list[tuple[RequestState, Phase, Trigger]] = []
        self._now = 0.0
        self.reached: Counter[tuple[Phase, Trigger, Phase]] = Counter()  # transitions taken, for coverage

    def _begin(self, now_ms: float) -> None:
        self._now, self._out, self._entered, self._stirred = now_ms, [], [], []

    def _finish(self) -> list[RouterEffect]:
        """Every action must have left its request where the table says it may."""
        self._look_at_held()
        for state, before, trigger in self._entered:
            self.reached[before, trigger, state.phase] += 1
            if state.phase not in TABLE[before, trigger]:
                raise ControllerBugError(before.value, trigger.value, f"the action led to {state.phase.value}")
        return self._out

    def _enter(self, state: RequestState, trigger: Trigger) -> bool:
        """Whether the table has a row for this; notes that it is taken."""
        if (state.phase, trigger) not in TABLE:
            return False
        self._entered.append((state, state.phase, trigger))
        return True

    def _plan(self, state: RequestState, fresh: bool, *, whole: bool = False) -> None:
        """Asks for candidates, unless what is known already ends the request."""
        rests_ms = self._guard.rests_ms(state.prompt, self._now)
        early = state.finished_early()
        if early is not None:
            self._complete(state, early)
        elif state.blame >= self.knobs.max_worker_losses:
            self._fail(state, StatusCode.INTERNAL, f"{state.losses} workers were lost while they ran it")
        elif rests_ms > 0:
            self._fail(state, StatusCode.INTERNAL, resting(rests_ms))
        elif state.spent >= self.knobs.max_attempts:
            text = f"{state.spent} attempts failed, the last one: {state.last_failure}; try again later"
            self._fail(state, StatusCode.UNAVAILABLE, text)
        else:
            self._plans += 1
            state.plan_id = self._plans
            state.phase = Phase.PLANNING
            request = state.attempt_request(self._now)
            held = state.held
            if held is not None:
                held = replace(held, remaining_wait_ms=max(0.0, state.held_at_ms + held.remaining_wait_ms - self._now))
            wanted = PlanRequested(request.request_id, state.plan_id, request, state.fingerprint, state.avoid, fresh)
            self._out.append(replace(wanted, whole=whole, held=held))

    def _offer_next(self, state: RequestState) -> None:
        """Offers to the best candidate left, or goes on without one."""
        exhausted = not state.remaining
        ended = (
            state.blame >= self.knobs.max_worker_losses
            or state.spent >= self.knobs.max_attempts
            or self._guard.rests_ms(state.prompt, self._now) > 0
        )
        if exhausted or ended:
            self._record(state)
            partial = state.plan.partial
            if exhausted and state.starved and not ended and not partial:
                self._wait(state)
            else:
                self._plan(state, fresh=True, whole=partial)
            return
        option = state.ranked[state.remaining[0]]
        candidate = option.candidate
        process = (candidate.worker, candidate.epoch)
        if not self._windows.open(state.request.request_id, process):
            self._hold(state, process)
            return
        choice = state.remaining.pop(0)
        state.attempt_number += 1
        request = state.attempt_request(self._now)
        assignment = AssignmentId(request.request_id, state.attempt_number)
        state.active = state.last = Attempt(assignment, choice, candidate, self._now)
        state.phase = Phase.OFFERED
        self._by_process.setdefault(process, {})[request.request_id] = None
        self._windows.settled(request.request_id)
        self._windows.sent(process)
        # The worker holds the queue it counts itself against this one: corrected, a worker that overestimates its queue
        # would decline every offer.
        offered = replace(candidate, queue_ms=option.uncorrected_queue_ms)
        offer = Offer(assignment, candidate.epoch, request, candidate.fingerprint, offered, option.chain)
        timer = TimerId(TimerKind.OFFER, request.request_id, assignment.attempt)
        self._out += [
            LoadAssumed(assignment, candidate),
            SetTimer(timer, self.knobs.offer_timeout_ms),
            SendOffer(candidate.worker, offer),
        ]

    def _hold(self, state: RequestState, process: Process) -> None:
        """Until the worker it would go to has answered another offer; then it is planned anew."""
        self._windows.settled(state.request.request_id)
        if self._windows.hold(_waiter(state), process) is None:
            state.phase = Phase.HELD
            return
        text = f"{self.knobs.max_queue_size} requests wait for an answer of its worker already; try again later"
        self._record(state)
        self._fail(state, StatusCode.RESOURCE_EXHAUSTED, text)

    def _hold_for_prefix(self, state: RequestState, hold: Hold) -> bool:
        """Until others have computed what it would compute; False if too many are held already."""
        if len(self._holds) >= self.knobs.max_queue_size:
            return False
        request_id = state.request.request_id
        self._windows.settled(request_id)
        if state.held is None:
            state.held = HeldPrefix(hold.prefix, hold.tokens, self._holds.seat(hold), hold.alone_ms)
            state.held_at_ms = self._now
        else:
            state.held = replace(state.held, prefix=hold.prefix, tokens=hold.tokens)
        self._holds.add(request_id, hold)
        state.phase = Phase.HELD
        self._out.append(SetTimer(TimerId(TimerKind.HOLD, request_id, state.plan_id), hold.wait_ms))
        if self._leave_queue(state):  # the next one may try its slot
            self._pass_slot(state.passes)
        return True

    def _release(self, state: RequestState, *, expired: bool = False) -> None:
        """What it was held for is there, late or lost: it is planned anew, and may be held again."""
        self._unhold(state, expired=expired)
        state.held_ms = self._now - state.held_at_ms
        self._plan(state, fresh=False)

    def _unhold(self, state: RequestState, *, expired: bool = False) -> None:
        request_id = state.request.request_id
        if self._holds.remove(request_id) and not expired:
            self._out.append(CancelTimer(TimerId(TimerKind.HOLD, request_id, state.plan_id)))

    def _look_at_held(self) -> None:
        """Whoever is held for a window that is open now may use it; whose leaders have failed looks for others."""
        for process in self._stirred:
            for held_id in self._holds.led_by(process):
                state = self._requests[held_id]
                if self._enter(state, Trigger.PREFIX_NEWS):
                    self._release(state)
        while (request_id := self._windows.next()) is not None:
            state = self._requests[request_id]
            if not self._enter(state, Trigger.WINDOW_OPEN):
                raise ControllerBugError(state.phase.value, Trigger.WINDOW_OPEN.value, "it is not held")
            self._record(state)
            self._plan(state, fresh=state.plan.partial)

    def _accept(self, state: RequestState) -> None:
        attempt = must_have(state)
        self._windows.answered((attempt.candidate.worker, attempt.candidate.epoch))
        state.phase = Phase.ACCEPTED
        self._leave_queue(state)  # its slot is used
        timer = TimerId(TimerKind.OFFER, attempt.assignment.request_id, attempt.assignment.attempt)
        self._out += [CancelTimer(timer), OfferAccepted(attempt.assignment)]

    def _over(
        self,
        state: RequestState,
        outcome: Outcome,
        detail: str,
        *,
        decline: DeclineReason = DeclineReason.UNSPECIFIED,
        cancel: bool = False,
        spent: bool = True,
        starved: bool = False,
        drop_worker: bool = True,
        avoid: bool = False,
    ) -> None:
        """The active attempt is over: fenced from here on, written down, its worker told where that may help."""
        attempt = must_have(state)
        assignment, candidate = attempt.assignment, attempt.candidate
        state.active = None
        state.last_failure = detail
        state.spent += spent
        state.starved = state.starved and starved
        if drop_worker:
            state.remaining = [i for i in state.remaining if state.ranked[i].candidate.worker != candidate.worker]
        if avoid and candidate.worker not in state.avoid:
            state.avoid += (candidate.worker,)
        process = self._by_process[candidate.worker, candidate.epoch]
        process.pop(assignment.request_id)
        if not process:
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
        if state.plan.leads and not attempt.delivered:
            self._stirred.append((candidate.worker, candidate.epoch))
        if state.phase is Phase.OFFERED:
            self._windows.answered((candidate.worker, candidate.epoch))
            self._out.append(CancelTimer(TimerId(TimerKind.OFFER, assignment.request_id, assignment.attempt)))
        if cancel:
            self._out.append(SendCancel(candidate.worker, Cancel(assignment, candidate.epoch)))
        self._out += [CloseRoute(candidate.worker, assignment), LoadReleased(assignment)]
        if attempt.delivered:
            # The plan was made for fewer tokens: a resume is planned anew.
            state.remaining = []
            state.starved = False

    def _wait(self, state: RequestState) -> bool:
        """Puts the request into the queue; False if a bound forbids it, which ends the request."""
        waiter, state.waiter = state.waiter, None
        self._windows.settled(state.request.request_id)
        if waiter is not None:
            state.phase = Phase.WAITING
            self._queue.restore(waiter)
            self._visited.add(waiter.key)
            self._pass_slot(state.passes)
            return True
        refusal = self._queue.add(_waiter(state))
        if refusal is None:
            state.phase = Phase.WAITING
            return True
        bound = self.knobs.max_queue_size if refusal is Refusal.QUEUE else self.knobs.max_queue_size_per_tenant
        whose = "requests" if refusal is Refusal.QUEUE else "requests of this tenant"
        self._fail(state, StatusCode.RESOURCE_EXHAUSTED, f"{bound} {whose} wait for capacity already; try again later")
        return False

    def _leave_queue(self, state: RequestState) -> bool:
        """It does not go back to its place in the queue; whether it was trying a slot."""
        waiter, state.waiter = state.waiter, None
        if waiter is not None:
            self._queue.settle(waiter)
        return waiter is not None

    def _pass_slot(self, passes: int) -> None:
        """Lets the next waiter try to use a free slot."""
        waiter = self._queue.lend(self._visited) if passes > 0 else None
        if waiter is None:
            return
        self._visited.add(waiter.key)
        state = self._requests[waiter.key]
        if not self._enter(state, Trigger.WOKEN):
            raise ControllerBugError(state.phase.value, Trigger.WOKEN.value, "a queued request that does not wait")
        state.waiter, state.passes = waiter, passes - 1
        self._plan(state, fresh=state.plan.partial)

    def _note_drop(self, state: RequestState, weight: float) -> None:
        """A process that dies loses its tunnels one by one: only the last says that it is lost."""
        candidate = must_have(state).candidate
        earliest = self._now - self.knobs.drop_window_ms
        for process in [process for process, drops in self._dropped.items() if drops[-1][0] < earliest]:
            del self._dropped[process]
        drops = self._dropped.setdefault((candidate.worker, candidate.epoch), [])
        drops[:] = [drop for drop in drops if drop[0] >= earliest]
        drops.append((self._now, state, weight))

    def _settle(self, attempt: Attempt, result: Result) -> None:
        attempt.usage, attempt.timings = result.usage, result.timings

    def _abandon(self, state: RequestState, outcome: Outcome, detail: str) -> None:
        """Ends whatever is under way because the request itself ends."""
        if state.active is not None:
            self._over(state, outcome, detail, cancel=True)
        self._queue.discard(state.request.request_id)

    def _complete(self, state: RequestState, reason: FinishReason) -> None:
        if state.active is not None:
            self._over(state, Outcome.COMPLETED, "", spent=False)
        self._end(state, CompletedDelivery(state.request.request_id, reason, state.usage(), state.served()))

    def _fail(self, state: RequestState, code: StatusCode, detail: str) -> None:
        self._end(state, self._error(state.request.request_id, code, detail, state))

    def _error(self, request_id: str, code: StatusCode, detail: str, state: RequestState | None) -> ErrorDelivery:
        retriable = code in (StatusCode.UNAVAILABLE, StatusCode.RESOURCE_EXHAUSTED)
        retry_after = self.knobs.retry_after_ms if retriable else 0
        text = f"request {request_id}: {detail}"
        if state is None:
            return ErrorDelivery(request_id, code, text, retry_after)
        return ErrorDelivery(request_id, code, text, retry_after, state.usage(), state.served())

    def _refuse(self, event: Submitted, code: StatusCode, detail: str) -> None:
        """A terminal delivery for a submission that never became a request."""
        request_id = event.submission.request.request_id
        self._out.append(Deliver(event.origin, self._error(request_id, code, detail, None)))

    def _end(
        self,
        state: RequestState,
        delivery: CompletedDelivery | ErrorDelivery | CancelledDelivery,
    ) -> None:
        """The one place where a request ends."""
        request_id = state.request.request_id
        self._record(state)
        self._windows.discard(request_id)
        self._unhold(state)
        state.phase = Phase.DONE
        del self._requests[request_id]
        self._out += [
            CancelTimer(TimerId(TimerKind.DEADLINE, request_id, state.origin)),
            Deliver(state.origin, delivery),
        ]
        if self._leave_queue(state):  # the next one may try its slot
            self._pass_slot(state.passes)
        elif state.admitted and len(self._queue):  # it may have left room behind
            self._visited.clear()
            self._pass_slot(self.knobs.wake_passes)

    def _record(self, state: RequestState) -> None:
        """Writes the current plan down, once, if an attempt came of it."""
        if state.records:
            self._out.append(RecordDecision(state.decision()))
        state.records = []


def _waiter(state: RequestState) -> Waiter:
    """Its place in a queue."""
    request = state.request
    cost = float(len(request.tokens) + request.max_new_tokens)
    return Waiter(-request.priority, state.arrival, request.request_id, request.tenant, cost, state.delivered > 0)


def must_have(state: RequestState) -> Attempt:
    if state.active is None:
        raise ControllerBugError(state.phase.value, "an attempt's event", "no attempt is active")
    return state.active


def resting(rests_ms: float) -> str:
    return (
        "its prompt was outstanding when two workers were lost and rests; "
        f"it may be tried again in {max(1, round(rests_ms / 1000))} s"
    )


# Declines that say nothing against the plan but that there is no room now: they spend no attempt.
CAPACITY_DECLINES = frozenset({DeclineReason.INSUFFICIENT_PAGES, DeclineReason.QUEUE_FULL, DeclineReason.DRAINING})

# Of a loss before the offer was answered, against 1 for one after it.
UNANSWERED_BLAME = 0.5


class RouterMachine(RouterActions):
    """See the module. Not reentrant; one per router process."""

    # --- what a shell may read ---

    def __len__(self) -> int:
        """Live requests."""
        return len(self._requests)

    @property
    def waiting(self) -> int:
        """Requests in the fair queue."""
        return len(self._queue)

    @property
    def held(self) -> int:
        """Requests that have a plan and are not offered yet."""
        return len(self._windows) + len(self._holds)

    @property
    def awaited_prefixes(self) -> Collection[str]:
        """The prefixes that requests are held for: news of them in a heartbeat is to be fed as `PrefixesReported`."""
        return self._holds.prefixes

    def phase(self, request_id: str) -> Phase:
        """Where a request is; DONE also if it never was here."""
        state = self._requests.get(request_id)
        return state.phase if state else Phase.DONE

    def phases(self) -> dict[Phase, int]:
        """How many requests are in each phase."""
        counts = dict.fromkeys(Phase, 0)
        for state in self._requests.values():
            counts[state.phase] += 1
        return counts

    # --- events ---

    def handle(self, event: RouterEvent, now_ms: float) -> list[RouterEffect]:
        """Applies one event; returns the effects in order. Raises ControllerBugError if our own side erred."""
        self._begin(now_ms)
        match event:
            case Submitted():
                self._submitted(event)
            case Planned():
                self._planned(event)
            case ReplyReceived():
                self._reply(event)
            case DeltaReceived():
                self._delta(event)
            case ResultReceived():
                self._result(event)
            case OfferTimedOut():
                state = self._active(event, event.assignment)
                if state is not None and self._step(state, Trigger.OFFER_TIMEOUT, event):
                    # Nobody refused: its worker has more to do than to answer. As where there is no room.
                    detail = "offer not answered in time"
                    self._over(state, Outcome.TIMED_OUT, detail, cancel=True, spent=False, starved=True, avoid=True)
                    self._offer_next(state)
            case HoldExpired():
                state = self._live(event, event.request_id)
                stale = state is not None and event.plan_id != state.plan_id
                if (
                    state is not None
                    and not self.fence.stops(RouterFence.STALE_PLAN, stale, event)
                    and self._step(state, Trigger.HOLD_OVER, event)
                ):
                    self._release(state, expired=True)
            case PrefixesReported():
                for request_id in self._holds.waiting_for((event.worker, event.epoch), event.prefixes):
                    state = self._requests[request_id]
                    if self._step(state, Trigger.PREFIX_NEWS, event):
                        self._release(state)
            case WorkerUnavailable():
                self._stirred.append((event.worker, event.epoch))
                self._unavailable(event)
            case RouteDropped():
                state = self._active(event, event.assignment, event.worker, event.epoch)
                if state is not None and self._step(state, Trigger.ROUTE_DROPPED, event):
                    # An offer that could not even be sent says something about the worker; a broken stream does not:
                    # its resume is best served where the state is.
                    unsent = state.phase is Phase.OFFERED
                    self._note_drop(state, _blame(state))
                    self._over(state, Outcome.ROUTE_DROPPED, event.reason, cancel=True, avoid=unsent)
                    self._offer_next(state)
            case RequestCancelled():
                state = self._live(event, event.request_id)
                other = state is not None and event.origin is not None and event.origin != state.origin
                if (
                    state is not None
                    and not self.fence.stops(RouterFence.OTHER_ORIGIN, other, event)
                    and self._step(state, Trigger.CANCELLED, event)
                ):
                    self._abandon(state, Outcome.CANCELLED, "cancelled by the requester")
                    delivery = CancelledDelivery(state.request.request_id, state.usage(), state.served())
                    self._end(state, delivery)
            case DeadlineReached():
                state = self._live(event, event.request_id)
                if (
                    state is not None
                    and not self.fence.stops(RouterFence.OTHER_ORIGIN, event.origin != state.origin, event)
                    and self._step(state, Trigger.DEADLINE, event)
                ):
                    waited = f" while it waited: {state.obstacle.detail}" if state.obstacle else ""
                    self._abandon(state, Outcome.DEADLINE, "deadline reached")
                    self._fail(state, StatusCode.DEADLINE_EXCEEDED, f"its deadline passed{waited}")
            case CapacityFreed():
                self._visited.clear()
                for _ in range(min(event.slots, len(self._queue))):
                    self._pass_slot(self.knobs.wake_passes)
        return self._finish()

    def _submitted(self, event: Submitted) -> None:
        request, base = event.submission.request, event.submission.delivered
        if self.fence.stops(RouterFence.DUPLICATE_SUBMISSION, request.request_id in self._requests, event):
            self._refuse(event, StatusCode.ALREADY_EXISTS, "is under way already: use a new request id")
            return
        problem = _problem(event.submission)
        if problem:
            self._refuse(event, StatusCode.INVALID_ARGUMENT, problem)
            return
        prompt = self._hash_prompt(request)
        rests_ms = self._guard.rests_ms(prompt, self._now)
        if rests_ms > 0:
            self._refuse(event, StatusCode.FAILED_PRECONDITION, resting(rests_ms))
            return
        self._arrivals += 1
        budget_ms = request.deadline_ms or self.knobs.default_deadline_ms
        state = RequestState(
            request=request,
            origin=event.origin,
            arrival=self._arrivals,
            deadline_at_ms=self._now + budget_ms,
            prompt=prompt,
            base=base,
            fingerprint=event.submission.fingerprint,
        )
        self._requests[request.request_id] = state
        self._out.append(SetTimer(TimerId(TimerKind.DEADLINE, request.request_id, event.origin), budget_ms))
        self._plan(state, fresh=True)

    def _planned(self, event: Planned) -> None:
        state = self._live(event, event.request_id)
        if state is None or self.fence.stops(RouterFence.STALE_PLAN, event.plan_id != state.plan_id, event):
            return
        plan = event.plan
        if plan.obstacle is None:
            if not plan.ranked:
                raise ControllerBugError(state.phase.value, "Planned", "neither candidates nor an obstacle")
            if not self._step(state, Trigger.PLAN_RANKED, event):
                return
            state.plan, state.obstacle = plan, None
            state.ranked = plan.ranked[: self.knobs.ranked_recorded]
            state.remaining = list(range(len(state.ranked)))
            state.planned_ms, state.planned_at_index, state.planned_avoid = self._now, state.delivered, state.avoid
            state.records, state.starved = [], True
            if plan.hold is not None and self._hold_for_prefix(state, plan.hold):
                state.ranked, state.remaining = (), []
                return
            newcomer = not state.admitted and state.waiter is None
            if newcomer and len(self._queue):
                state.ranked, state.remaining = (), []
                if self._wait(state):
                    self._visited.clear()
                    self._pass_slot(self.knobs.wake_passes)
            else:
                self._offer_next(state)
            return
        state.obstacle = plan.obstacle
        code = plan.obstacle.kind.code
        # A stream that has begun was feasible: it waits for its variant to come back, until its deadline.
        if code is not None and not state.delivered:
            if self._step(state, Trigger.PLAN_IMPOSSIBLE, event):
                self._fail(state, code, plan.obstacle.detail)
        elif self._step(state, Trigger.PLAN_BLOCKED, event):
            self._wait(state)

    def _reply(self, event: ReplyReceived) -> None:
        reply = event.reply
        state = self._active(event, reply.assignment, event.worker, reply.epoch)
        if state is None:
            if reply.accepted and not self._is_active(reply.assignment):
                # It would run for nobody: the cancel sent with the timeout may have overtaken the offer.
                self._out.append(SendCancel(event.worker, Cancel(reply.assignment, reply.epoch)))
            return
        if reply.accepted:
            if self._step(state, Trigger.REPLY_ACCEPTED, event):
                self._accept(state)
        elif self._step(state, Trigger.REPLY_DECLINED, event):
            self._declined(state, reply)

    def _declined(self, state: RequestState, reply: OfferReply) -> None:
        roomless = reply.reason in CAPACITY_DECLINES
        # A stale prefix says nothing against this worker's other tiers and boundaries.
        stale_prefix = reply.reason is DeclineReason.PREFIX_GONE
        # Another router's attempt of this number still quiesces there (a resubmission): the next number is news to it.
        taken = reply.reason is DeclineReason.DUPLICATE
        choice = must_have(state).choice
        self._over(
            state,
            Outcome.DECLINED,
            f"declined {reply.reason.name}{': ' + reply.detail if reply.detail else ''}",
            decline=reply.reason,
            spent=not roomless,
            starved=roomless,
            drop_worker=not (stale_prefix or taken),
            avoid=not (stale_prefix or taken),
        )
        if taken:
            state.remaining.insert(0, choice)
        self._offer_next(state)

    def _delta(self, event: DeltaReceived) -> None:
        delta = event.delta
        state = self._active(event, delta.assignment, event.worker, delta.epoch)
        if state is None or self._bad_delta(state, delta, event) or not self._step(state, Trigger.DELTA, event):
            return
        attempt = must_have(state)
        if state.phase is Phase.OFFERED:
            self._accept(state)
        started: tuple[AttemptReport, ...] = ()
        if attempt.first_delta_ms is None:
            attempt.first_delta_ms = self._now - attempt.offered_ms
            attempt.timings = delta.timings
            started = (attempt.report(delta.index, delta.usage, attempt.first_delta_ms),)
            state.spent, state.avoid = 0, ()  # progress
        if state.usage_base is None:
            state.usage_base = delta.usage
            state.fingerprint = attempt.candidate.fingerprint
            state.first = attempt
        if not state.workers or state.workers[-1] != attempt.candidate.worker:
            state.workers += (attempt.candidate.worker,)
        attempt.usage = delta.usage
        attempt.delivered += len(delta.tokens)
        state.generated.extend(delta.tokens)
        state.phase = Phase.STREAMING
        self._out.append(
            Deliver(
                state.origin,
                TokensDelivery(
                    state.request.request_id,
                    delta.index,
                    delta.tokens,
                    delta.logprobs,
                    state.usage(),
                    attempt.candidate.fingerprint,
                    started,
                ),
            )
        )

    def _bad_delta(self, state: RequestState, delta: Delta, event: DeltaReceived) -> bool:
        """Whether it is not exactly the next tokens."""
        count, due = len(delta.tokens), state.delivered
        malformed = count == 0 or (bool(delta.logprobs) and len(delta.logprobs) != count)
        stops = self.fence.stops
        return (
            stops(RouterFence.MALFORMED_DELTA, malformed, event)
            or stops(RouterFence.DUPLICATE_DELTA, delta.index < due and delta.index + count <= due, event)
            or stops(RouterFence.OVERLAPPING_DELTA, delta.index < due < delta.index + count, event)
            or stops(RouterFence.DELTA_GAP, delta.index > due, event)
            or stops(RouterFence.OVER_BUDGET, count > state.budget, event)
        )

    def _result(self, event: ResultReceived) -> None:
        result = event.result
        state = self._active(event, result.assignment, event.worker, result.epoch)
        if state is None:
            return
        attempt = must_have(state)
        claimed, delivered = result.usage.generated_tokens, attempt.delivered
        if result.status is not ResultStatus.COMPLETED:
            failed = result.status is ResultStatus.FAILED
            trigger = Trigger.RESULT_FAILED if failed else Trigger.RESULT_CANCELLED
            if self._step(state, trigger, event):
                self._settle(attempt, result)
                outcome = Outcome.FAILED if failed else Outcome.CANCELLED
                self._over(state, outcome, result.error or "cancelled by the worker", avoid=True)
                self._offer_next(state)
        elif claimed > delivered:
            if self._step(state, Trigger.RESULT_SHORT, event):
                self._over(state, Outcome.FAILED, f"{claimed - delivered} tokens never arrived", drop_worker=False)
                self._offer_next(state)
        elif self._step(state, Trigger.RESULT_COMPLETED, event):
            if claimed < delivered:
                self.fence.count(RouterFence.USAGE_MISMATCH, event)
            if state.usage_base is None:
                state.usage_base = result.usage
            self._settle(attempt, result)
            self._out.append(measured(attempt, result))
            self._complete(state, result.finish_reason)

    def _unavailable(self, event: WorkerUnavailable) -> None:
        lost = event.loss is not Loss.RETIRED
        process = (event.worker, event.epoch)
        hit = [self._requests[key] for key in self._by_process.get(process, {})]
        earliest = self._now - self.knobs.drop_window_ms
        dropped = [(state, weight) for at, state, weight in self._dropped.pop(process, ()) if at >= earliest]
        if lost:
            # However often its route was dropped there: one process is one loss.
            weights: dict[int, tuple[RequestState, float]] = {}
            for state, weight in (*dropped, *((state, _blame(state)) for state in hit)):
                weights[id(state)] = (state, max(weight, weights.get(id(state), (state, 0.0))[1]))
            blamed: dict[str, float] = {}
            for state, weight in weights.values():
                blamed[state.prompt] = max(blamed.get(state.prompt, 0.0), weight)
                state.losses += 1
                state.blame += weight
            for prompt, weight in blamed.items():
                self._guard.crashed(prompt, self._now, weight)
        trigger = Trigger.WORKER_LOST if lost else Trigger.WORKER_RETIRED
        for state in hit:
            if not self._step(state, trigger, event):
                continue
            outcome = Outcome.WORKER_LOST if lost else Outcome.WORKER_RETIRED
            # A worker that is only silent may still be computing: should the cancel reach it, the better.
            self._over(state, outcome, f"worker {event.worker} {event.loss.value}", cancel=True, avoid=True)
            self._offer_next(state)
        if lost:
            for state, _ in dropped:
                self._lost_before(state, event)

    def _lost_before(self, state: RequestState, event: WorkerUnavailable) -> None:
        """Its route was dropped a moment ago because its worker died: if that is one loss too many, it ends here."""
        live = self._requests.get(state.request.request_id) is state
        too_many = live and state.active is not None and state.blame >= self.knobs.max_worker_losses
        if too_many and self._step(state, Trigger.WORKER_LOST, event):
            self._over(state, Outcome.CANCELLED, f"worker {event.worker} {event.loss.value} before", cancel=True)
            self._offer_next(state)

    # --- guards ---

    def _live(self, event: RouterEvent, request_id: str) -> RequestState | None:
        state = self._requests.get(request_id)
        if state is None:
            self.fence.count(RouterFence.UNKNOWN_REQUEST, event)
        return state

    def _is_active(self, assignment: AssignmentId) -> bool:
        state = self._requests.get(assignment.request_id)
        return state is not None and state.active is not None and state.active.assignment == assignment

    def _active(
        self, event: RouterEvent, assignment: AssignmentId, worker: str | None = None, epoch: int = 0
    ) -> RequestState | None:
        """The request, if `assignment` is its active one and (where given) this worker process has it."""
        state = self._live(event, assignment.request_id)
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

    def _step(self, state: RequestState, trigger: Trigger, event: RouterEvent) -> bool:
        """Enters the table's row for this trigger; fenced if there is none."""
        return not self.fence.stops(RouterFence.WRONG_PHASE, not self._enter(state, trigger), event)


def _blame(state: RequestState) -> float:
    """How much the loss of its worker speaks against a request: less if the worker had not even answered the offer, as
    when workers die together and a resume is sent to one that is gone already. Not nothing: an offer too can kill."""
    return UNANSWERED_BLAME if state.phase is Phase.OFFERED else 1.0


def measured(attempt: Attempt, result: Result) -> AttemptMeasured:
    """What a completed attempt teaches. Offer and first token take their way too: that is the first token's time."""
    told = result.timings
    rtt_ms = max(0.0, attempt.first_delta_ms - told.ttft_ms) if attempt.first_delta_ms is not None else 0.0
    timings = replace(told, first_token_ms=told.first_token_ms + rtt_ms)
    return AttemptMeasured(attempt.candidate, result.usage, timings, rtt_ms, attempt.assignment)


def _problem(submission: Submission) -> str:
    """What is wrong with a submission; empty if nothing is."""
    request, delivered = submission.request, submission.delivered
    if not request.request_id:
        return "has no id: set request_id"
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
        return f"max_new_tokens {request.max_new_tokens} leaves nothing to generate: at least 1"
    return ""
