"""One fixture per tier, each backed by its real medium."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from minio import Minio

from segue.s3.settings import S3Config
from segue_worker.kv_transfer.tiers.object_store import ObjectStoreTier
from segue_worker.kv_transfer.tiers.ssd.tier import SsdTier
from tests.services.worker.kv_transfer.tiers.support.background import NEVER_S
from tests.services.worker.kv_transfer.tiers.support.peers import ServedPeer


@pytest.fixture
def store_config(s3_server) -> S3Config:
    return S3Config(s3_server.endpoint, s3_server.bucket, s3_server.access_key, s3_server.secret_key)


@pytest.fixture
def raw_client(s3_server):
    return Minio(s3_server.endpoint, s3_server.access_key, s3_server.secret_key, secure=False, region="us-east-1")


@pytest.fixture
def store(store_config: S3Config) -> Iterator[ObjectStoreTier]:
    instance = ObjectStoreTier(store_config, stall_timeout_s=60)
    yield instance
    instance.close()


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[SsdTier]:
    instance = SsdTier(tmp_path / "chunks", cap=1 << 30, stall_s=NEVER_S)
    yield instance
    instance.close()


@pytest.fixture
def served(directory: SsdTier) -> Iterator[ServedPeer]:
    """A peer that serves the `directory` fixture."""
    instance = ServedPeer(directory)
    yield instance
    instance.close()
