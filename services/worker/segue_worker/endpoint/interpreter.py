"""The worker's main loop: pass events to the state machine, and carry out the effects that it returns.

`controller.machine.WorkerMachine` decides what happens to each assignment, but does no I/O. `Interpreter` connects it:

    routers: offer, cancel ---+                                       +--> engine: reserve, grow, submit, release
    engine: tokens, job ends -+--> inbox --> machine --> effects -----+--> restores: start, stop
    restores and timers ------+                                       +--> sinks: reply, tokens, result

There is no task that polls. Each caller feeds its event to the inbox, which calls `Interpreter._handle` at once. An
effect can cause another event, and the inbox defers that until the current event's effects are done. Everything runs on
the event loop without blocking.

A typical request takes these steps:

    event               effects
    OfferReceived       Reserve
    ReservationMade     Reply, StartRestore (if there are stored chunks to load)
    RestoreDone         StartRun (when a lane is free)
    PrefillDone         (none)
    TokensSampled       EmitDelta for the first tokens, and EmitRun for later ones
    Finished            EmitResult
    Quiesced            Release

Most tokens after the first need no decision. They bypass the inbox: the machine only counts them, and they go straight
to the `TokenBatcher`, through which all tokens reach their sinks.

Memory safety rests on one rule. The machine releases a reservation only after `Quiesced`, which says that nothing uses
its pages any more. That event is sent exactly once for each job that the engine got, and for each stopped restore.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from segue.continuation import tenancy
from segue.protocol.common import (
    LONG_CONVERSATION_TOKENS,
    AssignmentId,
    Candidate,
    DeclineReason,
    GenerationRequest,
    ResultStatus,
    Tier,
)
from segue.protocol.inbox import Inbox
from segue.protocol.worker_messages import Cancel, Offer, OfferReply, Pages, Result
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
from segue_worker.endpoint.pace import PaceMeter
from segue_worker.endpoint.sinks import NullSink, ResponseSink
from segue_worker.endpoint.token_batcher import TokenBatcher
from segue_worker.endpoint.tracing import AssignmentTrace
from segue_worker.endpoint.watchdog import EngineWatchdog
from segue_worker.engines.base import (
    NAN_ERROR,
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
from segue_worker.engines.warm_up import build_test_prompt
from segue_worker.kv_transfer.base import Checkpointer, StandbyReplication
from segue_worker.kv_transfer.restore.manager import RestoreManager

log = get_logger(__name__)

TEST_PROMPT_INTERVAL_S = 10.0
"""The least time between two test prompts, and the idle time before one that replaces the costs."""


@dataclass(frozen=True, slots=True)
class _Admitted:
    """An assignment between its reservation and its release."""

    offer: Offer
    reservation: Reservation
    trace: AssignmentTrace
    tunnel_id: int


class _UnsentResult(NamedTuple):
    """A result that must wait until its router has been sent a heartbeat."""

    sink: ResponseSink
    result: Result


class Interpreter:
    """Takes each assignment from its offer to its result.

    Args:
        machine: Makes the decisions.
        engine: Owns the KV cache and runs the model. It calls an assignment that was submitted to it a job.
        restores: Loads stored KV cache into reserved pages, and reports the outcome as an event.
        checkpointer: Stores the chunks that the engine has computed.
        standby: Has long conversations copied to other workers.
        heartbeats: Tells routers about the load and the cached prefixes.
        watchdog: Detects a hung engine and stalled streams.
        pace: Times the engine's steps.

    Attributes:
        results: The number of results since startup, by status. Prefetches for handovers do not count.
        on_admitted: Called with each offered request that has got pages or waits for them.
        on_engine_failed: Called when the engine has died, before its jobs end.
    """

    def __init__(
        self,
        machine: WorkerMachine,
        engine: Engine,
        restores: RestoreManager,
        checkpointer: Checkpointer,
        standby: StandbyReplication,
        heartbeats: HeartbeatSender,
        watchdog: EngineWatchdog,
        pace: PaceMeter,
    ) -> None:
        self.machine = machine
        self.results = {status.name.lower(): 0 for status in ResultStatus if status is not ResultStatus.UNSPECIFIED}
        self.on_admitted: Callable[[GenerationRequest], None] = lambda request: None
        self.on_engine_failed: Callable[[EngineFailed], None] = lambda event: None
        self._engine = engine
        self._restores = restores
        self._checkpointer = checkpointer
        self._standby = standby
        self._heartbeats = heartbeats
        self._watchdog = watchdog
        self._pace = pace
        watchdog.on_stall = self._fail_stalled
        self._inbox = Inbox(self._handle)
        self._batcher = TokenBatcher()

        self._admitted: dict[AssignmentId, _Admitted] = {}
        self._sinks: dict[AssignmentId, ResponseSink] = {}  # From the offer until its decline or its result.
        self._received: OfferReceived | None = None  # The offer that is being handled.
        # While a duplicate offer is handled: the sink for its decline, which must not reach the original's caller.
        self._duplicate_sink: ResponseSink | None = None

        self._is_in_step = False  # Whether the events of an engine step are being handled.
        self._step_results: list[_UnsentResult] = []  # The results to send at the end of that step.
        # The page counts for that step, or None until they are needed. Reading them can visit every job, so they are
        # read again only after a release.
        self._step_pages: Pages | None = None
        # The results of cancelled prefetches, which are sent when their pages are released.
        self._cancelled_prefetches: dict[AssignmentId, _UnsentResult] = {}
        # When a turn of a long conversation last ended, in monotonic seconds. A drain waits for its next turn.
        self._long_turn_ended_at = -math.inf
        self._idle_since = math.inf  # When the worker last released an assignment, or else began to accept them.
        self._next_test_at = 0.0  # The earliest time for a test prompt. It is infinite during one.

    # --- The main loop ---

    def _handle(self, event: WorkerEvent) -> None:
        """Pass one event to the machine, and apply its effects in order. Only the inbox calls this."""
        try:
            for effect in self.machine.handle(event, time.monotonic() * 1e3):
                self._apply(effect)
            if isinstance(event, TunnelLost):
                self._close_sinks_of_lost_tunnel()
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
                self._grow(effect.assignment, effect.output_tokens)
            case SetGrowthTimer():
                asyncio.get_running_loop().call_later(effect.after_ms / 1e3, self._inbox.feed, GrowthDue())
            case Reply():
                self._send_reply(effect.reply)
            case StartRestore():
                reservation = self._admitted[effect.offer.assignment].reservation
                self._restores.start(effect.offer, reservation, self._inbox.feed)
            case StartRun():
                self._watchdog.job_submitted(effect.assignment)
                self._engine.submit(effect.assignment)
                admitted = self._admitted[effect.assignment]
                self._pace.job_submitted(effect.assignment, admitted.offer.request)
                self._standby.note_started(effect.assignment, admitted.offer.request, admitted.reservation.chunk_hashes)
            case Stop():
                was_restoring = self._restores.stop(effect.assignment)
                if not was_restoring:
                    self._engine.cancel(effect.assignment)
            case EmitDelta():
                request = self._admitted[effect.delta.assignment].offer.request
                self._batcher.start_stream(self._sinks[effect.delta.assignment], request, effect.delta)
            case EmitRun():
                self._batcher.add(self._sinks[effect.assignment], effect.run)
            case EmitResult():
                self._send_result(effect.result)
            case Release():
                self._release(effect.assignment)

    # --- Queries ---

    @property
    def idle(self) -> bool:
        """Whether no assignment, reservation or response stream is left."""
        return not (len(self.machine) or self._admitted or self._sinks)

    def expects_next_turn(self, within_s: float) -> bool:
        """Return whether a long conversation's turn ended within `within_s`, and a router could send the next turn."""
        return time.monotonic() < self._long_turn_ended_at + within_s and self._heartbeats.routers > 0

    # --- Commands from routers, direct calls and the drain ---

    def set_epoch(self, epoch: int) -> None:
        """Start accepting offers addressed to the epoch that the catalog gave this process."""
        self._inbox.feed(Restarted(epoch))  # The machine begins every epoch with this event, including the first.
        self._idle_since = time.monotonic()

    def offer(self, offer: Offer, tunnel_id: int, sink: ResponseSink) -> None:
        """Accept or decline an offer. The reply goes to `sink` at once, unless it must wait for preemptions."""
        is_new = self.machine.phase(offer.assignment) is Phase.GONE
        if is_new:
            self._sinks[offer.assignment] = sink
        else:
            self._duplicate_sink = sink

        stats = self._engine.stats()
        self._received = OfferReceived(
            offer, tunnel_id, self._engine.queue_ms(), stats.largest_group, stats.server_pages
        )
        try:
            self._inbox.feed(self._received)
        finally:
            self._received = None
            self._duplicate_sink = None

        if self.machine.phase(offer.assignment) is not Phase.GONE:
            self.on_admitted(offer.request)

    def run_test_prompt(self, *, replaces_costs: bool) -> None:
        """Measure the engine's pace, and perhaps its costs, unless `TEST_PROMPT_INTERVAL_S` forbids it."""
        now = time.monotonic()
        if self.machine.draining or now < self._next_test_at:
            return
        if replaces_costs:
            if not self.idle or now < self._idle_since + TEST_PROMPT_INTERVAL_S:
                return
            self._engine.forget_costs()

        info = self._engine.describe()
        max_tokens = min(info.model.max_context, self._page_counts().total * info.page_size)
        request = build_test_prompt(max_tokens, info.model.vocab_size)
        candidate = Candidate("", self.machine.epoch, info.model.fingerprint, Tier.NONE)
        offer = Offer(AssignmentId(request.request_id, 1), candidate.epoch, request, candidate.fingerprint, candidate)
        self._next_test_at = math.inf
        self.offer(offer, NullSink.tunnel_id, NullSink(on_close=self._on_test_prompt_ended))
        self._engine.purge(tenancy.owner(request.tenant_salt))  # Its KV cache is then neither kept nor stored.

    def _on_test_prompt_ended(self) -> None:
        self._next_test_at = time.monotonic() + TEST_PROMPT_INTERVAL_S

    def decline_unknown_field(self, offer: Offer, detail: str, sink: ResponseSink) -> None:
        """Decline an offer that has a field of a newer protocol version. It must not reach the state machine."""
        stats = self._engine.stats()
        load = self.machine.load(
            self._engine.queue_ms(), stats.largest_group, time.monotonic() * 1e3, stats.server_pages
        )
        reply = OfferReply(
            offer.assignment,
            self.machine.epoch,
            accepted=False,
            reason=DeclineReason.UNKNOWN_FIELD,
            detail=f"{detail}; upgrade the worker",
            load=load,
        )
        _send_last(sink, reply)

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
        self._batcher.disable()  # A router may switch a stream at any moment, and would discard buffered tokens.
        self._standby.begin_drain()
        self._inbox.feed(DrainRequested())
        self._heartbeats.send_now()

    def expire_drain(self) -> int:
        """Cancel the assignments that have outlived the drain's grace period, and return their number."""
        before = self.results["cancelled"]
        self._inbox.feed(DrainExpired())
        return self.results["cancelled"] - before

    # --- Engine events ---

    def on_engine_events(self, events: Sequence[EngineEvent]) -> None:
        """Handle the events of one engine step. The engine calls this on the event loop.

        Results are sent last, after a heartbeat. A client may send its next turn as soon as it has the result, and
        the router must know by then that the prefix is cached here.
        """
        self._watchdog.observe(events)
        self._pace.observe(self._engine.take_steps(), events, time.monotonic() * 1e3)
        self._is_in_step = True
        self._step_pages = None
        try:
            for event in events:
                if isinstance(event, EngineFailed):
                    self.on_engine_failed(event)
                else:
                    self._on_job_event(event)
        finally:
            self._is_in_step = False
            results = self._step_results
            self._step_results = []
            if results:
                self._send_after_heartbeat(results)

    def _on_job_event(self, event: JobEvent) -> None:
        """Translate an engine's event about one job into the machine's event. `PrefillProgress` has none."""
        assignment = event.assignment
        if isinstance(event, TokensGenerated):
            self._standby.note_tokens(assignment, event.tokens)
            # The hot path. Tokens that need no decision bypass the inbox.
            run = self.machine.try_count_tokens(assignment, event.tokens, event.logprobs)
            if run:
                self._batcher.add(self._sinks[assignment], run)
                return
            if self._step_pages is None:
                self._step_pages = self._page_counts()
            pages = self._step_pages
            self._inbox.feed(TokensSampled(assignment, event.tokens, event.logprobs, event.prompt_logprobs, pages))
            return

        admitted = self._admitted[assignment]
        match event:
            case JobStarted():
                admitted.trace.start_prefill()
                self._inbox.feed(LaneGranted(assignment, event.cached_tokens))
            case PrefillFinished():
                admitted.trace.start_decode(event.computed_tokens)
                # Report the cached prompt in an early heartbeat. A client that stops the answer may send its next turn
                # without waiting for the result.
                self._heartbeats.send_soon(admitted.tunnel_id)
                self._inbox.feed(PrefillDone(assignment, event.computed_tokens, event.first_token_ms, event.queued_ms))
            case RangeCompleted():
                self._checkpointer.enqueue(event.range)
            case JobEnded():
                self._on_job_ended(event)

    def _on_job_ended(self, event: JobEnded) -> None:
        """Report the job's outcome, unless the machine cancelled it, and then that its pages are no longer in use."""
        assignment = event.assignment
        if event.invalid:
            self._inbox.feed(RunFailed(assignment, event.error, ResultStatus.INVALID, event.lost_images))
        elif event.full:
            self._inbox.feed(RunFailed(assignment, event.error, ResultStatus.FULL))
        elif event.shutting_down:
            self._inbox.feed(RunFailed(assignment, event.error, ResultStatus.SHUTTING_DOWN))
        elif event.error:
            log.warning("the engine failed a request", request_id=assignment.request_id, error=event.error)
            self._inbox.feed(RunFailed(assignment, event.error, has_nan=event.error == NAN_ERROR))
        elif not event.cancelled:
            self._inbox.feed(Finished(assignment, event.finish_reason, event.cached_tokens))
        elif self.machine.phase(assignment) is not Phase.FENCED:  # The machine did not ask for this cancellation.
            self._inbox.feed(RunFailed(assignment, "the engine shut down"))
        self._inbox.feed(Quiesced(assignment))

    def _fail_stalled(self, assignment: AssignmentId, problem: str) -> None:
        """Fail a stalled stream, so that the router resumes it at once. Its pages stay reserved until the job ends."""
        log.warning("failing a stalled stream", request_id=assignment.request_id, problem=problem)
        self._inbox.feed(RunFailed(assignment, problem))
        self._engine.cancel(assignment)

    # --- Effects ---

    def _reserve(self, offer: Offer, output_tokens: int) -> ReservationMade | ReservationRefused:
        """Ask the engine for an offer's pages, and return the outcome as an event."""
        assignment = offer.assignment
        trace = AssignmentTrace(offer)
        # The queue time must exclude this request. It has just been read, unless the offer has waited for preemptions.
        received = self._received
        queue_ms = received.queue_ms if received and received.offer is offer else self._engine.queue_ms()
        try:
            with trace.reserving():
                reservation = self._engine.reserve(
                    assignment,
                    offer.request,
                    fingerprint=offer.fingerprint,
                    output_tokens=output_tokens,
                    min_cached_tokens=_expected_cached_tokens(offer),
                    chain=offer.chain,
                    shared_tokens=offer.shared_tokens,
                )
        except AdmissionError as error:
            stats = self._engine.stats()
            return ReservationRefused(
                assignment, error.reason, str(error), queue_ms, stats.largest_group, stats.server_pages
            )

        self._admitted[assignment] = _Admitted(offer, reservation, trace, self._sinks[assignment].tunnel_id)

        # The checkpointer counts the uses of each prefix. A request with `n` choices arrives as `n` offers, of which
        # only the first counts. An attempt that continues an earlier one always counts.
        request = offer.request
        if request.choice_index == 0 or request.resumed or request.interrupted:
            self._checkpointer.note_prompt(offer.fingerprint, request, reservation.chunk_hashes)
        stats = self._engine.stats()
        return ReservationMade(assignment, reservation.cached_tokens, queue_ms, stats.largest_group, stats.server_pages)

    def _grow(self, assignment: AssignmentId, output_tokens: int) -> None:
        try:
            self._engine.grow(assignment, output_tokens)
        except AdmissionError:
            self._inbox.feed(GrowthRefused(assignment))

    def _send_reply(self, reply: OfferReply) -> None:
        if reply.accepted:
            self._sinks[reply.assignment].send(reply)
        else:
            # The decline of a duplicate must leave the original's sink open.
            _send_last(self._duplicate_sink or self._sinks.pop(reply.assignment), reply)

    def _send_result(self, result: Result) -> None:
        admitted = self._admitted.get(result.assignment)  # None if it was cancelled before it had pages.
        if admitted is not None:
            admitted.trace.finish(result)
        is_prefetch = admitted is not None and admitted.offer.request.prefetch
        if not is_prefetch:
            self._count_result(result)

        sink = self._sinks.pop(result.assignment)
        self._batcher.end_stream(sink)
        if is_prefetch and result.status is ResultStatus.CANCELLED:
            # On this result, the router plans the stream that the prefetch was for. That plan must see the freed pages
            # and the loaded prefix, so the result waits for the release.
            self._cancelled_prefetches[result.assignment] = _UnsentResult(sink, result)
        elif self._is_in_step:
            self._step_results.append(_UnsentResult(sink, result))
        else:
            _send_last(sink, result)

    def _send_after_heartbeat(self, results: list[_UnsentResult]) -> None:
        self._heartbeats.send_now(unsent.sink.tunnel_id for unsent in results)
        for sink, result in results:
            _send_last(sink, result)

    def _count_result(self, result: Result) -> None:
        self.results[result.status.name.lower()] += 1
        tokens = result.usage.prompt_tokens + result.usage.generated_tokens
        if result.status is ResultStatus.COMPLETED and tokens >= LONG_CONVERSATION_TOKENS:
            self._long_turn_ended_at = time.monotonic()

    def _release(self, assignment: AssignmentId) -> None:
        """Release the reservation, checkpoint its last chunks, and tell routers that capacity has come free."""
        admitted = self._admitted.pop(assignment)
        self._idle_since = time.monotonic()
        self._step_pages = None
        for token_range in self._engine.release(assignment):
            self._checkpointer.enqueue(token_range)
        self._standby.note_released(assignment)

        self._heartbeats.announce_capacity(admitted.tunnel_id)  # This only schedules early heartbeats.
        if assignment in self._cancelled_prefetches:
            self._send_after_heartbeat([self._cancelled_prefetches.pop(assignment)])

    def _close_sinks_of_lost_tunnel(self) -> None:
        """Close the sinks of a lost tunnel's assignments, which end without a result."""
        # Any other cancellation sends a result, which removes the sink. So only the lost tunnel's sinks match.
        lost = [key for key in self._sinks if self.machine.phase(key) in (Phase.FENCED, Phase.GONE)]
        for assignment in lost:
            sink = self._sinks.pop(assignment)
            self._batcher.end_stream(sink)
            sink.close()

    def _page_counts(self) -> Pages:
        """Return the page counts of the largest layer group, which stands for the whole KV cache."""
        return self._engine.stats().largest_group


def _send_last(sink: ResponseSink, response: OfferReply | Result) -> None:
    sink.send(response)
    sink.close()


def _expected_cached_tokens(offer: Offer) -> int:
    """Return the prefix length that the router assumed to be on this worker's device.

    `offer.candidate` is the router's prediction for this worker, and `offer.chain` has the stored chunks to restore.
    `max_cached_tokens` excludes the tokens that must be computed in any case, such as the last one.
    """
    if offer.candidate.tier in (Tier.GPU, Tier.INFLIGHT):
        return min(offer.candidate.cached_tokens, offer.request.max_cached_tokens)
    if offer.chain:  # The chunks to restore are useless without everything before them.
        return min(offer.chain[0].chunk.start, offer.request.max_cached_tokens)
    return 0
