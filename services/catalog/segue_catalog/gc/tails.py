"""Find tails that garbage collection can remove because a full chunk covers their tokens.

A tail is the partial chunk at the end of a sequence. When the sequence grows, a full chunk with the same parent
supersedes it. Siblings can also belong to different conversations, and etcd holds no token ids to tell the two cases
apart. The full chunk's token ids are therefore read from its object and hashed into the tails that they cover.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import numpy as np

from segue.continuation.chain import node_hash, tails_after
from segue.continuation.errors import IdentityError
from segue.continuation.layout import parse_group_name
from segue.continuation.object_format import TOKENS_TENSOR, ObjectMetadata, object_format
from segue.contracts.v1 import chunks_pb2
from segue.controller.catalog_facts import Model
from segue_catalog.etcd.transaction import Get
from segue_catalog.facts.models import decode_model
from segue_catalog.gc.marking import ChunkInfo
from segue_catalog.gc.run import Run
from segue_catalog.parallel import batched, gather

_CONCURRENT_READS = 50


async def find_superseded_tails(run: Run, fingerprint: str, chunks: Sequence[ChunkInfo]) -> set[bytes]:
    """Return the raw hashes of the superseded tails among `chunks`."""
    # A model can have millions of chunks, and the event loop must keep serving lookups.
    tails, siblings = await asyncio.to_thread(_tails_and_full_siblings, chunks)
    if not siblings:
        return set()
    stored_model = await run.etcd.get(run.keys.model(fingerprint))
    if stored_model is None:
        return set()
    model = decode_model(stored_model)
    superseded: set[bytes] = set()
    for batch in batched(siblings, _CONCURRENT_READS):
        run.check_lock()
        result = await run.etcd.read([Get(run.keys.chunk(fingerprint, raw_hash.hex())) for raw_hash in batch])
        records = [chunks_pb2.Chunk.FromString(kvs[0].value) for kvs in result.reads if kvs]
        for covered in await gather(_covered_tails(run, model, chunk) for chunk in records):
            superseded |= covered & tails
    return superseded


def _tails_and_full_siblings(chunks: Sequence[ChunkInfo]) -> tuple[set[bytes], list[bytes]]:
    tails = [chunk for chunk in chunks if chunk.tail]
    parents = {tail.parent for tail in tails}
    siblings = [chunk.hash for chunk in chunks if not chunk.tail and chunk.parent in parents]
    return {tail.hash for tail in tails}, siblings


async def _covered_tails(run: Run, model: Model, chunk: chunks_pb2.Chunk) -> set[bytes]:
    """Return the raw hashes of all tails that a full chunk covers, or none if its object is missing or corrupt."""
    fingerprint, chunking = model.fingerprint, model.chunking
    layers = {group.name: group.layers for group in model.groups}
    receipt = min(chunk.receipts, key=lambda receipt: (receipt.size, receipt.group))
    metadata = ObjectMetadata(fingerprint, chunk.parent, chunk.hash, chunk.owner, receipt.group, chunk.start, chunk.end)
    try:
        layout = object_format(metadata, parse_group_name(receipt.group, layers.get(receipt.group, ())))
        slot = next(slot for slot in layout.slots if slot.name == TOKENS_TENSOR)
        body = await run.store.read(receipt.key, slot.offset, slot.nbytes)
        if body is None or len(body) != slot.nbytes:
            return set()
        tokens = np.frombuffer(body, dtype="<u4")
        if node_hash(chunk.parent, tokens, chunking) != chunk.hash:
            return set()
        return {bytes.fromhex(tail.hash) for tail in tails_after(chunk.parent, tokens, chunk.start, chunking)}
    except IdentityError:
        return set()
