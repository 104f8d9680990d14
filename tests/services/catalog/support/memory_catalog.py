"""The real catalog components on in-memory storage and a manual clock, for race and crash tests."""

from __future__ import annotations

import struct
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Any

from prometheus_client import CollectorRegistry

from segue.contracts.v1 import chunks_pb2, maintenance_pb2
from segue.service.errors import ServiceError
from segue_catalog.api.servicer import CatalogServicer
from segue_catalog.chunks.budget import Usage
from segue_catalog.chunks.records import Record
from segue_catalog.etcd.transaction import Put
from segue_catalog.facts.schema import Keys, encode_proto
from segue_catalog.gc.ownership import OWNERSHIP_KEY
from segue_catalog.metrics import CatalogMetrics
from segue_catalog.server import create_servicer
from segue_catalog.settings import CatalogSettings
from tests.services.catalog.support.factories import DAY_MS, FULL, Tenant, make_model, make_tokens, object_keys
from tests.services.catalog.support.memory_stores import EtcdState, Hook, MemoryEtcd, MemoryObject, MemoryStore, no_hook
from tests.services.catalog.support.server import job_result, write_records

FINGERPRINT = "ab" * 32
TENANTS = [Tenant(FINGERPRINT, salt * 32, valid_objects=True) for salt in ("11", "22")]
SEQUENCES = {
    "main": make_tokens([7, 1, 1], extra=32),
    "early_fork": make_tokens([7, 2, 2]),
    "late_fork": make_tokens([7, 1, 3]),
    "short": make_tokens([7, 1]) + [1] * 48,
}
_SETTINGS = CatalogSettings(gc_idle_hours=72, decision_days=2)
_METRICS = CatalogMetrics(CollectorRegistry())


@cache
def chain_of(sequence: str, tenant: int = 0, seed: int = 0) -> tuple[chunks_pb2.Chunk, ...]:
    """Return the chunks of one of `SEQUENCES`. They are shared between tests and must not be modified."""
    return tuple(TENANTS[tenant].chain(SEQUENCES[sequence], seed=seed))


class SimulatedCrash(Exception):
    """A hook raises this to abandon an operation before its next storage request."""


async def crash() -> None:
    raise SimulatedCrash


@dataclass
class RequestCounter:
    """A hook that only counts the storage requests."""

    requests: int = 0

    async def __call__(self) -> None:
        self.requests += 1


@dataclass
class BeforeRequest:
    """A hook that runs `action` before the storage request with the given number, counted from 1."""

    number: int
    action: Callable[[], Awaitable[object]]
    requests: int = 0

    async def __call__(self) -> None:
        self.requests += 1
        if self.requests == self.number:
            await self.action()

    @property
    def fired(self) -> bool:
        return self.requests >= self.number


@dataclass
class MemoryCatalog:
    """A cluster with one model. Chunks expire after 3 idle days, and orphans after an hour.

    Attributes:
        unchecked: The safeguards that `MemoryEtcd` skips, which lets a test show that they are necessary.
        claimed: Whether the cluster starts as the owner of its bucket.
    """

    now_ms: int = 20_000 * DAY_MS
    etcd: EtcdState = field(default_factory=EtcdState)
    objects: dict[str, MemoryObject] = field(default_factory=dict)
    unchecked: Collection[str] = ()
    claimed: bool = True
    keys = Keys(_SETTINGS.etcd_prefix)

    def __post_init__(self) -> None:
        self.etcd.transact((), [Put(self.keys.model(FINGERPRINT), encode_proto(make_model(FINGERPRINT)))], ())
        if self.claimed:
            self.etcd.transact((), [Put(self.keys.ownership(MemoryStore.config.bucket), b"cluster 0")], ())
            self.objects[OWNERSHIP_KEY] = MemoryObject(b"cluster 0", self.now_ms)

    def process(self, hook: Hook = no_hook, **settings: Any) -> CatalogServicer:
        """Return a fresh catalog instance that awaits `hook` before each storage request."""
        store = MemoryStore(self.objects, lambda: self.now_ms, hook)
        etcd = MemoryEtcd(self.etcd, hook, self.unchecked)
        return create_servicer(_SETTINGS.model_copy(update=settings), etcd, store, _METRICS, store.now_ms)

    def upload(self, chunks: Sequence[chunks_pb2.Chunk]) -> None:
        for tenant in TENANTS:
            for key in object_keys(chunk for chunk in chunks if chunk.owner == tenant.owner):
                self.objects.setdefault(key, MemoryObject(tenant.bodies[key], self.now_ms))

    async def publish(self, chunks: Sequence[chunks_pb2.Chunk], hook: Hook = no_hook) -> bool:
        """Return whether the catalog accepted the chunks."""
        request = chunks_pb2.PublishRequest(fingerprint=FINGERPRINT, chunks=chunks)
        try:
            await self.process(hook).publisher.publish(request)
        except ServiceError:
            return False
        return True

    async def checkpoint(self, chunks: Sequence[chunks_pb2.Chunk]) -> None:
        """Upload and publish the chunks, which must succeed."""
        self.upload(chunks)
        assert await self.publish(chunks)

    async def write_records(self, tenant: Tenant, chunks: Sequence[chunks_pb2.Chunk]) -> None:
        """Store any tenant's chunks and their objects, without validation."""
        self.objects |= {key: MemoryObject(tenant.bodies[key], self.now_ms) for key in object_keys(chunks)}
        await write_records(self.process().records, tenant, chunks, self.now_ms)

    async def store_prompts(self, tenant: Tenant, count: int, length: int = 1) -> list[list[chunks_pb2.Chunk]]:
        """Store unrelated chains, oldest first."""
        prompts = [tenant.chain(make_tokens([number] * length), groups=[FULL]) for number in range(count)]
        for chunks in prompts:
            await self.write_records(tenant, chunks)
            self.now_ms += 1
        return prompts

    async def collect(
        self, hook: Hook = no_hook, *, dry_run: bool = False, **settings: Any
    ) -> maintenance_pb2.CollectGarbageResponse:
        request = maintenance_pb2.CollectGarbageRequest(dry_run=dry_run)
        return await job_result(self.process(hook, **settings).collector.collect(request))

    async def evict(self, hook: Hook = no_hook, *, keep: int) -> bool:
        """Evict until `keep` chunks are left, if there are at least two more. The budget is one above that target."""
        return await self.process(hook, cache_budget_chunks=keep + 1).collector.evict()

    async def purge(self, tenant: int, hook: Hook = no_hook) -> maintenance_pb2.PurgeResponse:
        request = maintenance_pb2.PurgeRequest(owner=TENANTS[tenant].owner)
        return await job_result(self.process(hook).collector.purge(request))

    async def repair(self, hook: Hook = no_hook) -> maintenance_pb2.RepairResponse:
        return await job_result(self.process(hook).collector.repair(maintenance_pb2.RepairRequest()))

    async def rebuild(self, hook: Hook = no_hook, **options: bool) -> maintenance_pb2.RebuildResponse:
        return await job_result(self.process(hook).collector.rebuild(maintenance_pb2.RebuildRequest(**options)))

    async def set_retention(self, tenant: int, **limits: int) -> None:
        retention = maintenance_pb2.Retention(owner=TENANTS[tenant].owner, **limits)
        await self.process().retentions.set(maintenance_pb2.SetRetentionRequest(retention=retention))

    async def use(self, prompt: Sequence[chunks_pb2.Chunk], hook: Hook = no_hook) -> None:
        """Report a prompt that consists of these chunks."""
        (tenant,) = (tenant for tenant in TENANTS if tenant.owner == prompt[0].owner)
        await self.process(hook).last_use.record(tenant.use(prompt))

    def records(self) -> dict[str, Record]:
        """Return all records by hash, including those that have only marked objects."""
        records = (Record.decode(kv.key, kv) for kv in self.etcd.under(self.keys.chunks))
        return {record.hash: record for record in records}

    def chunks(self) -> dict[str, chunks_pb2.Chunk]:
        """Return the published chunks by hash."""
        chunks: dict[str, chunks_pb2.Chunk] = {}
        for name, record in self.records().items():
            if record.published:
                record.fill_message(MemoryStore.config.bucket, chunks.setdefault(name, chunks_pb2.Chunk()))
        return chunks

    def counted_usage(self) -> dict[str, Usage]:
        """Return the usage by owner id, according to the counter."""
        usage: dict[str, Usage] = defaultdict(Usage)
        for kv in self.etcd.under(self.keys.usage_deltas()):
            usage[self.keys.split(kv.key)[2]] += Usage(*struct.unpack("<qq", kv.value))
        return {owner: used for owner, used in usage.items() if used}

    def orphans(self) -> set[str]:
        """Return the keys of the chunk objects that no chunk refers to."""
        return {key for key in self.objects if key.startswith("v1/")} - object_keys(self.chunks().values())

    def assert_consistent(self, *, parents: bool = True) -> None:
        """Assert the invariants that must hold between any two storage requests.

        Args:
            parents: Whether every chunk must have its parent. A purge, rebuild, repair or maximum age suspends that.
        """
        chunks = self.chunks()
        assert object_keys(chunks.values()) <= set(self.objects), "inconsistent: a chunk has lost an object"
        for chunk in chunks.values():
            if chunk.start and parents:
                assert chunk.parent in chunks, "inconsistent: a chunk has lost its parent"
                assert chunks[chunk.parent].end == chunk.start and not chunks[chunk.parent].tail
        counted: dict[str, Usage] = defaultdict(Usage)
        for record in self.records().values():
            counted[record.owner] += record.usage
        assert self.counted_usage() == counted, "inconsistent: the usage counter differs from the records"

    def assert_clean(self) -> None:
        """Assert that no removal is unfinished, and that the bucket has no orphan."""
        self.assert_consistent()
        assert not self.orphans() and not any(record.chunk.deleting for record in self.records().values())
