"""The unavoidable work of each KV cache transfer, in as little code as possible, for `kv_data_path` to compare with.

A copy is one `memcpy` of a whole object, between buffers that are already mapped. Nothing is parsed or indexed.
"""

from __future__ import annotations

import http.client
import itertools
import os
import socket
import ssl
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import numpy as np
from blake3 import blake3
from minio import Minio

from segue_cli.embedded.minio import MinioServer
from segue_worker.engines.paged.engine import map_host_memory
from segue_worker.kv_transfer.settings import StorageSettings
from segue_worker.kv_transfer.tiers.object_store import MAX_RANGES


class Baselines:
    """Moves `count` objects of `size` bytes with the thread counts of a worker's storage. All methods block.

    With `ca_file`, MinIO is reached over HTTPS. The bare connection to the peer is never encrypted.

    Attributes:
        peer_port: The bare TCP port of a `kv_peer` process.
    """

    peer_port: int

    def __init__(
        self,
        count: int,
        size: int,
        settings: StorageSettings,
        copy_threads: int,
        folder: Path,
        minio: MinioServer,
        ca_file: str | None,
    ) -> None:
        self._indices = range(count)
        self._size = size
        self._folder = folder
        self._device, self._host = (
            np.frombuffer(map_host_memory(count * size), np.uint8).reshape(count, size) for _ in range(2)
        )
        self._device[:] = self._host[:] = np.frombuffer(np.random.default_rng(0).bytes(size), np.uint8)
        self._capturers = ThreadPoolExecutor(settings.checkpoint.capture_threads)
        self._writers = ThreadPoolExecutor(settings.checkpoint.upload_concurrency)
        self._readers = ThreadPoolExecutor(settings.restore.read_threads)
        self._ranges = ThreadPoolExecutor(MAX_RANGES * settings.restore.read_threads)
        self._copiers = ThreadPoolExecutor(copy_threads)
        self._connections = threading.local()
        self._endpoint = minio.endpoint
        self._tls = ssl.create_default_context(cafile=ca_file) if ca_file else None
        client = Minio(minio.endpoint, minio.access_key, minio.secret_key, secure=bool(ca_file), region="us-east-1")
        self._urls = {
            (method, index): urlsplit(client.get_presigned_url(method, minio.bucket, f"bare/{index}"))
            for method, index in itertools.product(("GET", "PUT"), self._indices)
        }

    def copy_and_hash(self) -> None:
        def capture(index: int) -> None:
            self._host[index] = self._device[index]
            blake3(self._host[index].data).digest()

        _run_all(self._capturers, capture, self._indices)

    def copy(self) -> None:
        _run_all(self._copiers, self._to_device, self._indices)

    def write_files(self) -> None:
        def write(index: int) -> None:
            fd = os.open(self._folder / str(index), os.O_WRONLY | os.O_CREAT | os.O_DIRECT)
            assert os.write(fd, self._host[index].data) == self._size
            os.fsync(fd)
            os.close(fd)

        _run_all(self._writers, write, self._indices)

    def delete_files(self) -> None:
        for path in self._folder.iterdir():
            path.unlink()

    def upload(self) -> None:
        def put(index: int) -> None:
            self._request("PUT", index, self._host[index].data, {}).read()

        _run_all(self._writers, put, self._indices)

    def restore_from_files(self) -> None:
        def read(index: int) -> None:
            fd = os.open(self._folder / str(index), os.O_RDONLY | os.O_DIRECT)
            assert os.readv(fd, [self._host[index].data]) == self._size
            os.close(fd)

        self._restore(read)

    def restore_from_peer(self, sizes: list[int]) -> None:
        """Read the peer's objects, whose `sizes` include a header."""

        def read(index: int) -> None:
            if not hasattr(self._connections, "peer"):
                self._connections.peer = socket.create_connection(("127.0.0.1", self.peer_port))
            peer = self._connections.peer
            peer.sendall(index.to_bytes(2))
            peer.recv(sizes[index] - self._size, socket.MSG_WAITALL)
            assert peer.recv_into(self._host[index].data, 0, socket.MSG_WAITALL) == self._size

        self._restore(read)

    def restore_from_s3(self) -> None:
        """Request the same ranges as the worker does, with as many in flight."""
        bounds = [self._size * part // MAX_RANGES for part in range(MAX_RANGES + 1)]

        def read(index: int) -> None:
            def read_range(bound: tuple[int, int]) -> None:
                start, end = bound
                response = self._request("GET", index, None, {"Range": f"bytes={start}-{end - 1}"})
                assert response.readinto(self._host[index, start:end].data) == end - start

            _run_all(self._ranges, read_range, itertools.pairwise(bounds))

        self._restore(read)

    def _restore(self, read: Callable[[int], None]) -> None:
        """Read and hash on the read threads, while the copy threads take the objects that are ready."""

        def fetch(index: int) -> int:
            read(index)
            blake3(self._host[index].data).digest()
            return index

        _run_all(self._copiers, self._to_device, self._readers.map(fetch, self._indices))

    def _to_device(self, index: int) -> None:
        self._device[index] = self._host[index]

    def _request(
        self, method: str, index: int, body: memoryview | None, headers: dict[str, str]
    ) -> http.client.HTTPResponse:
        # A connection to loopback costs next to nothing, and MinIO may close an idle one.
        connection = http.client.HTTPConnection(self._endpoint)
        if self._tls is not None:
            connection = http.client.HTTPSConnection(self._endpoint, context=self._tls)
        url = self._urls[method, index]
        connection.request(method, f"{url.path}?{url.query}", body, headers | {"Connection": "close"})
        response = connection.getresponse()
        assert response.status < http.HTTPStatus.MULTIPLE_CHOICES, response.read()
        return response


def _run_all(executor: ThreadPoolExecutor, work: Callable[[Any], object], items: Iterable[object]) -> None:
    list(executor.map(work, items))
