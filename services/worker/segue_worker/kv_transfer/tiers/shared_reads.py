"""The threads and limits that all of a worker's reads from the SSD, peers and S3 share.

`SharedReads` runs the reads of every `HedgedRead`, and keeps the cooldowns and hedge slots that `hedged_read`
describes.

It also counts the bytes being read from each kind of tier. Peers and S3 are separate links, and once the better link is
in use, each further read goes to the link that is predicted to finish it first. A long restore thus gets both
bandwidths.

Each read has its own time limit, which starts when a thread begins the read and grows with the object's size. A read
that is waiting for a thread times out only if the reads ahead of it have overrun their limits.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Container, Iterable
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial

from segue_worker.daemon_executor import DaemonExecutor
from segue_worker.kv_transfer.metrics import RestoreCounts
from segue_worker.kv_transfer.settings import RestoreSettings
from segue_worker.kv_transfer.tiers.base import Source, TierKind, Transfer
from segue_worker.kv_transfer.tiers.errors import (
    AbortedError,
)
from segue_worker.kv_transfer.tiers.hedging import HedgeDelay
from segue_worker.kv_transfer.tiers.local.ram import BorrowedObject, RamTier
from segue_worker.kv_transfer.tiers.peer.client import Peer
from segue_worker.kv_transfer.tiers.tier_set import ReadCandidate, is_remote
from segue_worker.kv_transfer.tiers.verification import read_into_ram

# How long past the deadline a tier may take to report its own timeout.
_TIMEOUT_GRACE_S = 0.2
_CLOSE_TIMEOUT_S = 1.0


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
class SourceRead:
    """A read of the object from one source. Times are in seconds on the monotonic clock.

    Attributes:
        candidate: The source, and the copy to ask it for.
        readers: The threads on which the read runs.
        timeout_s: The time limit, which counts from `started_at`.
        predicted_ms: The read's predicted duration.
        queued_at: When the read was submitted to the threads.
        started_at: When a thread began it, or None until then.
        transfer: The read's progress, and an event that is set to cancel the read.
    """

    candidate: ReadCandidate
    readers: _Readers
    timeout_s: float
    predicted_ms: float
    queued_at: float
    started_at: float | None = None
    transfer: Transfer = field(default_factory=Transfer)

    @property
    def source(self) -> Source:
        return self.candidate.source

    @property
    def waiting_since(self) -> float:
        """The time from which the time limit and the hedge delay count."""
        if self.started_at is not None:
            return self.started_at
        # Waiting for a thread is no sign of trouble as long as the reads ahead keep starting.
        return max(self.queued_at, self.readers.last_start)

    @property
    def deadline(self) -> float:
        """The time at which the read is abandoned. It moves later while the reads ahead of this one keep starting."""
        deadline = self.waiting_since + self.timeout_s
        if self.started_at is None:  # The reads ahead may be of larger objects, and so have longer limits.
            deadline = max(deadline, self.readers.last_deadline)
        return deadline + _TIMEOUT_GRACE_S

    def run(self, ram: RamTier) -> BorrowedObject:
        """Read and verify the object. This runs on one of the `readers`."""
        if self.transfer.is_set():
            raise AbortedError("the read was cancelled before it began")
        self.started_at = time.monotonic()
        self.readers.last_start = self.started_at
        self.readers.last_deadline = max(self.readers.last_deadline, self.deadline)
        return read_into_ram(
            self.source, self.candidate.expected, ram, timeout_s=self.timeout_s, transfer=self.transfer
        )


class SharedReads:
    """The threads, cooldowns and hedge limit that all reads of a worker share. Use it on the event loop only."""

    def __init__(self, ram: RamTier, settings: RestoreSettings, counts: RestoreCounts) -> None:
        self.settings = settings
        self.counts = counts
        self.hedge_delays = {kind: HedgeDelay(settings.min_hedge_delay_ms) for kind in TierKind}
        self._ram = ram
        self._hedge_slots_in_use = 0
        self._cooldown_until: dict[str, float] = {}  # By `source_name`.
        # A tier that stalls occupies all its threads, so each kind of tier has its own. Peers and S3 each have
        # further threads for hedges, which must not wait behind the ordinary reads.
        kinds = (TierKind.SSD, TierKind.PEER, TierKind.OBJECT)
        self._readers = {kind: _Readers(settings.read_threads, kind.value) for kind in kinds}
        self._hedge_readers = {
            kind: _Readers(max(1, settings.max_hedges), f"{kind.value}-hedge") for kind in kinds if is_remote(kind)
        }
        self._running: dict[asyncio.Future[BorrowedObject], ReadCandidate] = {}
        self._running_bytes: Counter[TierKind] = Counter()

    @property
    def uses_network(self) -> bool:
        """Whether a read from a peer or S3 is running."""
        return any(size and is_remote(kind) for kind, size in self._running_bytes.items())

    def timeout_s(self, size: int) -> float:
        """Return the time limit for reading an object of `size` bytes."""
        return self.settings.read_timeout_s + size / self.settings.min_read_bytes_per_s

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
            remote.sort(key=lambda candidate: self.predict_ms(candidate.source, size))
            for index, candidate in enumerate(ordered):
                if is_remote(candidate.source.kind):
                    ordered[index] = remote.pop(0)

        # Sources in cooldown go last. The sort is stable, so the others keep their order.
        return sorted(ordered, key=lambda candidate: self.in_cooldown(candidate.source))

    def submit(
        self, candidate: ReadCandidate, size: int, *, is_hedge: bool
    ) -> tuple[asyncio.Future[BorrowedObject], SourceRead]:
        """Read an object of `size` bytes into RAM on a thread."""
        source = candidate.source
        uses_hedge_threads = is_hedge and is_remote(source.kind)
        read = SourceRead(
            candidate,
            readers=self._hedge_readers[source.kind] if uses_hedge_threads else self._readers[source.kind],
            timeout_s=self.timeout_s(size),
            predicted_ms=self.predict_ms(source, size),
            queued_at=time.monotonic(),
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
        return time.monotonic() < self._cooldown_until.get(source_name(source), 0.0)

    def start_cooldown(self, source: Source) -> None:
        now = time.monotonic()
        # A peer that has left is never read again, so `end_cooldown` would not remove it.
        self._cooldown_until = {name: until for name, until in self._cooldown_until.items() if now < until}
        self._cooldown_until[source_name(source)] = now + self.settings.cooldown_s

    def end_cooldown(self, source: Source) -> None:
        self._cooldown_until.pop(source_name(source), None)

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
        for readers in (*self._readers.values(), *self._hedge_readers.values()):
            readers.executor.shutdown()


def release_abandoned(read: asyncio.Future[BorrowedObject] | Future[BorrowedObject]) -> None:
    """Release the object of a read that finished before it noticed its cancellation. Use it as a done callback."""
    if not read.cancelled() and read.exception() is None:
        read.result().release()


def source_name(source: Source) -> str:
    """Return "ssd", "object", or for example "peer 10.0.0.7:7100"."""
    return f"peer {source.address}" if isinstance(source, Peer) else source.kind.value
