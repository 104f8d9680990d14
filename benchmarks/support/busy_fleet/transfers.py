"""S3 and reads from peers, in memory. They take as long as full-size transfers on the fast network of `gpu_speed`."""

from __future__ import annotations

import asyncio
import io
import time
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractContextManager, aclosing, nullcontext
from types import SimpleNamespace

import grpc

from benchmarks.support.busy_fleet.process import Process
from benchmarks.support.gpu_speed.hardware import NETWORKS, S3_LATENCY_S
from benchmarks.support.gpu_speed.network import Link, lone_read_s
from segue.service.errors import ServiceError

NETWORK = NETWORKS["fast"]

Bucket = dict[str, tuple[bytes, int]]
"""Each object's first bytes and its size. The rest is KV cache, which the engine fills with zeros."""

_HEADER_BYTES = 4_096  # Enough for the header and the token ids.
_ROUND_TRIP_S = 0.001


class MemoryS3Client:
    """Stands in for one worker's `S3Client`. `scale` and `is_preparing` are those of `throttle_transfers`."""

    def __init__(self, bucket: Bucket, scale: float, is_preparing: Callable[[], bool]) -> None:
        self._bucket = bucket
        self._scale = scale
        self._is_preparing = is_preparing
        self._downloads = Link(NETWORK.s3_bytes_per_s / scale)
        self._uploads = Link(NETWORK.upload_bytes_per_s / scale)

    def deadline(self, deadline: float) -> AbstractContextManager[None]:
        return nullcontext()

    def ensure_bucket(self, *, create: bool) -> None:
        """Do nothing, because the bucket exists."""

    def stat(self, key: str) -> SimpleNamespace | None:
        time.sleep(S3_LATENCY_S)
        if key not in self._bucket:
            return None
        _, size = self._bucket[key]
        return SimpleNamespace(size=size)

    def put(self, key: str, body: memoryview, *, overwrite: bool) -> bool:
        if not self._is_preparing():
            time.sleep(max(S3_LATENCY_S, self._uploads.reserve_s(len(body))))
        is_new = key not in self._bucket
        self._bucket[key] = (bytes(body[:_HEADER_BYTES]), len(body))
        return is_new

    def download(self, key: str, offset: int, length: int) -> SimpleNamespace | None:
        """Read a whole object. A scaled object is too small to be read in ranges."""
        if key not in self._bucket:
            return None
        header, size = self._bucket[key]
        time.sleep(max(lone_read_s(size * self._scale), self._downloads.reserve_s(size)))
        body = io.BytesIO(header.ljust(size, b"\0"))
        return SimpleNamespace(object_size=lambda ranged: size, read_into=body.readinto, close=body.close)


class FetchCall:
    """Stands in for a `FetchChunk` call, in which the process `peer` sends `pieces` over `link`."""

    def __init__(self, peer: Process, pieces: AsyncGenerator[bytes, None], link: Link) -> None:
        self._responses: asyncio.Queue[bytes | Exception] = asyncio.Queue()
        self._serving = peer.spawn(self._serve(peer, pieces, link), "FetchChunk")
        if not peer.is_alive:
            self._fail()

    def __aiter__(self) -> FetchCall:
        return self

    async def __anext__(self) -> bytes:
        response = await self._responses.get()
        if isinstance(response, Exception):
            raise response
        return response

    read = __anext__

    def cancel(self) -> None:
        self._serving.cancel()

    async def _serve(self, peer: Process, pieces: AsyncGenerator[bytes, None], link: Link) -> None:
        peer.connections.append(self._fail)
        try:
            await asyncio.sleep(_ROUND_TRIP_S)
            async with aclosing(pieces):
                async for piece in pieces:
                    await asyncio.sleep(link.reserve_s(len(piece)))
                    self._responses.put_nowait(piece)
            self._responses.put_nowait(StopAsyncIteration())
        except ServiceError as error:
            self._fail(error.code)
        finally:
            peer.connections.remove(self._fail)

    def _fail(self, code: grpc.StatusCode = grpc.StatusCode.UNAVAILABLE) -> None:
        metadata = grpc.aio.Metadata()
        self._responses.put_nowait(grpc.aio.AioRpcError(code, metadata, metadata, code.name, None))
