"""The worker's state machine: admission, execution and cancellation of assignments, without I/O.

The caller passes each event and the time to `WorkerMachine.handle`, and applies the returned effects in order. Most
tokens change nothing but a count, so it first passes them to `try_count_tokens`, which needs no event or effect.

The machine owns the phases. It leaves the policies to `shares`, `growth` and `starvation`, and carries out their
choices. A place is one of the `max_requests` assignments that the worker may have at once.

The life of an assignment
-------------------------
An offer that passes the admission checks goes through these phases. The phases in brackets may be skipped.

    [CLAIMING] <-> RESERVING -> [RESTORING] -> WAITING -> QUEUED -> [PREFILLING] -> DECODING -> ENDING -> GONE
                       |             |______________________|____________|_____________|
                       | cancel                                   | cancel
                       v                                          v
                     VOIDED -> GONE                             FENCED -> GONE

An assignment begins in RESERVING, or in CLAIMING if it must preempt others for a place. `state.Phase` describes each
phase, and `TABLE` lists the legal transitions.

Admission
---------
An offer is declined if it is invalid for this process, if the worker lacks capacity, or if the queue is much longer
than the router predicted. A suspect is accepted even if `shares` must keep it WAITING behind another suspect.

A remote server may have a limit of its own, which shows only when it refuses a request as full. The worker then has
only as many places as are in use, and regains the others over the next seconds (`_places`).

Cancellation
------------
A cancel comes from the router, a lost tunnel, a newer attempt of the same request, or the end of a drain. It stops the
output at once, but the pages stay reserved until the engine reports `Quiesced`. Releasing them under a running kernel
or copy would be a use after free. Nothing runs in CLAIMING and WAITING, so a cancel ends those phases at once.

Preemption
----------
A preemption is a cancel whose result is PREEMPTED, after which the router resumes the request. `shares` chooses the
victims, for example when a tenant has less than its fair share. An offer that needs its victims' pages is CLAIMING
until they are released. A starved request that may preempt nothing gets a starvation reservation instead.

Growing reservations
--------------------
A reservation grows with its answer (`growth`). If the KV cache stays full, assignments are preempted for that. To make
this rare, offers must leave some KV cache free, which is called the headroom.

An answer that fills this worker's context or whole KV cache is preempted, because another worker may be larger.

Draining
--------
A draining worker runs its assignments until routers have handed them over to other workers. Meanwhile it accepts only
offers that continue a stream or a conversation.

Routers prepare a handover with a prefetch on the successor. A prefetch runs like any request, except that the number of
prefetches is limited and that nothing is preempted for them.

Guarantees
----------
Whatever routers and tunnels do:

- Every offer gets one reply and, if accepted, one result, unless a lost tunnel or an early cancel prevents it.
- Every reservation is released exactly once, after the operation on its pages has quiesced.
- After a cancel, the only message sent for the assignment is its CANCELLED or PREEMPTED result.
- A failed restore falls back to prefill and does not fail the request.
"""

from __future__ import annotations

import math
from collections import Counter
from enum import StrEnum
from typing import NamedTuple

from segue.protocol.common import AssignmentId, DeclineReason, FinishReason, ResultStatus, Tier, TokenLogprobs, TokenRun
from segue.protocol.errors import ControllerBugError
from segue.protocol.fences import Fence
from segue.protocol.worker_messages import Delta, Load, Offer, OfferReply, Pages, Result, StarvationReservation
from segue_worker.controller.attempts import SeenAttempts
from segue_worker.controller.config import WORKER_CONFIG, WorkerConfig
from segue_worker.controller.effects import (
    EmitDelta,
    EmitResult,
    EmitRun,
    Release,
    Reply,
    Reserve,
    StartRestore,
    StartRun,
    Stop,
    WorkerEffect,
)
from segue_worker.controller.events import (
    NO_PAGES,
    CancelReceived,
    DrainExpired,
    DrainRequested,
    FetchStarted,
    Finished,
    GrowthDue,
    GrowthRefused,
    LaneGranted,
    LocalEvent,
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
from segue_worker.controller.growth import GrowthAction, PendingReleases, ReservationGrowth
from segue_worker.controller.shares import MIN_RUN_TOKENS, LaneGrant, Resource, TenantShares
from segue_worker.controller.starvation import StarvationReservations
from segue_worker.controller.state import AssignmentState, Phase


class Trigger(StrEnum):
    """The cause of a transition."""

    RESERVED = "reserved"
    REFUSED = "refused"
    VICTIMS_RELEASED = "victims-released"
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


# In these phases, the engine or a restore may be using the assignment's pages.
RUNNING = (Phase.RESTORING, Phase.QUEUED, Phase.PREFILLING, Phase.DECODING)
# In these phases, the assignment sends no more messages, and late events are expected.
_CLOSED = frozenset({Phase.VOIDED, Phase.ENDING, Phase.FENCED})
# In these phases, a request is reported as waiting.
_NOT_STARTED = frozenset({Phase.CLAIMING, Phase.RESERVING, Phase.RESTORING, Phase.WAITING, Phase.QUEUED})

# (current phase, trigger) -> the phases that may follow. An event from the engine or a restore that has no row is a bug
# and raises, unless the phase is in `_CLOSED` or GONE. Such a late event is ignored and counted (fenced).
TABLE: dict[tuple[Phase, Trigger], set[Phase]] = {
    # Admission
    (Phase.RESERVING, Trigger.RESERVED): {Phase.RESTORING, Phase.WAITING},
    (Phase.RESERVING, Trigger.REFUSED): {Phase.CLAIMING, Phase.GONE},
    (Phase.CLAIMING, Trigger.VICTIMS_RELEASED): {Phase.RESERVING},
    # Restore
    (Phase.RESTORING, Trigger.FETCH_STARTED): {Phase.RESTORING},
    (Phase.RESTORING, Trigger.RESTORED): {Phase.WAITING},
    (Phase.RESTORING, Trigger.RESTORE_FAILED): {Phase.WAITING},
    # Prefill and decode
    (Phase.WAITING, Trigger.SUBMITTED): {Phase.QUEUED},
    (Phase.QUEUED, Trigger.LANE_GRANTED): {Phase.PREFILLING},
    (Phase.QUEUED, Trigger.PREFILLED): {Phase.DECODING},
    (Phase.PREFILLING, Trigger.PREFILLED): {Phase.DECODING},
    (Phase.DECODING, Trigger.TOKENS): {Phase.DECODING},
    (Phase.DECODING, Trigger.GROWTH_REFUSED): {Phase.DECODING},
    # The result
    (Phase.DECODING, Trigger.FINISHED): {Phase.ENDING},
    (Phase.QUEUED, Trigger.RUN_FAILED): {Phase.ENDING},
    (Phase.PREFILLING, Trigger.RUN_FAILED): {Phase.ENDING},
    (Phase.DECODING, Trigger.RUN_FAILED): {Phase.ENDING},
    # A cancel, which includes a preemption
    (Phase.RESERVING, Trigger.CANCEL): {Phase.VOIDED},
    (Phase.CLAIMING, Trigger.CANCEL): {Phase.GONE},
    (Phase.WAITING, Trigger.CANCEL): {Phase.GONE},
    **{(phase, Trigger.CANCEL): {Phase.FENCED} for phase in RUNNING},
    # A lost tunnel, which is a cancel without a result
    (Phase.RESERVING, Trigger.TUNNEL_LOST): {Phase.VOIDED},
    (Phase.CLAIMING, Trigger.TUNNEL_LOST): {Phase.GONE},
    (Phase.WAITING, Trigger.TUNNEL_LOST): {Phase.GONE},
    **{(phase, Trigger.TUNNEL_LOST): {Phase.FENCED} for phase in RUNNING},
    # The last operation on a closed assignment's pages ends
    (Phase.VOIDED, Trigger.RESERVED): {Phase.GONE},
    (Phase.VOIDED, Trigger.REFUSED): {Phase.GONE},
    (Phase.ENDING, Trigger.QUIESCED): {Phase.GONE},
    (Phase.FENCED, Trigger.QUIESCED): {Phase.GONE},
}

# The trigger of each local event, which the worker's own engine or restore code reports about one assignment.
_TRIGGERS: dict[type[LocalEvent], Trigger] = {
    ReservationMade: Trigger.RESERVED,
    ReservationRefused: Trigger.REFUSED,
    FetchStarted: Trigger.FETCH_STARTED,
    RestoreDone: Trigger.RESTORED,
    RestoreFailed: Trigger.RESTORE_FAILED,
    LaneGranted: Trigger.LANE_GRANTED,
    PrefillDone: Trigger.PREFILLED,
    TokensSampled: Trigger.TOKENS,
    GrowthRefused: Trigger.GROWTH_REFUSED,
    Finished: Trigger.FINISHED,
    RunFailed: Trigger.RUN_FAILED,
    Quiesced: Trigger.QUIESCED,
}


_PLACES_DOUBLING_MS = 1_000.0
_MAX_DOUBLINGS = 16


class _Refusal(NamedTuple):
    """Why an offer cannot be admitted."""

    reason: DeclineReason
    detail: str


class WorkerMachine:
    """Tracks all assignments of one worker process. It is not reentrant.

    Args:
        epoch: The epoch of this process. Offers for another epoch are declined.
        contexts: The maximum sequence length in tokens, by fingerprint of each loaded model.
        config: The worker's limits.
        fence: Counts ignored events. `fence.stops(reason, condition, event)` returns `condition`, and counts the event
            if that is true.
        tokenizer: The digest of the worker's tokenizer. Offers that name another tokenizer are declined.

    Attributes:
        draining: Whether a drain has begun.
        reached: How often each (phase, trigger, next phase) has occurred. The simulator's coverage reads it.
        declines: The number of declined offers, by reason.
    """

    def __init__(
        self,
        epoch: int,
        contexts: dict[str, int],
        config: WorkerConfig = WORKER_CONFIG,
        fence: Fence | None = None,
        tokenizer: str = "",
    ) -> None:
        self.config = config
        self.tokenizer = tokenizer
        self.fence = fence if fence is not None else Fence()
        self.reached: Counter[tuple[Phase, Trigger, Phase]] = Counter()
        self.declines: Counter[DeclineReason] = Counter()
        self._contexts = dict(contexts)
        self._arrivals = 0  # The number of offers so far.
        self._reset(epoch)

        # The time and the effects of the event that is being handled.
        self._now = 0.0
        self._effects: list[WorkerEffect] = []
        # Whether the event may let a waiting assignment start. `_fill_lanes` visits every tenant, so it runs only then.
        self._lanes_may_change = False

    def _reset(self, epoch: int) -> None:
        """Begin an epoch. Pages and tunnels ended with the previous one, so there is nothing to release or send."""
        self.epoch = epoch
        self.draining = False
        self._drain_expired = False

        self._assignments: dict[AssignmentId, AssignmentState] = {}  # In every phase but GONE. Each has a place.
        # Totals over `_assignments` for `load`, which every offer and heartbeat needs.
        self._decoding_count = 0
        self._waiting_count = 0
        self._prefetch_count = 0
        self._context_tokens = 0
        self._shares = TenantShares(self.config)  # Counts an assignment from its acceptance until it is closed.
        self._starvation = StarvationReservations()
        self._claims: list[AssignmentState] = []  # The CLAIMING assignments, oldest first.
        self._attempts = SeenAttempts(self.config.attempts_remembered)
        self._growth = ReservationGrowth(self.config.growth_tokens, self._shares)
        self._pending_releases = PendingReleases()
        # When the engine was last full, and how many assignments it had then.
        self._full_at_ms = 0.0
        self._places_when_full = self.config.max_requests

    # --- Dispatch ---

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
                self._on_cancel(event)
            case TunnelLost():
                self._on_tunnel_lost(event)
            case DrainRequested():
                self._on_drain_requested(event)
            case DrainExpired():
                self._on_drain_expired(event)
            case GrowthDue():
                self._effects += self._growth.on_timer()
            case Restarted():
                self._reset(event.epoch)
            case _:
                self._on_local_event(event)

        # Any event may have freed a lane or pages for an assignment that waits.
        if self._lanes_may_change:
            self._fill_lanes()
        self._retry_claims()
        if any(isinstance(effect, Release) for effect in self._effects):
            self._effects += self._growth.retry_waiting()
        return self._effects

    def _on_local_event(self, event: LocalEvent) -> None:
        """Handle an event that the worker's own engine or restore code reports about one assignment."""
        state = self._state_for(event)
        if state is None:
            return

        match event:
            case TokensSampled():
                self._on_tokens(state, event)
            case ReservationMade():
                self._on_reserved(state, event)
            case ReservationRefused():
                self._on_refused(state, event)
            case FetchStarted():
                state.fetch_at_ms = self._now
                self._transition(state, Trigger.FETCH_STARTED, Phase.RESTORING)
            case RestoreDone() | RestoreFailed():
                self._on_restore_ended(state, event)
            case LaneGranted():  # The engine has begun the prefill. The machine's `LaneGrant` had only submitted it.
                state.scheduled_at_ms = self._now
                state.cached_tokens = max(state.cached_tokens, event.cached_tokens)
                self._transition(state, Trigger.LANE_GRANTED, Phase.PREFILLING)
            case PrefillDone():
                self._on_prefilled(state, event)
            case GrowthRefused():
                self._on_growth_refused(state)
            case Finished():
                self._on_finished(state, event)
            case RunFailed():
                self._on_run_failed(state, event)
            case Quiesced():
                self._remove(state, Trigger.QUIESCED, has_pages=True)

    def _state_for(self, event: LocalEvent) -> AssignmentState | None:
        """Return the event's assignment if `TABLE` allows the event, or None if the event is late. Otherwise raise."""
        trigger = _TRIGGERS.get(type(event))
        if trigger is None:
            raise ControllerBugError("any", type(event).__name__, "not a worker event")

        state = self._assignments.get(event.assignment)
        if state is None:
            self.fence.count(WorkerFence.FENCED, event)
            return None
        if (state.phase, trigger) in TABLE:
            return state
        if self.fence.stops(WorkerFence.FENCED, state.phase in _CLOSED, event):
            return None
        raise ControllerBugError(state.phase.value, type(event).__name__, str(event.assignment))

    def try_count_tokens(
        self, assignment: AssignmentId, tokens: tuple[int, ...], logprobs: tuple[TokenLogprobs, ...] = ()
    ) -> TokenRun | None:
        """Add a step's tokens to the assignment and return the message to send, if they need no decision.

        Returns:
            None if they do need a decision. Nothing has changed then, and the caller must pass the tokens to `handle`
            as `TokensSampled`.
        """
        state = self._assignments.get(assignment)
        if state is None or state.phase is not Phase.DECODING:
            return None

        before = state.generated_tokens
        after = before + len(tokens)
        if not 0 < before < after:  # An attempt's first tokens carry its usage, and a step without tokens is a bug.
            return None
        if after >= state.growth_check_at:  # The reservation may have to grow.
            return None
        # From `MIN_RUN_TOKENS` on, even a tenant's only assignment may lose its lane to another tenant.
        if before < MIN_RUN_TOKENS <= after:
            return None

        state.generated_tokens = after
        self._context_tokens += after - before
        return TokenRun(state.first_index + before, tokens, logprobs)

    # --- Queries ---

    def __len__(self) -> int:
        """Return the number of assignments that hold pages, are reserving them or are CLAIMING them."""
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

        Cancelled offers are included, because a step cannot be interrupted, and clients give up on a hung engine.
        """
        return [
            state.offer
            for state in self._assignments.values()
            if state.scheduled_at_ms is not None and state.first_token_at_ms is None
        ]

    def tenant_salts(self) -> dict[AssignmentId, str]:
        """Return the tenant salt of each current assignment."""
        return {assignment: state.offer.request.tenant_salt for assignment, state in self._assignments.items()}

    def load(self, queue_ms: float, pages: Pages, now_ms: float, server_pages: Pages = NO_PAGES) -> Load:
        """Return the load for routers: the engine's queue time and page counts, and the machine's own counts."""
        queue_full = len(self._assignments) >= self._places(now_ms)
        scarce_resource = Resource.ASSIGNMENTS if queue_full else Resource.KV_TOKENS
        return Load(
            queue_ms=queue_ms,
            active=len(self._assignments),
            decoding=self._decoding_count,
            waiting=self._waiting_count,
            prefetches=self._prefetch_count,
            pages=pages,
            dominant_tenant=self._shares.dominant_tenant(scarce_resource),
            queue_full=queue_full,
            starvation_reservations=self._starvation_reservations(pages, now_ms),
            background_tenants=self._shares.background_tenants(),
            headroom_tokens=self._shares.headroom_tokens,
            context_tokens=self._context_tokens,
            server_pages=server_pages,
        )

    # --- Admission ---

    def _places(self, now_ms: float) -> int:
        """Return how many assignments the worker may have now.

        If the engine was full with 6, that is 6 for a second, and then 7, 9, 13 and so on, up to `max_requests`. A
        server that stays full thus refuses about one request a second, and the others wait in order at the routers.
        """
        doublings = int((now_ms - self._full_at_ms) / _PLACES_DOUBLING_MS)
        regained = 2 ** min(doublings, _MAX_DOUBLINGS) - 1
        return min(self._places_when_full + regained, self.config.max_requests)

    def _on_offer(self, event: OfferReceived) -> None:
        offer = event.offer
        state = self._new_state(event)
        refusal = self._check_admission(state, event)

        # Even an offer that is declined proves that the router has abandoned the earlier attempts.
        if offer.epoch == self.epoch:
            self._cancel_earlier_attempts(event)
            self._attempts.add_offer(offer.assignment, event.tunnel)

        if refusal is None:
            self._add(state, Phase.RESERVING)
            self._reserve_within_headroom(state, event)
            return

        # Preempting other assignments can overcome only the worker's own limit. A remote server may be full of prompt
        # tokens or of other clients' requests, and one request would then preempt all streams in turn.
        is_full = refusal.reason is DeclineReason.QUEUE_FULL and len(self._assignments) >= self.config.max_requests
        victims = self._victims(state, Resource.ASSIGNMENTS, shortfall=1) if is_full else []
        if victims:
            self._add(state, Phase.CLAIMING)
            self._claim(state, victims)
        else:
            self._decline(state, refusal, event)

    def _new_state(self, event: OfferReceived) -> AssignmentState:
        offer = event.offer
        request = offer.request
        longest_sequence = self._contexts.get(offer.fingerprint, 0)
        if event.pages.total:
            longest_sequence = min(longest_sequence, event.pages.total * self.config.page_tokens)
        max_tokens = min(request.max_new_tokens, max(1, longest_sequence - len(request.tokens)))

        self._arrivals += 1
        return AssignmentState(
            offer,
            event.tunnel,
            arrival=self._arrivals,
            received_at_ms=self._now - request.age_ms,
            max_tokens=max_tokens,
            reserved_tokens=min(request.initial_reserved_tokens(self.config.growth_tokens), max_tokens),
        )

    def _check_admission(self, state: AssignmentState, event: OfferReceived) -> _Refusal | None:
        """Return the first admission check that fails, or None if all pass. The engine checks the pages later."""
        return self._check_validity(event) or self._check_capacity(state, event) or self._check_queue_time(event)

    def _check_validity(self, event: OfferReceived) -> _Refusal | None:
        """Check whether this process may run the offer at all, whatever its load."""
        offer = event.offer
        request = offer.request
        context = self._contexts.get(offer.fingerprint)
        if offer.epoch != self.epoch:
            detail = f"offer is for epoch {offer.epoch}, but the worker has {self.epoch}"
            return _Refusal(DeclineReason.WRONG_EPOCH, detail)
        if context is None:
            return _Refusal(DeclineReason.MODEL_NOT_LOADED, f"{offer.fingerprint[:16]} is not loaded")
        if not request.suits_tokenizer(self.tokenizer):
            return _Refusal(DeclineReason.MODEL_NOT_LOADED, f"tokenizer {request.tokenizer[:16]} is not loaded")
        if len(request.tokens) >= context:
            detail = f"{len(request.tokens)} tokens fill the context of {context}"
            return _Refusal(DeclineReason.CONTEXT_EXCEEDED, detail)
        if request.deadline_ms <= 0:
            return _Refusal(DeclineReason.DEADLINE_PASSED, "the deadline has passed")

        attempt = offer.assignment.attempt
        last_seen = self._attempts.highest(request.request_id, event.tunnel)
        if attempt <= last_seen or offer.assignment in self._assignments:
            return _Refusal(DeclineReason.DUPLICATE, f"attempt {max(last_seen, attempt)} was already seen")

        if self.draining and (self._drain_expired or not offer.candidate.suits_draining_worker(offer.request)):
            return _Refusal(DeclineReason.DRAINING, "the worker is draining")
        return None

    def _check_capacity(self, state: AssignmentState, event: OfferReceived) -> _Refusal | None:
        """Check the limits on assignments, and that the offer takes no capacity that is meant for another request."""
        request = event.offer.request

        # The router offers a preempted request again at once, and it must not take back the pages that it is giving up.
        # So all offers of a victim's tenant are declined while the claim waits.
        victims = (victim for claim in self._claims for victim in claim.victims)
        if any(victim.request.tenant == request.tenant for victim in victims):
            return _Refusal(DeclineReason.INSUFFICIENT_PAGES, "capacity is being freed for another request")

        # The offer must not take KV cache that a starved request is waiting for. Its `sequence_tokens` are its whole
        # input, even if that is cached, and its reserved output.
        starved_requests = self._starvation_reservations(event.pages, self._now)
        if any(starved.holds_back(request, state.sequence_tokens) for starved in starved_requests):
            return _Refusal(DeclineReason.INSUFFICIENT_PAGES, "capacity is reserved for a starved request")

        if len(self._assignments) >= self._places(self._now):
            return _Refusal(DeclineReason.QUEUE_FULL, f"{len(self._assignments)} assignments are already active")

        if _is_full_prefetch(event.offer):
            full_prefetches = sum(_is_full_prefetch(other.offer) for other in self._prefetches())
            if full_prefetches >= self.config.max_prefetches:
                return _Refusal(DeclineReason.QUEUE_FULL, f"{self.config.max_prefetches} prefetches are already active")
        return None

    def _check_queue_time(self, event: OfferReceived) -> _Refusal | None:
        """Refuse a new request if the queue is so much longer than the router predicted that it should plan again."""
        offer = event.offer
        # A stream that has begun would wait for another plan and lose its cached prefix. A draining worker's offers
        # get this far only if they continue a stream or a conversation.
        continues_stream = offer.request.resumed or offer.request.prefetch or self.draining
        # A starved request has found no other worker, and a suspect may run on no other.
        has_no_alternative = offer.starved_ms > 0 or offer.suspect
        if continues_stream or has_no_alternative:
            return None

        # After a decline, the router ranks this worker last, even if no other worker can get the prefix. So the margin
        # is at least the prefill time that the local copy of the prefix saves.
        candidate = offer.candidate
        has_local_prefix = candidate.tier < Tier.PEER
        saved_ms = candidate.cached_tokens * candidate.prefill_ms_per_token if has_local_prefix else 0.0
        margin_ms = max(self.config.queue_margin_ratio * candidate.queue_ms, self.config.queue_margin_ms, saved_ms)
        if event.queue_ms > candidate.queue_ms + margin_ms:
            detail = f"the queue is {event.queue_ms:.0f} ms, predicted {candidate.queue_ms:.0f}"
            return _Refusal(DeclineReason.QUEUE_LONGER, detail)
        return None

    def _reserve_within_headroom(self, state: AssignmentState, event: OfferReceived) -> None:
        """Ask the engine for pages, unless the offer would take the headroom, of which the engine knows nothing."""
        # `needed_tokens` is the input and the reserved output, less the full chunks of input that the tenant's accepted
        # assignments already have.
        if self._shares.headroom_tokens and self._shares.needed_tokens(state) > self._available_tokens(event.pages):
            reason = DeclineReason.INSUFFICIENT_PAGES
            detail = "the running answers need the KV cache that is left"
            refused = ReservationRefused(
                state.offer.assignment, reason, detail, event.queue_ms, event.pages, event.server_pages
            )
            self._on_refused(state, refused)
        else:
            self._effects.append(Reserve(event.offer, state.reserved_tokens))

    def _on_reserved(self, state: AssignmentState, event: ReservationMade) -> None:
        """Accept the offer, and start its restore if it needs one."""
        if state.phase is Phase.VOIDED:
            self._remove(state, Trigger.RESERVED, has_pages=True)
            return

        offer = state.offer
        state.accepted_at_ms = self._now
        state.cached_tokens = event.resident_tokens
        # Another request may have brought the prefix onto the device since the router planned.
        needs_restore = bool(offer.chain) and offer.chain[-1].chunk.end > event.resident_tokens
        self._transition(state, Trigger.RESERVED, Phase.RESTORING if needs_restore else Phase.WAITING)
        self._shares.add(state)
        self._starvation.on_accepted(offer, self._now)

        load = self.load(event.queue_ms, event.pages, self._now, event.server_pages)
        self._effects.append(Reply(state.tunnel, OfferReply(offer.assignment, self.epoch, accepted=True, load=load)))
        if needs_restore:
            self._effects.append(StartRestore(offer, event.resident_tokens))

    def _on_refused(self, state: AssignmentState, event: ReservationRefused) -> None:
        """Claim the missing pages from background work and from tenants above their share, or decline the offer."""
        if state.phase is not Phase.RESERVING:  # It was cancelled meanwhile, and needs no reply.
            self._remove(state, Trigger.REFUSED, has_pages=False)
            return

        if event.reason is DeclineReason.INSUFFICIENT_PAGES:
            available_tokens = int(self._available_tokens(event.pages)) if event.pages.total else 0
            # Token counts only approximate pages. If the estimate is too low, the claim is repeated.
            shortfall = max(1, self._shares.needed_tokens(state) - available_tokens)
            victims = self._victims(state, Resource.KV_TOKENS, shortfall)
            if victims:
                self._transition(state, Trigger.REFUSED, Phase.CLAIMING)
                self._claim(state, victims)
                return

        self._decline(state, _Refusal(event.reason, event.detail), event)
        self._remove(state, Trigger.REFUSED, has_pages=False)

    def _decline(self, state: AssignmentState, refusal: _Refusal, event: OfferReceived | ReservationRefused) -> None:
        self.declines[refusal.reason] += 1
        lacks_capacity = refusal.reason in (DeclineReason.INSUFFICIENT_PAGES, DeclineReason.QUEUE_FULL)
        if lacks_capacity and state.offer.reserve_if_declined:
            self._renew_starvation_reservation(state, event.pages)

        reply = OfferReply(
            state.offer.assignment,
            self.epoch,
            accepted=False,
            reason=refusal.reason,
            detail=refusal.detail,
            load=self.load(event.queue_ms, event.pages, self._now, event.server_pages),
        )
        self._effects.append(Reply(state.tunnel, reply))

    def _available_tokens(self, pages: Pages) -> float:
        """Return the tokens in free and evictable pages, less the headroom. An engine without pages has no limit."""
        if not pages.total:
            return math.inf
        return (pages.free + pages.evictable) * self.config.page_tokens - self._shares.headroom_tokens

    def _prefetches(self) -> list[AssignmentState]:
        """Return the prefetches that have neither ended nor been cancelled."""
        states = self._assignments.values()
        return [state for state in states if state.offer.request.prefetch and state.phase not in _CLOSED]

    # --- Claims and starvation reservations ---

    def _victims(self, state: AssignmentState, resource: Resource, shortfall: int) -> list[AssignmentState]:
        """Return the assignments to preempt for an offer, or none if it may not claim the resource."""
        # The shares count only accepted offers, so a tenant with several claims at once could take the whole worker.
        if any(claim.offer.request.tenant == state.offer.request.tenant for claim in self._claims):
            return []
        return self._shares.victims(state, resource, shortfall)

    def _claim(self, state: AssignmentState, victims: list[AssignmentState]) -> None:
        """Preempt the victims of a CLAIMING offer, which then waits for their release."""
        state.victims = tuple(victim.offer for victim in victims)
        self._claims.append(state)
        for victim in victims:
            self._preempt(victim)

    def _retry_claims(self) -> None:
        """Reserve pages for each CLAIMING offer whose victims have all been released."""
        for state in tuple(self._claims):
            if not any(victim.assignment in self._assignments for victim in state.victims):
                self._transition(state, Trigger.VICTIMS_RELEASED, Phase.RESERVING)
                self._effects.append(Reserve(state.offer, state.reserved_tokens))

    def _starvation_reservations(self, pages: Pages, now_ms: float) -> tuple[StarvationReservation, ...]:
        """Return the starvation reservations, each with the KV cache that other offers may still take."""
        if self.draining:
            return ()
        # A starved request also needs a place. If only one is left, no competing offer may take anything.
        has_spare_place = len(self._assignments) + 1 < self._places(now_ms)
        available_tokens = self._available_tokens(pages) if has_spare_place else 0
        return self._starvation.current(available_tokens, now_ms)

    def _renew_starvation_reservation(self, state: AssignmentState, pages: Pages) -> None:
        """Create or renew the starvation reservation of an offer that is being declined."""
        is_idle = all(other is state for other in self._assignments.values())
        if is_idle:  # No more capacity can come free.
            return

        tokens = state.sequence_tokens
        passed_admission = state.offer.assignment in self._assignments
        if passed_admission and pages.total:
            # Its pages were refused, so it needs more than is available, whatever its token count suggests.
            tokens = max(tokens, int(self._available_tokens(pages)) + self.config.page_tokens)

        self._starvation.reserve(
            state.offer,
            tokens=tokens,
            capacity_tokens=pages.total * self.config.page_tokens if pages.total else math.inf,
            tenant_has_assignments=state.offer.request.tenant in self._shares,
            now_ms=self._now,
        )

    # --- Restore, prefill and decode ---

    def _on_restore_ended(self, state: AssignmentState, event: RestoreDone | RestoreFailed) -> None:
        state.restored_at_ms = self._now
        state.cached_tokens = max(state.cached_tokens, event.cached_tokens)
        state.restored_by_tier = event.restored
        self._transition(state, _TRIGGERS[type(event)], Phase.WAITING)

    def _fill_lanes(self) -> None:
        """Submit waiting assignments to the engine in fair order, preempting others where the shares demand it."""
        while grant := self._shares.grant_lane():
            self._carry_out_grant(grant)
        self._lanes_may_change = False

    def _carry_out_grant(self, grant: LaneGrant) -> None:
        """Preempt the grant's victims, and submit its assignment. The engine may report `LaneGranted` later."""
        for victim in grant.victims:
            self._preempt(victim)
        state = grant.state
        self._transition(state, Trigger.SUBMITTED, Phase.QUEUED)
        self._effects.append(StartRun(state.offer.assignment, state.offer.request, state.cached_tokens))

    def _on_prefilled(self, state: AssignmentState, event: PrefillDone) -> None:
        input_tokens = len(state.offer.request.tokens)
        if not 1 <= event.computed_tokens <= input_tokens:
            detail = f"{event.computed_tokens} tokens computed of {input_tokens}"
            raise ControllerBugError(state.phase.value, "PrefillDone", detail)

        # The engine may have found a longer cached prefix than the reservation did.
        state.computed_tokens = event.computed_tokens
        state.cached_tokens = input_tokens - event.computed_tokens

        # Only part of the time since `LaneGranted` was this prompt's prefill. The engine first spent `queued_ms` on
        # earlier prompts in the same batch, and afterwards `first_token_ms` on sampling. For example, if the lane was
        # granted at 0, it is now 100, and those two are 20 and 10, then the prefill lasted from 20 to 90.
        if state.scheduled_at_ms is None:  # The engine sent no `LaneGranted`.
            state.prefilled_at_ms = self._now
        else:
            state.prefilled_at_ms = max(state.scheduled_at_ms, self._now - event.first_token_ms)
            state.scheduled_at_ms = min(state.scheduled_at_ms + event.queued_ms, state.prefilled_at_ms)
        self._transition(state, Trigger.PREFILLED, Phase.DECODING)

    def _on_tokens(self, state: AssignmentState, event: TokensSampled) -> None:
        if not event.tokens:
            raise ControllerBugError(state.phase.value, "TokensSampled", "the event has no tokens")
        left = state.offer.request.max_new_tokens - state.generated_tokens
        if len(event.tokens) > left:
            raise ControllerBugError(state.phase.value, "TokensSampled", f"{len(event.tokens)} tokens, {left} are left")

        # Early tokens can let a waiting assignment start. After a suspect's first token, the next suspect may enter the
        # engine. From `MIN_RUN_TOKENS` on, another tenant may claim this lane.
        if state.generated_tokens < MIN_RUN_TOKENS:
            self._lanes_may_change = True
        assignment = state.offer.assignment
        index = state.first_index + state.generated_tokens
        state.generated_tokens += len(event.tokens)
        self._context_tokens += len(event.tokens)

        if state.first_token_at_ms is None:
            state.first_token_at_ms = self._now
            delta = Delta(
                assignment,
                self.epoch,
                index,
                event.tokens,
                event.logprobs,
                usage=state.usage(),
                timings=state.timings(),
                prompt_logprobs=event.prompt_logprobs,
            )
            self._effects.append(EmitDelta(state.tunnel, delta))
        else:
            self._effects.append(EmitRun(state.tunnel, assignment, TokenRun(index, event.tokens, event.logprobs)))

        self._transition(state, Trigger.TOKENS, Phase.DECODING)
        if state.generated_tokens >= state.growth_check_at:
            self._check_growth(state, event.pages)

    def _on_finished(self, state: AssignmentState, event: Finished) -> None:
        if event.cached_tokens is not None:
            state.cached_tokens = event.cached_tokens
            state.computed_tokens = len(state.offer.request.tokens) - event.cached_tokens
        self._emit_result(state, ResultStatus.COMPLETED, event.finish_reason)
        self._transition(state, Trigger.FINISHED, Phase.ENDING)

    def _on_run_failed(self, state: AssignmentState, event: RunFailed) -> None:
        self._emit_result(state, event.status, error=event.error, lost_images=event.lost_images, has_nan=event.has_nan)
        self._transition(state, Trigger.RUN_FAILED, Phase.ENDING)
        if event.status is ResultStatus.FULL:
            self._full_at_ms = self._now
            self._places_when_full = len(self._shares)

    # --- Growth ---

    def _check_growth(self, state: AssignmentState, pages: Pages) -> None:
        """Act on an answer that has reached the token count at which its reservation must be examined."""
        match self._growth.on_check_due(state):
            case GrowthAction.GROW:
                self._grow_or_yield(state, pages)
            case GrowthAction.PREEMPT:
                self._preempt(state)
            case GrowthAction.NOTHING:
                pass

    def _grow_or_yield(self, state: AssignmentState, pages: Pages) -> None:
        """Grow a reservation, unless the answer has generated its quantum and must yield to a waiting request."""
        grant = self._shares.reassign_lane(state, self._now)
        if grant:  # This answer is the grant's victim.
            self._carry_out_grant(grant)
            return
        self._preempt_for_starved(state, pages)
        if state.phase is Phase.DECODING:  # Otherwise it was one of the victims.
            self._effects.append(self._growth.grow(state))

    def _on_growth_refused(self, state: AssignmentState) -> None:
        """Undo the growth. Wait for other answers to end, and preempt only when the reservation is about to run out."""
        self._transition(state, Trigger.GROWTH_REFUSED, Phase.DECODING)
        self._growth.on_refused(state)

        if self._growth.is_running_out(state):
            # Free enough for every answer that waits to grow. A victim stops waiting, so the loop also ends if this
            # answer becomes a victim itself. `needed_tokens` is `growth_tokens` for each waiting answer.
            while self._growth.is_waiting(state):
                # Shortly after the victims are released, the engine's page counts show their KV cache. The pending
                # releases must then expire, or they would count twice.
                self._pending_releases.expire(self._assignments.keys(), self._now)
                if self._pending_releases.tokens() >= self._growth.needed_tokens():
                    break
                self._preempt_for_kv_cache(self._shares.growth_victim(state))

        timer = self._growth.start_timer()
        if timer is not None:
            self._effects.append(timer)

    def _preempt_for_starved(self, state: AssignmentState, pages: Pages) -> None:
        """Before `state` grows, preempt answers until the starved requests that its growth would delay can fit.

        Only answers that have generated their quantum are preempted, and `state` may be one of them.
        """
        if self.draining:
            return
        while len(self._starvation) > 0 and state.phase is Phase.DECODING:
            available_tokens: float = 0  # Without a free place, a starved request cannot use any KV cache.
            # Unlike `len(self._assignments)`, this omits the closed assignments, whose places are about to come free,
            # and those in RESERVING.
            if len(self._shares) + len(self._claims) < self.config.max_requests:
                self._pending_releases.expire(self._assignments.keys(), self._now)
                available_tokens = self._available_tokens(pages) + self._pending_releases.tokens()
            still_starved = self._starvation.unmet(available_tokens, self._now)
            victim = self._shares.starvation_victim(state, still_starved)
            if victim is None:
                return
            self._preempt_for_kv_cache(victim)

    def _preempt_for_kv_cache(self, victim: AssignmentState) -> None:
        """Preempt an assignment, and count its KV cache as being freed, so that no more are preempted than needed."""
        # `_transition` calls `stop_counting` again, to no effect. Only the first call returns the freed tokens.
        freed_tokens = self._shares.stop_counting(victim)
        self._pending_releases.add(victim.offer.assignment, freed_tokens, self._now)
        self._preempt(victim)

    # --- Cancellation and draining ---

    def _on_cancel(self, event: CancelReceived) -> None:
        cancel = event.cancel
        if self.fence.stops(WorkerFence.WRONG_EPOCH, cancel.epoch != self.epoch, event):
            return

        state = self._assignments.get(cancel.assignment)
        if state is None:
            # The cancel may have overtaken its offer, which must then be declined.
            self._attempts.add_cancel(cancel.assignment)
            self.fence.count(WorkerFence.UNKNOWN_ASSIGNMENT, event)
        else:
            self._cancel(state, Trigger.CANCEL, event)

    def _on_tunnel_lost(self, event: TunnelLost) -> None:
        affected = [state for state in self._assignments.values() if state.tunnel == event.tunnel]
        if self.fence.stops(WorkerFence.NO_TUNNEL, not affected, event):
            return
        for state in affected:
            self._cancel(state, Trigger.TUNNEL_LOST, event)

    def _on_drain_requested(self, event: DrainRequested) -> None:
        if self.fence.stops(WorkerFence.ALREADY_DRAINING, self.draining, event):
            return
        self.draining = True
        for state in self._prefetches():  # No stream will be handed over to this worker any more.
            self._cancel(state, Trigger.CANCEL, event, "the worker is draining")

    def _on_drain_expired(self, event: DrainExpired) -> None:
        if self.fence.stops(WorkerFence.NOT_DRAINING, not self.draining, event):
            return
        self._drain_expired = True
        for state in tuple(self._assignments.values()):
            self._cancel(state, Trigger.CANCEL, event, "the worker's grace period is over")

    def _cancel_earlier_attempts(self, event: OfferReceived) -> None:
        offered = event.offer.assignment
        if offered.attempt == 1:
            return
        earlier = [
            state
            for assignment, state in self._assignments.items()
            if assignment.request_id == offered.request_id and assignment.attempt < offered.attempt
        ]
        for state in earlier:
            if (state.phase, Trigger.CANCEL) in TABLE:
                self._cancel(state, Trigger.CANCEL, event, "superseded by a later attempt")

    def _cancel(self, state: AssignmentState, trigger: Trigger, event: WorkerEvent, error: str = "") -> None:
        """Cancel the assignment, unless it has already ended or been cancelled."""
        if self.fence.stops(WorkerFence.FENCED, (state.phase, trigger) not in TABLE, event):
            return
        if trigger is Trigger.CANCEL:  # A lost tunnel can carry no result.
            self._emit_result(state, ResultStatus.CANCELLED, error=error)
        self._stop(state, trigger)

    def _preempt(self, state: AssignmentState) -> None:
        self._emit_result(state, ResultStatus.PREEMPTED)
        self._stop(state, Trigger.CANCEL)

    def _stop(self, state: AssignmentState, trigger: Trigger) -> None:
        """Remove an assignment now or, if an operation on its pages is under way, once that has ended."""
        if state.phase in RUNNING:
            self._effects.append(Stop(state.offer.assignment))
            self._transition(state, trigger, Phase.FENCED)
        elif state.phase is Phase.RESERVING:
            self._transition(state, trigger, Phase.VOIDED)
        else:
            self._remove(state, trigger, has_pages=state.phase is Phase.WAITING)

    # --- Results and transitions ---

    def _emit_result(
        self,
        state: AssignmentState,
        status: ResultStatus,
        finish_reason: FinishReason = FinishReason.UNSPECIFIED,
        error: str = "",
        lost_images: tuple[str, ...] = (),
        has_nan: bool = False,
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
            has_nan=has_nan,
        )
        self._effects.append(EmitResult(state.tunnel, result))

    def _add(self, state: AssignmentState, first_phase: Phase) -> None:
        """Begin to track a new assignment. Only `_transition` changes its phase after this."""
        state.phase = first_phase
        self._assignments[state.offer.assignment] = state
        self._count_phase(state, 1)
        self._context_tokens += state.context_tokens

    def _count_phase(self, state: AssignmentState, change: int) -> None:
        """Add 1 or -1 to the totals that include an assignment in its phase."""
        if state.phase is Phase.GONE:
            return
        if state.offer.request.prefetch:
            self._prefetch_count += change
        if state.phase is Phase.DECODING:
            self._decoding_count += change
        elif state.phase in _NOT_STARTED and not state.offer.request.prefetch:
            self._waiting_count += change

    def _transition(self, state: AssignmentState, trigger: Trigger, phase: Phase) -> None:
        """Move an assignment to `phase` if `TABLE` allows that, and update the collections that depend on its phase."""
        if phase not in TABLE[state.phase, trigger]:
            raise ControllerBugError(state.phase.value, trigger.value, f"the action leads to {phase.value}")
        self.reached[state.phase, trigger, phase] += 1

        if state.phase is Phase.CLAIMING:
            self._claims.remove(state)
            state.victims = ()
        if phase in _CLOSED or phase is Phase.GONE:
            self._shares.stop_counting(state)
            self._growth.stop_waiting(state)
        if phase is not state.phase:
            self._lanes_may_change = True
            self._count_phase(state, -1)
            state.phase = phase
            self._count_phase(state, 1)

    def _remove(self, state: AssignmentState, trigger: Trigger, *, has_pages: bool) -> None:
        """Forget an assignment, and tell the engine to release its reservation if it has one."""
        self._transition(state, trigger, Phase.GONE)
        del self._assignments[state.offer.assignment]
        self._context_tokens -= state.context_tokens
        self._shares.forget_suspect(state)
        if has_pages:
            self._effects.append(Release(state.offer.assignment))


def _is_full_prefetch(offer: Offer) -> bool:
    """Return whether an offer is a prefetch of a whole context.

    The other kind follows an earlier prefetch on the same worker, and adds only the stream's latest tokens. The router
    marks it by naming that worker as `preferred_worker`.
    """
    return offer.request.prefetch and offer.request.preferred_worker != offer.candidate.worker
