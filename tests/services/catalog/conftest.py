"""Give each test its own key prefix and bucket on the shared etcd and MinIO servers."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from segue.contracts.v1 import chunks_pb2
from segue_catalog.etcd.client import EtcdClient
from segue_cli.embedded.etcd import EtcdServer
from segue_cli.embedded.minio import MinioServer
from tests.services.catalog.support.etcd_servers import etcd_client
from tests.services.catalog.support.factories import TOKENS, Tenant, hex_id
from tests.services.catalog.support.server import RunningCatalog, empty_catalog


@pytest.fixture
def prefix() -> str:
    return f"test-{hex_id(8)}/"


@pytest.fixture
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a few chunks span several pages, ranges, transactions and deletions."""
    for name, size in (
        ("chunks.records._SCAN_PAGE_SIZE", 3),
        ("chunks.records.RECORDS_PER_TRANSACTION", 2),
        ("chunks.publish_call.RECORDS_PER_TRANSACTION", 2),
        ("gc.removal._RECORDS_PER_STEP", 3),
        ("gc.removal._RECORDS_PER_DELETION", 4),
    ):
        monkeypatch.setattr(f"segue_catalog.{name}", size)


@pytest.fixture
async def etcd(etcd_server: EtcdServer) -> AsyncIterator[EtcdClient]:
    async with etcd_client(etcd_server.endpoint) as client:
        yield client


@pytest.fixture
async def catalog(etcd_server: EtcdServer, s3_server: MinioServer, prefix: str) -> AsyncIterator[RunningCatalog]:
    async with empty_catalog(etcd_server.endpoint, s3_server, prefix.rstrip("/")) as running:
        yield running


@pytest.fixture
async def tenant(catalog: RunningCatalog) -> Tenant:
    """A tenant of a registered model."""
    return await catalog.register_tenant()


@pytest.fixture
async def chain(catalog: RunningCatalog, tenant: Tenant) -> list[chunks_pb2.Chunk]:
    """Three chunks and a tail that are recorded in etcd but have no objects."""
    chunks = tenant.chain(TOKENS)
    await catalog.write_records(tenant, chunks)
    return chunks
