from __future__ import annotations

import os

# Tests here start and restart servers from a process that has gRPC channels open. gRPC's own fork handlers, which read
# this when gRPC is first used, may crash the child between fork and exec; nothing here forks without exec.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

import pytest

from tests.services.catalog.support.server import Bucket, RunningCatalog, catalog_settings, hex_id, running_catalog

if TYPE_CHECKING:
    from cli.embedded.etcd import EtcdServer
    from cli.embedded.minio import MinioServer


@pytest.fixture
def prefix() -> str:
    """A part of the shared etcd of one's own."""
    return f"test-{hex_id(8)}/"


@pytest.fixture
async def catalog(etcd_server: EtcdServer, s3_server: MinioServer, prefix: str) -> AsyncIterator[RunningCatalog]:
    async with running_catalog(catalog_settings(etcd_server.endpoint, s3_server, prefix, lease_ttl_s=2)) as rig:
        yield rig


@pytest.fixture
def bucket(s3_server: MinioServer) -> Bucket:
    return Bucket(s3_server)
