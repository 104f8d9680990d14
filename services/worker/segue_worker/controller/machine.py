"""The worker's state machine: admission, execution and cancellation of assignments, without I/O.

`WorkerMachine.handle` takes an event and the time, and returns effects for the interpreter to apply in order. An offer
that passes the admission checks goes through:

    [CLAIMING] <-> RESERVING -> [RESTORING] -> WAITING -> QUEUED -> [PREFILLING] -> DECODING -> ENDING -> GONE
                       |             |______________________|____________|_____________|
                       | cancel                                   | cancel
                       v                                          v
                     VOIDED -> GONE                             FENCED -> GONE

A cancel comes from the router, a lost tunnel, a newer attempt of the same request, or the end of a drain. It stops
output at once, but the pages stay reserved until the engine reports `Quiesced`. Releasing them under a running kernel
or copy would be a use after free. Nothing runs in CLAIMING and WAITING, so a cancel ends those at once.

The engine gets only as many assignments as it has lanes. `shares.TenantShares` chooses which of the WAITING ones is
next, and which assignments to *preempt* for a tenant that has less than its share. A preemption is a cancel whose result is
PREEMPTED, after which the router resumes the request. An offer that needs the preempted assignments' pages is CLAIMING until
they are released. A starved request that can claim nothing gets room saved for it instead (see `starvation`).

A reservation covers the input and `growth_tokens` of output, and *grows* whenever half of those are used, so that the
engine does not wait. Offers must leave *headroom* for this. A reservation that cannot grow is tried again, oldest
first, whenever room may have come free. Just before it runs out, `shares` chooses assignments to preempt. An answer that
reaches the end of this worker's context or KV cache is preempted too, because another worker may be larger.

A draining worker runs its assignments until routers have moved them to other workers. Meanwhile it accepts only offers
that continue what it holds. Routers prepare those other workers with *prefetches*, which run like any request, except
that their number is limited and that nothing is preempted for them.

Most tokens change nothing but a count, so the interpreter first tries `next_run`, which needs no event or effect.

`TABLE` lists the legal transitions. A local event without a row is a bug and raises, unless the assignment has already
ended or been cancelled. Late events are normal then, and are ignored and counted (fenced).

Whatever routers and tunnels do, the machine guarantees:

- Every offer gets one reply and, if accepted, one result, unless a lost tunnel or an early cancel prevents it.
- Every reservation is released exactly once, after the operation on its pages has quiesced.
- After a cancel, the only message sent for the assignment is its CANCELLED or PREEMPTED result.
- A failed restore falls back to prefill and does not fail the request.
"""

from __future__ import annotations

import math
from collections import Counter
from enum import StrEnum

from segue.protocol.errors import ControllerBugError
from segue.protocol.fences import Fence
from segue.protocol.messages import (
    LONG_CONVERSATION_TOKENS,
    AssignmentId,
    Cancel,
    DeclineReason,
    Delta,
    FinishReason,
    Load,
    Offer,
    OfferReply,
    Pages,
    Result,
    ResultStatus,
    StarvationReservation,
    Tier,
    TokenLogprobs,
    TokenRun,
)
from segue_worker.controller.config import WORKER_CONFIG, WorkerConfig
from segue_worker.controller.effects import (
    EmitDelta,
    EmitResult,
    EmitRun,
    Grow,
    Release,
    Reply,
    Reserve,
    SetGrowthTimer,
    StartRestore,
    StartRun,
    Stop,
    WorkerEffect,
)
from segue_worker.controller.events import (
    CancelReceived,
    DrainExpired,
    DrainRequested,
    FetchStarted,
    Finished,
    GrowthDue,
    GrowthRefused,
    LaneGranted,
    OfferReceived,
    PrefillDone,
    Quiesced,
    ReservationMade,
    ReservationRefused,
    Restarted,
    RestoreDone,
    RestoreFailed,
    RunFailed,
    TokensSampled,
    TunnelLost,
    WorkerEvent,
)
from segue_worker.controller.fences import WorkerFence
from segue_worker.controller.shares import MIN_RUN_TOKENS, Resource, TenantShares
from segue_worker.controller.starvation import Tickets
from segue_worker.controller.state import AssignmentState, Phase


class Trigger(StrEnum):
    """The cause of a transition."""

    RESERVED = "reserved"
    REFUSED = "refused"
    ROOM_MADE = "room-made"
    FETCH_STARTED = "fetch-started"
    RESTORED = "restored"
    RESTORE_FAILED = "restore-failed"
    SUBMITTED = "submitted"
    LANE_GRANTED = "lane-granted"
    PREFILLED = "prefilled"
    TOKENS = "tokens"
    GROWTH_REFUSED = "growth-refused"
    FINISHED = "finished"
    RUN_FAILED = "run-failed"
    QUIESCED = "quiesced"
    CANCEL = "cancel"
    TUNNEL_LOST = "tunnel-lost"


RUNNING = (Phase.RESTORING, Phase.QUEUED, Phase.PREFILLING, Phase.DECODING)

# (current phase, trigger) -> the phases that may follow.
TABLE: dict[tuple[Phase, Trigger], frozenset[Phase]] = {
    (Phase.RESERVING, Trigger.RESERVED): frozenset({Phase.RESTORING, Phase.WAITING}),
    (Phase.RESERVING, Trigger.REFUSED): frozenset({Phase.CLAIMING, Phase.GONE}),
    (Phase.CLAIMING, Trigger.ROOM_MADE): frozenset({Phase.RESERVING}),
    (Phase.VOIDED, Trigger.RESERVED): frozenset({Phase.GONE}),
    (Phase.VOIDED, Trigger.REFUSED): frozenset({Phase.GONE}),
    (Phase.RESTORING, Trigger.FETCH_STARTED): frozenset({Phase.RESTORING}),
    (Phase.RESTORING, Trigger.RESTORED): frozenset({Phase.WAITING}),
    (Phase.RESTORING, Trigger.RESTORE_FAILED): frozenset({Phase.WAITING}),
    (Phase.WAITING, Trigger.SUBMITTED): frozenset({Phase.QUEUED}),
    (Phase.QUEUED, Trigger.LANE_GRANTED): frozenset({Phase.PREFILLING}),
    (Phase.QUEUED, Trigger.PREFILLED): frozenset({Phase.DECODING}),
    (Phase.PREFILLING, Trigger.PREFILLED): frozenset({Phase.DECODING}),
    (Phase.DECODING, Trigger.TOKENS): frozenset({Phase.DECODING}),
    (Phase.DECODING, Trigger.GROWTH_REFUSED): frozenset({Phase.DECODING}),
    (Phase.DECODING, Trigger.FINISHED): frozenset({Phase.ENDING}),
    **{
        (phase, Trigger.RUN_FAILED): frozenset({Phase.ENDING})
        for phase in (Phase.QUEUED, Phase.PREFILLING, Phase.DECODING)
    },
    (Phase.RESERVING, Trigger.CANCEL): frozenset({Phase.VOIDED}),
    (Phase.RESERVING, Trigger.TUNNEL_LOST): frozenset({Phase.VOIDED}),
    **{
        (phase, trigger): frozenset({Phase.FENCED if phase in RUNNING else Phase.GONE})
        for phase in (*RUNNING, Phase.CLAIMING, Phase.WAITING)
        for trigger in (Trigger.CANCEL, Trigger.TUNNEL_LOST)
    },
    (Phase.ENDING, Trigger.QUIESCED): frozenset({Phase.GONE}),
    (Phase.FENCED, Trigger.QUIESCED): frozenset({Phase.GONE}),
}


# Stands in for the tunnel id of a cancel, which applies to offers on every tunnel.
_ANY_TUNNEL = None

_NOT_STARTED = frozenset({Phase.CLAIMING, Phase.RESERVING, Phase.RESTORING, Phase.WAITING, Phase.QUEUED})
# In these phases the assignment sends no more messages, and late engine events are expected.
_CLOSED = frozenset({Phase.VOIDED, Phase.ENDING, Phase.FENCED})

_GROWTH_RETRY_MS = 100.0
_RELEASE_MS = 200.0  # An engine in another process frees the pages of a released reservation a little later.


class WorkerMachine:
    """Tracks all assignments of one worker process. It is not reentrant.

    Args:
        epoch: The epoch of this process. Offers for another epoch are declined.
        contexts: The maximum sequence length in tokens, by fingerprint of each loaded model.
        tokenizer: The digest of the worker's tokenizer. Offers that name another one are declined.
    """

    def __init__(
        self,
        epoch: int,
        contexts: dict[str, int],
        config: WorkerConfig = WORKER_CONFIG,
        fence: Fence | None = None,
        tokenizer: str = "",
    ) -> None:
        self.epoch = epoch
        self.config = config
        self.tokenizer = tokenizer
        self.fence = fence if fence is not None else Fence()
        self.draining = False
        self._drain_expired = False
        self.reached: Counter[tuple[Phase, Trigger, Phase]] = Counter()  # Read by the simulator's coverage.
        self.declines: Counter[DeclineReason] = Counter()
        self._contexts = dict(contexts)
        self._assignments: dict[AssignmentId, AssignmentState] = {}
        self._shares = TenantShares(config)
        self._claims: list[AssignmentState] = []  # The CLAIMING assignments, oldest first.
        self._tickets = Tickets()
        self._growth_refused: dict[AssignmentState, None] = {}  # An ordered set of those whose last growth was refused.
        self._has_growth_timer = False
        self._freeing: dict[AssignmentId, int] = {}  # Those just preempted for their KV cache, with its tokens.
        self._freed_at_ms = 0.0
        self._lanes_may_change = False  # Growth and declines change no lane, and must not cost a search for a turn.
        self._arrivals = 0
        # The highest attempt seen per (request id, tunnel), oldest first. The tunnel is part of the key because a
        # router that takes over a request numbers its attempts from 1 again.
        self._attempts: dict[tuple[str, int | None], int] = {}
        self._effects: list[WorkerEffect] = []
        self._now = 0.0

    # --- Queries ---

    def __len__(self) -> int:
        """Return the number of assignments that hold or are reserving pages."""
        return len(self._assignments)

    def phase(self, assignment: AssignmentId) -> Phase:
        """Return the assignment's phase, or GONE if it is unknown."""
        state = self._assignments.get(assignment)
        return state.phase if state else Phase.GONE

    def assignments(self) -> tuple[AssignmentId, ...]:
        """Return the current assignments, oldest first."""
        return tuple(self._assignments)

    def request_phases(self) -> list[Phase]:
        """Return the phase of each assignment that is not a prefetch."""
        return [state.phase for state in self._assignments.values() if not state.offer.request.prefetch]

    def offers_in_first_step(self) -> list[Offer]:
        """Return the offers whose prefill or first step is in flight, which are the likely causes of a crash.

        They include cancelled ones, because a step cannot be interrupted, and clients give up on a hung engine.
        """
        return [
            state.offer
            for state in self._assignments.values()
            if state.scheduled_at_ms is not None and state.first_token_at_ms is None
        ]

    def tenant_salts(self) -> dict[AssignmentId, str]:
        """Return the tenant salt of each current assignment."""
        return {assignment: state.offer.request.tenant_salt for assignment, state in self._assignments.items()}

    def load(self, queue_ms: float, pages: Pages, now_ms: float) -> Load:
        """Combine the engine's queue time and page counts with the machine's assignment counts."""
        phases = [state.phase for state in self._assignments.values()]
        waiting = sum(phase in _NOT_STARTED for phase in self.request_phases())
        queue_full = len(phases) >= self.config.max_requests
        dominant = self._shares.dominant_tenant(Resource.ASSIGNMENTS if queue_full else Resource.KV_TOKENS)
        decoding = phases.count(Phase.DECODING)
        saved = self._saved_room(pages, now_ms)
        background = self._shares.background_tenants()
        headroom = self._shares.headroom_tokens
        return Load(queue_ms, len(phases), decoding, waiting, pages, dominant, queue_full, saved, background, headroom)

    # --- Events ---

    def next_run(
        self, assignment: AssignmentId, tokens: tuple[int, ...], logprobs: tuple[TokenLogprobs, ...] = ()
    ) -> TokenRun | None:
        """Count a step's tokens and return the message to send, if they only continue an open stream.

        Otherwise nothing changes, and the caller must pass them to `handle` as `TokensSampled`. That is so for an
        attempt's first tokens, for late or impossible ones, and for those after which it must grow or may be preempted.
        """
        state = self._assignments.get(assignment)
        if state is None or state.phase is not Phase.DECODING:
            return None
        before = state.generated_tokens
        after = state.generated_tokens + len(tokens)
        if not 0 < before < after < state.review_at or before < MIN_RUN_TOKENS <= after:
            return None
        state.generated_tokens = after
        return TokenRun(state.first_index + before, tokens, logprobs)

    def handle(self, event: WorkerEvent, now_ms: float) -> list[WorkerEffect]:
        """Apply one event at monotonic time `now_ms` and return the effects in order.

        Raises:
            ControllerBugError: If a local event is impossible in the assignment's phase.
        """
        self._now = now_ms
        self._effects = []
        match event:
            case OfferReceived():
                self._on_offer(event)
            case CancelReceived():
                self._on_cancel(event, event.cancel)
            case TunnelLost():
                affected = [state for state in self._assignments.values() if state.tunnel == event.tunnel]
                self.fence.stops(WorkerFence.NO_TUNNEL, not affected, event)
                for state in affected:
                    self._cancel(state, Trigger.TUNNEL_LOST, event)
            case DrainRequested():
                if not self.fence.stops(WorkerFence.ALREADY_DRAINING, self.draining, event):
                    self.draining = True
                    for state in self._prefetches():
                        self._cancel(state, Trigger.CANCEL, event, "the worker is draining")
            case DrainExpired():
                if not self.fence.stops(WorkerFence.NOT_DRAINING, not self.draining, event):
                    self._drain_expired = True
                    for state in tuple(self._assignments.values()):
                        self._cancel(state, Trigger.CANCEL, event, "the worker's grace period is over")
            case GrowthDue():
                self._has_growth_timer = False
                self._retry_growth()
            case Restarted():
                # Pages and tunnels ended with the old process, so there is nothing to release or send.
                self.epoch = event.epoch
                self.draining = False
                self._drain_expired = False
                self._assignments.clear()
                self._attempts.clear()
                self._growth_refused = {}
                self._freeing = {}
                self._has_growth_timer = False
                self._shares = TenantShares(self.config)
                self._claims = []
                self._tickets = Tickets()
            case _:
                self._on_local_event(event)
        if self._lanes_may_change:
            self._fill_lanes()
        self._retry_claims()
        if any(isinstance(effect, Release) for effect in self._effects):
            self._retry_growth()
        return self._effects

    def _on_local_event(self, event: WorkerEvent) -> None:
        """Handle an event from the worker's own engine or restore code."""
        match event:
            case ReservationMade():
                state = self._state_for(event.assignment, Trigger.RESERVED, event)
                if state:
                    self._on_reserved(state, event)
            case ReservationRefused():
                state = self._state_for(event.assignment, Trigger.REFUSED, event)
                if state:
                    self._on_refused(state, event)
            case GrowthRefused():
                state = self._state_for(event.assignment, Trigger.GROWTH_REFUSED, event)
                if state:
                    self._on_growth_refused(state)
            case FetchStarted():
                state = self._state_for(event.assignment, Trigger.FETCH_STARTED, event)
                if state:
                    state.fetch_at_ms = self._now
                    self._transition(state, Trigger.FETCH_STARTED, Phase.RESTORING)
            case RestoreDone():
                state = self._state_for(event.assignment, Trigger.RESTORED, event)
                if state:
                    self._on_restore_ended(state, event, Trigger.RESTORED)
            case RestoreFailed():
                state = self._state_for(event.assignment, Trigger.RESTORE_FAILED, event)
                if state:
                    self._on_restore_ended(state, event, Trigger.RESTORE_FAILED)
            case LaneGranted():
                state = self._state_for(event.assignment, Trigger.LANE_GRANTED, event)
                if state:
                    state.scheduled_at_ms = self._now
                    self._transition(state, Trigger.LANE_GRANTED, Phase.PREFILLING)
            case PrefillDone():
                state = self._state_for(event.assignment, Trigger.PREFILLED, event)
                if state:
                    length = len(state.offer.request.tokens)
                    if not 1 <= event.computed_tokens <= length:
                        detail = f"{event.computed_tokens} tokens computed of {length}"
                        raise ControllerBugError(state.phase.value, "PrefillDone", detail)
                    # The engine may have found a longer cached prefix than the reservation did.
                    state.computed_tokens = event.computed_tokens
                    state.cached_tokens = length - event.computed_tokens
                    scheduled_at_ms = state.scheduled_at_ms if state.scheduled_at_ms is not None else self._now
                    state.prefilled_at_ms = max(scheduled_at_ms, self._now - event.first_token_ms)
                    if state.scheduled_at_ms is not None:
                        state.scheduled_at_ms = min(scheduled_at_ms + event.queued_ms, state.prefilled_at_ms)
                    self._transition(state, Trigger.PREFILLED, Phase.DECODING)
            case TokensSampled():
                state = self._state_for(event.assignment, Trigger.TOKENS, event)
                if state:
                    self._on_tokens(state, event)
            case Finished():
                state = self._state_for(event.assignment, Trigger.FINISHED, event)
                if state:
                    if event.cached_tokens is not None:
                        state.cached_tokens = event.cached_tokens
                        state.computed_tokens = len(state.offer.request.tokens) - event.cached_tokens
                    self._emit_result(state, ResultStatus.COMPLETED, event.finish_reason)
                    self._transition(state, Trigger.FINISHED, Phase.ENDING)
            case RunFailed():
                state = self._state_for(event.assignment, Trigger.RUN_FAILED, event)
                if state:
                    status = ResultStatus.INVALID if event.invalid else ResultStatus.FAILED
                    self._emit_result(state, status, error=event.error, lost_images=event.lost_images)
                    self._transition(state, Trigger.RUN_FAILED, Phase.ENDING)
            case Quiesced():
                state = self._state_for(event.assignment, Trigger.QUIESCED, event)
                if state:
                    self._remove(state, release=True, trigger=Trigger.QUIESCED)
            case _:
                raise ControllerBugError("any", type(event).__name__, "not a worker event")

    # --- Admission ---

    def _on_offer(self, event: OfferReceived) -> None:
        offer = event.offer
        state = self._new_state(event)
        refusal = self._check_admission(state, event)
        if offer.epoch == self.epoch:
            self._supersede(offer.assignment, event)
            self._remember_attempt(offer.assignment, event.tunnel)
        is_full = refusal is not None and refusal[0] is DeclineReason.QUEUE_FULL
        victims = self._victims(state, Resource.ASSIGNMENTS, shortfall=1) if is_full else []
        if refusal is not None and not victims:
            reason, detail = refusal
            self._decline(state, reason, detail, event.queue_ms, event.pages)
            return
        self._assignments[offer.assignment] = state
        if victims:
            state.phase = Phase.CLAIMING
            self._claim(state, victims)
        elif self._shares.headroom_tokens and self._shares.needed_tokens(state) > self._available_tokens(event.pages):
            reason = DeclineReason.INSUFFICIENT_PAGES
            detail = "the running answers need the KV cache that is left"
            self._on_refused(state, ReservationRefused(offer.assignment, reason, detail, event.queue_ms, event.pages))
        else:
            self._effects.append(Reserve(offer, state.reserved_tokens))

    def _new_state(self, event: OfferReceived) -> AssignmentState:
        offer = event.offer
        request = event.offer.request
        context = self._contexts.get(offer.fingerprint, 0)
        longest = min(context, event.pages.total * self.config.page_tokens or context)
        max_tokens = min(request.max_new_tokens, max(1, longest - len(request.tokens)))
        self._arrivals += 1
        reserved = min(request.first_step(self.config.growth_tokens), max_tokens)
        return AssignmentState(offer, event.tunnel, self._arrivals, self._now - request.age_ms, max_tokens, reserved)

    def _check_admission(self, state: AssignmentState, event: OfferReceived) -> tuple[DeclineReason, str] | None:
        """Return the reason and message of the first admission check that fails, or None if all pass."""
        offer = event.offer
        request = offer.request
        context = self._contexts.get(offer.fingerprint)
        if offer.epoch != self.epoch:
            return DeclineReason.WRONG_EPOCH, f"offer is for epoch {offer.epoch}, but the worker has {self.epoch}"
        if context is None:
            return DeclineReason.MODEL_NOT_LOADED, f"{offer.fingerprint[:16]} is not loaded"
        if not request.suits_tokenizer(self.tokenizer):
            return DeclineReason.MODEL_NOT_LOADED, f"tokenizer {request.tokenizer[:16]} is not loaded"
        if len(request.tokens) >= context:
            return DeclineReason.CONTEXT_EXCEEDED, f"{len(request.tokens)} tokens fill the context of {context}"
        if request.deadline_ms <= 0:
            return DeclineReason.DEADLINE_PASSED, "the deadline has passed"
        known = max(self._attempts.get((request.request_id, tunnel), 0) for tunnel in (event.tunnel, _ANY_TUNNEL))
        if offer.assignment.attempt <= known or offer.assignment in self._assignments:
            return DeclineReason.DUPLICATE, f"attempt {max(known, offer.assignment.attempt)} was already seen"
        if self.draining and (self._drain_expired or not _continues_here(offer)):
            return DeclineReason.DRAINING, "the worker is draining"
        # The router offers a preempted request again at once, and it must not take back the pages that it is giving up.
        if any(
            preempted.request.tenant == request.tenant for claim in self._claims for preempted in claim.preempted_for_it
        ):
            return DeclineReason.INSUFFICIENT_PAGES, "room is being made for another request"
        if any(room.holds_back(request, state.sequence_tokens) for room in self._saved_room(event.pages, self._now)):
            return DeclineReason.INSUFFICIENT_PAGES, "room is saved for a starved request"
        if len(self._assignments) >= self.config.max_requests:
            return DeclineReason.QUEUE_FULL, f"{len(self._assignments)} assignments are already active"
        if _loads_context(offer) and self._prefetches_loading() >= self.config.max_prefetches:
            return DeclineReason.QUEUE_FULL, f"{self.config.max_prefetches} prefetches are already active"
        candidate = offer.candidate
        predicted = offer.candidate.queue_ms
        # After a decline, the router ranks this worker last, even if no other worker can get the prefix.
        saved_ms = candidate.cached_tokens * candidate.prefill_ms_per_token if candidate.tier < Tier.PEER else 0.0
        margin = max(self.config.queue_margin_ratio * predicted, self.config.queue_margin_ms, saved_ms)
        # A stream that has begun is not sent on, because it would wait for another plan and lose its cached prefix.
        # A suspect may run nowhere else.
        stays = request.resumed or request.prefetch or offer.starved_ms or offer.suspect or self.draining
        if event.queue_ms > predicted + margin and not stays:
            return DeclineReason.QUEUE_LONGER, f"the queue is {event.queue_ms:.0f} ms, predicted {predicted:.0f}"
        return None

    def _prefetches(self) -> list[AssignmentState]:
        """Return the prefetches that have neither ended nor been cancelled."""
        states = self._assignments.values()
        return [state for state in states if state.offer.request.prefetch and state.phase not in _CLOSED]

    def _prefetches_loading(self) -> int:
        return sum(_loads_context(state.offer) for state in self._prefetches())

    def _saved_room(self, pages: Pages, now_ms: float) -> tuple[StarvationReservation, ...]:
        if self.draining:
            return ()
        has_spare_assignment = len(self._assignments) + 1 < self.config.max_requests
        return self._tickets.saved(self._available_tokens(pages) if has_spare_assignment else 0, now_ms)

    def _available_tokens(self, pages: Pages) -> float:
        """Return the tokens in free and evictable pages, less the headroom. No reported pages means no limit."""
        if not pages.total:
            return math.inf
        return (pages.free + pages.evictable) * self.config.page_tokens - self._shares.headroom_tokens

    def _save_room(self, state: AssignmentState, pages: Pages) -> None:
        """Give a declined offer its tenant's ticket, unless the worker is idle and so has no room left to gain."""
        if all(other is state for other in self._assignments.values()):
            return
        request = state.offer.request
        page_tokens = self.config.page_tokens
        tokens = state.sequence_tokens
        if state.offer.assignment in self._assignments and pages.total:  # It needs more than is available.
            tokens = max(tokens, int(self._available_tokens(pages)) + page_tokens)
        capacity_tokens = pages.total * page_tokens or math.inf
        self._tickets.issue(state.offer, tokens, capacity_tokens, request.tenant in self._shares, self._now)

    def _on_refused(self, state: AssignmentState, event: ReservationRefused) -> None:
        """Claim the missing pages from background work and from tenants above their share, or decline the offer."""
        if state.phase is Phase.RESERVING:
            if event.reason is DeclineReason.INSUFFICIENT_PAGES:
                available = int(self._available_tokens(event.pages)) if event.pages.total else 0
                # Token counts only approximate pages. If the estimate is too low, the claim is repeated.
                shortfall = max(1, self._shares.needed_tokens(state) - available)
                victims = self._victims(state, Resource.KV_TOKENS, shortfall)
                if victims:
                    self._transition(state, Trigger.REFUSED, Phase.CLAIMING)
                    self._claim(state, victims)
                    return
            self._decline(state, event.reason, event.detail, event.queue_ms, event.pages)
        self._remove(state, release=False, trigger=Trigger.REFUSED)

    def _victims(self, state: AssignmentState, resource: Resource, shortfall: int) -> list[AssignmentState]:
        """Return the assignments to preempt for an offer, or none if it may not claim the resource."""
        # The shares count only accepted offers, so a tenant with several claims at once could take the whole worker.
        if any(claim.offer.request.tenant == state.offer.request.tenant for claim in self._claims):
            return []
        return self._shares.victims(state, resource, shortfall)

    def _claim(self, state: AssignmentState, victims: list[AssignmentState]) -> None:
        state.preempted_for_it = tuple(victim.offer for victim in victims)
        self._claims.append(state)
        for victim in victims:
            self._preempt(victim)

    def _retry_claims(self) -> None:
        """Reserve pages for each claim whose preempted assignments have all been released."""
        for state in tuple(self._claims):
            if not any(preempted.assignment in self._assignments for preempted in state.preempted_for_it):
                self._transition(state, Trigger.ROOM_MADE, Phase.RESERVING)
                self._effects.append(Reserve(state.offer, state.reserved_tokens))

    def _supersede(self, assignment: AssignmentId, event: OfferReceived) -> None:
        """Cancel earlier attempts of the request. A new attempt means that the router abandoned them."""
        earlier = [
            state
            for known, state in self._assignments.items()
            if known.request_id == assignment.request_id and known.attempt < assignment.attempt
        ]
        for state in earlier:
            if (state.phase, Trigger.CANCEL) in TABLE:
                self._cancel(state, Trigger.CANCEL, event, "superseded by a later attempt")

    def _remember_attempt(self, assignment: AssignmentId, tunnel: int | None) -> None:
        key = (assignment.request_id, tunnel)
        self._attempts[key] = max(self._attempts.pop(key, 0), assignment.attempt)
        while len(self._attempts) > self.config.attempts_remembered:
            del self._attempts[next(iter(self._attempts))]

    def _decline(
        self, state: AssignmentState, reason: DeclineReason, detail: str, queue_ms: float, pages: Pages
    ) -> None:
        self.declines[reason] += 1
        if state.offer.reserve_if_declined and reason in (DeclineReason.INSUFFICIENT_PAGES, DeclineReason.QUEUE_FULL):
            self._save_room(state, pages)
        load = self.load(queue_ms, pages, self._now)
        reply = OfferReply(state.offer.assignment, self.epoch, False, reason, detail, load)
        self._effects.append(Reply(state.tunnel, reply))

    # --- Growth ---

    def _review(self, state: AssignmentState, pages: Pages) -> None:
        """Grow a reservation that is running out, unless its answer must yield or has outgrown this worker."""
        if state.generated_tokens >= state.max_tokens:
            if state.max_tokens < state.offer.request.max_new_tokens:
                self._preempt(state)
        elif state.reserved_tokens == state.max_tokens:
            # The last token of a complete answer needs no decision.
            state.review_at = state.max_tokens + (state.max_tokens == state.offer.request.max_new_tokens)
        elif state.generated_tokens < state.reserved_tokens - self.config.growth_tokens // 2:
            state.review_at = state.reserved_tokens - self.config.growth_tokens // 2
        elif next_up := self._shares.successor(state, self._now):
            self._start(next_up, [state])
        else:
            self._yield_saved_room(state, pages)
            if state.phase is Phase.DECODING:
                self._grow(state)

    def _grow(self, state: AssignmentState) -> None:
        step = self.config.growth_tokens
        self._growth_refused.pop(state, None)
        state.reserved_before = state.reserved_tokens
        self._shares.resize(state, min(state.generated_tokens + step, state.max_tokens))
        state.review_at = state.reserved_tokens - step // 2
        self._effects.append(Grow(state.offer.assignment, state.reserved_tokens))

    def _retry_growth(self) -> None:
        for state in sorted(self._growth_refused, key=lambda state: state.received_at_ms):
            self._grow(state)

    def _on_growth_refused(self, state: AssignmentState) -> None:
        """Wait for other answers to end while the reservation lasts, and then make room for all that cannot grow."""
        self._transition(state, Trigger.GROWTH_REFUSED, Phase.DECODING)
        self._shares.resize(state, state.reserved_before)
        self._growth_refused[state] = None
        state.review_at = state.reserved_tokens - self.config.growth_tokens // 4
        if state.generated_tokens >= state.review_at:
            state.review_at = state.max_tokens
            while (
                state in self._growth_refused
                and self._freeing_tokens() < len(self._growth_refused) * self.config.growth_tokens
            ):
                self._preempt_for_room(self._shares.growth_victim(state))
        if self._growth_refused and not self._has_growth_timer:
            self._has_growth_timer = True
            self._effects.append(SetGrowthTimer(_GROWTH_RETRY_MS))

    def _yield_saved_room(self, state: AssignmentState, pages: Pages) -> None:
        """Before `state` grows, preempt answers until each starved request that holds it back would fit."""
        while not self.draining and self._tickets and state.phase is Phase.DECODING:
            has_place = len(self._shares) + len(self._claims) < self.config.max_requests
            available = self._available_tokens(pages) + self._freeing_tokens() if has_place else 0
            victim = self._shares.saved_room_victim(state, self._tickets.unmet(available, self._now))
            if victim is None:
                return
            self._preempt_for_room(victim)

    def _freeing_tokens(self) -> int:
        """Return the KV cache that recent preempts will free, which the engine's counts may not show yet."""
        if self._now >= self._freed_at_ms and self._assignments.keys().isdisjoint(self._freeing):
            self._freeing.clear()
        return sum(self._freeing.values())

    def _preempt_for_room(self, state: AssignmentState) -> None:
        self._freeing[state.offer.assignment] = self._shares.discard(state)
        self._freed_at_ms = self._now + _RELEASE_MS
        self._preempt(state)

    # --- Guards ---

    def _state_for(self, assignment: AssignmentId, trigger: Trigger, event: WorkerEvent) -> AssignmentState | None:
        """Return the assignment if the table allows `trigger`, or None if the event is late. Otherwise raise."""
        state = self._assignments.get(assignment)
        if state is None:
            self.fence.count(WorkerFence.FENCED, event)
            return None
        if (state.phase, trigger) in TABLE:
            return state
        if self.fence.stops(WorkerFence.FENCED, state.phase in _CLOSED, event):
            return None
        raise ControllerBugError(state.phase.value, type(event).__name__, str(assignment))

    def _on_cancel(self, event: CancelReceived, cancel: Cancel) -> None:
        stops = self.fence.stops
        if stops(WorkerFence.WRONG_EPOCH, cancel.epoch != self.epoch, event):
            return
        state = self._assignments.get(cancel.assignment)
        if state is None:
            # The cancel may have overtaken its offer, which must then be declined.
            self._remember_attempt(cancel.assignment, _ANY_TUNNEL)
            self.fence.count(WorkerFence.UNKNOWN_ASSIGNMENT, event)
            return
        self._cancel(state, Trigger.CANCEL, event)

    # --- Actions ---

    def _cancel(self, state: AssignmentState, trigger: Trigger, event: WorkerEvent, error: str = "") -> None:
        """Cancel the assignment, unless it has already ended or been cancelled."""
        if self.fence.stops(WorkerFence.FENCED, (state.phase, trigger) not in TABLE, event):
            return
        if trigger is Trigger.CANCEL:
            self._emit_result(state, ResultStatus.CANCELLED, error=error)
        self._stop(state, trigger)

    def _preempt(self, state: AssignmentState) -> None:
        self._emit_result(state, ResultStatus.PREEMPTED)
        self._stop(state, Trigger.CANCEL)

    def _stop(self, state: AssignmentState, trigger: Trigger) -> None:
        if state.phase in RUNNING:
            self._effects.append(Stop(state.offer.assignment))
            self._transition(state, trigger, Phase.FENCED)
        elif state.phase is Phase.RESERVING:
            self._transition(state, trigger, Phase.VOIDED)
        else:
            self._remove(state, release=state.phase is Phase.WAITING, trigger=trigger)

    def _fill_lanes(self) -> None:
        """Submit waiting assignments to the engine in fair order, preempting others where the shares demand it."""
        while turn := self._shares.next_turn():
            self._start(*turn)
        self._lanes_may_change = False

    def _start(self, state: AssignmentState, victims: list[AssignmentState]) -> None:
        for victim in victims:
            self._preempt(victim)
        self._transition(state, Trigger.SUBMITTED, Phase.QUEUED)
        self._effects.append(StartRun(state.offer.assignment, state.offer.request, state.cached_tokens))

    def _on_reserved(self, state: AssignmentState, event: ReservationMade) -> None:
        if state.phase is Phase.VOIDED:
            self._remove(state, release=True, trigger=Trigger.RESERVED)
            return
        state.accepted_at_ms = self._now
        state.cached_tokens = event.resident_tokens
        offer = state.offer
        # Another request may have brought the prefix onto the device since the router planned.
        restore = bool(offer.chain) and offer.chain[-1].chunk.end > event.resident_tokens
        self._transition(state, Trigger.RESERVED, Phase.RESTORING if restore else Phase.WAITING)
        self._shares.add(state)
        self._tickets.redeem(offer, self._now)
        load = self.load(event.queue_ms, event.pages, self._now)
        self._effects.append(Reply(state.tunnel, OfferReply(offer.assignment, self.epoch, True, load=load)))
        if restore:
            self._effects.append(StartRestore(offer, event.resident_tokens))

    def _on_restore_ended(self, state: AssignmentState, event: RestoreDone | RestoreFailed, trigger: Trigger) -> None:
        state.restored_at_ms = self._now
        state.cached_tokens = max(state.cached_tokens, event.cached_tokens)
        state.restored_by_tier = event.restored
        self._transition(state, trigger, Phase.WAITING)

    def _on_tokens(self, state: AssignmentState, event: TokensSampled) -> None:
        if not event.tokens:
            raise ControllerBugError(state.phase.value, "TokensSampled", "the event has no tokens")
        left = state.offer.request.max_new_tokens - state.generated_tokens
        if len(event.tokens) > left:
            raise ControllerBugError(state.phase.value, "TokensSampled", f"{len(event.tokens)} tokens, {left} are left")
        assignment = state.offer.assignment
        index = state.first_index + state.generated_tokens
        self._lanes_may_change |= state.generated_tokens < MIN_RUN_TOKENS
        state.generated_tokens += len(event.tokens)
        if state.first_token_at_ms is None:
            state.first_token_at_ms = self._now
            report = state.usage(), state.timings(), event.prompt_logprobs
            delta = Delta(assignment, self.epoch, index, event.tokens, event.logprobs, *report)
            self._effects.append(EmitDelta(state.tunnel, delta))
        else:
            self._effects.append(EmitRun(state.tunnel, assignment, TokenRun(index, event.tokens, event.logprobs)))
        self._transition(state, Trigger.TOKENS, Phase.DECODING)
        if state.generated_tokens >= state.review_at:
            self._review(state, event.pages)

    def _emit_result(
        self,
        state: AssignmentState,
        status: ResultStatus,
        finish_reason: FinishReason = FinishReason.UNSPECIFIED,
        error: str = "",
        lost_images: tuple[str, ...] = (),
    ) -> None:
        result = Result(
            state.offer.assignment,
            self.epoch,
            status,
            finish_reason,
            error,
            state.usage(),
            state.timings(),
            lost_images=lost_images,
        )
        self._effects.append(EmitResult(state.tunnel, result))

    def _transition(self, state: AssignmentState, trigger: Trigger, phase: Phase) -> None:
        if phase not in TABLE[state.phase, trigger]:
            raise ControllerBugError(state.phase.value, trigger.value, f"the action leads to {phase.value}")
        self.reached[state.phase, trigger, phase] += 1
        if state.phase is Phase.CLAIMING:
            self._claims.remove(state)
            state.preempted_for_it = ()
        if phase in _CLOSED or phase is Phase.GONE:
            self._shares.discard(state)
            self._growth_refused.pop(state, None)
        self._lanes_may_change |= phase is not state.phase
        state.phase = phase

    def _remove(self, state: AssignmentState, release: bool, trigger: Trigger) -> None:
        self._transition(state, trigger, Phase.GONE)
        del self._assignments[state.offer.assignment]
        self._shares.release(state)
        if release:
            self._effects.append(Release(state.offer.assignment))


def _continues_here(offer: Offer) -> bool:
    """Return whether an offer continues a stream, or a conversation that this worker holds, and can leave again."""
    request = offer.request
    if request.prefetch:
        return False
    is_held_here = offer.candidate.tier < Tier.PEER and offer.candidate.cached_tokens >= LONG_CONVERSATION_TOKENS
    return is_held_here or (request.resumed and request.interrupted)


def _loads_context(offer: Offer) -> bool:
    """Return whether an offer is a prefetch, other than one that only adds the latest tokens to an earlier one."""
    return offer.request.prefetch and offer.request.preferred_worker != offer.candidate.worker
