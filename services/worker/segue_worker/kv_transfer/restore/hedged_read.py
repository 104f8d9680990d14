"""Reads one KV cache object from the first of several sources that delivers it intact.

Sources are tried best first. If one fails, lacks the object or returns corrupt bytes, the next starts at once. If one
is only unusually slow, the read is *hedged*: the next source starts as well, the first result wins, and the other read
is cancelled.

A source that failed or lost to a hedge is skipped for a cooldown period, so an outage delays one request and not all.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

from segue.chunks.errors import (
    AbortedError,
    BusyPeerError,
    SizeMismatchError,
    StaleEpochError,
    TierClosedError,
    TierError,
)
from segue.chunks.hedging import HedgeDelay
from segue.chunks.tiers.base import Source, TierKind, Transfer
from segue.chunks.tiers.peer import Peer
from segue.chunks.verification import VerifiedObject, open_verified
from segue.continuation.errors import ObjectError
from segue.continuation.keys import ObjectKey
from segue_worker.kv_transfer.base import RestoreEnd
from segue_worker.kv_transfer.metrics import RestoreCounts
from segue_worker.kv_transfer.settings import RestoreSettings
from segue_worker.kv_transfer.tiers.tier_set import ObjectRequest, ReadCandidate, is_remote

# How often an overdue hedge checks whether the limit on hedges lets it start.
_HEDGE_POLL_S = 0.02
# How long past the deadline a tier may take to report its own timeout.
_TIMEOUT_GRACE_S = 0.2
# The timeout applies to each of these many bytes of a larger object.
_TIMEOUT_BYTES = 32 << 20
# These errors return quickly and do not mean that the source is unhealthy.
_NO_COOLDOWN_ERRORS = (AbortedError, BusyPeerError, StaleEpochError, TierClosedError)


@dataclass(frozen=True, slots=True)
class FetchedObject:
    """A verified object in host memory, and the kind of tier it came from."""

    verified: VerifiedObject
    key: ObjectKey
    kind: TierKind


@dataclass(frozen=True, slots=True)
class FetchFailure:
    """Why an object could not be fetched."""

    reason: RestoreEnd
    detail: str = ""


FetchResult = FetchedObject | FetchFailure


class ReadPool:
    """The threads, cooldowns and hedge limit that all reads of a worker share. Use it on the event loop only."""

    def __init__(self, settings: RestoreSettings, counts: RestoreCounts) -> None:
        self.settings = settings
        self.counts = counts
        self.hedge_delays = {kind: HedgeDelay(settings.min_hedge_delay_ms) for kind in TierKind}
        self._hedge_slots_in_use = 0
        self._cooldown_until: dict[str, float] = {}
        # Stalled remote reads can occupy all their threads, so local reads and hedges each have their own.
        self._local_executor = ThreadPoolExecutor(settings.read_threads, thread_name_prefix="read-local")
        self._remote_executor = ThreadPoolExecutor(settings.read_threads, thread_name_prefix="read-remote")
        self._hedge_executor = ThreadPoolExecutor(max(1, settings.max_hedges), thread_name_prefix="read-hedge")
        self._running: set[asyncio.Future[VerifiedObject]] = set()

    def submit(
        self, candidate: ReadCandidate, timeout_s: float, transfer: Transfer, *, is_hedge: bool
    ) -> asyncio.Future[VerifiedObject]:
        """Read and verify an object on a thread. Setting `transfer` cancels the read."""
        executor = self._local_executor
        if is_remote(candidate.source.kind):
            executor = self._hedge_executor if is_hedge else self._remote_executor
        read = partial(open_verified, candidate.source, candidate.expected, timeout_s=timeout_s, abort=transfer)
        future = asyncio.get_running_loop().run_in_executor(executor, read)
        self._running.add(future)
        future.add_done_callback(self._running.discard)
        return future

    def can_hedge(self) -> bool:
        return self._hedge_slots_in_use < self.settings.max_hedges

    def take_hedge_slots(self, count: int) -> None:
        """Count more reads against the hedge limit, or fewer if `count` is negative."""
        self._hedge_slots_in_use += count
        self.counts.hedging = self._hedge_slots_in_use

    def in_cooldown(self, source: Source) -> bool:
        return time.monotonic() < self._cooldown_until.get(_source_name(source), 0.0)

    def start_cooldown(self, source: Source) -> None:
        self._cooldown_until[_source_name(source)] = time.monotonic() + self.settings.cooldown_s

    def end_cooldown(self, source: Source) -> None:
        self._cooldown_until.pop(_source_name(source), None)

    async def aclose(self) -> None:
        """Wait for all reads, including cancelled ones, and stop the threads."""
        while self._running:
            await asyncio.wait(self._running)
        for executor in (self._local_executor, self._remote_executor, self._hedge_executor):
            await asyncio.to_thread(executor.shutdown)


@dataclass(frozen=True, slots=True)
class _Attempt:
    """A read from one source."""

    candidate: ReadCandidate
    transfer: Transfer
    started: float
    predicted_ms: float
    is_hedge: bool


class HedgedRead:
    """The read of one object from `candidates`, which are ordered best first. Its timeout starts on creation."""

    def __init__(self, pool: ReadPool, request: ObjectRequest, candidates: Iterable[ReadCandidate]) -> None:
        self._pool = pool
        self._counts = pool.counts
        self._request = request
        self._untried = deque(candidates)
        self._deadline = time.monotonic() + pool.settings.fetch_timeout_s * max(1.0, request.size / _TIMEOUT_BYTES)
        self._attempts: dict[asyncio.Future[VerifiedObject], _Attempt] = {}
        self._hedge_slots = 0
        self._cancelled = False
        self._failures: list[FetchFailure] = []

    def cancel(self) -> None:
        """Abort all attempts, which makes `run` return a failure. Idempotent."""
        self._cancelled = True
        for attempt in self._attempts.values():
            attempt.transfer.set()

    async def run(self) -> FetchResult:
        """Return the object, which the caller must release. Storage failures are returned, never raised."""
        try:
            while not self._cancelled and (self._attempts or self._start_next()):
                fetched = await self._wait_or_hedge()
                if fetched is not None:
                    return fetched
                if time.monotonic() >= self._deadline + _TIMEOUT_GRACE_S:
                    self._failures.append(FetchFailure(RestoreEnd.UNAVAILABLE, "timed out"))
                    break
            return self._summarize_failures()
        finally:
            self._abandon_attempts()

    def _start_next(self) -> bool:
        """Start reading from the next source that is not in cooldown, and return whether there was one."""
        while self._untried:
            candidate = self._untried.popleft()
            source = candidate.source
            if self._pool.in_cooldown(source):
                self._record_failure(RestoreEnd.UNAVAILABLE, source, "skipped after a recent failure")
                continue
            now = time.monotonic()
            predicted_ms = source.meter.estimate().predict_ms(self._request.size)
            attempt = _Attempt(candidate, Transfer(), now, predicted_ms, is_hedge=bool(self._attempts))
            timeout_s = max(0.001, self._deadline - now)
            future = self._pool.submit(candidate, timeout_s, attempt.transfer, is_hedge=attempt.is_hedge)
            self._attempts[future] = attempt
            self._counts.hedged += attempt.is_hedge
            self._hold_hedge_slots(len(self._attempts) - 1)
            return True
        return False

    async def _wait_or_hedge(self) -> FetchedObject | None:
        """Start a hedge if one is due, or else wait for an attempt to end. Return the object once it has arrived."""
        now = time.monotonic()
        wait_s = self._deadline + _TIMEOUT_GRACE_S - now
        if self._untried:
            newest = next(reversed(self._attempts.values()))
            delay_ms = self._pool.hedge_delays[newest.candidate.source.kind].delay_ms(newest.predicted_ms)
            until_hedge_s = newest.started + delay_ms / 1e3 - now
            if until_hedge_s <= 0 and self._pool.can_hedge():
                self._start_next()
                return None
            wait_s = min(wait_s, until_hedge_s if until_hedge_s > 0 else _HEDGE_POLL_S)

        done, _ = await asyncio.wait(self._attempts, timeout=max(0.0, wait_s), return_when=asyncio.FIRST_COMPLETED)
        fetched: FetchedObject | None = None
        for future in done:
            attempt = self._attempts.pop(future)
            verified = self._take_result(future, attempt)
            if verified is None:
                continue
            if fetched is None and not self._cancelled:
                fetched = FetchedObject(verified, attempt.candidate.expected.key, attempt.candidate.source.kind)
                self._cool_down_overtaken(attempt)
            else:
                verified.release()
        self._hold_hedge_slots(max(0, len(self._attempts) - 1))
        return fetched

    def _take_result(self, future: asyncio.Future[VerifiedObject], attempt: _Attempt) -> VerifiedObject | None:
        """Update the source's health from a finished attempt, and return its object if it succeeded."""
        source = attempt.candidate.source
        try:
            verified = future.result()
        except (ObjectError, SizeMismatchError) as error:
            self._counts.corrupt += 1
            self._record_failure(RestoreEnd.CORRUPT, source, str(error))
            return None
        except TierError as error:
            self._record_failure(RestoreEnd.GONE if error.absent else RestoreEnd.UNAVAILABLE, source, str(error))
            if not error.absent and not isinstance(error, _NO_COOLDOWN_ERRORS):
                self._pool.start_cooldown(source)
            return None
        self._pool.end_cooldown(source)
        if verified.hashed:  # Repeated reads skip hashing, and would make the hedge delay too short.
            elapsed_ms = (time.monotonic() - attempt.started) * 1e3
            self._pool.hedge_delays[source.kind].observe(attempt.predicted_ms, elapsed_ms)
        return verified

    def _cool_down_overtaken(self, winner: _Attempt) -> None:
        for attempt in self._attempts.values():
            if attempt.started < winner.started:
                self._pool.start_cooldown(attempt.candidate.source)

    def _record_failure(self, reason: RestoreEnd, source: Source, detail: str) -> None:
        self._failures.append(FetchFailure(reason, f"{_source_name(source)}: {detail}"))

    def _summarize_failures(self) -> FetchFailure:
        """Combine the failures of all sources under the most serious reason."""
        severity = (RestoreEnd.GONE, RestoreEnd.UNAVAILABLE, RestoreEnd.CORRUPT)
        reason = max((failure.reason for failure in self._failures), key=severity.index, default=RestoreEnd.GONE)
        detail = "; ".join(failure.detail for failure in self._failures)
        detail = detail or ("cancelled" if self._cancelled else "no source has it")
        metadata = self._request.metadata
        return FetchFailure(reason, f"group {metadata.group} of chunk {metadata.hash}: {detail}")

    def _abandon_attempts(self) -> None:
        """Cancel the remaining attempts without waiting. Each counts against the hedge limit until its thread ends."""
        self.cancel()
        self._hold_hedge_slots(len(self._attempts))
        for future in self._attempts:
            future.add_done_callback(self._on_abandoned_attempt_done)

    def _on_abandoned_attempt_done(self, future: asyncio.Future[VerifiedObject]) -> None:
        del self._attempts[future]
        if not future.cancelled() and future.exception() is None:
            future.result().release()
        self._hold_hedge_slots(len(self._attempts))

    def _hold_hedge_slots(self, count: int) -> None:
        """Set this read's share of the worker-wide hedge limit."""
        self._pool.take_hedge_slots(count - self._hedge_slots)
        self._hedge_slots = count


def _source_name(source: Source) -> str:
    return f"peer {source.address}" if isinstance(source, Peer) else source.kind.value
