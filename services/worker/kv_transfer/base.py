"""The interface through which the endpoint uses KV cache storage.

All methods are called on the event loop and must not block it. `storage.Storage` and `null.NullStorage` implement it.
"""

from __future__ import annotations

import asyncio
import enum
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from libs.contracts.segue.v1 import worker_pb2
from libs.controller.protocol import (
    AssignmentId,
    Tier,
    TierCost,
)
from services.worker.engines.base import (
    CheckpointRange,
    ChunkLoad,
)

# --- restore ---


@dataclass(frozen=True, slots=True)
class RestorePlan:
    """What to bring to the device for one assignment, in chain order."""

    assignment: AssignmentId
    fingerprint: str
    owner: str
    boundary: int
    """End of the last node."""
    nodes: tuple[ChunkLoad, ...]
    spent_ms: float = 0.0
    """What earlier plans of this assignment have taken."""


@dataclass(frozen=True, slots=True)
class LandedNode:
    """A node whose every fill is on the device, its upload event complete."""

    assignment: AssignmentId
    end: int
    tier: Tier
    """Where its bytes came from: RAM, SSD, PEER or OBJECT."""
    bytes: int


class RestoreEnd(enum.Enum):
    """Why a restore ended. Everything but DONE leaves a shorter boundary, which is not an error."""

    DONE = "done"
    STOPPED = "stopped"
    GONE = "gone"
    CORRUPT = "corrupt"
    UNAVAILABLE = "unavailable"
    """The tiers answered with errors or not in time, or too late to be worth waiting for."""


@dataclass(frozen=True, slots=True)
class RestoreOutcome:
    """`boundary` = end of the last landed node (the plan's start if none)."""

    end: RestoreEnd
    boundary: int
    detail: str = ""


class Restorer(Protocol):
    """Brings chunks into pages. Owns fetches, staging and uploads, each bounded; concurrent requests for one chunk
    share.
    """

    async def restore(
        self, plan: RestorePlan, landed: Callable[[LandedNode], None], stop: asyncio.Event
    ) -> RestoreOutcome:
        """Runs the plan; `landed` is called on the event-loop thread once per node, in order.

        Never raises for a fault of storage. A task cancelled here must still wait for its uploads before it ends.
        """
        ...

    async def aclose(self) -> None:
        """Ends fetches and uploads; after it nothing writes to a page."""
        ...


# --- checkpoint ---


@dataclass(frozen=True, slots=True)
class CheckpointCounts:
    """pending: offered and not settled. dropped: skips because staging was full, since start. lost: given up, since
    start.
    """

    pending: int
    deferred: int
    dropped: int


class Checkpointer(Protocol):
    """Makes ranges durable beside the decode. Never delays a token."""

    def offer(self, what: CheckpointRange) -> None:
        """Queues the range (bounded; a range that finds the queue full is settled as given up). Returns at once."""
        ...

    def counts(self) -> CheckpointCounts:
        """Now."""
        ...

    async def drain(self, seconds: float) -> int:
        """Finishes what is queued and staged within the time; returns how many ranges could not be published."""
        ...

    async def aclose(self) -> None:
        """Stops; gives up what is left and releases every lease."""
        ...


# --- local chunks ---


@dataclass(frozen=True, slots=True)
class DiskUse:
    """Bytes in the chunk directory and its cap."""

    used: int
    cap: int


class ChunksBusyError(RuntimeError):
    """As many chunk objects are being sent to peers as may be."""


class LocalChunks(Protocol):
    """The worker's own chunk bytes (host memory, chunk directory), as peers and the registration need them."""

    @property
    def node(self) -> str:
        """UUID stored in the chunk directory; empty = no local tier."""
        ...

    def open(self, wanted: worker_pb2.FetchChunkRequest) -> AsyncGenerator[worker_pb2.FetchChunkResponse, None]:
        """Pieces of at most 1 MiB. Raises, before the first piece, KeyError if the object is not there and
        ChunksBusyError where too many are being sent.
        """
        ...

    def disk(self) -> DiskUse:
        """Cheap: kept by accounting."""
        ...


@dataclass(frozen=True, slots=True)
class InMemory:
    """One chunk or tail in host memory: where it ends, its variant, the groups held; `groups` empty = all of them."""

    end: int
    fingerprint: str
    groups: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class MemoryChanges:
    """By hash. `snapshot`: `came` is everything, whatever was known before."""

    version: int
    came: Mapping[str, InMemory]
    went: tuple[str, ...]
    snapshot: bool


class MemoryResidency(Protocol):
    """What lies in host memory, as heartbeats tell it."""

    def since(self, version: int | None) -> MemoryChanges:
        """What came (or changed) and went after `version`; a snapshot where None, or where that is too long ago."""
        ...

    def listen(self, came: Callable[[], None]) -> None:
        """Calls `came`, from any thread, whenever something has come that is news: requests may be held for it."""
        ...


# --- measurements ---


class TierMeasurements(Protocol):
    """What the chunk tiers measure of themselves. TIER_GPU stands for staging → device."""

    def tiers(self) -> Sequence[TierCost]: ...


class KVStorage(Protocol):
    """A worker's KV cache storage."""

    @property
    def restorer(self) -> Restorer: ...
    @property
    def checkpointer(self) -> Checkpointer: ...
    @property
    def local(self) -> LocalChunks: ...
    @property
    def memory(self) -> MemoryResidency: ...
    @property
    def measurements(self) -> TierMeasurements: ...

    async def aclose(self) -> None:
        """Nothing writes to a page or a file afterwards."""
        ...
