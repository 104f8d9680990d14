"""The interface through which the worker's endpoint uses KV cache storage.

`storage.Storage` implements it with real tiers, and `null.NullStorage` without any. Every method is called on the event
loop and must not block it.

    part of `KVStorage`  called by                when
    restorer             `restore.manager`        An admitted request has a stored prefix.
    checkpointer         `endpoint.interpreter`   A request is admitted, or the engine completes a chunk.
                         `endpoint.drain`         The worker is about to leave.
    standby              `endpoint.interpreter`   A request starts, gets tokens or ends, or a drain begins.
                         `endpoint.observer`      A heartbeat is due.
    peer_server          `worker`                 The catalog has given the worker its epoch.
                         `endpoint.drain`         The worker is about to leave.
    journal              `endpoint.observer`      A heartbeat is due. It also reads the disk usage and the costs.
"""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from segue.protocol.common import AssignmentId, GenerationRequest, Tier
from segue.protocol.worker_messages import LocalObjects, TierCost
from segue_worker.engines.base import CheckpointRange, ChunkLoad

# --- Restore ---


@dataclass(frozen=True, slots=True)
class RestorePlan:
    """The stored chunks to load into the engine for one request.

    If a plan stops early, `restore.manager` may make another one for a shorter prefix, so a request can have several.

    Attributes:
        assignment: The request attempt whose reservation receives the KV cache.
        fingerprint: The model variant that computed the chunks.
        owner: The tenant's id in object keys.
        boundary: Token position at the end of the last chunk.
        chunks: Consecutive chunks in prompt order, each with its catalog entry and the layer groups to load.
        spent_ms: Time that earlier plans for this assignment have used since they last loaded a chunk. It counts
            towards the time after which a stalled restore is given up.
        queue_ms: The predicted wait until the device could start a prefill.
        prefill_factor: How many times as long as a prefill the restore may take. It is above 1 if a prefill would
            slow other requests.
        prefetch: Whether the restore prepares a handover, so that the stream is still running on another worker.
        memory_only: Whether the chunks may be stored only in RAM.
    """

    assignment: AssignmentId
    fingerprint: str
    owner: str
    boundary: int
    chunks: tuple[ChunkLoad, ...]
    spent_ms: float = 0.0
    queue_ms: float = 0.0
    prefill_factor: int = 1
    prefetch: bool = False
    memory_only: bool = False

    @property
    def start(self) -> int:
        """Token position at the start of the first chunk."""
        return self.chunks[0].entry.chunk.start if self.chunks else self.boundary


@dataclass(frozen=True, slots=True)
class LoadedChunk:
    """A chunk that is now on the device.

    Attributes:
        end: Token position at the end of the chunk.
        tier: The slowest tier from which any of its objects came.
        bytes: Total size of those objects.
    """

    end: int
    tier: Tier
    bytes: int


class RestoreEnd(enum.Enum):
    """Why a restore ended. None of these fails the request, because prefill computes whatever is missing."""

    DONE = "done"
    STOPPED = "stopped"
    """The request was cancelled or the worker is shutting down."""
    GONE = "gone"
    """No tier has the next chunk."""
    CORRUPT = "corrupt"
    """A copy of the next chunk failed verification, and no intact copy was found."""
    UNAVAILABLE = "unavailable"
    """The tiers failed, timed out, or were slower than prefill."""


@dataclass(frozen=True, slots=True)
class RestoreOutcome:
    """The result of a plan.

    Attributes:
        end: Why the restore ended.
        boundary: Token position at the end of the last loaded chunk, or the plan's start if there is none.
    """

    end: RestoreEnd
    boundary: int
    detail: str = ""


class Restorer(Protocol):
    """Fetches stored chunks and loads them into the engine."""

    async def restore(
        self, plan: RestorePlan, on_loaded: Callable[[LoadedChunk], None], stop: asyncio.Event
    ) -> RestoreOutcome:
        """Run a plan, calling `on_loaded` for each chunk in order. Setting `stop` ends it after the current chunk.

        Storage failures are returned, never raised. Once the call has ended, even by cancellation, it no longer writes
        to the engine.
        """
        ...


# --- Checkpoint ---


class Outcome(enum.Enum):
    """How a checkpoint ended. The chunk is durable, is LOCAL_ONLY on purpose, or was dropped for the reason given."""

    PUBLISHED = "published"
    ALREADY_DURABLE = "already durable"
    LOCAL_ONLY = "local only"
    """The chunk is not uploaded, because of the settings or its tenant, or because a longer range will replace it."""
    EVICTED = "evicted"
    """The engine evicted the chunk before its capture."""
    NOT_RESIDENT = "not resident"
    """When its upload began, the chunk had left the device, RAM and the SSD."""
    FAILED = "failed"
    """Capturing or writing raised an unexpected error."""
    MISSING_PARENT = "missing parent"
    """The catalog refused the chunk because its parent is not stored."""
    REFUSED = "refused"
    """The catalog refused the chunk for another reason."""
    TIMED_OUT = "timed out"
    """The chunk waited too long for its upload or its publication."""
    PARENT_DROPPED = "parent dropped"
    """An earlier chunk of the prefix was dropped, without which this one is useless in S3."""
    QUEUE_FULL = "queue full"
    PURGED = "purged"
    """The tenant's data is being deleted."""
    CLOSED = "closed"
    """The worker is shutting down."""

    @property
    def durable(self) -> bool:
        return self in (Outcome.PUBLISHED, Outcome.ALREADY_DURABLE)


class Checkpointer(Protocol):
    """Saves computed KV cache in the background, without delaying decode."""

    @property
    def min_stored_tokens(self) -> int:
        """The length below which `enqueue` and `note_prompt` skip a sequence. It follows the engine's speed."""
        ...

    def enqueue(self, token_range: CheckpointRange) -> None:
        """Queue a chunk that the engine has computed, described by its range of tokens.

        The engine gets the result in exactly one call of `KVConnector.settle_checkpoint`, which may come at once.
        """
        ...

    def note_prompt(self, fingerprint: str, request: GenerationRequest, chunk_hashes: Sequence[str]) -> None:
        """Count an admitted request as a use of its chunks, which postpones their expiry.

        Unless the request continues an earlier attempt, it also reuses them: those that are not durable yet get
        priority, and dropped ones are queued again.

        Args:
            fingerprint: The model variant that runs the request.
            request: The request, which may be new or resumed.
            chunk_hashes: The hashes of all full chunks of `request.tokens`, in order.
        """
        ...

    def begin_drain(self) -> None:
        """Lift the upload bandwidth limit, and from now on save first the chunks that later requests have reused."""
        ...

    @property
    def pending(self) -> int:
        """The number of ranges that are neither durable nor dropped yet, plus the objects waiting for the SSD."""
        ...

    async def drain(self, timeout_s: float) -> int:
        """Finish the pending checkpoints, retry dropped ones, and return how many chunks are still not durable."""
        ...


# --- Standby copies ---

CleanupVersion = Callable[[str], str | None]
"""Returns the version of the catalog's cleanup rules that is applied to an owner's data, or None during its purge."""


class StandbyTokens(NamedTuple):
    """The tokens of the running requests that are long enough for a standby copy, and the part that has one."""

    eligible: int = 0
    copied: int = 0


class StandbyReplication(Protocol):
    """Has other workers keep copies of this worker's long conversations, and keeps copies of theirs."""

    def note_started(self, assignment: AssignmentId, request: GenerationRequest, chunk_hashes: Sequence[str]) -> None:
        """Follow a request whose restore, if any, is over. `chunk_hashes` are those of its input's full chunks."""
        ...

    def note_tokens(self, assignment: AssignmentId, tokens: Sequence[int]) -> None:
        """Add a request's next output tokens."""
        ...

    def note_released(self, assignment: AssignmentId) -> None:
        """End a request. Its copy is kept for a while, for the conversation's next turn."""
        ...

    def running_tokens(self) -> StandbyTokens:
        """Return how much of the running requests has a copy."""
        ...

    def begin_drain(self) -> None:
        """Start no further copies, and have those of other workers moved elsewhere."""
        ...


# --- The worker's own RAM and SSD tiers ---


@dataclass(frozen=True, slots=True)
class DiskUsage:
    """Used bytes and capacity of the SSD tier."""

    used: int
    cap: int


class ChunkServer(Protocol):
    """Sends locally cached objects to other workers, on its own threads.

    Attributes:
        epoch: The epoch that requests must name. While it is 0, all are refused, because purges may be pending.
    """

    epoch: int

    @property
    def idle_since(self) -> float:
        """When the last transfer ended, in monotonic seconds. It is infinite while one is running or waiting."""
        ...


@dataclass(frozen=True, slots=True)
class JournalCursor:
    """Marks how much of the tiers' contents one router has received. Only the journal interprets its fields.

    A new router gets a snapshot: the list of all objects, newest first. A heartbeat carries at most one page of it.

    Attributes:
        version: The number of changes that the journal had recorded, up to the last one that the router knows.
        snapshot: The objects at the time of the snapshot, each encoded as an integer, oldest first. Empty once all
            have been sent.
        unsent: The number of objects at the start of `snapshot` that have not been sent yet.
    """

    version: int
    snapshot: tuple[int, ...] = field(default=(), repr=False)
    unsent: int = 0


@dataclass(frozen=True, slots=True)
class JournalReport:
    """One heartbeat's part of the tiers' contents.

    Attributes:
        local_objects: The objects that entered or left each tier. Those in this page of a snapshot count as entered.
        reset: Whether a new snapshot begins, so that the router must first forget all earlier reports.
        cursor: The cursor to use once the report has been sent.
    """

    local_objects: tuple[LocalObjects, ...]
    reset: bool
    cursor: JournalCursor


class Journal(Protocol):
    """The record of which objects the RAM and SSD tiers hold, which heartbeats report to routers."""

    def report(self, cursor: JournalCursor | None, *, next_page: bool = True) -> JournalReport:
        """Return a bounded number of changes after `cursor` and, with `next_page`, the next page of its snapshot.

        If the cursor is None or too old, return the first page of a new snapshot.
        """
        ...


class KVStorage(Protocol):
    """A worker's KV cache storage."""

    @property
    def restorer(self) -> Restorer: ...

    @property
    def checkpointer(self) -> Checkpointer: ...

    @property
    def standby(self) -> StandbyReplication: ...

    @property
    def peer_server(self) -> ChunkServer: ...

    @property
    def peer_port(self) -> int:
        """The port on which `peer_server` answers, or 0 if nothing is stored."""
        ...

    @property
    def journal(self) -> Journal: ...

    @property
    def volume_id(self) -> str:
        """The UUID of the SSD tier's directory, or empty if there is none or it is ephemeral."""
        ...

    def disk_usage(self) -> DiskUsage:
        """Return the SSD tier's usage without touching the disk."""
        ...

    def tier_costs(self) -> Sequence[TierCost]:
        """Return the restore cost of each measured tier. `Tier.GPU` stands for the copy from host to device."""
        ...

    async def aclose(self) -> None:
        """Drop pending checkpoints and stop. Nothing writes to the engine, a tier or the catalog afterwards."""
        ...
