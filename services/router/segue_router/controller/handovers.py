"""Move a stream off a worker that is leaving, while that worker goes on streaming. This module does no I/O.

A worker is *leaving* while it drains or is unresponsive. Each of its streams then gets a *handover*:

    leaving worker   tokens ...........................................| cancelled
    successor        | prefetch: restore or prefill all  | prefetch |    | tokens ......
                                                                       ^ switch

A *prefetch* is a request of the router's own, for one token after the stream's tokens so far. It is planned, queued and
offered like any other request, so it works on every engine, and its token is discarded. Further prefetches on the same
*successor* add the tokens that were generated meanwhile. Llumnix catches up in such rounds too (Sun et al., 2024).

Once the successor has caught up, the plan for the next prefetch is used for the stream itself, provided that the
successor could start it at once. The draining worker is that plan's last candidate, in case the room has just gone.

If something else happens first:

    the prefetch is declined or fails   The stream runs on, and its handover begins again a little later.
    the prefetch finds no room          It waits in the fair queue for a while, and then makes way for the next stream.
    the worker responds again          The prefetch is cancelled.
    the request is cancelled or fails  The prefetch is cancelled.
    the answer is complete             A long conversation's accepted prefetch finishes, for the next turn.
    the stream is interrupted          The prefetch is cancelled, and the stream resumes with what has been loaded.

This module chooses the streams and judges their progress. `RouterMachine` runs the prefetches and makes the switch.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

from segue.protocol.messages import (
    Candidate,
    GenerationRequest,
    Process,
    RankedCandidate,
    Sampling,
    Tier,
)
from segue_router.controller.state import Handover, Phase, RequestState
from segue_router.routing.fleet import LeavingWorkers
from segue_router.routing.plan import Plan

MAX_HANDOVERS_PER_WORKER = 4
"""Handovers that one router runs at a time for one leaving worker, and in all for each worker that stays.

A router that has lost its own network sees no worker stay, and so starts none. Each successor also limits its prefetches.
"""
RETRY_MS = 1_000.0
"""The time after the end of a handover before it is tried again."""
MAX_WAIT_MS = 2_000.0
"""A prefetch that has found no room for this long makes way for another stream's, which may need less."""
CAUGHT_UP_TOKENS = 8
"""A successor has caught up if the stream advanced by at most this many tokens during the last prefetch."""
CATCH_UP_ROUNDS = 3
"""After this many prefetches a successor counts as caught up anyway, because more would bring it no closer."""
MAX_ROUNDS = 8
"""After this many prefetches a handover fails, so that a busy successor does not hold up the other streams' handovers."""
MAX_LOST_SUCCESSORS = 2
"""A stream stays where it is after this many of its prefetches broke off, because they may be crashing their workers."""

_MAX_QUEUE_STEPS = 2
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
        leaving: The worker processes that are leaving.
    """

    def __init__(self) -> None:
        self.leaving = LeavingWorkers()
        self._running: dict[Handover, None] = {}  # An ordered set.
        self._backoff_until_ms: dict[Process, float] = {}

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

    def blocked(self, now_ms: float) -> list[Handover]:
        """Return the handovers whose prefetches have waited too long in the router's queue."""
        return [
            handover
            for handover in self._running
            if handover.prefetch.phase is Phase.WAITING and now_ms >= handover.prefetch.submitted_ms + MAX_WAIT_MS
        ]

    def begin_next(self, process: Process, streams: Iterable[RequestState], now_ms: float) -> Handover | None:
        """Begin the handover of one of a leaving worker's `streams`, or return None if none may begin now.

        Background work goes last. Tenants take turns, and so do streams whose handovers keep failing. Otherwise the
        shortest stream goes first, which moves the most streams before the drain's deadline.
        """
        if len(self._running) >= MAX_HANDOVERS_PER_WORKER * self.leaving.staying_workers:
            return None
        running = [handover for handover in self._running if handover.source.process == process]
        if len(running) >= MAX_HANDOVERS_PER_WORKER or now_ms < self._backoff_until_ms.get(process, 0.0):
            return None
        running_by_tenant = Counter(handover.stream.request.tenant for handover in running)

        def order(stream: RequestState) -> tuple[bool, int, float, int]:
            request = stream.request
            return request.is_background, running_by_tenant[request.tenant], stream.next_handover_ms, stream.length

        stream = min(
            (stream for stream in streams if self._may_begin(stream, process, now_ms)), key=order, default=None
        )
        if stream is None:
            return None
        assert stream.active is not None
        stream.handover = Handover(stream, source=stream.active)
        self._running[stream.handover] = None
        return stream.handover

    def end(self, handover: Handover, now_ms: float, *, failed: bool = False) -> None:
        """Forget a handover. If it has `failed`, the next one from its worker would probably fail too, and so waits."""
        del self._running[handover]
        handover.stream.handover = None
        # After a failure the stream only goes to the back, because the backoff below delays it as long as necessary.
        handover.stream.next_handover_ms = now_ms if failed else now_ms + RETRY_MS
        if failed and handover.source.process in self.leaving:
            self._backoff_until_ms[handover.source.process] = now_ms + RETRY_MS

    def end_backoff(self, process: Process) -> None:
        """Let a leaving worker's next handover begin at once, because a switch has just made room for a prefetch."""
        self._backoff_until_ms.pop(process, None)

    def switch_candidates(self, handover: Handover, plan: Plan) -> tuple[RankedCandidate, ...]:
        """Return the candidates with which the stream should switch now, or none if another prefetch is needed."""
        options = [option for option in plan.ranked if option.candidate.process == handover.successor]
        if not options or not handover.is_caught_up or handover.successor in self.leaving:
            return ()
        if handover.prefetch.plans > 1:  # It has waited for room, so the successor may have evicted what it had loaded.
            return ()
        # A prefetch's plan ranks by the cost to other requests, but now a client is waiting.
        best = min(options, key=lambda option: option.candidate.ttft_ms)
        source = handover.source.candidate
        if source.process in self.leaving.unresponsive:
            return (best,)  # The stream is stalled already, so no queue is too long.
        if best.candidate.queue_ms > max(_MAX_QUEUE_MS, _MAX_QUEUE_STEPS * best.candidate.first_token_ms):
            return ()
        fallback = Candidate(source.worker, source.epoch, source.fingerprint, Tier.NONE)
        return best, RankedCandidate(fallback)

    def _may_begin(self, stream: RequestState, process: Process, now_ms: float) -> bool:
        # Before its first token, a request is better off finishing its prefill than starting a second one.
        if stream.phase is not Phase.STREAMING or stream.handover is not None:
            return False
        if stream.lost_successors >= MAX_LOST_SUCCESSORS:
            return False
        # A prompt that freezes workers would otherwise leave each of them before the loss is counted against it.
        if stream.left_unresponsive_worker and process in self.leaving.unresponsive:
            return False
        return stream.finished_early() is None and now_ms >= stream.next_handover_ms


def prefetch_request(handover: Handover, request_id: str, now_ms: float) -> GenerationRequest:
    """Build the next prefetch. KV cache does not depend on sampling, so the prefetch needs no grammar or seed."""
    request = handover.stream.attempt_request(now_ms)
    return replace(
        request,
        request_id=request_id,
        output_start=len(request.tokens),
        max_new_tokens=1,
        sampling=Sampling(),
        stop_token_ids=(),
        deadline_ms=handover.stream.request.deadline_ms,
        preferred_worker=handover.successor[0] if handover.successor else "",
        interrupted=True,
        prefetch=True,
    )


def record_round(handover: Handover, prefetch: RequestState) -> None:
    """Record that a prefetch has completed."""
    assert prefetch.last is not None
    handover.successor = prefetch.last.process
    handover.rounds += 1
    tokens_behind = handover.stream.length - len(prefetch.request.tokens)
    handover.is_caught_up = tokens_behind <= CAUGHT_UP_TOKENS or handover.rounds >= CATCH_UP_ROUNDS
