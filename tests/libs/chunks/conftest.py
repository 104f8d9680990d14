from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest

from libs.chunks.tiers.object_store import ObjectStoreTier
from libs.chunks.tiers.ram import RamTier
from libs.chunks.tiers.ssd import SsdTier
from libs.continuation.keys import ObjectKey
from libs.s3.client import S3Config
from tests.libs.chunks.bench import Bench
from tests.libs.chunks.peers import ServedPeer

pytest.register_assert_rewrite("tests.libs.chunks.conformance")


@pytest.fixture
def bucket(s3_server) -> S3Config:
    return S3Config(s3_server.endpoint, s3_server.bucket, s3_server.access_key, s3_server.secret_key)


@pytest.fixture
def raw_client(s3_server):
    from minio import Minio

    return Minio(s3_server.endpoint, s3_server.access_key, s3_server.secret_key, secure=False, region="us-east-1")


@pytest.fixture
def store(bucket: S3Config) -> Iterator[ObjectStoreTier]:
    made = ObjectStoreTier(bucket)
    yield made
    made.close()


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[SsdTier]:
    made = SsdTier(tmp_path / "chunks", cap=1 << 30)
    yield made
    made.close()


@pytest.fixture
def memory() -> Iterator[RamTier]:
    made = RamTier(1 << 30)
    yield made
    made.close()


@pytest.fixture
def served(directory: SsdTier) -> Iterator[ServedPeer]:
    """A peer with a chunk directory, behind a real socket, and this side's client."""
    made = ServedPeer(directory)
    yield made
    made.close()


def bend_memory(memory: RamTier, key: ObjectKey, data: bytes) -> None:
    """Other bytes in the object's place, as a stray write would leave them."""
    memory._data[key] = np.frombuffer(bytearray(data), np.uint8).data if data else memoryview(b"")


@pytest.fixture(params=["memory", "local", "peer", "object_store"])
def bench(request: pytest.FixtureRequest) -> Bench:
    """Every tier there is, each over its real medium."""
    root: Path = request.getfixturevalue("tmp_path") / "chunks"

    def bend_file(key: ObjectKey, data: bytes) -> None:
        (root / key.text).write_bytes(data)

    make: dict[str, Callable[[], Bench]] = {}
    make["memory"] = lambda: _memory(request.getfixturevalue("memory"))
    make["local"] = lambda: _local(request.getfixturevalue("directory"), bend_file)
    make["peer"] = lambda: _peer(request.getfixturevalue("served"), bend_file)
    make["object_store"] = lambda: _store(request.getfixturevalue("store"), request.getfixturevalue("raw_client"))
    return make[request.param]()


def _memory(memory: RamTier) -> Bench:
    return Bench(
        memory, memory, lambda key, data: bend_memory(memory, key, data), lambda: memory.counts.quarantined, aside=True
    )


def _local(directory: SsdTier, bend: Callable[[ObjectKey, bytes], None]) -> Bench:
    return Bench(directory, directory, bend, lambda: directory.counts.quarantined, aside=True)


def _peer(served: ServedPeer, bend: Callable[[ObjectKey, bytes], None]) -> Bench:
    return Bench(served.peer, served.directory, bend, lambda: served.client.counts.rejected, aside=False)


def _store(store: ObjectStoreTier, client) -> Bench:
    def bend(key: ObjectKey, data: bytes) -> None:
        client.put_object(store.bucket, key.text, io.BytesIO(data), len(data))

    return Bench(store, store, bend, lambda: store.counts.rejected, aside=False)


@pytest.fixture(params=["memory", "local"])
def capped(request: pytest.FixtureRequest, tmp_path: Path) -> Callable[[int], RamTier | SsdTier]:
    """A tier with a byte cap; made again under the same cap it is the same one after a restart."""
    made: list[RamTier | SsdTier] = []

    def open_it(cap: int) -> RamTier | SsdTier:
        if made:
            made[-1].close()
        made.append(RamTier(cap) if request.param == "memory" else SsdTier(tmp_path / "capped", cap=cap))
        return made[-1]

    request.addfinalizer(lambda: made and made[-1].close())
    return open_it
