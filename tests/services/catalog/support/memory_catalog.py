"""The real catalog components on in-memory storage and a manual clock, for race and crash tests."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import cache

from prometheus_client import CollectorRegistry

from segue.contracts.v1 import chunks_pb2, maintenance_pb2
from segue.service.errors import ServiceError
from segue_catalog.api.servicer import CatalogServicer
from segue_catalog.etcd.transaction import Put
from segue_catalog.facts.schema import ChunkRecordKind, Keys, encode_proto, last_part
from segue_catalog.metrics import CatalogMetrics
from segue_catalog.server import create_servicer
from segue_catalog.settings import CatalogSettings
from tests.services.catalog.support.factories import DAY_MS, Tenant, make_model, make_tokens, object_keys
from tests.services.catalog.support.memory_stores import EtcdState, Hook, MemoryEtcd, MemoryObject, MemoryStore, no_hook
from tests.services.catalog.support.server import job_result

FINGERPRINT = "ab" * 32
TENANTS = [Tenant(FINGERPRINT, salt * 32, valid_objects=True) for salt in ("11", "22")]
SEQUENCES = {
    "main": make_tokens([7, 1, 1], extra=32),
    "early_fork": make_tokens([7, 2, 2]),
    "late_fork": make_tokens([7, 1, 3]),
    # The third chunk of "main" supersedes this sequence's tail.
    "short": make_tokens([7, 1]) + [1] * 48,
}
_SETTINGS = CatalogSettings(gc_idle_days=3, decision_days=2)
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
    """A cluster with one model. Chunks expire after 3 idle days, and objects an hour later.

    Attributes:
        unchecked: Kinds of keys whose comparisons etcd skips, which lets a test show that they are necessary.
    """

    now_ms: int = 20_000 * DAY_MS
    etcd: EtcdState = field(default_factory=EtcdState)
    objects: dict[str, MemoryObject] = field(default_factory=dict)
    unchecked: Collection[str] = ()
    keys = Keys(_SETTINGS.etcd_prefix)

    def __post_init__(self) -> None:
        self.etcd.transact((), [Put(self.keys.model(FINGERPRINT), encode_proto(make_model(FINGERPRINT)))], ())

    def process(self, hook: Hook = no_hook) -> CatalogServicer:
        """Return a fresh catalog instance that awaits `hook` before each storage request."""
        store = MemoryStore(self.objects, lambda: self.now_ms, hook)
        etcd = MemoryEtcd(self.etcd, hook, self.unchecked)
        return create_servicer(_SETTINGS, etcd, store, _METRICS, store.now_ms)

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

    async def collect(self, hook: Hook = no_hook, *, dry_run: bool = False) -> maintenance_pb2.CollectGarbageResponse:
        return await job_result(
            self.process(hook).collector.collect(maintenance_pb2.CollectGarbageRequest(dry_run=dry_run))
        )

    async def purge(
        self, tenant: int, include_pinned: bool = False, hook: Hook = no_hook
    ) -> maintenance_pb2.PurgeResponse:
        request = maintenance_pb2.PurgeRequest(owner=TENANTS[tenant].owner, include_pinned=include_pinned)
        return await job_result(self.process(hook).collector.purge(request))

    async def pin(self, chunk: chunks_pb2.Chunk) -> None:
        await self.process().pins.pin(chunks_pb2.PinRequest(chunks=TENANTS[0].ids(chunk)))

    async def unpin(self, chunk: chunks_pb2.Chunk) -> None:
        await self.process().pins.unpin(chunks_pb2.UnpinRequest(chunks=TENANTS[0].ids(chunk)))

    async def use(self, chunk: chunks_pb2.Chunk) -> None:
        await self.process().usage.record(chunks_pb2.RecordUseRequest(chunks=TENANTS[0].ids(chunk)))

    def chunks(self) -> dict[str, chunks_pb2.Chunk]:
        return {
            last_part(kv.key): chunks_pb2.Chunk.FromString(kv.value)
            for kv in self.etcd.under(self.keys.records("chunks"))
        }

    def hashes_with(self, kind: ChunkRecordKind) -> set[str]:
        """Return the chunk hashes that have a record of this kind."""
        return {self.keys.split(kv.key)[2] for kv in self.etcd.under(self.keys.records(kind))}

    def orphans(self) -> set[str]:
        """Return the keys of the chunk objects that no chunk refers to."""
        return {key for key in self.objects if key.startswith("v1/")} - object_keys(self.chunks().values())

    def assert_consistent(self) -> None:
        """Assert the invariants that must hold between any two storage requests."""
        chunks = self.chunks()
        assert object_keys(chunks.values()) <= set(self.objects), "inconsistent: a chunk has lost an object"
        for chunk in chunks.values():
            if chunk.start:
                assert chunk.parent in chunks, "inconsistent: a chunk has lost its parent"
                assert chunks[chunk.parent].end == chunk.start and not chunks[chunk.parent].tail
        for kind in ("pins", "uses"):
            assert self.hashes_with(kind) <= set(chunks), f"inconsistent: {kind} have outlived their chunk"
