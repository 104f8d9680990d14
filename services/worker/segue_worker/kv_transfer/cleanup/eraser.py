"""Deletes chunks from a worker's checkpoint queue, RAM and SSD, for purges and for retention.

A hung disk must not keep deleted data in use, so an object is deleted in two stages. It is first hidden: it leaves RAM
and the SSD's index, which needs no system call. Its file is deleted later, on a separate thread.

`cleaner` gives the steps of a purge. Retention limits how long a tenant's chunk may be kept after it was stored, and
after its last use. Two loops enforce it: `expire_chunks` hides chunks, and `delete_files` deletes them.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

from segue.contracts.v1 import maintenance_pb2
from segue.service.logs import get_logger
from segue.supervision import wait_until_set
from segue_worker.daemon_executor import DaemonExecutor
from segue_worker.kv_transfer.checkpoint.checkpointer import ChunkCheckpointer
from segue_worker.kv_transfer.standby.primary import Primary
from segue_worker.kv_transfer.tiers.local.cache import LocalCache
from segue_worker.kv_transfer.tiers.shared_reads import SharedReads
from segue_worker.kv_transfer.tiers.ssd import erasure as ssd_erasure

log = get_logger(__name__)

T = TypeVar("T")

_HOUR_S = 3_600
_POLL_S = 0.02
_SWEEP_INTERVAL_S = 600.0


class Eraser:
    """Deletes from the storage of one worker. `ssd_path` is its chunk directory. Use it on the event loop only."""

    def __init__(
        self,
        cache: LocalCache,
        ssd_path: Path | None,
        checkpointer: ChunkCheckpointer,
        reads: SharedReads,
        standby: Primary,
    ) -> None:
        self._cache = cache
        self._ssd_path = ssd_path
        self._checkpointer = checkpointer
        self._reads = reads
        self._standby = standby
        self._disk = DaemonExecutor(1, "ssd-erase")
        self._applied: dict[str, int] = {}  # The serial number of the last purge applied to the SSD, by owner id.
        self._retentions = maintenance_pb2.RetentionList()
        self._sweep_due = asyncio.Event()  # Wakes `expire_chunks`.
        self._files_due = asyncio.Event()  # Wakes `delete_files`.

    @property
    def has_ssd(self) -> bool:
        """Whether there is a chunk directory, which may hold the files of an earlier process."""
        return self._cache.ssd is not None

    @property
    def volume_id(self) -> str:
        """The UUID of the chunk directory, or empty if there is none or it is ephemeral."""
        return self._cache.volume_id

    def close(self) -> None:
        """Let the disk thread end, without waiting for it."""
        self._disk.shutdown()

    async def load_applied_purges(self) -> Mapping[str, int]:
        """Return the serial of the last purge that the SSD has applied, by owner id. Call it before `erase_ssd`."""
        if self._ssd_path is not None:
            self._applied = await self._on_disk(partial(ssd_erasure.read_applied_purges, self._ssd_path))
        return self._applied

    def apply_rules(self, retentions: maintenance_pb2.RetentionList) -> None:
        """Take the retention limits from a new version of the catalog's cleanup rules, and apply them soon."""
        # The catalog also issues a new version after a garbage collection or a repair, which may have removed any
        # chunk from S3. The checkpointer remembers which chunks are in S3 to avoid saving them twice, so reset that.
        self._checkpointer.forget_all_durable()
        self._retentions = retentions
        self._sweep_due.set()

    async def expire_chunks(self) -> None:
        """Apply the retention limits until cancelled, also while the catalog is unavailable."""
        while True:
            self._sweep_due.clear()
            expired = await asyncio.to_thread(self._find_expired, self._retentions, time.time())
            if expired:
                await asyncio.to_thread(self._hide_chunks, expired)
            self._files_due.set()
            await wait_until_set(self._sweep_due, _SWEEP_INTERVAL_S)

    def _hide_chunks(self, chunk_hashes: Container[str]) -> None:
        self._cache.remove(lambda key: key.hash in chunk_hashes)

    async def delete_files(self) -> None:
        """Delete hidden files and old corrupt ones until cancelled. A disk that hangs holds up only this task."""
        ssd = self._cache.ssd
        if ssd is None or self._ssd_path is None:
            return
        while True:
            await self._files_due.wait()
            self._files_due.clear()
            await self._on_disk(ssd.delete_hidden)
            # The SSD tier keeps files that failed verification for inspection.
            # The owner of a corrupt file is uncertain, so the shortest possible retention, one hour, applies.
            with suppress(OSError):
                await self._on_disk(partial(ssd_erasure.erase_corrupt_files, self._ssd_path, time.time() - _HOUR_S))

    async def stop_transfers(self, owner: str) -> None:
        """Drop a tenant's standby copies and checkpoints, and wait for their transfers, which can undo a removal."""
        await self._standby.drop_owner(owner)
        await self._checkpointer.drop_owner(owner)
        await self._reads.wait_for_remote_reads({owner})

    async def hide(self, owners: Container[str]) -> None:
        """Remove some owners' objects from RAM and from the SSD's index. This works even if the disk hangs."""
        await asyncio.to_thread(self._cache.remove, lambda key: key.owner in owners)
        self._files_due.set()

    async def erase_ssd(self, serials: Mapping[str, int]) -> None:
        """Delete every file of some owners, and record on the SSD that their purges have been applied.

        Args:
            serials: The serial number of each purge, by owner id.

        Raises:
            OSError: If a file may be left.
        """
        ssd = self._cache.ssd
        root = self._ssd_path
        if ssd is None or root is None:
            return

        owners = serials.keys()

        # A read from the SSD can bring an object back into RAM, and a write can bring back its file.
        await self._reads.wait_for_ssd_reads(owners)
        writes = {key for key in self._cache.keys_being_written() if key.owner in owners}
        while not writes.isdisjoint(self._cache.keys_being_written()):
            writes &= self._cache.keys_being_written()  # If a key is written again, that is for a later request.
            await asyncio.sleep(_POLL_S)

        # Delete the files that the index knows, and then any others.
        await self.hide(owners)
        await self._on_disk(ssd.delete_hidden)
        await self._on_disk(partial(ssd_erasure.erase_owners, root, owners))

        self._applied = {**self._applied, **serials}
        try:
            await self._on_disk(partial(ssd_erasure.write_applied_purges, root, self._applied))
        except OSError as error:
            log.warning("cannot record a purge on the SSD, so the next start will repeat it", error=str(error))

    def _find_expired(self, retentions: maintenance_pb2.RetentionList, now: float) -> set[str]:
        """Return the hashes of the chunks that are too old, or have been idle for too long, at the Unix time `now`."""
        overrides = {limits.owner: limits for limits in retentions.owners}
        default = retentions.default_retention
        entries = self._cache.ram.entries()
        if self._cache.ssd is not None:
            entries += self._cache.ssd.entries()

        too_old: set[str] = set()
        idle: set[str] = set()
        in_use: set[str] = set()
        for entry in entries:
            limits = overrides.get(entry.key.owner, default)
            if _has_reached(limits.max_age_hours, elapsed_s=now - entry.stored_at):
                too_old.add(entry.key.hash)
            if _has_reached(limits.idle_hours, elapsed_s=now - entry.used_at):
                idle.add(entry.key.hash)
            else:
                in_use.add(entry.key.hash)

        # A chunk has several objects, in two tiers. It is idle only if all of them are.
        return too_old | (idle - in_use)

    async def _on_disk(self, work: Callable[[], T]) -> T:
        """Run one piece of disk work at a time, on a daemon thread, which cannot keep the process from exiting."""
        return await asyncio.wrap_future(self._disk.submit(work))


def _has_reached(limit_hours: float, *, elapsed_s: float) -> bool:
    """Return whether a retention limit has been reached. A limit of 0 never is."""
    return 0 < limit_hours * _HOUR_S <= elapsed_s
