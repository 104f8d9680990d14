"""Serves `Worker.FetchChunk`, with which a peer reads KV cache from this worker's RAM or SSD tier."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing

from segue.contracts.v1 import worker_pb2 as pb
from segue_worker.endpoint.errors import ChunkMissingError, StaleEpochError, TooManyPeerStreamsError
from segue_worker.kv_transfer.base import ChunkServer, StreamLimitError


async def fetch_chunk(request: pb.FetchChunkRequest, epoch: int, chunks: ChunkServer) -> AsyncGenerator[bytes, None]:
    """Stream one chunk object as serialized `FetchChunkResponse`s. It cannot be evicted until this generator is closed.

    Raises:
        StaleEpochError: If the request names an epoch other than `epoch`, this process's own.
        ChunkMissingError: If the object is not cached here.
        TooManyPeerStreamsError: If the limit on concurrent transfers is reached.
    """
    if request.epoch and request.epoch != epoch:
        raise StaleEpochError(request.epoch, epoch)
    try:
        async with aclosing(chunks.stream(request)) as pieces:
            async for piece in pieces:
                yield piece
    except KeyError:
        raise ChunkMissingError(
            f"object {request.hash}/{request.group}/{request.content_id} is not cached on this worker",
            remedy="fetch it from another replica or from the object store",
            values={"hash": request.hash, "group": request.group},
        ) from None
    except StreamLimitError as error:
        raise TooManyPeerStreamsError(str(error)) from None
