"""The peer tier: reads KV cache chunks from another worker's RAM or SSD through its `FetchChunk` RPC.

`PeerClient` runs the gRPC calls on the event loop and shares channels among all peers. `Peer` is the blocking `Source`
for one worker, which restore threads use like any other tier.

The peer streams an object in pieces of at most 1 MiB, which must be contiguous and add up to the expected size. The
event loop only receives them. The reading thread alone copies them into the buffer, so nothing writes to the buffer
once the read has ended.

Each request carries the peer's epoch, a number that changes on restart, so a new process at the same address refuses
it.

The RPC has two other uses. `PeerClient.probe` asks for an object that does not exist, to measure the round trip.
`PeerClient.request_verification` asks a peer to check an object that has arrived corrupt.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Generator
from concurrent.futures import Future
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import replace
from queue import Empty, SimpleQueue

import grpc
import numpy as np
from google.protobuf.message import DecodeError

from segue.continuation.errors import IdentityError, ObjectError
from segue.continuation.keys import ObjectKey
from segue.contracts.v1 import worker_pb2 as pb
from segue.supervision import spawn
from segue_worker.kv_transfer.tiers.base import ANY_CONTENT, TierKind, Transfer
from segue_worker.kv_transfer.tiers.errors import (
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
from segue_worker.kv_transfer.tiers.metrics import TierCounts
from segue_worker.kv_transfer.tiers.peer.pieces import PIECE_BYTES, decode_piece
from segue_worker.read_cost import CostMeter, ReadCost

SILENCE_S = 5.0
"""A read fails if no piece arrives for this long."""
_METHOD = "/segue.v1.Worker/FetchChunk"
_INITIAL_COST = ReadCost(latency_ms=2.0, bytes_per_ms=3_000_000)  # A link of 25 Gbit/s.
_MAX_CONNECTIONS = 64
_MAX_UNCOPIED_PIECES = 8
"""The event loop stops receiving while about this many pieces of one read wait for the reading thread."""
_VERIFY_TIMEOUT_S = 30.0
_PROBE_KEY = ObjectKey(fingerprint="00" * 32, owner="00" * 16, hash="00" * 32, group="none", content_id="00" * 32)
"""An object that no worker has."""


class _Connection:
    """A cached channel to one peer address."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.channel = channel
        # Without a deserializer, the call returns each response's bytes.
        self.fetch_chunk = channel.unary_stream(_METHOD, pb.FetchChunkRequest.SerializeToString, None)
        self.active_calls = 0


class PeerClient:
    """The gRPC client for all peers. Create it on the event loop that will run its calls.

    Args:
        open_channel: Opens a channel to HOST:PORT.
        silence_s: A read fails if no piece arrives for this long.
    """

    def __init__(self, open_channel: Callable[[str], grpc.aio.Channel], silence_s: float = SILENCE_S) -> None:
        self._open_channel = open_channel
        self._silence_s = silence_s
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
        await self._fetch_missing_object(peer, timeout_s)  # The first call also pays for the handshake.
        started = time.monotonic()  # uvloop's clock counts whole milliseconds, and the meter ignores a time of 0.
        await self._fetch_missing_object(peer, timeout_s)
        # A read of a single byte gives the meter a sample of latency alone.
        self.meter.observe(1, (time.monotonic() - started) * 1e3)

    async def _fetch_missing_object(self, peer: Peer, timeout_s: float) -> None:
        with suppress(MissingObjectError):
            async with self._call(peer, _PROBE_KEY, timeout_s) as call:
                await call.read()

    def responses(
        self, peer: Peer, key: ObjectKey, timeout_s: float, transfer: Transfer
    ) -> Generator[bytes, None, None]:
        """Yield an object's serialized pieces. This blocks, so it must not run on the event loop.

        A task on the event loop receives the pieces, and hands them to this thread through a queue. Setting `transfer`,
        which is an event, cancels the read.

        Raises:
            TierError: If the call fails, times out or is cancelled.
        """
        operation = f"read of {key.text} from {peer.address}"
        deadline = time.monotonic() + timeout_s
        # The queue gets the bytes of each piece. Its last item is the finished future of `receive`.
        inbox: SimpleQueue[bytes | Future[None]] = SimpleQueue()
        free_slots = asyncio.Semaphore(_MAX_UNCOPIED_PIECES)  # This bounds that queue.

        async def receive() -> None:
            async with self._call(peer, key, timeout_s) as call:
                async for response in call:
                    inbox.put(response)
                    await free_slots.acquire()

        self._check_open()
        receiving = asyncio.run_coroutine_threadsafe(receive(), self._loop)
        receiving.add_done_callback(inbox.put)
        try:
            with transfer.on_cancel(receiving.cancel):
                while True:
                    wait_s = min(self._silence_s, deadline - time.monotonic())
                    item = inbox.get(timeout=max(0.0, wait_s))
                    if transfer.is_set() or receiving.cancelled():
                        raise AbortedError(f"{operation} was cancelled")
                    if not isinstance(item, bytes):
                        return item.result()  # The call has ended. If it has failed, this raises its error.
                    self._loop.call_soon_threadsafe(free_slots.release)
                    yield item
        except Empty:  # `inbox.get` has timed out.
            raise TierTimeoutError(f"{operation} timed out", remedy="check the peer and the network") from None
        finally:
            receiving.cancel()

    def request_verification(self, peer: Peer, key: ObjectKey) -> None:
        """Ask a peer, in the background, to drop its copy of an object if that is corrupt. Thread-safe."""

        async def request() -> None:
            with suppress(TierError):
                async with self._call(peer, key, _VERIFY_TIMEOUT_S, verify=True) as call:
                    await call.read()

        if not self._closed:
            self._loop.call_soon_threadsafe(lambda: spawn(request(), name=f"report corruption to {peer.address}"))

    @asynccontextmanager
    async def _call(
        self, peer: Peer, key: ObjectKey, timeout_s: float, *, verify: bool = False
    ) -> AsyncIterator[grpc.aio.UnaryStreamCall[pb.FetchChunkRequest, bytes]]:
        """Start a call, whose channel stays open for the duration of the block. Its errors become `TierError`."""
        self._check_open()
        # Removing and adding the connection makes it the most recently used.
        connection = self._connections.pop(peer.address, None) or _Connection(self._open_channel(peer.address))
        self._connections[peer.address] = connection
        call = connection.fetch_chunk(_build_request(peer, key, verify=verify), timeout=timeout_s)
        connection.active_calls += 1
        try:
            yield call
        except grpc.aio.AioRpcError as error:
            raise self._translate_error(error, peer, key) from error
        finally:
            call.cancel()
            connection.active_calls -= 1
            self._close_excess_connections()

    def _check_open(self) -> None:
        if self._closed or self._loop.is_closed():
            raise TierClosedError("the peer client is closed")

    def _close_excess_connections(self) -> None:
        idle = [address for address, connection in self._connections.items() if not connection.active_calls]
        excess = max(0, len(self._connections) - _MAX_CONNECTIONS)
        for address in idle[:excess]:
            spawn(self._connections.pop(address).channel.close(None), name=f"close channel to {address}")

    def _translate_error(self, error: grpc.aio.AioRpcError, peer: Peer, key: ObjectKey) -> TierError:
        message = f"{key.text} from {peer.address}: {error.details() or error.code().name}"
        match error.code():
            case grpc.StatusCode.NOT_FOUND:
                if key is not _PROBE_KEY:  # A probe expects this answer.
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
        self._client = client
        self.address = address
        self.epoch = epoch

    @property
    def meter(self) -> CostMeter:
        """The cost estimate shared by all peers. Hedged reads deal with an individual slow peer."""
        return self._client.meter

    def read_into(
        self, key: ObjectKey, buffer: memoryview, *, timeout_s: float, transfer: Transfer | None = None
    ) -> ObjectKey:
        """Download an object into `buffer`, and return its key.

        If `key` has the content id `ANY_CONTENT`, the peer sends whichever copy it has, and the returned key has the
        content id of that copy.
        """
        target = np.frombuffer(buffer, np.uint8)
        offset = 0
        transfer = transfer or Transfer()
        try:
            with closing(self._client.responses(self, key, timeout_s, transfer)) as responses:
                for response in responses:
                    key, data = self._check_piece(response, key, offset, buffer.nbytes)
                    target[offset : offset + data.nbytes] = np.frombuffer(data, np.uint8)  # numpy releases the GIL.
                    offset += data.nbytes
                    transfer.advance(data.nbytes)
        except TierTimeoutError:
            self._client.counts.errors["timeout"] += 1
            raise
        if offset != buffer.nbytes:
            self._client.counts.errors["failed"] += 1
            raise UnreachableError(
                f"{self.address} ended {key.text} after {offset} of {buffer.nbytes} bytes", remedy="try another tier"
            )
        self._client.counts.record_read(offset)
        return key

    def _check_piece(self, response: bytes, key: ObjectKey, offset: int, size: int) -> tuple[ObjectKey, memoryview]:
        """Validate a piece. Return the key of the copy that the peer is sending, and the bytes that belong at `offset`.

        The caller passes that key with the next piece, so that all pieces must come from the same copy.
        """
        try:
            piece, data = decode_piece(response)
            if offset == 0 and key.content_id == ANY_CONTENT:  # The first piece decides which copy is read.
                key = replace(key, content_id=piece.content_id)
        except (DecodeError, IdentityError) as error:
            raise self._malformed(key, str(error)) from error
        if piece.content_id != key.content_id:
            raise self._malformed(key, f"its content id is {piece.content_id!r}")
        if piece.size != size:
            raise SizeMismatchError(
                f"{self.address} has {piece.size} bytes of {key.text}, expected {size}", remedy="try another tier"
            )
        has_valid_length = 0 < data.nbytes <= min(PIECE_BYTES, size - offset)
        if piece.offset != offset or not has_valid_length:
            raise self._malformed(key, f"{data.nbytes} bytes at offset {piece.offset}, expected offset {offset}")
        return key, data

    def _malformed(self, key: ObjectKey, detail: str) -> ServerFailedError:
        self._client.counts.errors["failed"] += 1
        return ServerFailedError(
            f"{self.address} sent a malformed piece of {key.text} ({detail})", remedy="check the peer's version"
        )

    def reject(self, key: ObjectKey, error: ObjectError | SizeMismatchError) -> None:
        """Count a corrupt object, and tell the peer, which does not verify what it sends."""
        self._client.counts.errors["corrupt"] += 1
        self._client.request_verification(self, key)


def _build_request(peer: Peer, key: ObjectKey, *, verify: bool) -> pb.FetchChunkRequest:
    return pb.FetchChunkRequest(
        epoch=peer.epoch,
        fingerprint=key.fingerprint,
        owner=key.owner,
        hash=key.hash,
        group=key.group,
        content_id="" if key.content_id == ANY_CONTENT else key.content_id,  # Empty asks for any copy.
        verify=verify,
    )
