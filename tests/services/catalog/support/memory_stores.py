"""In-memory replacements for etcd and the object store, fast enough to test thousands of interleavings.

Both clients await a hook before every request. The hook can raise to simulate a crash, or run another operation to
simulate a race. Listings use tiny pages, so that hooks also run in the middle of a scan.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field

from segue.s3.client import ListedObject, ObjectStat, Upload
from segue.s3.settings import S3Config
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import (
    MAX_OPERATIONS,
    Comparison,
    Delete,
    DeletePrefix,
    Exists,
    Get,
    GetPrefix,
    GetRange,
    KeyValue,
    NoneWrittenAfter,
    Operation,
    Put,
    Read,
    TxnResult,
    Unchanged,
)
from segue_catalog.gc.lock import LEASE_TTL_S

Hook = Callable[[], Awaitable[None]]
_PAGE_SIZE = 3


async def no_hook() -> None:
    pass


@dataclass
class EtcdState:
    """The data that all clients of one etcd share. `history` holds the keys at each earlier revision."""

    keys: dict[bytes, KeyValue] = field(default_factory=dict)
    revision: int = 1
    history: dict[int, dict[bytes, KeyValue]] = field(default_factory=dict)
    leases: set[int] = field(default_factory=set)
    remaining_s: dict[int, int] = field(default_factory=dict)
    last_lease: int = 0

    def revoke(self, lease: int) -> None:
        self.leases.discard(lease)
        self._commit({key: None for key, kv in self.keys.items() if kv.lease == lease})

    def expire_leases(self) -> None:
        for lease in list(self.leases):
            self.revoke(lease)

    def under(self, prefix: bytes) -> tuple[KeyValue, ...]:
        return tuple(self.keys[key] for key in sorted(self.keys) if key.startswith(prefix))

    def transact(
        self, compare: Sequence[Comparison] = (), success: Sequence[Operation] = (), failure: Sequence[Operation] = ()
    ) -> TxnResult:
        assert max(len(compare), len(success), len(failure)) <= MAX_OPERATIONS
        succeeded = all(self._holds(comparison) for comparison in compare)
        reads: list[tuple[KeyValue, ...]] = []
        changes: dict[bytes, KeyValue | None] = {}
        for operation in success if succeeded else failure:
            reads.append(())
            match operation:
                case Put(key, value, lease):
                    assert changes.get(key) is None, "etcd rejects two puts of one key"
                    changes[key] = KeyValue(key, value, self.revision + 1, lease)
                case Delete(key):
                    if key in self.keys:
                        changes.setdefault(key, None)
                case DeletePrefix(prefix):
                    changes |= {kv.key: None for kv in self.under(prefix)}
                case _:
                    reads[-1] = self._read(operation)
        self._commit(changes)
        return TxnResult(succeeded, self.revision, tuple(reads))

    def _commit(self, changes: dict[bytes, KeyValue | None]) -> None:
        if changes:
            self.history[self.revision] = self.keys
            self.keys = {key: kv for key, kv in (self.keys | changes).items() if kv is not None}
            self.revision += 1

    def _holds(self, comparison: Comparison) -> bool:
        match comparison:
            case Unchanged(key, revision):
                return (self.keys[key].mod_revision if key in self.keys else 0) == revision
            case Exists(key):
                return key in self.keys
            case NoneWrittenAfter(prefix, revision):
                return all(kv.mod_revision <= revision for kv in self.under(prefix))

    def _read(self, read: Read) -> tuple[KeyValue, ...]:
        match read:
            case Get(key):
                return (self.keys[key],) if key in self.keys else ()
            case GetPrefix(prefix):
                return self.under(prefix)
            case GetRange(start, end, limit, descending):
                found = sorted((key for key in self.keys if start <= key < end), reverse=descending)
                return tuple(self.keys[key] for key in found[:limit])


class MemoryEtcd(EtcdClient):
    """An etcd client without a connection.

    A test can switch off safeguards, to show that they are necessary. "chunks", "gc_version" and "usage_deltas" in
    `unchecked` skip the comparisons on that kind of key. "rewrites" skips the writes that leave a chunk's record
    unchanged.
    """

    def __init__(self, state: EtcdState, hook: Hook = no_hook, unchecked: Collection[str] = ()) -> None:
        self._state = state
        self._hook = hook
        self._unchecked = unchecked

    async def transact(
        self,
        *,
        compare: Sequence[Comparison] = (),
        success: Sequence[Operation] = (),
        failure: Sequence[Operation] = (),
    ) -> TxnResult:
        await self._hook()
        checked = [comparison for comparison in compare if _kind(comparison) not in self._unchecked]
        if "rewrites" in self._unchecked:
            success = [operation for operation in success if not self._is_rewrite(operation)]
        return self._state.transact(checked, success, failure)

    def scan(self, prefix: bytes, *, page_size: int = _PAGE_SIZE) -> AsyncGenerator[tuple[KeyValue, ...]]:
        return super().scan(prefix, page_size=page_size)

    async def grant_lease(self, ttl_s: int) -> tuple[int, int]:
        await self._hook()
        self._state.last_lease += 1
        self._state.leases.add(self._state.last_lease)
        self._state.remaining_s[self._state.last_lease] = ttl_s
        return self._state.last_lease, ttl_s

    async def extend_lease(self, lease: int) -> int:
        return LEASE_TTL_S if lease in self._state.leases else 0

    async def lease_remaining_s(self, lease: int) -> int:
        return self._state.remaining_s.get(lease, 0) if lease in self._state.leases else 0

    async def revoke_lease(self, lease: int) -> None:
        await self._hook()
        self._state.revoke(lease)

    def _is_rewrite(self, operation: Operation) -> bool:
        if not isinstance(operation, Put) or _kind(operation) != "chunks":
            return False
        stored = self._state.keys.get(operation.key)
        return stored is not None and stored.value == operation.value


def _kind(item: Comparison | Put) -> str:
    key = item.prefix if isinstance(item, NoneWrittenAfter) else item.key
    folder = key.partition(b"/cache/")[2].partition(b"/")[0].decode()
    return {"rounds": "gc_version", "ledger": "usage_deltas"}.get(folder, folder)


@dataclass(frozen=True)
class MemoryObject:
    body: bytes
    modified_ms: int


@dataclass
class MemoryStore:
    """Implements the methods of `AsyncS3Client` on a shared dictionary of objects."""

    objects: dict[str, MemoryObject]
    now_ms: Callable[[], int]
    hook: Hook = no_hook
    config = S3Config("memory", "segue", "", "")

    async def stat(self, key: str) -> ObjectStat | None:
        await self.hook()
        return ObjectStat(len(found.body), found.modified_ms) if (found := self.objects.get(key)) else None

    async def read(self, key: str, offset: int = 0, length: int = 0) -> bytes | None:
        await self.hook()
        if key not in self.objects:
            return None
        return self.objects[key].body[offset : offset + length if length else None]

    async def list(self, prefix: str, after: str | None = None) -> AsyncGenerator[tuple[ListedObject, ...]]:
        after = after or ""
        while True:
            await self.hook()
            keys = sorted(key for key in self.objects if key.startswith(prefix) and key > after)[:_PAGE_SIZE]
            if not keys:
                return
            yield tuple(ListedObject(key, len(self.objects[key].body), self.objects[key].modified_ms) for key in keys)
            after = keys[-1]

    async def folders(self, prefix: str) -> tuple[str, ...]:
        await self.hook()
        parts = (key.removeprefix(prefix).partition("/") for key in self.objects if key.startswith(prefix))
        return tuple(sorted({f"{prefix}{name}/" for name, slash, _ in parts if slash}))

    async def uploads(self, prefix: str) -> AsyncGenerator[tuple[Upload, ...]]:
        await self.hook()
        yield ()

    async def remove(self, key: str) -> None:
        await self.hook()
        self.objects.pop(key, None)

    async def remove_many(self, keys: Sequence[str]) -> None:
        for key in keys:  # A batch is not atomic.
            await self.remove(key)

    async def put(self, key: str, body: bytes) -> None:
        await self.hook()
        self.objects[key] = MemoryObject(body, self.now_ms())

    async def put_if_absent(self, key: str, body: bytes) -> bool:
        await self.hook()
        is_absent = key not in self.objects
        self.objects.setdefault(key, MemoryObject(body, self.now_ms()))
        return is_absent
