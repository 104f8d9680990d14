"""Reads one KV cache object into RAM from the first of several sources that delivers it intact.

Restores and uploads run a `HedgedRead` on the event loop for each object that is not in RAM. The reads themselves run
on the threads of `SharedReads`. Sources are tried best first. If one fails, lacks the object or returns corrupt bytes,
the next starts at once. If one is only unusually slow, the read is hedged: the next source starts as well, the first
result wins, and the other read is cancelled.

    peer  ├──────────────────────────────╳ cancelled, and avoided for a cooldown
    S3    ·· hedge delay ··├─────────────┤ delivers the object

**Order.** Peers and S3 are separate links. Once reads are running on the better link, each further read goes to the
link that is predicted to finish it first. A long restore thus gets the sum of their bandwidths.

**Cooldown.** A source that has failed or lost to a hedge is avoided for a few seconds, so an outage delays one request
and not all. A remote source is then skipped. The SSD is only tried last, because it often has the only copy, and can
lose a hedge just by being busy.

**Time limit.** Each read has its own, which starts when a thread begins the read and grows with the object's size. A
read that is waiting for a thread times out only if the reads ahead of it have overrun their limits.

**Hedge limit.** The worker has `max_hedges` slots, and a hedge starts only if one is free. An object with n running
reads holds n - 1 slots. A cancelled remote read holds one more until its thread ends, since it still loads the network.

A successful read gives a `BorrowedObject`, which stays in RAM until its holder releases it. `SharedReads` also lets a
purge wait for a tenant's running reads.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from collections.abc import Container, Iterable
from dataclasses import dataclass, field
from functools import partial

from segue.continuation.errors import ObjectError
from segue_worker.daemon_executor import DaemonExecutor
from segue_worker.kv_transfer.base import RestoreEnd
from segue_worker.kv_transfer.metrics import RestoreCounts
from segue_worker.kv_transfer.settings import RestoreSettings
from segue_worker.kv_transfer.tiers.base import Arrived, Source, TierKind, Transfer
from segue_worker.kv_transfer.tiers.errors import (
    AbortedError,
    BusyPeerError,
    SizeMismatchError,
    StaleEpochError,
    TierClosedError,
    TierError,
    TierFullError,
)
from segue_worker.kv_transfer.tiers.hedging import HedgeDelay
from segue_worker.kv_transfer.tiers.local.ram import BorrowedObject, RamTier
from segue_worker.kv_transfer.tiers.peer.client import Peer
from segue_worker.kv_transfer.tiers.tier_set import ObjectRequest, ReadCandidate, is_remote
from segue_worker.kv_transfer.tiers.verification import read_into_ram

# How often a hedge that is due checks whether the limit on hedges lets it start.
_HEDGE_POLL_S = 0.02
# How long past the deadline a tier may take to report its own timeout.
_TIMEOUT_GRACE_S = 0.2
_CLOSE_TIMEOUT_S = 1.0
# These errors return quickly and do not mean that the source is unhealthy.
_NO_COOLDOWN_ERRORS = (AbortedError, BusyPeerError, StaleEpochError, TierClosedError, TierFullError)


@dataclass(frozen=True, slots=True)
class FetchedObject:
    """An object in RAM, and the kind of tier it came from."""

    cached: BorrowedObject
    kind: TierKind


@dataclass(frozen=True, slots=True)
class FetchFailure:
    """Why an object could not be fetched: it is GONE or CORRUPT, its sources are UNAVAILABLE, or it was STOPPED."""

    reason: RestoreEnd
    detail: str = ""


FetchResult = FetchedObject | FetchFailure


class _Readers:
    """The threads that read from one kind of tier.

    Attributes:
        last_start: When a thread last began a read, in seconds on the monotonic clock.
        last_deadline: The latest deadline of the reads that have begun.
    """

    def __init__(self, threads: int, name: str) -> None:
        self.executor = DaemonExecutor(threads, f"read-{name}")
        self.last_start = 0.0
        self.last_deadline = 0.0


@dataclass(eq=False, slots=True)
class _SourceRead:
    """A read of the object from one source. Times are in seconds on the monotonic clock.

    Attributes:
        candidate: The source, and the copy to ask it for.
        readers: The threads on which the read runs.
        timeout_s: The time limit, which counts from `started`.
        predicted_ms: The read's predicted duration.
        queued: When the read was submitted to the threads.
        started: When a thread began it, or 0 until then.
        transfer: Follows the read's progress. Its `set` cancels the read.
    """

    candidate: ReadCandidate
    readers: _Readers
    timeout_s: float
    predicted_ms: float
    queued: float
    started: float = 0.0
    transfer: Transfer = field(default_factory=Transfer)

    @property
    def waiting_since(self) -> float:
        """The time from which the time limit and the hedge delay count."""
        if self.started:
            return self.started
        # Waiting for a thread is no sign of trouble as long as the reads ahead keep starting.
        return max(self.queued, self.readers.last_start)

    @property
    def deadline(self) -> float:
        deadline = self.waiting_since + self.timeout_s
        if not self.started:  # The reads ahead may be of larger objects, and so have longer limits.
            deadline = max(deadline, self.readers.last_deadline)
        return deadline + _TIMEOUT_GRACE_S

    def run(self, ram: RamTier) -> BorrowedObject:
        """Read and verify the object. This runs on one of the `readers`."""
        if self.transfer.is_set():
            raise AbortedError("the read was cancelled before it began")
        self.started = time.monotonic()
        self.readers.last_start = self.started
        self.readers.last_deadline = max(self.readers.last_deadline, self.deadline)
        source, expected = self.candidate
        return read_into_ram(source, expected, ram, timeout_s=self.timeout_s, transfer=self.transfer)


class SharedReads:
    """The threads, cooldowns and hedge limit that all reads of a worker share. Use it on the event loop only."""

    def __init__(self, ram: RamTier, settings: RestoreSettings, counts: RestoreCounts) -> None:
        self.settings = settings
        self.counts = counts
        self.hedge_delays = {kind: HedgeDelay(settings.min_hedge_delay_ms) for kind in TierKind}
        self._ram = ram
        self._hedge_slots_in_use = 0
        self._cooldown_until: dict[str, float] = {}  # By `_source_name`.
        # A tier that stalls occupies all its threads, so each kind of tier has its own, and so do remote hedges.
        kinds = (TierKind.SSD, TierKind.PEER, TierKind.OBJECT)
        self._readers = {kind: _Readers(settings.read_threads, kind.value) for kind in kinds}
        self._hedge_readers = _Readers(max(1, settings.max_hedges), "hedge")
        self._running: dict[asyncio.Future[BorrowedObject], ReadCandidate] = {}
        self._running_bytes: Counter[TierKind] = Counter()

    def predict_ms(self, source: Source, size: int) -> float:
        """Predict the time of a new read, which shares its tier's bandwidth with the running ones."""
        return source.meter.estimate().predict_ms(self._running_bytes[source.kind] + size)

    def order(self, candidates: Iterable[ReadCandidate], size: int) -> list[ReadCandidate]:
        """Reorder the sources for an object of `size` bytes, which were ranked as if no other read were running."""
        ordered = list(candidates)

        # If the best remote link is in use, another may finish sooner. Only the remote sources swap places.
        # For example, [peer, SSD, S3] becomes [S3, SSD, peer] if the peers' link is busy enough.
        remote = [candidate for candidate in ordered if is_remote(candidate.source.kind)]
        if remote and self._running_bytes[remote[0].source.kind]:
            soonest = iter(sorted(remote, key=lambda candidate: self.predict_ms(candidate.source, size)))
            ordered = [next(soonest) if is_remote(candidate.source.kind) else candidate for candidate in ordered]

        # Sources in cooldown go last. The sort is stable, so the others keep their order.
        return sorted(ordered, key=lambda candidate: self.in_cooldown(candidate.source))

    def submit(
        self, candidate: ReadCandidate, size: int, *, is_hedge: bool
    ) -> tuple[asyncio.Future[BorrowedObject], _SourceRead]:
        """Read an object of `size` bytes into RAM on a thread."""
        source = candidate.source
        uses_hedge_threads = is_hedge and is_remote(source.kind)
        read = _SourceRead(
            candidate,
            readers=self._hedge_readers if uses_hedge_threads else self._readers[source.kind],
            timeout_s=self.settings.read_timeout_s + size / self.settings.min_read_bytes_per_s,
            predicted_ms=self.predict_ms(source, size),
            queued=time.monotonic(),
        )
        future = asyncio.get_running_loop().run_in_executor(read.readers.executor, read.run, self._ram)
        self._running[future] = candidate
        self._running_bytes[source.kind] += size
        future.add_done_callback(partial(self._on_read_done, size))
        return future, read

    def _on_read_done(self, size: int, future: asyncio.Future[BorrowedObject]) -> None:
        candidate = self._running.pop(future)
        self._running_bytes[candidate.source.kind] -= size

    def can_hedge(self) -> bool:
        return self._hedge_slots_in_use < self.settings.max_hedges

    def adjust_hedge_slots(self, change: int) -> None:
        """Take slots of the hedge limit, or return them if `change` is negative."""
        self._hedge_slots_in_use += change
        self.counts.hedging = self._hedge_slots_in_use

    def in_cooldown(self, source: Source) -> bool:
        return time.monotonic() < self._cooldown_until.get(_source_name(source), 0.0)

    def start_cooldown(self, source: Source) -> None:
        now = time.monotonic()
        # A peer that has left is never read again, so `end_cooldown` would not remove it.
        self._cooldown_until = {name: until for name, until in self._cooldown_until.items() if now < until}
        self._cooldown_until[_source_name(source)] = now + self.settings.cooldown_s

    def end_cooldown(self, source: Source) -> None:
        self._cooldown_until.pop(_source_name(source), None)

    async def wait_for_remote_reads(self, owners: Container[str]) -> None:
        """Wait for some tenants' running reads from peers and S3. Even a cancelled read can still fill RAM."""
        await self._wait_for_reads(owners, remote=True)

    async def wait_for_ssd_reads(self, owners: Container[str]) -> None:
        """Wait for some tenants' running reads from the SSD. Even a cancelled read can still fill RAM."""
        await self._wait_for_reads(owners, remote=False)

    async def _wait_for_reads(self, owners: Container[str], *, remote: bool) -> None:
        reads = [
            future
            for future, (source, expected) in self._running.items()
            if expected.metadata.owner in owners and is_remote(source.kind) == remote
        ]
        if reads:
            await asyncio.wait(reads)

    async def aclose(self) -> None:
        """Wait briefly for cancelled reads, and stop the threads. A read from a hung disk is left behind."""
        if self._running:
            await asyncio.wait(self._running, timeout=_CLOSE_TIMEOUT_S)
        for readers in (*self._readers.values(), self._hedge_readers):
            readers.executor.shutdown()


class HedgedRead:
    """The read of one object into RAM from `candidates`, which are ordered best first."""

    def __init__(self, shared_reads: SharedReads, request: ObjectRequest, candidates: Iterable[ReadCandidate]) -> None:
        self._shared_reads = shared_reads
        self._counts = shared_reads.counts
        self._request = request
        self._untried = deque(candidates)
        self._reads: dict[asyncio.Future[BorrowedObject], _SourceRead] = {}  # The running ones, oldest first.
        self._transfers: list[Transfer] = []  # Those of all reads, including the ones that have ended.
        self._hedge_slots = 0  # This object's share of the worker's limit on hedges.
        self._failures: list[FetchFailure] = []

    @property
    def progress(self) -> Arrived:
        """The progress of the read that has come furthest."""
        furthest = max((transfer.progress for transfer in self._transfers), default=Arrived())
        return Arrived(min(furthest.size, self._request.size), furthest.at)

    async def run(self) -> FetchResult:
        """Return the object, which the caller must release. Storage failures are returned, never raised.

        Cancelling the call aborts the reads, without waiting for their threads.
        """
        self._untried = deque(self._shared_reads.order(self._untried, self._request.size))
        try:
            while self._reads or self._start_next():  # Without a running read, start the next source, if any.
                fetched = await self._wait_or_hedge()
                if fetched is not None:
                    return fetched
                self._abandon_overdue()
                self._hold_hedge_slots(max(0, len(self._reads) - 1))
            return self._summarize_failures()
        finally:
            for future in list(self._reads):
                self._abandon(future)
            self._hold_hedge_slots(0)

    def _start_next(self) -> bool:
        """Start reading from the next source that is not skipped, and return whether there was one."""
        while self._untried:
            candidate = self._untried.popleft()
            if is_remote(candidate.source.kind) and self._shared_reads.in_cooldown(candidate.source):
                self._record_failure(RestoreEnd.UNAVAILABLE, candidate.source, "skipped after a recent failure")
                continue
            is_hedge = bool(self._reads)
            future, read = self._shared_reads.submit(candidate, self._request.size, is_hedge=is_hedge)
            self._reads[future] = read
            self._transfers.append(read.transfer)
            if is_hedge:
                self._counts.hedged += 1
            self._hold_hedge_slots(len(self._reads) - 1)
            return True
        return False

    async def _wait_or_hedge(self) -> FetchedObject | None:
        """Start a hedge if one is due, or else wait until a read ends, a hedge is due or a deadline passes.

        Returns:
            The object if a read has delivered it. Otherwise None, and the caller tries again.
        """
        now = time.monotonic()
        wait_s = min(read.deadline for read in self._reads.values()) - now
        if self._untried:
            newest = next(reversed(self._reads.values()))
            delay_ms = self._shared_reads.hedge_delays[newest.candidate.source.kind].delay_ms(newest.predicted_ms)
            until_hedge_s = newest.waiting_since + delay_ms / 1e3 - now
            if until_hedge_s <= 0 and self._shared_reads.can_hedge():
                self._start_next()
                return None
            wait_s = min(wait_s, until_hedge_s if until_hedge_s > 0 else _HEDGE_POLL_S)

        done, _ = await asyncio.wait(self._reads, timeout=max(0.0, wait_s), return_when=asyncio.FIRST_COMPLETED)
        for future in done:
            read = self._reads.pop(future)
            cached = self._take_result(future, read)
            if cached is not None:
                self._cool_down_overtaken(read)
                return FetchedObject(cached, read.candidate.source.kind)
        return None

    def _abandon_overdue(self) -> None:
        now = time.monotonic()
        for future, read in list(self._reads.items()):
            if now >= read.deadline and not future.done():
                self._record_failure(RestoreEnd.UNAVAILABLE, read.candidate.source, "timed out")
                self._shared_reads.start_cooldown(read.candidate.source)
                self._abandon(future)

    def _take_result(self, future: asyncio.Future[BorrowedObject], read: _SourceRead) -> BorrowedObject | None:
        """Update the source's health from a finished read, and return its object if it succeeded."""
        source = read.candidate.source
        try:
            cached = future.result()
        except (ObjectError, SizeMismatchError) as error:
            self._counts.corrupt += 1
            self._record_failure(RestoreEnd.CORRUPT, source, str(error))
            return None
        except TierError as error:
            # `absent` means that the source works, but does not have the object.
            self._record_failure(RestoreEnd.GONE if error.absent else RestoreEnd.UNAVAILABLE, source, str(error))
            if not error.absent and not isinstance(error, _NO_COOLDOWN_ERRORS):
                self._shared_reads.start_cooldown(source)
            return None

        self._shared_reads.end_cooldown(source)
        elapsed_ms = (time.monotonic() - read.started) * 1e3
        self._shared_reads.hedge_delays[source.kind].observe(read.predicted_ms, elapsed_ms)
        return cached

    def _cool_down_overtaken(self, winner: _SourceRead) -> None:
        """Start the cooldown of the sources that were asked before the winner, and are still reading."""
        for read in self._reads.values():
            if read.queued < winner.queued:
                self._shared_reads.start_cooldown(read.candidate.source)

    def _record_failure(self, reason: RestoreEnd, source: Source, detail: str) -> None:
        self._failures.append(FetchFailure(reason, f"{_source_name(source)}: {detail}"))

    def _summarize_failures(self) -> FetchFailure:
        """Combine the failures of all sources under the most serious reason."""
        severity = (RestoreEnd.GONE, RestoreEnd.UNAVAILABLE, RestoreEnd.CORRUPT)
        reason = max((failure.reason for failure in self._failures), key=severity.index, default=RestoreEnd.GONE)
        detail = "; ".join(failure.detail for failure in self._failures) or "no source has it"
        metadata = self._request.metadata
        return FetchFailure(reason, f"group {metadata.group} of chunk {metadata.hash}: {detail}")

    def _abandon(self, future: asyncio.Future[BorrowedObject]) -> None:
        """Cancel a read without waiting. A remote read counts against the hedge limit until its thread ends."""
        read = self._reads.pop(future)
        read.transfer.set()
        slots = 1 if is_remote(read.candidate.source.kind) else 0
        self._shared_reads.adjust_hedge_slots(slots)
        future.add_done_callback(partial(self._on_abandoned_read_done, slots))

    def _on_abandoned_read_done(self, slots: int, future: asyncio.Future[BorrowedObject]) -> None:
        if not future.cancelled() and future.exception() is None:
            future.result().release()  # The read finished before it noticed the cancellation.
        self._shared_reads.adjust_hedge_slots(-slots)

    def _hold_hedge_slots(self, count: int) -> None:
        """Set this read's share of the worker-wide hedge limit."""
        self._shared_reads.adjust_hedge_slots(count - self._hedge_slots)
        self._hedge_slots = count


def _source_name(source: Source) -> str:
    return f"peer {source.address}" if isinstance(source, Peer) else source.kind.value
