"""Connects the worker's state machine to the engine, KV cache storage and callers.

`WorkerMachine` decides what happens to each assignment but does no I/O. The interpreter passes it events and
applies the effects that it returns. Everything here runs on the event loop without blocking.

Memory safety rests on one rule: the machine releases a reservation only after `Quiesced`, and the interpreter sends
`Quiesced` exactly once for each submitted job (on `JobEnded`) or stopped restore.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from segue.protocol.inbox import Inbox
from segue.protocol.messages import (
    LONG_CONVERSATION_TOKENS,
    AssignmentId,
    Cancel,
    DeclineReason,
    GenerationRequest,
    Offer,
    OfferReply,
    Pages,
    Result,
    ResultStatus,
    Tier,
)
from segue.service.logs import get_logger
from segue.supervision import report_crash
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
    RunFailed,
    TokensSampled,
    TunnelLost,
    WorkerEvent,
)
from segue_worker.controller.machine import WorkerMachine
from segue_worker.controller.state import Phase
from segue_worker.endpoint.heartbeats import HeartbeatSender
from segue_worker.endpoint.sinks import ResponseSink
from segue_worker.endpoint.tracing import AssignmentTrace
from segue_worker.endpoint.watchdog import EngineWatchdog
from segue_worker.engines.base import (
    AdmissionError,
    Engine,
    EngineEvent,
    EngineFailed,
    JobEnded,
    JobEvent,
    JobStarted,
    PrefillFinished,
    RangeCompleted,
    Reservation,
    TokensGenerated,
)
from segue_worker.kv_transfer.base import Checkpointer
from segue_worker.kv_transfer.restore.manager import RestoreManager

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class _Admitted:
    """An assignment between its reservation and its release."""

    offer: Offer
    reservation: Reservation
    trace: AssignmentTrace
    tunnel_id: int


class Interpreter:
    """Takes each assignment from its offer to its result.

    Attributes:
        accepted: Offers accepted since startup.
        results: Results since startup, by status, without those of prefetches.
        on_admitted: Called with each offered request that has got pages or waits for them.
        on_engine_failed: Called when the engine has died, before its jobs end.
    """

    def __init__(
        self,
        machine: WorkerMachine,
        engine: Engine,
        restores: RestoreManager,
        checkpointer: Checkpointer,
        heartbeats: HeartbeatSender,
        watchdog: EngineWatchdog,
    ) -> None:
        self.machine = machine
        self.results = {status.name.lower(): 0 for status in ResultStatus if status}
        self.on_admitted: Callable[[GenerationRequest], None] = lambda request: None
        self.on_engine_failed: Callable[[], None] = lambda: None
        self._engine = engine
        self._restores = restores
        self._checkpointer = checkpointer
        self._heartbeats = heartbeats
        self._watchdog = watchdog
        watchdog.on_stall = self._fail_stalled
        self._admitted: dict[AssignmentId, _Admitted] = {}
        self._sinks: dict[AssignmentId, ResponseSink] = {}
        self._duplicate_sink: ResponseSink | None = None  # Set while an offer with a known id is being declined.
        self._held_results: list[tuple[ResponseSink, Result]] | None = None
        self._stopped_prefetches: dict[AssignmentId, tuple[ResponseSink, Result]] = {}  # Sent at their release.
        self._long_turn_ended_at = -math.inf
        self._step_pages: Pages | None = None  # Read once for all growth in a step, because that can visit every job.
        self._inbox = Inbox(self._handle)

    @property
    def idle(self) -> bool:
        """Whether no assignment, reservation or response stream is left."""
        return not (len(self.machine) or self._admitted or self._sinks)

    def expects_next_turn(self, within_s: float) -> bool:
        """Return whether a long conversation's turn has ended this recently, and a router could send its next one."""
        return time.monotonic() < self._long_turn_ended_at + within_s and self._heartbeats.routers > 0

    # --- Commands ---

    def set_epoch(self, epoch: int) -> None:
        """Start accepting offers addressed to the epoch that the catalog gave this process."""
        self._inbox.feed(Restarted(epoch))

    def offer(self, offer: Offer, tunnel_id: int, sink: ResponseSink) -> None:
        """Accept or decline an offer. The reply goes to `sink` at once, unless others must first pause for it."""
        if self.machine.phase(offer.assignment) is Phase.GONE:
            self._sinks[offer.assignment] = sink
        else:
            self._duplicate_sink = sink
        try:
            self._inbox.feed(OfferReceived(offer, tunnel_id, self._engine.queue_ms(), self._page_counts()))
        finally:
            self._duplicate_sink = None
        if self.machine.phase(offer.assignment) is not Phase.GONE:
            self.on_admitted(offer.request)

    def decline_unknown_field(self, offer: Offer, detail: str, sink: ResponseSink) -> None:
        """Decline an offer that could not be decoded in full, and so must not reach the state machine."""
        load = self.machine.load(self._engine.queue_ms(), self._page_counts(), time.monotonic() * 1e3)
        reason = DeclineReason.UNKNOWN_FIELD
        sink.send(
            OfferReply(offer.assignment, self.machine.epoch, False, reason, f"{detail}; upgrade the worker", load)
        )
        sink.close()

    def cancel(self, assignment: AssignmentId, epoch: int | None = None) -> None:
        """Cancel an assignment. The call is ignored if it gives an epoch other than this process's."""
        self._inbox.feed(CancelReceived(Cancel(assignment, self.machine.epoch if epoch is None else epoch)))

    def cancel_all(self) -> None:
        for assignment in self.machine.assignments():
            self.cancel(assignment)

    def caller_disconnected(self, assignment: AssignmentId, sink: ResponseSink) -> None:
        """Cancel the assignment if it belongs to `sink`. A declined duplicate must not cancel the original."""
        if self._sinks.get(assignment) is sink:
            self.cancel(assignment)

    def tunnel_lost(self, tunnel_id: int) -> None:
        """Cancel all assignments that were offered on a tunnel."""
        self._inbox.feed(TunnelLost(tunnel_id))

    def drain(self) -> None:
        """Stop accepting new work, and tell routers to hand the streams over to other workers."""
        self._inbox.feed(DrainRequested())
        self._heartbeats.send_now()

    def expire_drain(self) -> int:
        """Cancel the assignments that have outlived the drain's grace period, and return their number."""
        before = self.results["cancelled"]
        self._inbox.feed(DrainExpired())
        return self.results["cancelled"] - before

    # --- Engine events ---

    def on_engine_events(self, events: Sequence[EngineEvent]) -> None:
        """Handle the events of one engine step.

        Results are sent last, after a heartbeat. A client may send its next turn as soon as it has the result, and
        the router must know by then that the prefix is cached here.
        """
        self._watchdog.observe(events)
        self._held_results = []
        self._step_pages = None
        try:
            for event in events:
                if isinstance(event, EngineFailed):
                    self.on_engine_failed()
                else:
                    self._on_job_event(event)
        finally:
            results = self._held_results
            self._held_results = None
            if results:
                self._heartbeats.send_now(sink.tunnel_id for sink, _ in results)
            for sink, result in results:
                sink.send(result)
                sink.close()

    def _on_job_event(self, event: JobEvent) -> None:
        assignment = event.assignment
        if isinstance(event, TokensGenerated):
            run = self.machine.next_run(assignment, event.tokens, event.logprobs)
            if run:
                self._sinks[assignment].send(run)
            else:
                pages = self._step_pages = self._step_pages or self._page_counts()
                self._inbox.feed(TokensSampled(assignment, event.tokens, event.logprobs, event.prompt_logprobs, pages))
            return
        admitted = self._admitted[assignment]
        match event:
            case JobStarted():
                admitted.trace.start_prefill()
                self._inbox.feed(LaneGranted(assignment))
            case PrefillFinished():
                admitted.trace.start_decode(event.computed_tokens)
                # Advertise the prompt now: a client that stops the answer early does not wait for the result.
                self._heartbeats.send_soon(admitted.tunnel_id)
                self._inbox.feed(PrefillDone(assignment, event.computed_tokens, event.first_token_ms, event.queued_ms))
            case RangeCompleted():
                self._checkpointer.enqueue(event.range)
            case JobEnded():
                self._on_job_ended(event)

    def _on_job_ended(self, event: JobEnded) -> None:
        assignment = event.assignment
        if event.error:
            if not event.invalid:
                log.warning("the engine failed a request", request_id=assignment.request_id, error=event.error)
            self._inbox.feed(RunFailed(assignment, event.error, event.invalid, event.lost_images))
        elif not event.cancelled:
            self._inbox.feed(Finished(assignment, event.finish_reason, event.cached_tokens))
        elif self.machine.phase(assignment) is not Phase.FENCED:  # The machine did not ask for this cancellation.
            self._inbox.feed(RunFailed(assignment, "the engine shut down"))
        self._inbox.feed(Quiesced(assignment))

    def _fail_stalled(self, assignment: AssignmentId, problem: str) -> None:
        """Let the router resume the stream at once. The job's pages are still released only after it has ended."""
        log.warning("failing a stalled stream", request_id=assignment.request_id, problem=problem)
        self._inbox.feed(RunFailed(assignment, problem))
        self._engine.cancel(assignment)

    # --- State machine effects ---

    def _handle(self, event: WorkerEvent) -> None:
        try:
            for effect in self.machine.handle(event, time.monotonic() * 1e3):
                self._apply(effect)
            if isinstance(event, TunnelLost):
                self._close_orphaned_sinks()
        except Exception as error:
            # The remaining effects are lost, so the machine and the engine may disagree from here on. Tunnel
            # callbacks and gRPC handlers would only log the error.
            report_crash("worker state machine crashed", error)
            raise

    def _apply(self, effect: WorkerEffect) -> None:
        match effect:
            case Reserve():
                self._inbox.feed(self._reserve(effect.offer, effect.output_tokens))
            case Grow():
                try:
                    self._engine.grow(effect.assignment, effect.output_tokens)
                except AdmissionError:
                    self._inbox.feed(GrowthRefused(effect.assignment))
            case SetGrowthTimer():
                asyncio.get_running_loop().call_later(effect.after_ms / 1e3, self._inbox.feed, GrowthDue())
            case Reply():
                self._send_reply(effect.reply)
            case StartRestore():
                self._restores.start(
                    effect.offer, self._admitted[effect.offer.assignment].reservation, self._inbox.feed
                )
            case StartRun():
                self._watchdog.job_submitted(effect.assignment)
                self._engine.submit(effect.assignment)
            case Stop():
                if not self._restores.stop(effect.assignment):
                    self._engine.cancel(effect.assignment)
            case EmitDelta():
                self._sinks[effect.delta.assignment].send(effect.delta)
            case EmitRun():
                self._sinks[effect.assignment].send(effect.run)
            case EmitResult():
                self._send_result(effect.result)
            case Release():
                self._release(effect.assignment)

    def _reserve(self, offer: Offer, output_tokens: int) -> ReservationMade | ReservationRefused:
        assignment = offer.assignment
        trace = AssignmentTrace(offer)
        queue_ms = self._engine.queue_ms()  # Read first, so that it excludes this request.
        try:
            with trace.reserving():
                reservation = self._engine.reserve(
                    assignment,
                    offer.request,
                    output_tokens=output_tokens,
                    min_cached_tokens=_expected_cached_tokens(offer),
                    chain=offer.chain,
                    shared_tokens=offer.shared_tokens,
                )
        except AdmissionError as error:
            return ReservationRefused(assignment, error.reason, str(error), queue_ms, self._page_counts())
        self._admitted[assignment] = _Admitted(offer, reservation, trace, self._sinks[assignment].tunnel_id)
        request = offer.request
        if request.resumed or request.interrupted or not request.choice_index:  # The first choice stands for all.
            self._checkpointer.note_prompt(offer.fingerprint, request, reservation.chunk_hashes)
        return ReservationMade(assignment, reservation.cached_tokens, queue_ms, self._page_counts())

    def _send_reply(self, reply: OfferReply) -> None:
        if reply.accepted:
            self._sinks[reply.assignment].send(reply)
            return
        sink = self._duplicate_sink or self._sinks.pop(reply.assignment)
        sink.send(reply)
        sink.close()

    def _send_result(self, result: Result) -> None:
        admitted = self._admitted.get(result.assignment)
        if admitted is not None:
            admitted.trace.finish(result)
        is_prefetch = admitted is not None and admitted.offer.request.prefetch
        if not is_prefetch:
            self._count_result(result)
        sink = self._sinks.pop(result.assignment)
        if is_prefetch and result.status is ResultStatus.CANCELLED:
            self._stopped_prefetches[result.assignment] = (sink, result)
        elif self._held_results is not None:
            self._held_results.append((sink, result))
        else:
            sink.send(result)
            sink.close()

    def _count_result(self, result: Result) -> None:
        self.results[result.status.name.lower()] += 1
        tokens = result.usage.prompt_tokens + result.usage.generated_tokens
        if result.status is ResultStatus.COMPLETED and tokens >= LONG_CONVERSATION_TOKENS:
            self._long_turn_ended_at = time.monotonic()

    def _release(self, assignment: AssignmentId) -> None:
        admitted = self._admitted.pop(assignment)
        self._step_pages = None
        for token_range in self._engine.release(assignment):
            self._checkpointer.enqueue(token_range)
        self._heartbeats.announce_room(admitted.tunnel_id)
        if assignment in self._stopped_prefetches:
            # Its stream is planned when the result arrives, and must find the free pages and the loaded prefix.
            sink, result = self._stopped_prefetches.pop(assignment)
            self._heartbeats.send_now([sink.tunnel_id])
            sink.send(result)
            sink.close()

    def _close_orphaned_sinks(self) -> None:
        """Close the sinks of a lost tunnel's assignments, which end without a result."""
        for assignment in [key for key in self._sinks if self.machine.phase(key) in (Phase.FENCED, Phase.GONE)]:
            self._sinks.pop(assignment).close()

    def _page_counts(self) -> Pages:
        return self._engine.stats().largest_group


def _expected_cached_tokens(offer: Offer) -> int:
    """Return the prefix length that the router assumed to be on this worker's device."""
    if offer.candidate.tier in (Tier.GPU, Tier.INFLIGHT):
        return min(offer.candidate.cached_tokens, offer.request.processed)
    if offer.chain:  # The chunks to restore are useless without everything before them.
        return min(offer.chain[0].chunk.start, offer.request.processed)
    return 0
