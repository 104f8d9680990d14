from __future__ import annotations

import os

os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

import secrets
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

import pytest

from libs.contracts.segue.v1 import catalog_pb2 as pb
from libs.s3.client import S3Config
from tests.services.catalog.support.server import RunningCatalog, catalog_settings, running_catalog
from tests.services.worker.kv_transfer.rig import Model

if TYPE_CHECKING:
    from cli.embedded.etcd import EtcdServer
    from cli.embedded.minio import MinioServer


@pytest.fixture
def bucket(s3_server: MinioServer) -> S3Config:
    return S3Config(s3_server.endpoint, s3_server.bucket, s3_server.access_key, s3_server.secret_key)


@pytest.fixture
async def catalog(etcd_server: EtcdServer, s3_server: MinioServer) -> AsyncIterator[RunningCatalog]:
    async with running_catalog(
        catalog_settings(etcd_server.endpoint, s3_server, f"storage-{secrets.token_hex(6)}/")
    ) as rig:
        yield rig


@pytest.fixture
async def model(catalog: RunningCatalog) -> Model:
    """A registered model."""
    made = Model()
    await register(catalog, made)
    return made


async def register(
    catalog: RunningCatalog, model: Model, node: str = "", worker: str = "w", address: str = "127.0.0.1:1"
) -> None:
    """`node`: a chunk directory that counts as claimed."""
    await catalog.stub.Register(
        pb.RegisterRequest(
            endpoint=pb.Endpoint(worker=worker, address=address, family="ipv4", volume_id=node),
            models=[model.proto()],
            names=["m"],
        ),
        timeout=5,
    )
