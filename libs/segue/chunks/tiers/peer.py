"""The peer tier: read KV cache chunks from another worker's RAM or SSD through its `FetchChunk` RPC.

`PeerClient` runs the gRPC calls on the event loop and shares channels and limits among all peers. `Peer` is the
blocking `Source` for one worker, which restore threads use like any other tier.

Each request carries the peer's epoch, a number that changes on restart, so a new process at the same address refuses
it. The response must consist of contiguous pieces of at most 1 MiB that add up to the expected size.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from concurrent.futures import CancelledError
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from typing import Any, TypeVar

import grpc

from segue.chunks.cost import CostMeter, ReadCost
from segue.chunks.errors import (
    AbortedError,
    BusyPeerError,
    MissingObjectError,
    ServerFailedError,
    SizeMismatchError,
    StaleEpochError,
    TierClosedError,
    TierError,
    TierTimeoutError,
    UnreachableError,
)
from segue.chunks.tiers.base import ANY_CONTENT, StoredObject, TierKind, Transfer
from segue.chunks.tiers.metrics import TierCounts
from segue.continuation.errors import ObjectError
from segue.continuation.keys import ObjectKey
from segue.contracts.v1 import worker_pb2 as pb
from segue.contracts.v1 import worker_pb2_grpc
from segue.supervision import spawn

T = TypeVar("T")

PIECE_BYTES = 1 << 20
_INITIAL_COST = ReadCost(latency_ms=2.0, bytes_per_ms=200_000)
_MAX_CONNECTIONS = 64
_TIMEOUT_SLACK_S = 1.0
"""How long a blocked thread waits beyond the timeout for the event loop to report it."""
_PROBE_KEY = ObjectKey("00" * 32, "00" * 16, "00" * 32, "none", "00" * 32)


class _Connection:
    """A cached channel to one peer address."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.channel = channel
        self.stub = worker_pb2_grpc.WorkerStub(channel)
        self.active_calls = 0


class PeerClient:
    """The gRPC client for all peers. Create it on the event loop that will run its calls.

    `open_channel` opens a channel to HOST:PORT.
    """

    def __init__(self, open_channel: Callable[[str], grpc.aio.Channel]) -> None:
        self._open_channel = open_channel
        self._loop = asyncio.get_running_loop()
        self._connections: dict[str, _Connection] = {}  # By address, least recently used first.
        self._closed = False
        self.meter = CostMeter(_INITIAL_COST)
        self.counts = TierCounts()

    def peer(self, address: str, epoch: int) -> Peer:
        """Return a source for the worker process with this address and epoch."""
        return Peer(self, address, epoch)

    async def probe(self, peer: Peer, timeout_s: float = 2.0) -> None:
        """Measure the round-trip time by requesting a nonexistent object. May raise `TierError`."""
        started = time.monotonic()  # uvloop's clock counts whole milliseconds, and the meter ignores a time of 0.
        if await self.stat(peer, _PROBE_KEY, timeout_s) is None:
            self.meter.observe(1, (time.monotonic() - started) * 1e3)

    async def fetch(self, peer: Peer, key: ObjectKey, buffer: memoryview, timeout_s: float) -> ObjectKey:
        """Download an object into `buffer`, and return its key. May raise `TierError`."""
        async with _timeout(timeout_s, f"read of {key.text} from {peer.address}"):
            key = await self._receive(peer, key, buffer, timeout_s)
        self.counts.record_read(buffer.nbytes)
        return key

    async def _receive(self, peer: Peer, key: ObjectKey, buffer: memoryview, timeout_s: float) -> ObjectKey:
        size, content = buffer.nbytes, key.content_id
        offset = 0
        with self._stub(peer) as stub:
            call = stub.FetchChunk(_request(peer, key), timeout=timeout_s)
            try:
                async for piece in call:
                    if piece.size != size:
                        raise SizeMismatchError(
                            f"{peer.address} has {piece.size} bytes of {key.text}, expected {size}",
                            remedy="try another tier",
                        )
                    count = len(piece.data)
                    if piece.offset != offset or count > PIECE_BYTES or not 0 < count <= size - offset:
                        raise ServerFailedError(
                            f"{peer.address} sent {count} bytes at offset {piece.offset}, expected offset {offset}",
                            remedy="check the peer's version",
                        )
                    buffer[offset : offset + count] = piece.data
                    offset += count
                    content = piece.content_id or content
            except grpc.aio.AioRpcError as error:
                raise self._translate_error(error, peer, key) from error
            finally:
                call.cancel()
        if offset != size:
            raise UnreachableError(
                f"{peer.address} ended {key.text} after {offset} of {size} bytes", remedy="try another tier"
            )
        return replace(key, content_id=content)

    async def stat(self, peer: Peer, key: ObjectKey, timeout_s: float) -> StoredObject | None:
        """Return an object's size by fetching its first byte, or None if the peer does not have it."""
        request = _request(peer, key)
        request.length = 1
        async with _timeout(timeout_s, f"stat of {key.text} at {peer.address}"):
            with self._stub(peer) as stub:
                call = stub.FetchChunk(request, timeout=timeout_s)
                try:
                    async for piece in call:
                        return StoredObject(piece.size)
                    return StoredObject(0)
                except grpc.aio.AioRpcError as error:
                    if error.code() is grpc.StatusCode.NOT_FOUND:
                        return None
                    raise self._translate_error(error, peer, key) from error
                finally:
                    call.cancel()

    @contextmanager
    def _stub(self, peer: Peer) -> Iterator[worker_pb2_grpc.WorkerStub]:
        """Borrow the stub for a peer. Its channel stays open for the duration of the block."""
        if self._closed:
            raise TierClosedError("the peer client is closed")
        connection = self._connections.pop(peer.address, None) or _Connection(self._open_channel(peer.address))
        self._connections[peer.address] = connection
        connection.active_calls += 1
        try:
            yield connection.stub
        finally:
            connection.active_calls -= 1
            self._close_excess_connections()

    def _close_excess_connections(self) -> None:
        idle = [address for address, connection in self._connections.items() if not connection.active_calls]
        for address in idle[: max(0, len(self._connections) - _MAX_CONNECTIONS)]:
            spawn(self._connections.pop(address).channel.close(None), name=f"close channel to {address}")

    def _translate_error(self, error: grpc.aio.AioRpcError, peer: Peer, key: ObjectKey) -> TierError:
        message = f"{key.text} from {peer.address}: {error.details() or error.code().name}"
        match error.code():
            case grpc.StatusCode.NOT_FOUND:
                self.counts.errors["missing"] += 1
                return MissingObjectError(message, remedy="try another tier")
            case grpc.StatusCode.FAILED_PRECONDITION:
                self.counts.errors["stale_epoch"] += 1
                return StaleEpochError(message, remedy="read the endpoint map again")
            case grpc.StatusCode.RESOURCE_EXHAUSTED:
                self.counts.errors["busy"] += 1
                return BusyPeerError(message, remedy="try another tier")
            case grpc.StatusCode.DEADLINE_EXCEEDED:
                return TierTimeoutError(message, remedy="check the peer's load and the network")
            case grpc.StatusCode.UNAVAILABLE:
                self.counts.errors["failed"] += 1
                return UnreachableError(message, remedy="check the peer and the network")
            case _:
                self.counts.errors["failed"] += 1
                return ServerFailedError(message, remedy="check the peer's log")

    def run_blocking(
        self, work: Callable[[], Coroutine[Any, Any, T]], timeout_s: float, operation: str, transfer: Transfer | None
    ) -> T:
        """Run a coroutine on the client's loop and wait for its result. Call this from another thread."""
        if self._closed or self._loop.is_closed():
            raise TierClosedError("the peer client is closed")
        future = asyncio.run_coroutine_threadsafe(work(), self._loop)
        try:
            if transfer is None:
                return future.result(timeout_s + _TIMEOUT_SLACK_S)
            with transfer.on_cancel(future.cancel):
                return future.result(timeout_s + _TIMEOUT_SLACK_S)
        except CancelledError:
            raise AbortedError(f"{operation} was cancelled") from None
        except TimeoutError as error:
            future.cancel()
            raise TierTimeoutError(f"{operation} timed out", remedy="check the peer and the network") from error

    async def aclose(self) -> None:
        """Close all channels, which cancels the running calls."""
        self._closed = True
        channels = [connection.channel for connection in self._connections.values()]
        self._connections.clear()
        for channel in channels:
            await channel.close(None)


class Peer:
    """A `Source` for one worker process. Its methods block, so never call them on the client's event loop."""

    kind = TierKind.PEER

    def __init__(self, client: PeerClient, address: str, epoch: int) -> None:
        self._client, self.address, self.epoch = client, address, epoch
        self._closed = False

    @property
    def meter(self) -> CostMeter:
        """The cost estimate shared by all peers. Hedged reads deal with an individual slow peer."""
        return self._client.meter

    def read_into(
        self, key: ObjectKey, buffer: memoryview, *, timeout_s: float, abort: Transfer | None = None
    ) -> ObjectKey:
        """Download an object, or with `ANY_CONTENT` any copy of it."""
        self._check_open()
        operation = f"read of {key.text} from {self.address}"
        if abort is not None and abort.is_set():
            raise AbortedError(f"{operation} was cancelled")
        try:
            return self._client.run_blocking(
                lambda: self._client.fetch(self, key, buffer, timeout_s), timeout_s, operation, abort
            )
        except TierTimeoutError:
            self._client.counts.errors["timeout"] += 1
            raise

    def stat(self, key: ObjectKey, *, timeout_s: float) -> StoredObject | None:
        """Return the object's size, or None if the peer does not have it."""
        self._check_open()
        operation = f"stat of {key.text} at {self.address}"
        return self._client.run_blocking(lambda: self._client.stat(self, key, timeout_s), timeout_s, operation, None)

    def reject(self, key: ObjectKey, error: ObjectError | SizeMismatchError) -> None:
        """Count a corrupt object. The peer discards its copy when it next verifies it."""
        self._client.counts.errors["corrupt"] += 1

    def probe(self, timeout_s: float = 2.0) -> None:
        """Measure the round-trip time to the peer."""
        self._check_open()
        self._client.run_blocking(
            lambda: self._client.probe(self, timeout_s), timeout_s, f"probe of {self.address}", None
        )

    def _check_open(self) -> None:
        if self._closed:
            raise TierClosedError(f"peer {self.address} is closed")

    def close(self) -> None:
        """Refuse further calls. The channel belongs to the client and stays open."""
        self._closed = True


@asynccontextmanager
async def _timeout(timeout_s: float, operation: str) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError as error:
        raise TierTimeoutError(f"{operation} timed out", remedy="check the peer and the network") from error


def _request(peer: Peer, key: ObjectKey) -> pb.FetchChunkRequest:
    return pb.FetchChunkRequest(
        epoch=peer.epoch,
        fingerprint=key.fingerprint,
        owner=key.owner,
        hash=key.hash,
        group=key.group,
        content_id="" if key.content_id == ANY_CONTENT else key.content_id,
    )
