"""The contract of a storage tier for KV cache objects.

A `Source` can be read into the RAM tier, and a `StorageTier` can also be written. The SSD and S3 are storage tiers, and
a peer is only a source. RAM is neither, because its objects are used where they lie.

    method     called by                                      on which thread
    read_into  `verification.read_into_ram`, for a restore    A read thread of `shared_reads.SharedReads`
               or for an upload that RAM cannot supply
    reject     `read_into_ram`, after a failed check          The same thread
    put        SSD: `LocalCache.write_behind`                 An "ssd-write" thread
               S3: the checkpointer                           An "upload" thread
    remove     SSD: `LocalCache`, if the object was purged    The thread that wrote it
               or expired during its `put`
    close      `TierSet.aclose`, at shutdown                  A thread of asyncio's default executor
    kind       `TierSet` and `SharedReads`, to rank sources   The event loop and the read threads
    meter      The same, and `read_into_ram`, to time a read  The event loop and the read threads

Every implementation guarantees the following, which tests/services/worker/kv_transfer/tiers/test_conformance.py checks:

- Methods block and are thread-safe. The two properties never block.
- A call returns or raises a `TierError` within `timeout_s`, plus at most one stalled system call.
- Writes are atomic: a concurrent read sees the whole object or none of it.
- A read reports its bytes to its `Transfer` as they arrive.
- Nothing writes to a buffer after its read has returned or raised.
- Reads deliver unchecked bytes. Use `verification.read_into_ram` to get bytes that are safe to use.
"""

from __future__ import annotations

import enum
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from segue.continuation.errors import ObjectError
from segue.continuation.hashing import Tokens
from segue.continuation.keys import ObjectKey
from segue.continuation.layout import Group
from segue.continuation.object_format import ObjectMetadata, object_format
from segue.continuation.objects import object_key
from segue_worker.kv_transfer.tiers.errors import SizeMismatchError
from segue_worker.read_cost import CostMeter

Buffers = Sequence[memoryview]
"""An object's bytes as consecutive C-contiguous buffers, so that writing needs no concatenation."""

ANY_CONTENT = "0" * 64
"""A content id that asks a peer for whichever copy of an object it has."""


class TierKind(enum.Enum):
    """The storage medium of a tier. The protocol's `Tier` has members of the same names, and others such as GPU."""

    RAM = "ram"
    SSD = "ssd"
    PEER = "peer"
    OBJECT = "object"


@dataclass(frozen=True, slots=True)
class StoredObject:
    """An object in a tier, as `StorageTier.put` and `ObjectStoreTier.stat` describe it.

    Attributes:
        size: Size in bytes.
        created: Whether this call wrote the object.
    """

    size: int
    created: bool = False


@dataclass(frozen=True, slots=True)
class ExpectedObject:
    """The object that a restore needs, against which the fetched bytes are verified.

    Attributes:
        metadata: The chunk's identity and token range.
        group: The layers and tensor shape.
        content: The content id, a BLAKE3 hash of the whole object.
        tokens: The prompt's token ids for the chunk's range.
    """

    metadata: ObjectMetadata
    group: Group
    content: str
    tokens: Tokens = field(repr=False)

    @property
    def key(self) -> ObjectKey:
        return object_key(self.metadata, self.content)

    @property
    def size(self) -> int:
        """The object's size in bytes, including its header."""
        return object_format(self.metadata, self.group).size


class Arrived(NamedTuple):
    """The progress of a read.

    Attributes:
        size: The bytes that have arrived.
        at: When the latest of them arrived, in seconds on the monotonic clock, or 0 if none has.
    """

    size: int = 0
    at: float = 0.0


class Transfer(threading.Event):
    """A handle for following and cancelling a read from another thread.

    The tier calls `advance` on the reading thread, and the event loop reads `progress`. The event's flag means
    "cancelled": the event loop calls `set`, and the read, which checks `is_set`, then raises `AbortedError`.

    Attributes:
        progress: The bytes received so far. Bytes that a retry receives again count twice.
        background: Whether no request waits for the read. A peer then serves restores first, and the tier's meter
            ignores the read, whose time says nothing about a restore's.
    """

    def __init__(self, *, background: bool = False) -> None:
        super().__init__()
        self.background = background
        self.progress = Arrived()
        self._callbacks: list[Callable[[], object]] = []
        self._lock = threading.Lock()

    def advance(self, size: int) -> None:
        """Record the arrival of `size` more bytes."""
        with self._lock:
            self.progress = Arrived(self.progress.size + size, time.monotonic())

    def set(self) -> None:
        """Cancel the read. Idempotent."""
        super().set()
        with self._lock:
            callbacks = list(self._callbacks)
        for callback in callbacks:
            callback()

    @contextmanager
    def on_cancel(self, callback: Callable[[], object]) -> Iterator[None]:
        """Run `callback` if the read is cancelled before or during the block. It may run repeatedly, on any thread."""
        with self._lock:
            self._callbacks.append(callback)
        try:
            if self.is_set():
                callback()
            yield
        finally:
            with self._lock:
                self._callbacks.remove(callback)


class Source(Protocol):
    """A place from which objects can be read."""

    @property
    def kind(self) -> TierKind: ...

    def read_into(
        self, key: ObjectKey, buffer: memoryview, *, timeout_s: float, transfer: Transfer | None = None
    ) -> ObjectKey:
        """Fill a buffer with an object's bytes.

        Args:
            key: The object to read.
            buffer: Writable bytes of the object's expected size.
            timeout_s: Time limit for the whole call.
            transfer: Lets another thread follow and cancel the read.

        Returns:
            The key of the object that was read. It differs from `key` only if that has the content id `ANY_CONTENT`.

        Raises:
            MissingObjectError: If the tier does not have the object.
            SizeMismatchError: If the object has another size.
            TierError: If the read fails in another way, times out or is cancelled.
        """
        ...

    def reject(self, key: ObjectKey, error: ObjectError | SizeMismatchError) -> None:
        """Report that an object failed verification, so that the tier stops serving this copy. Raises no tier error."""
        ...

    @property
    def meter(self) -> CostMeter:
        """The tier's read cost estimate, which `read_into_ram` updates."""
        ...


class StorageTier(Source, Protocol):
    """A `Source` that can also be written."""

    def put(self, key: ObjectKey, buffers: Buffers, *, timeout_s: float) -> StoredObject:
        """Store an object, and return once it can be read.

        An existing object is kept. Keys contain the content hash, so it has the same bytes.

        Raises:
            TierFullError: If eviction cannot free enough space.
        """
        ...

    def remove(self, key: ObjectKey, *, timeout_s: float) -> None:
        """Delete an object if it exists. Reads in progress may still succeed."""
        ...

    def close(self) -> None:
        """Release the tier's resources. Idempotent. Later reads and writes raise `TierClosedError`."""
        ...


def size_of(buffers: Buffers) -> int:
    """Return the total size of the buffers in bytes."""
    return sum(buffer.nbytes for buffer in buffers)
