"""Move a stream off a worker that is leaving, while that worker goes on streaming.

In a handover, the router first brings the stream's KV cache onto the successor. It does so with a prefetch: a request
of the router's own, for one token after the stream's tokens so far. A prefetch is planned, queued and offered like any
other request, so it works on every engine. Its token is discarded. For a stream of 1,000 tokens:

    leaving worker             router                        successor
        |--- tokens ------------>|--- prefetch of 1,000 tokens -->|  restores or prefills 1,000 tokens
        |--- 40 more tokens ---->|<------------------ completed --|  is 40 tokens behind
        |                        |--- prefetch of 1,040 tokens -->|  prefills 40 tokens
        |--- 3 more tokens ----->|<------------------ completed --|  is 3 tokens behind, and so has caught up
        |<-------------- cancel -|--- the stream, 1,043 tokens -->|  prefills 3 tokens
                                 |<--------------------- tokens --|

Llumnix catches up in such steps too (Sun et al., 2024). The last step is the switch. Every completed prefetch is
followed by the plan for another. If the successor has caught up, and that plan shows that it could start at once, the
router drops the new prefetch and uses its plan for the stream itself. Should the successor decline after all, the
stream is offered to the draining worker again.

If something else happens before the switch:

    The prefetch finds no capacity.      It waits in the fair queue, and is cancelled after `MAX_WAIT_MS`.
    It is declined for lack of pages.    It waits likewise.
    It is otherwise declined, or fails.  The stream runs on, and its handover begins again a little later.
    The worker responds again.           The prefetch is cancelled.
    The request is cancelled or fails.   The prefetch is cancelled.
    The answer is complete.              A long conversation's accepted prefetch finishes, for the next turn.
    The stream is interrupted.           The prefetch is cancelled, and the stream resumes with the KV cache it loaded.

This module chooses the streams and judges their progress. `RouterMachine` runs the prefetches and makes the switch.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

from segue.protocol.common import (
    LONG_CONVERSATION_TOKENS,
    Candidate,
    GenerationRequest,
    RankedCandidate,
    Sampling,
    Tier,
    WorkerProcess,
)
from segue_router.controller.state import Handover, Phase, RequestState
from segue_router.routing.fleet import LeavingWorkers
from segue_router.routing.plan import Plan

MAX_HANDOVERS_PER_WORKER = 4
"""Limits a router's concurrent handovers in two ways:

- At most this many move streams off the same worker.
- Their total is at most this many times the number of staying workers, which are those that take requests. A router
  that has lost its own network sees no staying worker, and so starts no handover.
"""
RETRY_MS = 1_000.0
"""The time after the end of a handover before it is tried again."""
MAX_WAIT_MS = 2_000.0
"""A prefetch that is queued at this age is cancelled, in favor of another stream's that may need less capacity."""
CAUGHT_UP_TOKENS = 8
"""A successor has caught up if the stream advanced by at most this many tokens during the last prefetch."""
CATCH_UP_PREFETCHES = 3
"""After this many prefetches a successor counts as caught up anyway, because more would bring it no closer."""
MAX_PREFETCHES = 8
"""`RouterMachine` fails a handover after this many prefetches, so that a busy successor does not delay others."""
MAX_BROKEN_PREFETCHES = 2
"""A stream stays where it is after this many of its prefetches failed on a worker or lost it, perhaps by a crash."""

# A successor can start a stream "at once" if its predicted queue time is within either of these limits.
_MAX_QUEUE_STEPS = 2  # In decode steps. The candidate's `first_token_ms` is the estimate for one step.
_MAX_QUEUE_MS = 100.0

_PREFETCH_SUFFIX = ".prefetch-"


def prefetch_id(request_id: str, number: int) -> str:
    """Return the request id of a stream's prefetch, as it appears in logs and decision records."""
    return f"{request_id}{_PREFETCH_SUFFIX}{number}"


def stream_id(request_id: str) -> str:
    """Return the id of the stream to which a prefetch belongs, or an empty string for any other request id."""
    return request_id.rpartition(_PREFETCH_SUFFIX)[0]


class Handovers:
    """The handovers of one router. Times are milliseconds on the router's clock.

    Attributes:
        leaving: The latest report of the draining, slow and unresponsive worker processes. `in` tests for any kind.
    """

    def __init__(self) -> None:
        self.leaving = LeavingWorkers()
        self._running: dict[Handover, None] = {}  # An ordered set.
        self._backoff_until_ms: dict[
            WorkerProcess, float
        ] = {}  # By leaving worker, after one of its handovers has failed.

    def __len__(self) -> int:
        return len(self._running)

    def __contains__(self, handover: Handover) -> bool:
        return handover in self._running

    def set_leaving(self, leaving: LeavingWorkers) -> list[Handover]:
        """Record which workers are leaving, and return the handovers whose streams can now stay where they are."""
        recovered = set(self.leaving.unresponsive).difference(leaving.processes)
        self.leaving = leaving
        self._backoff_until_ms = {
            process: until_ms for process, until_ms in self._backoff_until_ms.items() if process in leaving
        }
        return [
            handover for handover in self._running if handover.source.process in recovered and handover.is_streaming
        ]

    def queued_too_long(self, now_ms: float) -> list[Handover]:
        """Return the handovers whose prefetches have waited for `MAX_WAIT_MS` in the router's queue."""
        return [
            handover
            for handover in self._running
            if handover.prefetch.phase is Phase.WAITING and now_ms >= handover.prefetch.submitted_ms + MAX_WAIT_MS
        ]

    def begin_next(self, process: WorkerProcess, streams: Iterable[RequestState], now_ms: float) -> Handover | None:
        """Begin the handover of one of a leaving worker's `streams`, or return None if none may begin now."""
        if len(self._running) >= MAX_HANDOVERS_PER_WORKER * self.leaving.staying_workers:
            return None
        running = [handover for handover in self._running if handover.source.process == process]
        if len(running) >= MAX_HANDOVERS_PER_WORKER or now_ms < self._backoff_until_ms.get(process, 0.0):
            return None

        running_by_tenant = Counter(handover.stream.request.tenant for handover in running)

        def order(stream: RequestState) -> tuple[bool, int, float, int]:
            # The lowest goes first, and each criterion only breaks the ties of those before it.
            return (
                stream.request.is_background,  # Background work goes last.
                running_by_tenant[stream.request.tenant],  # Tenants go round robin.
                stream.moves.retry_at_ms,  # This is 0 if no handover of the stream was tried yet.
                stream.length,  # Shortest first moves the most streams before the drain's deadline.
            )

        eligible = (stream for stream in streams if self._may_begin(stream, process, now_ms))
        stream = min(eligible, key=order, default=None)
        if stream is None:
            return None

        assert stream.attempts.active is not None
        stream.handover = Handover(stream, source=stream.attempts.active, cause=self.leaving.cause(process))
        self._running[stream.handover] = None
        return stream.handover

    def end(self, handover: Handover, now_ms: float) -> None:
        """Forget a handover that has switched, was cancelled or is unnecessary. Its stream waits for `RETRY_MS`."""
        self._forget(handover)
        handover.stream.moves.retry_at_ms = now_ms + RETRY_MS

    def fail(self, handover: Handover, now_ms: float) -> None:
        """Forget a handover that could prepare no successor. All streams of its worker wait for `RETRY_MS`."""
        self._forget(handover)

        # Any other stream of this worker would probably fail too. The stream needs no delay of its own, but
        # `begin_next` sorts by `retry_at_ms`, and so tries the other streams first.
        handover.stream.moves.retry_at_ms = now_ms
        if handover.source.process in self.leaving:
            self._backoff_until_ms[handover.source.process] = now_ms + RETRY_MS

    def record_switch(self, handover: Handover, successor: str) -> None:
        """Record that a stream is switching to the worker `successor`."""
        # The successor can now take another prefetch, so the leaving worker's next handover need not wait.
        self._backoff_until_ms.pop(handover.source.process, None)

        moves = handover.stream.moves
        # The stream's `attempt_request` names this as the preferred worker, until a new attempt delivers tokens.
        moves.prepared_worker = successor
        # `RouterMachine` then calibrates no predictions with this stream, whose prefix the successor had not reported.
        moves.has_switched = True
        if handover.source.process in self.leaving.unresponsive:
            moves.left_unresponsive_worker = True  # `_may_begin` allows this only once.

    def switch_candidates(self, handover: Handover, plan: Plan) -> tuple[RankedCandidate, ...]:
        """Return the candidates with which a stream can switch now, given the plan of its next prefetch.

        They are the successor, and then the present worker as a fallback unless that is unresponsive. There are none
        if the successor is not ready, in which case the prefetch should run.
        """
        on_successor = [option for option in plan.ranked if option.candidate.process == handover.successor]
        if not on_successor or not handover.is_caught_up or handover.successor in self.leaving:
            return ()
        if handover.prefetch.plans_requested > 1:
            return ()  # The prefetch was planned again after a wait, in which the successor may have evicted the cache.

        # The successor may have several candidates, one for each source of the prefix. A prefetch's plan ranks them by
        # their cost to other requests, but now a client is waiting, so take the fastest.
        best = min(on_successor, key=lambda option: option.candidate.ttft_ms)
        source = handover.source.candidate
        if source.process in self.leaving.unresponsive:
            return (best,)  # The stream is stalled already, so no queue is too long.

        max_queue_ms = max(_MAX_QUEUE_MS, _MAX_QUEUE_STEPS * best.candidate.first_token_ms)
        if best.candidate.queue_ms > max_queue_ms:
            return ()
        draining_fallback = Candidate(source.worker, source.epoch, source.fingerprint, tier=Tier.NONE)
        return best, RankedCandidate(draining_fallback)

    def _forget(self, handover: Handover) -> None:
        del self._running[handover]
        handover.stream.handover = None

    def _may_begin(self, stream: RequestState, process: WorkerProcess, now_ms: float) -> bool:
        """Return whether a request on the leaving worker `process` may begin a handover now."""
        is_prefetch = stream.prefetch_for is not None
        if stream.handover is not None or is_prefetch:
            return False
        # Before its first token, a request is better off finishing its prefill than starting a second one.
        if stream.phase is not Phase.STREAMING:
            return False
        if stream.moves.broken_prefetches >= MAX_BROKEN_PREFETCHES:
            return False
        # A stream may leave only one unresponsive worker. A prompt that freezes workers would otherwise move from one
        # to the next, each time before the worker counts as lost, and so would never be quarantined.
        if stream.moves.left_unresponsive_worker and process in self.leaving.unresponsive:
            return False
        is_unfinished = stream.finish_reason() is None
        return is_unfinished and now_ms >= stream.moves.retry_at_ms


def prefetch_request(handover: Handover, request_id: str, now_ms: float) -> GenerationRequest:
    """Build the next prefetch. KV cache does not depend on sampling, so the prefetch needs no grammar or seed."""
    request = handover.stream.attempt_request(now_ms)
    return replace(
        request,
        request_id=request_id,
        output_start=len(request.tokens),  # The stream's output so far is part of the prefetch's prompt.
        max_new_tokens=1,
        sampling=Sampling(),
        stop_token_ids=(),
        deadline_ms=handover.stream.request.deadline_ms,
        preferred_worker=_successor_worker(handover),
        interrupted=True,  # The prefetch is queued like an interrupted stream.
        prefetch=True,
    )


def record_completed_prefetch(handover: Handover) -> None:
    """Record that the handover's current prefetch has completed, and judge whether the successor has caught up."""
    prefetch = handover.prefetch
    assert prefetch.attempts.last is not None
    handover.successor = prefetch.attempts.last.process
    handover.completed_prefetches += 1

    tokens_behind = handover.stream.length - len(prefetch.request.tokens)
    handover.is_caught_up = tokens_behind <= CAUGHT_UP_TOKENS or handover.completed_prefetches >= CATCH_UP_PREFETCHES


def prefetch_target(handover: Handover) -> str:
    """Return the worker onto which a handover has loaded KV cache or is loading it, or an empty string."""
    prefetch = handover.prefetch
    if prefetch.phase in (Phase.ACCEPTED, Phase.STREAMING):
        assert prefetch.attempts.active is not None
        return prefetch.attempts.active.candidate.worker
    return _successor_worker(handover)


def prepares_next_turn(handover: Handover) -> bool:
    """Return whether a prefetch is worth finishing for the conversation's next turn, once the answer is complete."""
    return handover.prefetch.phase is Phase.ACCEPTED and handover.stream.length >= LONG_CONVERSATION_TOKENS


def _successor_worker(handover: Handover) -> str:
    if handover.successor is None:
        return ""
    worker, _epoch = handover.successor
    return worker
