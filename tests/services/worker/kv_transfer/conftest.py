"""Fixtures that run worker storage against a real catalog and S3 server."""

from __future__ import annotations

import secrets
from contextlib import AsyncExitStack, aclosing
from dataclasses import replace

import pytest

from segue.contracts.v1 import registration_pb2
from segue.protocol.catalog_facts import ChunkEntry
from segue.s3.settings import S3Config
from tests.services.catalog.support.server import empty_catalog
from tests.services.worker.kv_transfer.support.fake_engine import Model
from tests.services.worker.kv_transfer.support.faults import RawBucket
from tests.services.worker.kv_transfer.support.harness import TIMEOUT_S, StorageWorker, open_worker
from tests.support.fault_proxy import FaultProxy


@pytest.fixture
def s3(s3_server) -> S3Config:
    """A bucket for this test alone, which the `catalog` fixture creates."""
    return S3Config(s3_server.endpoint, f"storage-{secrets.token_hex(6)}", s3_server.access_key, s3_server.secret_key)


@pytest.fixture
def bucket(s3) -> RawBucket:
    return RawBucket(s3)


@pytest.fixture
async def catalog(etcd_server, s3_server, s3):
    """An empty catalog that runs on the test's event loop."""
    async with empty_catalog(etcd_server.endpoint, s3_server, s3.bucket) as running:
        yield running


@pytest.fixture
async def model(catalog) -> Model:
    """A model that is registered in the catalog."""
    model = Model()
    endpoint = registration_pb2.Endpoint(worker="registrar", address="127.0.0.1:1", family="ipv4")
    await catalog.stub.Register(model.registration(endpoint), timeout=TIMEOUT_S)
    return model


@pytest.fixture
async def start_worker(catalog, model, s3, tmp_path):
    """Start workers, with the options of `open_worker`. Reusing a closed worker's name restarts it on the same SSD."""
    async with AsyncExitStack() as stack:

        async def start(name: str = "worker", s3_proxy: FaultProxy | None = None, **options) -> StorageWorker:
            config = replace(s3, endpoint=s3_proxy.address) if s3_proxy else s3
            defaults = {"model": model, "folder": tmp_path / name, "s3": config, "catalog": catalog.target}
            return await stack.enter_async_context(aclosing(await open_worker(**defaults | options)))

        yield start


@pytest.fixture
async def proxy_to(start_worker):
    """Put a `FaultProxy` in front of HOST:PORT. Proxies close before workers do, which ends any stalled calls."""
    async with AsyncExitStack() as stack:

        async def start(address: str) -> FaultProxy:
            host, _, port = address.rpartition(":")
            return await stack.enter_async_context(FaultProxy(host, int(port)))

        yield start


@pytest.fixture
async def s3_proxy(proxy_to, s3) -> FaultProxy:
    return await proxy_to(s3.endpoint)


@pytest.fixture
async def stored(start_worker) -> list[ChunkEntry]:
    """The catalog entries of `PROMPT`, which a worker named "origin" saved to S3 before it stopped."""
    async with aclosing(await start_worker("origin", ssd_bytes=0)) as origin:
        return await origin.save()
