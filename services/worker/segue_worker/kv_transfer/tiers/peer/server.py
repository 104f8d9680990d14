"""Streams KV cache objects from this worker's RAM and SSD to other workers, for the `FetchChunk` RPC.

An object is borrowed for the whole stream. One in RAM is sent from the event loop, because copying a piece takes no
longer than handing it to a thread. Files are read on threads, for which a cancelled stream does not wait, so a hung
disk holds up nothing else. The receiver verifies the bytes, and asks this side to do so only if they were corrupt.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Generator, Sequence
from contextlib import aclosing, asynccontextmanager, suppress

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
"""This worker may be a peer's only source. The wait must end before the peer takes its silence for a failure."""
_THREADS = 8


class PeerServer:
    """A `ChunkServer` that searches `tiers` in order. Requests beyond `max_streams` wait for up to `wait_s` seconds."""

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

        Raises:
            KeyError: If the object is not cached here, or its file cannot be read.
            StreamLimitError: If too many objects are being sent.
        """
        self._find(request)  # A request for a missing object need not wait.
        async with self._slot():
            if request.verify:
                await self._verify(request)
                return
            tier, key = self._find(request)[0]
            pieces = _from_ram(tier, key) if isinstance(tier, RamTier) else self._from_ssd(tier, key)
            async with aclosing(pieces):
                async for response, data_bytes in pieces:
                    yield response
                    self.counts.served_bytes += data_bytes

    async def aclose(self) -> None:
        """Stop the threads."""
        self._executor.shutdown()

    def _find(self, request: pb.FetchChunkRequest) -> list[tuple[RamTier | SsdTier, ObjectKey]]:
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
        self.waiting += 1
        try:
            async with asyncio.timeout(
                self._wait_s if self.waiting <= _MAX_WAITING_PER_STREAM * self._max_streams else 0
            ):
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

    async def _from_ssd(self, ssd: SsdTier, key: ObjectKey) -> AsyncGenerator[tuple[bytes, int], None]:
        pieces = _read_file(ssd, key)
        step = self._executor.submit(next, pieces, None)
        try:
            while (piece := await asyncio.wrap_future(step)) is not None:
                step = self._executor.submit(next, pieces, None)  # The disk works while this piece is sent.
                yield piece
        except TierError as error:
            raise KeyError(str(error)) from error
        finally:
            # Closing the file is a system call too.
            step.add_done_callback(lambda _: self._executor.submit(pieces.close))


async def _from_ram(ram: RamTier, key: ObjectKey) -> AsyncGenerator[tuple[bytes, int], None]:
    borrowed = ram.borrow(key)
    if borrowed is None:
        raise KeyError(key.text)
    with borrowed:
        for offset in range(0, borrowed.size, PIECE_BYTES):
            data = borrowed.view.data[offset : offset + PIECE_BYTES]
            yield encode_piece(data, offset, borrowed.size, key.content_id), data.nbytes


def _read_file(ssd: SsdTier, key: ObjectKey) -> Generator[tuple[bytes, int], None, None]:
    buffer = aligned_buffer(PIECE_BYTES)
    offset = 0
    with ssd.open(key) as (file, size):
        while True:  # Even an empty file has a piece, from which the peer learns that it is corrupt.
            count = file.read(buffer)
            yield encode_piece(buffer[:count], offset, size, key.content_id), count
            offset += count
            if offset >= size or not count:
                break
    ssd.counts.record_read(offset)
