"""Run a catalog inside the test process, against real etcd and MinIO, and call it over a socket."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from typing import Any

import grpc
import pytest
from prometheus_client import CollectorRegistry

from segue.contracts.v1 import catalog_pb2_grpc, chunks_pb2, maintenance_pb2, registration_pb2
from segue.s3.async_client import AsyncS3Client
from segue.service.channel import open_channel
from segue.service.errors import read_error
from segue.service.grpc_server import GrpcServer
from segue.service.transport import Transport
from segue_catalog.api.servicer import CatalogServicer
from segue_catalog.chunks.budget import Usage
from segue_catalog.chunks.records import ChunkRecords, Record
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.facts.schema import Keys
from segue_catalog.gc.ownership import METADATA_BACKUP_KEY, OWNERSHIP_KEY
from segue_catalog.metrics import CatalogMetrics
from segue_catalog.parallel import gather
from segue_catalog.server import create_clients, create_servicer, unix_ms
from segue_catalog.settings import CatalogSettings
from segue_cli.embedded.minio import MinioServer
from tests.services.catalog.support.factories import Tenant, make_model, object_keys, registration, stored_form

TIMEOUT_S = 60.0
VOLUME = "volume-a"
"""The SSD volume of the worker that `RunningCatalog.register_tenant` registers."""


@dataclass
class Clock:
    """The catalog's Unix clock. It follows the real time until a test sets `fixed_ms`."""

    fixed_ms: int | None = None

    def __call__(self) -> int:
        return unix_ms() if self.fixed_ms is None else self.fixed_ms

    def advance(self, duration_ms: int) -> None:
        self.fixed_ms = self() + duration_ms


@dataclass
class RunningCatalog:
    """A catalog at the address `target`, with an asyncio client (`stub`) and direct access to its storage."""

    stub: Any
    target: str
    settings: CatalogSettings
    servicer: CatalogServicer
    registry: CollectorRegistry
    clock: Clock

    @property
    def etcd(self) -> EtcdClient:
        return self.servicer.etcd

    @property
    def store(self) -> AsyncS3Client:
        return self.servicer.store

    @property
    def keys(self) -> Keys:
        return self.servicer.keys

    def metric(self, name: str, **labels: str) -> float:
        return self.registry.get_sample_value(name, labels) or 0.0

    def second_instance(self, **overrides: Any) -> AbstractAsyncContextManager[RunningCatalog]:
        """Run another catalog on the same etcd prefix and bucket."""
        return running_catalog(CatalogSettings(**dict(self.settings) | overrides))

    async def register_tenant(self) -> Tenant:
        """Register the worker "w" with a new model and `VOLUME`, and return a tenant of that model."""
        model = make_model()
        await self.stub.Register(registration("w", model, volume_id=VOLUME))
        await self.wait_for_workers("w")
        return Tenant(model.fingerprint, bucket=self.settings.s3_bucket, valid_objects=True)

    async def wait_for_workers(self, *workers: str, epoch: int | None = None) -> registration_pb2.EndpointMap:
        """Return the first endpoint map with exactly these workers, one of which has `epoch` if that is given."""
        stream = self.stub.WatchEndpoints(registration_pb2.WatchEndpointsRequest(), timeout=TIMEOUT_S)
        try:
            while True:
                endpoint_map = await stream.read()
                epochs = listed_epochs(endpoint_map)
                if set(epochs) == set(workers) and epoch in (None, *epochs.values()):
                    return endpoint_map
        finally:
            stream.cancel()

    async def write_records(self, tenant: Tenant, chunks: Sequence[chunks_pb2.Chunk]) -> None:
        """Write chunk records straight to etcd, without validation and without objects."""
        await write_records(self.servicer.records, tenant, chunks, self.clock())

    async def upload(self, tenant: Tenant, chunks: Sequence[chunks_pb2.Chunk]) -> None:
        await gather(self.store.put(key, tenant.bodies[key]) for key in object_keys(chunks))

    async def publish(self, tenant: Tenant, chunks: Sequence[chunks_pb2.Chunk]) -> list[chunks_pb2.Published]:
        request = chunks_pb2.PublishRequest(fingerprint=tenant.fingerprint, chunks=chunks)
        return list((await self.stub.Publish(request)).chunks)

    async def checkpoint(self, tenant: Tenant, tokens: Sequence[int]) -> list[chunks_pb2.Chunk]:
        """Upload and publish the chunks of a sequence, as a worker does."""
        chunks = tenant.chain(tokens)
        await self.upload(tenant, chunks)
        await self.publish(tenant, chunks)
        return chunks

    async def collect(self, dry_run: bool = False) -> maintenance_pb2.CollectGarbageResponse:
        return await job_result(self.stub.CollectGarbage(maintenance_pb2.CollectGarbageRequest(dry_run=dry_run)))

    async def chunks(self) -> dict[str, chunks_pb2.ListedChunk]:
        """Return the published chunks by hash."""
        chunks = {}
        request = chunks_pb2.ListChunksRequest()
        while True:
            page = await self.stub.ListChunks(request)
            chunks |= {listed.chunk.hash: listed for listed in page.chunks}
            if not page.next_page_token:
                return chunks
            request.page_token = page.next_page_token

    async def objects(self) -> set[str]:
        """Return the keys in the bucket, except for the ownership record and the metadata backup."""
        return {listed.key async for page in self.store.list("") for listed in page} - {
            OWNERSHIP_KEY,
            METADATA_BACKUP_KEY,
        }

    async def assert_consistent(self) -> None:
        """Assert the invariants that must hold even after a crash."""
        chunks = await self.chunks()
        objects = await self.objects()
        for listed in chunks.values():
            assert object_keys([listed.chunk]) <= objects, "a chunk has lost an object"
            assert listed.chunk.start == 0 or listed.chunk.parent in chunks, "a chunk has lost its parent"
        records = [Record.decode(kv.key, kv) async for page in self.etcd.scan(self.keys.chunks) for kv in page]
        in_counter = sum((await self.servicer.records.usage_counter.read()).values(), Usage())
        assert in_counter == sum((record.usage for record in records), Usage()), "the usage counter is wrong"


async def write_records(records: ChunkRecords, tenant: Tenant, chunks: Sequence[chunks_pb2.Chunk], now_ms: int) -> None:
    by_key = {records.keys.chunk(chunk.owner, chunk.hash): chunk for chunk in chunks}

    def write(record: Record) -> bool:
        record.chunk = stored_form(tenant.fingerprint, by_key[record.key], now_ms)
        return True

    await records.update(list(by_key), write)


def catalog_settings(etcd: str, s3: MinioServer, prefix: str, **overrides: Any) -> CatalogSettings:
    """Return settings whose timeouts and leases do not expire only because the test machine is busy."""
    fields = {
        "etcd_endpoint": etcd,
        "etcd_prefix": prefix,
        "etcd_timeout_s": TIMEOUT_S,
        "s3_timeout_s": TIMEOUT_S,
        "lease_ttl_s": 600,
        "etcd_compaction": False,  # The server is shared with other tests.
        **s3.service_settings,
    }
    return CatalogSettings(**fields | overrides)


@asynccontextmanager
async def running_catalog(settings: CatalogSettings) -> AsyncIterator[RunningCatalog]:
    """Serve a catalog on a loopback port, without the startup checks and without the upkeep."""
    registry = CollectorRegistry()
    clock = Clock()
    metrics = CatalogMetrics(registry)
    etcd, store = create_clients(settings, metrics)
    servicer = create_servicer(settings, etcd, store, metrics, clock)
    server = GrpcServer("127.0.0.1:0", Transport())
    server.add(servicer, catalog_pb2_grpc.add_CatalogServicer_to_server, "segue.v1.Catalog")
    await server.start()
    watch = asyncio.create_task(servicer.endpoint_watcher.run())
    channel = open_channel(server.target, Transport())
    try:
        yield RunningCatalog(catalog_pb2_grpc.CatalogStub(channel), server.target, settings, servicer, registry, clock)
    finally:
        await channel.close(None)
        watch.cancel()
        await asyncio.wait([watch], timeout=5)
        await server.stop(1.0)
        await etcd.close()
        await store.close()


@asynccontextmanager
async def empty_catalog(etcd: str, s3: MinioServer, name: str) -> AsyncIterator[RunningCatalog]:
    """Serve a catalog that owns a new bucket and a new etcd prefix, both called `name`."""
    async with running_catalog(catalog_settings(etcd, s3, f"{name}/", s3_bucket=name)) as running:
        await running.store.ensure_bucket(create=True)
        await running.servicer.upkeep.ownership.adopt()  # This takes far fewer requests than a claim.
        yield running


def listed_epochs(endpoint_map: registration_pb2.EndpointMap) -> dict[str, int]:
    return {endpoint.worker: endpoint.epoch for endpoint in endpoint_map.endpoints}


def found_hashes(response: chunks_pb2.LookupResponse) -> list[str]:
    """Return the hashes of a lookup's full chunks and tail."""
    return [entry.chunk.hash for entry in (*response.entries, response.tail) if entry.HasField("chunk")]


async def job_result(stream: AsyncIterator[Any]) -> Any:
    """Merge the progress messages of a maintenance job into one, with all reported items and the final totals."""
    result, *later = [message async for message in stream]
    for message in later:
        result.MergeFrom(message)
    assert result.done
    return result


async def read_until(stream: Any, condition: Callable[[Any], object]) -> Any:
    """Return the next message of a gRPC stream that satisfies `condition`."""
    async with asyncio.timeout(TIMEOUT_S):
        while not condition(message := await stream.read()):
            pass
    return message


async def retry_unavailable(call: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
    """Repeat a call for as long as it fails with UNAVAILABLE."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            try:
                return await call(*arguments)
            except grpc.aio.AioRpcError as error:
                assert error.code() is grpc.StatusCode.UNAVAILABLE
                await asyncio.sleep(0.05)


async def expect_error(call: Awaitable[object], status: str) -> Any:
    """Assert that a call fails with the named gRPC status, and return the error's structured details."""
    with pytest.raises(grpc.aio.AioRpcError) as failure:
        await call
    assert failure.value.code().name == status, failure.value.details()
    return read_error(failure.value)


async def invalid_field(call: Awaitable[object]) -> str:
    """Assert that a call fails with INVALID_ARGUMENT, and return the field that the error names."""
    return (await expect_error(call, "INVALID_ARGUMENT")).values["field"]
