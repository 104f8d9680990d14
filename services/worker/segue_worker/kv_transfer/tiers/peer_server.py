"""Streams KV cache objects from this worker's RAM and SSD to other workers, for the `FetchChunk` RPC.

Pieces are read one at a time and on threads. The receiver verifies the bytes, so this side does not.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, suppress

from segue.chunks.errors import TierError
from segue.chunks.tiers.peer import PIECE_BYTES
from segue.chunks.tiers.ram import RamTier
from segue.chunks.tiers.ssd import SsdTier
from segue.continuation.keys import ObjectKey
from segue.contracts.v1 import worker_pb2 as pb
from segue_worker.kv_transfer.base import StreamLimitError
from segue_worker.kv_transfer.metrics import PeerServerCounts

_MAX_STREAMS = 8
"""Limits the bandwidth that peers take from this worker. A peer that is refused reads from its next source."""
_THREADS = 2
_BORROW_TIMEOUT_S = 5.0


class PeerServer:
    """A `ChunkServer` that searches `tiers` in order and sends at most `max_streams` objects at once."""

    def __init__(
        self, tiers: Sequence[RamTier | SsdTier], counts: PeerServerCounts, max_streams: int = _MAX_STREAMS
    ) -> None:
        self.counts = counts
        self._tiers = tiers
        self._max_streams = max_streams
        self._streams = 0
        self._executor = ThreadPoolExecutor(_THREADS, thread_name_prefix="peer-server")

    async def stream(self, request: pb.FetchChunkRequest) -> AsyncGenerator[pb.FetchChunkResponse, None]:
        """Yield the requested byte range, clipped to the object's size. An empty content id matches any copy.

        Raises:
            KeyError: If the object is not cached here.
            StreamLimitError: If too many objects are being sent.
        """
        if self._streams >= self._max_streams:
            raise StreamLimitError(f"this worker is already sending {self._max_streams} objects to peers")
        self._add_streams(1)
        try:
            async with aclosing(self._read_pieces(request)) as pieces:
                async for piece in pieces:
                    yield piece
                    self.counts.served_bytes += len(piece.data)
        finally:
            self._add_streams(-1)

    async def aclose(self) -> None:
        """Wait for the pieces that are being copied."""
        await asyncio.to_thread(self._executor.shutdown)

    def _add_streams(self, change: int) -> None:
        self._streams += change
        self.counts.streams = self._streams

    async def _read_pieces(self, request: pb.FetchChunkRequest) -> AsyncGenerator[pb.FetchChunkResponse, None]:
        tier, key = self._find(request)
        offset, end = request.offset, request.offset + request.length if request.length else None
        while True:
            length = PIECE_BYTES if end is None else min(PIECE_BYTES, end - offset)
            data, size = await asyncio.get_running_loop().run_in_executor(
                self._executor, _read, tier, key, offset, length
            )
            if data or not size:  # The size of an empty file lets the peer report it as corrupt.
                yield pb.FetchChunkResponse(offset=offset, data=data, size=size, content_id=key.content_id)
            offset += length
            if offset >= min(size, end or size):
                return

    def _find(self, request: pb.FetchChunkRequest) -> tuple[RamTier | SsdTier, ObjectKey]:
        for tier in self._tiers:
            for key in tier.find(request.fingerprint, request.owner, request.hash, request.group):
                if request.content_id in ("", key.content_id):
                    return tier, key
        raise KeyError(f"group {request.group} of chunk {request.hash}")


def _read(tier: RamTier | SsdTier, key: ObjectKey, offset: int, length: int) -> tuple[bytes, int]:
    if isinstance(tier, SsdTier):
        buffer = bytearray(length)
        with suppress(TierError):
            size = tier.read_range(key, offset, memoryview(buffer))
            return bytes(buffer[: max(0, size - offset)]), size
    elif borrowed := tier.borrow(key, is_use=offset == 0):
        with borrowed:
            return bytes(borrowed.view.data[offset : offset + length]), borrowed.size
    raise KeyError(f"group {key.group} of chunk {key.hash}")
