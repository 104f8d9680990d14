"""Checks the worker machine against an independent model that is built only from its events and effects.

Every offer must get one justified answer, and every cancel must stop its assignment. An assignment that has ended or
been cancelled must not send or start anything. An attempt sends one delta and then token runs, and its result
counts them. Lanes must be shared evenly, since simulated tenants have equal weights.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from segue.controller.knobs import WORKER_KNOBS
from segue.controller.protocol import FORGIVING_TOKENS, AssignmentId, DeclineReason, ResultStatus, Tier
from segue.controller.worker import events
from segue.controller.worker.effects import (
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
from segue.controller.worker.saved_room import TICKET_MS
from segue.controller.worker.shares import PREFILL_STEPS_AHEAD
from segue.controller.worker.state import ACCOUNTING_TOKENS
from segue.simulation.checks.invariants import Invariant, ViolationError
from segue.simulation.core import workload
from segue.simulation.core.schedule import WorkerSpec

_QUEUE_MARGIN_RATIO = 0.5


@dataclass(slots=True)
class _TrackedAssignment:
    tunnel: int
    tenant: str
    input_tokens: int
    suspect: int = 0  # Reset after `FORGIVING_TOKENS`.
    unresumable: bool = False
    background: bool = False
    generated: int = 0
    reserving: bool = False
    accepted: bool = False
    restoring: bool = False
    submitted: bool = False
    closed: bool = False  # Ended or cancelled, but not yet released.

    @property
    def pausable(self) -> bool:
        return not (self.unresumable and self.generated)


class WorkerChecker:
    """Checks every event that one worker handles. `assignments` has those that hold or are reserving pages."""

    def __init__(self, spec: WorkerSpec) -> None:
        self.assignments: dict[AssignmentId, _TrackedAssignment] = {}
        self._spec = spec
        self._epoch = 0
        self._draining = False
        self._handed_over: set[str] = set()
        self._may_save_until_ms: dict[str, float] = {}  # By the id of a request that was declined with `save_room`.
        self._asked_to_save: set[AssignmentId] = set()

    def check(self, event: events.WorkerEvent, effects: list[WorkerEffect], now_ms: float) -> None:
        """Check the machine's reaction to `event` and update the model. Raises `ViolationError`."""
        self._record_saved_room(event, effects, now_ms)
        cancelled = [key for key, state in self.assignments.items() if self._cancels(event, key, state)]
        match event:
            case events.OfferReceived():
                effects = self._check_admission(event, effects)
            case events.RestoreDone() | events.RestoreFailed() if not self.assignments[event.assignment].closed:
                self.assignments[event.assignment].restoring = False
            case events.ReservationMade() | events.ReservationRefused():
                self.assignments[event.assignment].reserving = False
            case events.CancelReceived() | events.HandOverReceived() | events.DrainExpired() if (
                effects and not cancelled
            ):
                raise self._violation(f"{event} applies to no assignment but caused {effects}")
            case events.HandOverReceived():
                self._handed_over.update(key.request_id for key in cancelled)
            case events.DrainExpired():
                self._handed_over.clear()
            case events.DrainRequested():
                self._draining = True
            case events.Restarted():
                self._epoch, self._draining = event.epoch, False
                self.assignments.clear()
                self._handed_over.clear()
        before = dict(self.assignments)
        if isinstance(event, events.TunnelLost):
            for key in cancelled:
                before[key].closed = True
        for effect in effects:
            self._record_effect(effect)
        if isinstance(event, events.ReservationRefused) and not _pauses(effects):
            refused = self.assignments.pop(event.assignment)
            if not refused.closed and not any(isinstance(effect, Reply) for effect in effects):
                raise self._violation(f"{event} did not decline the offer")
        for key in (*cancelled, *_pauses(effects)):
            state = before[key]
            if not state.closed:
                raise self._violation(f"{event} sent no result for {key}")
            if (state.restoring or state.submitted) and Stop(key) not in effects:
                raise self._violation(f"{event} did not stop {key}")
            if not state.accepted and not state.reserving:  # It was waiting for room, and had no pages.
                del self.assignments[key]
        if not all(before[key].pausable for key in _pauses(effects)):
            raise Invariant.UNRESUMABLE.violated(f"{event} paused an unresumable answer among {_pauses(effects)}")
        self._check_shares([before[key] for key in _pauses(effects) if key not in cancelled])

    def _record_saved_room(self, event: events.WorkerEvent, effects: list[WorkerEffect], now_ms: float) -> None:
        """Note for which requests the worker may be saving room, and check that its replies list no others."""
        if isinstance(event, events.OfferReceived) and event.offer.save_room:
            self._asked_to_save.add(event.offer.assignment)
        self._may_save_until_ms = {key: until for key, until in self._may_save_until_ms.items() if now_ms < until}
        for reply in (effect.reply for effect in effects if isinstance(effect, Reply)):
            if reply.accepted:
                self._may_save_until_ms.pop(reply.assignment.request_id, None)
            elif reply.assignment in self._asked_to_save:
                self._may_save_until_ms[reply.assignment.request_id] = now_ms + TICKET_MS
            if any(room.request_id not in self._may_save_until_ms for room in reply.load.saved):
                raise Invariant.FAIRNESS.violated(f"{self._spec.name} saves room that no router needs: {reply}")

    def _check_shares(self, paused: list[_TrackedAssignment]) -> None:
        live = [state for state in self.assignments.values() if not state.closed]
        lanes = Counter(state.tenant for state in live if state.submitted)
        if lanes.total() > self._spec.lanes:
            raise Invariant.FAIRNESS.violated(f"{self._spec.name} submitted more requests than it has lanes: {lanes}")
        most = max((lanes[state.tenant] for state in live if state.submitted and state.pausable), default=0)
        for state in live:
            waits = state.accepted and not (state.restoring or state.submitted or _may_await_prefills(state, live))
            if waits and (lanes.total() < self._spec.lanes or lanes[state.tenant] + 1 < most):
                raise Invariant.FAIRNESS.violated(f"{state.tenant} waits on {self._spec.name}, whose lanes are {lanes}")
        for victim in paused:
            if all(state.tenant == victim.tenant and (state.background or not victim.background) for state in live):
                raise Invariant.FAIRNESS.violated(f"{self._spec.name} paused {victim.tenant} although it is alone")

    def _cancels(self, event: events.WorkerEvent, key: AssignmentId, state: _TrackedAssignment) -> bool:
        """Return whether `event` must cancel the given assignment."""
        if state.closed:
            return False
        match event:
            case events.OfferReceived(offer):
                same_request = offer.assignment.request_id == key.request_id
                return offer.epoch == self._epoch and same_request and offer.assignment.attempt > key.attempt
            case events.CancelReceived(cancel):
                return cancel.epoch == self._epoch and cancel.assignment == key
            case events.HandOverReceived(hand_over):
                applies = self._draining and state.accepted and state.pausable
                return applies and hand_over.epoch == self._epoch and hand_over.assignment == key
            case events.TunnelLost():
                return event.tunnel == state.tunnel
            case events.DrainExpired():
                return self._draining
        return False

    def _check_admission(self, event: events.OfferReceived, effects: list[WorkerEffect]) -> list[WorkerEffect]:
        """Check that an offer is admitted if no decline reason applies, and otherwise declined for one that does.

        Returns:
            The effects without the decline, which concerns no assignment.
        """
        offer, spec = event.offer, self._spec
        answers = [effect for effect in effects if isinstance(effect, Reply) or effect == Reserve(offer)]
        margin_ms = max(_QUEUE_MARGIN_RATIO * offer.candidate.queue_ms, spec.queue_margin_ms)
        if offer.candidate.tier in (Tier.GPU, Tier.INFLIGHT, Tier.RAM, Tier.SSD):
            margin_ms = max(margin_ms, offer.candidate.cached_tokens * offer.candidate.prefill_ms_per_token)
        is_new = len(offer.request.tokens) == offer.request.output_start and not (self._draining or offer.overdue_ms)
        suspects = {state.suspect for state in self.assignments.values()}
        has_other_suspect = bool(offer.suspect and suspects - {0, offer.suspect})
        conditions = {
            DeclineReason.WRONG_EPOCH: offer.epoch != self._epoch,
            DeclineReason.MODEL_NOT_LOADED: offer.fingerprint != workload.FINGERPRINT,
            DeclineReason.CONTEXT_EXCEEDED: len(offer.request.tokens) + offer.request.max_new_tokens > spec.context,
            DeclineReason.DEADLINE_PASSED: offer.request.deadline_ms < 1,
            DeclineReason.DUPLICATE: offer.assignment in self.assignments,
            DeclineReason.DRAINING: self._draining and offer.request.request_id not in self._handed_over,
            DeclineReason.QUEUE_FULL: len(self.assignments) >= spec.max_requests or has_other_suspect,
            DeclineReason.QUEUE_LONGER: is_new and event.queue_ms > offer.candidate.queue_ms + margin_ms,
        }
        reasons = [reason for reason, applies in conditions.items() if applies]
        claims = reasons[:1] == [DeclineReason.QUEUE_FULL] and not has_other_suspect and bool(_pauses(effects))
        match answers:
            case [] | [Reserve()] if claims or (answers and not reasons):
                tracked = _TrackedAssignment(
                    event.tunnel,
                    offer.request.tenant,
                    len(offer.request.tokens),
                    offer.suspect,
                    offer.request.unresumable,
                    offer.request.is_background,
                )
                self.assignments[offer.assignment] = tracked
                return effects
            case [Reply(reply=reply) as decline] if reply.assignment == offer.assignment and not reply.accepted:
                # An attempt that has already ended is a duplicate too, but this model does not remember those.
                reasons.append(DeclineReason.DUPLICATE)
                is_claimed = any(not (other.accepted or other.reserving) for other in self.assignments.values())
                if is_claimed or self._may_save_until_ms.keys() - {offer.request.request_id}:
                    reasons.append(DeclineReason.INSUFFICIENT_PAGES)  # Room is being made or saved for another offer.
                if reply.reason in reasons:
                    return [effect for effect in effects if effect is not decline]
        raise self._violation(f"{event} has decline reasons {reasons} but was answered with {answers}")

    def _record_effect(self, effect: WorkerEffect) -> None:
        match effect:
            case Reply(reply=reply):
                state = self._open_assignment(reply.assignment, effect)
                if state.accepted:
                    raise self._violation(f"{reply.assignment} was answered twice")
                state.accepted = reply.accepted
            case Reserve():
                self._open_assignment(effect.offer.assignment, effect).reserving = True
            case StartRestore():
                self._open_assignment(effect.offer.assignment, effect).restoring = True
            case StartRun():
                self._open_assignment(effect.assignment, effect).submitted = True
            case EmitDelta(delta=delta):
                self._record_tokens(delta.assignment, effect, len(delta.tokens))
            case EmitRun():
                self._record_tokens(effect.assignment, effect, len(effect.run.tokens))
            case EmitResult(result=result):
                state = self._open_assignment(result.assignment, effect)
                if not state.accepted and result.status is not ResultStatus.CANCELLED:
                    raise self._violation(f"{result.assignment} sent a result before it was accepted")
                if result.usage.generated_tokens != state.generated:
                    raise self._violation(f"{result} follows {state.generated} tokens")
                state.closed = True
            case Release():
                released = self.assignments.pop(effect.assignment, None)
                if released is None or not released.closed:
                    raise self._violation(f"{effect.assignment} was released twice or before it ended")

    def _record_tokens(self, key: AssignmentId, effect: EmitDelta | EmitRun, count: int) -> None:
        state = self._open_assignment(key, effect)
        if not state.accepted:
            raise self._violation(f"{key} sent tokens before it was accepted")
        if isinstance(effect, EmitRun) != bool(state.generated):
            raise self._violation(f"{effect} follows {state.generated} tokens")
        state.generated += count
        if state.generated >= FORGIVING_TOKENS:
            state.suspect = 0

    def _open_assignment(self, key: AssignmentId, effect: WorkerEffect) -> _TrackedAssignment:
        state = self.assignments.get(key)
        if state is None or state.closed:
            raise self._violation(f"{effect} refers to an assignment that is unknown or has ended")
        return state

    def _violation(self, detail: str) -> ViolationError:
        return Invariant.FENCING.violated(f"{self._spec.name}: {detail}")


def _may_await_prefills(state: _TrackedAssignment, live: list[_TrackedAssignment]) -> bool:
    """Return whether a long prompt may leave a lane idle, because the engine has enough of its tenant's prompts."""
    prompts = [one.input_tokens for one in live if one.tenant == state.tenant and one.submitted and not one.generated]
    ahead = sum(prompts) - max(prompts, default=0)
    return state.input_tokens > ACCOUNTING_TOKENS and ahead >= PREFILL_STEPS_AHEAD * WORKER_KNOBS.step_tokens


def _pauses(effects: list[WorkerEffect]) -> list[AssignmentId]:
    results = (effect.result for effect in effects if isinstance(effect, EmitResult))
    return [result.assignment for result in results if result.status is ResultStatus.PAUSED]
