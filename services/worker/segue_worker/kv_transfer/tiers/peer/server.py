"""Streams KV cache objects from this worker's RAM and SSD to other workers, for the `FetchChunk` RPC.

An object is sent in pieces of up to 1 MiB, and is protected from eviction for the whole stream. An object in RAM is
sent from the event loop, because copying a piece takes no longer than handing it to a thread. Files are read on
threads. A cancelled stream does not wait for its thread, so a hung disk holds up nothing else.

This side does not verify what it sends. A receiver that gets corrupt bytes calls again with `verify` set, and this side
then checks its file and drops it if necessary.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Generator, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from typing import NamedTuple

from segue.continuation.keys import ObjectKey
from segue.contracts.v1 import worker_pb2 as pb
from segue_worker.daemon_executor import DaemonExecutor
from segue_worker.kv_transfer.base import StreamLimitError
from segue_worker.kv_transfer.metrics import PeerServerCounts
from segue_worker.kv_transfer.tiers.errors import TierError
from segue_worker.kv_transfer.tiers.local.ram import RamTier
from segue_worker.kv_transfer.tiers.peer.pieces import PIECE_BYTES, encode_piece
from segue_worker.kv_transfer.tiers.ssd.direct_io import aligned_buffer
from segue_worker.kv_transfer.tiers.ssd.tier import SsdTier

_MAX_STREAMS = 64
"""Lets four peers restore at the highest default `fetch_concurrency`."""
_MAX_WAITING_PER_STREAM = 4
_WAIT_S = 3.0
"""How long a request may wait for a stream. It must be less than `client.SILENCE_S`, after which the peer gives up."""
_THREADS = 8


class _Piece(NamedTuple):
    """A serialized `FetchChunkResponse`, and the number of the object's bytes in it."""

    response: bytes
    data_bytes: int


class PeerServer:
    """The `ChunkServer` for real tiers. Use it on the event loop only.

    Args:
        tiers: The tiers to search, in order.
        counts: The metrics to update.
        max_streams: The most objects that are sent at once.
        wait_s: How long further requests wait before they are refused. This worker may be their only source.

    Attributes:
        waiting: The number of requests that are waiting for a stream.
    """

    def __init__(
        self,
        tiers: Sequence[RamTier | SsdTier],
        counts: PeerServerCounts,
        max_streams: int = _MAX_STREAMS,
        wait_s: float = _WAIT_S,
    ) -> None:
        self.counts = counts
        self.waiting = 0
        self._tiers = tiers
        self._max_streams = max_streams
        self._wait_s = wait_s
        self._slots = asyncio.Semaphore(max_streams)
        self._executor = DaemonExecutor(_THREADS, "peer-server")

    async def stream(self, request: pb.FetchChunkRequest) -> AsyncGenerator[bytes, None]:
        """Yield an object as serialized responses. An empty content id matches any copy.

        If the request has `verify` set, yield nothing, and only check the object's files.

        Raises:
            KeyError: If the object is not cached here, or its file cannot be read.
            StreamLimitError: If too many objects are being sent.
        """
        self._find(request)  # Called only for its `KeyError`, so that a request for a missing object does not wait.
        async with self._slot():
            if request.verify:
                await self._verify(request)
                return
            tier, key = self._find(request)[0]  # The copies may have changed during the wait.
            pieces = _from_ram(tier, key) if isinstance(tier, RamTier) else self._from_ssd(tier, key)
            async with aclosing(pieces):
                async for piece in pieces:
                    yield piece.response
                    self.counts.served_bytes += piece.data_bytes

    async def aclose(self) -> None:
        """Stop the threads."""
        self._executor.shutdown()

    def _find(self, request: pb.FetchChunkRequest) -> list[tuple[RamTier | SsdTier, ObjectKey]]:
        """Return each copy of the requested object with its tier, best first. Raise `KeyError` if there is none."""
        copies = [
            (tier, key)
            for tier in self._tiers
            for key in tier.find(request.fingerprint, request.owner, request.hash, request.group)
            if request.content_id in ("", key.content_id)
        ]
        if not copies:
            raise KeyError(f"group {request.group} of chunk {request.hash}")
        return copies

    @asynccontextmanager
    async def _slot(self) -> AsyncIterator[None]:
        """Hold one of the `max_streams` slots. Raise `StreamLimitError` if none becomes free in time."""
        self.waiting += 1
        may_wait = self.waiting <= _MAX_WAITING_PER_STREAM * self._max_streams
        try:
            async with asyncio.timeout(self._wait_s if may_wait else 0):
                await self._slots.acquire()
        except TimeoutError:
            raise StreamLimitError(f"this worker is already sending {self._max_streams} objects to peers") from None
        finally:
            self.waiting -= 1

        self.counts.streams += 1
        try:
            yield
        finally:
            self.counts.streams -= 1
            self._slots.release()

    async def _verify(self, request: pb.FetchChunkRequest) -> None:
        for tier, key in self._find(request):
            if isinstance(tier, SsdTier):
                with suppress(TierError):
                    await asyncio.wrap_future(self._executor.submit(tier.verify, key))

    async def _from_ssd(self, ssd: SsdTier, key: ObjectKey) -> AsyncGenerator[_Piece, None]:
        """Yield a file's pieces, reading one piece ahead on a thread."""
        pieces = _read_file(ssd, key)
        read_piece = partial(next, pieces, None)  # This blocks, and returns None after the last piece.
        next_read = self._executor.submit(read_piece)
        try:
            while (piece := await asyncio.wrap_future(next_read)) is not None:
                next_read = self._executor.submit(read_piece)  # The disk works while this piece is sent.
                yield piece
        except TierError as error:
            raise KeyError(str(error)) from error
        finally:
            # Closing the file can hang too, so a thread does it, once the running read has ended.
            next_read.add_done_callback(lambda _: self._executor.submit(pieces.close))


async def _from_ram(ram: RamTier, key: ObjectKey) -> AsyncGenerator[_Piece, None]:
    borrowed = ram.borrow(key)
    if borrowed is None:
        raise KeyError(key.text)
    with borrowed:
        for offset in range(0, borrowed.size, PIECE_BYTES):
            data = borrowed.view.data[offset : offset + PIECE_BYTES]
            yield _Piece(encode_piece(data, offset, borrowed.size, key.content_id), data.nbytes)


def _read_file(ssd: SsdTier, key: ObjectKey) -> Generator[_Piece, None, None]:
    buffer = aligned_buffer(PIECE_BYTES)
    offset = 0
    with ssd.open(key) as (file, size):
        while True:  # Even an empty file has a piece, from which the peer learns that it is corrupt.
            count = file.read(buffer)
            yield _Piece(encode_piece(buffer[:count], offset, size, key.content_id), count)
            offset += count
            if offset >= size or not count:
                break
    ssd.counts.record_read(offset)
