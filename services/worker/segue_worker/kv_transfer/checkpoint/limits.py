"""Accounts for the host memory and the upload bandwidth of checkpoints. This module does no I/O and reads no clock."""

from __future__ import annotations

from segue_worker.kv_transfer.checkpoint.capture import StagedObject
from segue_worker.kv_transfer.checkpoint.queue import Checkpoint
from segue_worker.kv_transfer.metrics import CheckpointCounts

# Timers fire late. Without this much credit, small chunks would not reach the configured rate.
_BURST_S = 0.05


class UploadPacer:
    """Spaces the starts of uploads so that they average `bytes_per_s`. A rate of 0 means no limit."""

    def __init__(self, bytes_per_s: int) -> None:
        self._bytes_per_s = bytes_per_s
        self._next_start = 0.0

    def delay_s(self, now: float) -> float:
        """Return the time until the next upload may start."""
        return max(0.0, self._next_start - now)

    def charge(self, size: int, now: float) -> None:
        """Record the start of an upload of `size` bytes."""
        if self._bytes_per_s:
            self._next_start = max(self._next_start, now - _BURST_S) + size / self._bytes_per_s

    def refund(self, size: int) -> None:
        """Undo the charge for an upload that sent nothing."""
        if self._bytes_per_s:
            self._next_start -= size / self._bytes_per_s


class Staging:
    """The host memory of chunks that are being captured or written, or that wait for their upload.

    Args:
        capacity: Size in bytes.
        can_spill: Whether the worker has a RAM or SSD tier. If so, a waiting chunk gives up its memory on demand
            (it is *spilled*) and is read back for its upload, so a slow object store does not hold up captures.
        counts: The metrics to update.
    """

    def __init__(self, capacity: int, counts: CheckpointCounts, *, can_spill: bool) -> None:
        self._capacity = capacity
        self._can_spill = can_spill
        self._counts = counts
        self._used = 0
        self._waiting: dict[Checkpoint, list[StagedObject]] = {}

    def reserve(self, size: int) -> bool:
        """Reserve `size` bytes if possible, spilling first the chunks that will be uploaded last."""
        while self._used + size > self._capacity:
            if not (self._can_spill and self._waiting):
                return False
            self.discard(min(reversed(self._waiting), key=lambda checkpoint: checkpoint.reused))
            self._counts.spilled += 1
        self._used += size
        self._counts.staged_bytes = self._used
        return True

    def release(self, size: int) -> None:
        """Free reserved bytes."""
        self._used -= size
        self._counts.staged_bytes = self._used

    def hold(self, checkpoint: Checkpoint, objects: list[StagedObject]) -> None:
        """Keep a chunk until its upload, taking over the caller's reservation of `checkpoint.size` bytes."""
        self._waiting[checkpoint] = objects

    def take(self, checkpoint: Checkpoint) -> list[StagedObject] | None:
        """Hand a waiting chunk and its reservation to the caller, or return None if it was spilled."""
        return self._waiting.pop(checkpoint, None)

    def discard(self, checkpoint: Checkpoint) -> None:
        """Free the memory of a waiting chunk."""
        del self._waiting[checkpoint]
        self.release(checkpoint.size)

    def discard_dropped(self) -> None:
        """Free the memory of the chunks that were dropped while they waited."""
        for checkpoint in [checkpoint for checkpoint in self._waiting if checkpoint.settled]:
            self.discard(checkpoint)
