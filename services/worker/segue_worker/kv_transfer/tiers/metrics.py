"""The Prometheus metrics that the storage tiers share. A worker exports them with a `tier` label."""

from __future__ import annotations

from dataclasses import dataclass

from segue.counters import counter, counter_by, gauge

_DIRECTIONS = ("read", "write")
_ERROR_REASONS = (
    "failed",  # Any failure that has no other reason here.
    "timeout",
    "retried",  # A request to S3 failed, and is repeated.
    "corrupt",  # An object failed verification.
    "missing",  # The tier lacks an object that it was expected to have.
    "full",  # Eviction could not make space in RAM or on the SSD.
    "disk_full",  # The file system refused a write for lack of space.
    "stalled",  # The disk has stopped responding.
    "busy",  # A peer is sending too many objects already.
    "stale_epoch",  # A peer has restarted.
)


@dataclass
class TierCounts:
    """The traffic and the errors of one tier."""

    transfers: dict[str, int] = counter_by("direction", _DIRECTIONS, "Objects read from a tier or added to it")
    transferred_bytes: dict[str, int] = counter_by("direction", _DIRECTIONS, "Bytes of the transferred objects")
    errors: dict[str, int] = counter_by("reason", _ERROR_REASONS, "Failed requests, and lost or corrupt objects")

    def record_read(self, size: int) -> None:
        self.transfers["read"] += 1
        self.transferred_bytes["read"] += size

    def record_write(self, size: int) -> None:
        self.transfers["write"] += 1
        self.transferred_bytes["write"] += size


@dataclass
class Occupancy:
    """A snapshot of the space in the RAM or SSD tier."""

    used_bytes: int = gauge("Bytes in a local tier, including writes in progress")
    capacity_bytes: int = gauge("Capacity of a local tier in bytes")
    readers: int = gauge("Reads in progress, each of which protects an object from eviction")
    evicted_objects: int = counter("Objects evicted to free space")
    stalled: int = gauge("1 while a tier is bypassed because its disk does not respond")
