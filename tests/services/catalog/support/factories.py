"""Build the models, registrations, chunk chains and objects that catalog tests send."""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from blake3 import blake3

from segue.continuation.chain import Node, chunks_after, root, tails_after
from segue.continuation.chunking import CHUNK_TOKENS, NATIVE_CHUNKING
from segue.continuation.keys import ObjectKey
from segue.continuation.layout import LayerGroup
from segue.continuation.object_format import ObjectMetadata
from segue.continuation.tenancy import owner
from segue.contracts.v1 import chunks_pb2, registration_pb2
from tests.support.objects import encode_object

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS

FULL = "full-kv1-d4-float32"
WINDOWED = "w512-kv1-d4-float32"
_GROUPS = {
    FULL: LayerGroup(window=None, kv_heads=1, head_dim=4, dtype="float32", layers=(1,)),
    WINDOWED: LayerGroup(window=512, kv_heads=1, head_dim=4, dtype="float32", layers=(0,)),
}


def make_tokens(chunk_ids: Iterable[int], extra: int = 0) -> list[int]:
    """Fill one chunk with each token id, and append `extra` tokens with id 7."""
    return [token for token in chunk_ids for _ in range(CHUNK_TOKENS)] + [7] * extra


TOKENS = make_tokens([0, 1, 2], extra=40)
"""Three full chunks and a tail of 32 tokens."""
OTHER_TOKENS = make_tokens([9, 9])
"""Two full chunks that share no prefix with `TOKENS`."""


def hex_id(num_bytes: int = 32) -> str:
    return secrets.token_hex(num_bytes)


def make_model(fingerprint: str | None = None, **overrides: Any) -> registration_pb2.Model:
    """Return a model with one full-attention layer and one sliding-window layer."""
    fields = {
        "fingerprint": fingerprint or hex_id(),
        "groups": [
            registration_pb2.LayerGroup(name=FULL, layers=[1], kv_heads=1, head_dim=4, dtype="float32"),
            registration_pb2.LayerGroup(name=WINDOWED, layers=[0], window=512, kv_heads=1, head_dim=4, dtype="float32"),
        ],
        "chunk_tokens": CHUNK_TOKENS,
        "weights_hash": "ab" * 32,
        "variant": "cpu.float32.none.eager.linear.1",
        "max_context": 32_768,
        "vocab_size": 1_000,
    }
    return registration_pb2.Model(**fields | overrides)


def registration(
    worker: str, *models: registration_pb2.Model, name: str = "gemma", epoch: int = 0, **endpoint_fields: Any
) -> registration_pb2.RegisterRequest:
    """Return a request that registers a worker with all its models under one served name."""
    fields = {"worker": worker, "address": "10.0.0.1:7001", "family": "ipv4", "capacity_pages": 64}
    endpoint = registration_pb2.Endpoint(**fields | endpoint_fields)
    return registration_pb2.RegisterRequest(endpoint=endpoint, models=models, names=[name] * len(models), epoch=epoch)


def hashes(items: Iterable[Any]) -> list[str]:
    return [item.hash for item in items]


def object_keys(chunks: Iterable[chunks_pb2.Chunk]) -> set[str]:
    return {receipt.key for chunk in chunks for receipt in chunk.receipts}


def stored_form(fingerprint: str, chunk: chunks_pb2.Chunk, now_ms: int) -> chunks_pb2.StoredChunk:
    """Return the record that publishing a chunk at `now_ms` writes."""
    return chunks_pb2.StoredChunk(
        fingerprint=bytes.fromhex(fingerprint),
        parent=bytes.fromhex(chunk.parent),
        start=chunk.start,
        end=chunk.end,
        tail=chunk.tail,
        created_ms=now_ms,
        used_ms=now_ms,
        objects=[
            chunks_pb2.StoredObject(
                group=receipt.group, content_id=bytes.fromhex(receipt.content_id), size=receipt.size
            )
            for receipt in chunk.receipts
        ],
    )


@dataclass
class Tenant:
    """Builds chunks and requests for one tenant and one model.

    Attributes:
        valid_objects: Whether objects use the real chunk format. Placeholder bytes are faster, and are enough unless
            the code under test reads objects.
        bodies: The bytes of every object built so far, by key.
    """

    fingerprint: str = field(default_factory=hex_id)
    salt: str = field(default_factory=hex_id)
    bucket: str = "segue"
    valid_objects: bool = False
    bodies: dict[str, bytes] = field(default_factory=dict)

    @property
    def owner(self) -> str:
        return owner(self.salt)

    def chain(
        self, tokens: Sequence[int], groups: Sequence[str] = (FULL, WINDOWED), seed: int = 0
    ) -> list[chunks_pb2.Chunk]:
        """Return the full chunks and the longest tail. Another `seed` gives the same hashes with different bytes."""
        chain_root = root(self.fingerprint, self.salt, NATIVE_CHUNKING)
        nodes = list(chunks_after(chain_root, tokens))
        covered = CHUNK_TOKENS * len(nodes)
        nodes += tails_after(nodes[-1].hash if nodes else chain_root, tokens[covered:], covered)[-1:]
        return [self._chunk(node, tokens[node.start : node.end], groups, seed) for node in nodes]

    def use(self, chunks: Sequence[chunks_pb2.Chunk]) -> chunks_pb2.RecordUseRequest:
        """Return the report of a prompt that consists of these chunks."""
        short_hashes = b"".join(bytes.fromhex(chunk.hash)[:8] for chunk in chunks)
        return chunks_pb2.RecordUseRequest(uses=[chunks_pb2.Use(owner=self.owner, short_hashes=short_hashes)])

    def lookup(self, tokens: Sequence[int], after: chunks_pb2.Chunk | None = None) -> chunks_pb2.LookupRequest:
        """Return a request for a whole sequence, or for the part that follows the chunk `after`."""
        start = after.end if after else 0
        return chunks_pb2.LookupRequest(
            fingerprint=self.fingerprint,
            tenant_salt=self.salt,
            after=after.hash if after else "",
            tokens=tokens[start:],
            start=start,
        )

    def _chunk(self, node: Node, tokens: Sequence[int], groups: Sequence[str], seed: int) -> chunks_pb2.Chunk:
        chunk = chunks_pb2.Chunk(
            hash=node.hash,
            parent=node.parent,
            start=node.start,
            end=node.end,
            owner=self.owner,
            tail=node.is_tail,
        )
        for group in groups:
            body = self._encode(node, tokens, group, seed) if self.valid_objects else f"{seed} {group}".encode()
            content_id = blake3(body).hexdigest()
            key = ObjectKey(self.fingerprint, chunk.owner, node.hash, group, content_id).text
            self.bodies[key] = body
            chunk.receipts.add(group=group, bucket=self.bucket, key=key, size=len(body), content_id=content_id)
        return chunk

    def _encode(self, node: Node, tokens: Sequence[int], group: str, seed: int) -> bytes:
        metadata = ObjectMetadata(self.fingerprint, node.parent, node.hash, self.owner, group, node.start, node.end)
        keys, values = np.random.default_rng(seed).random((2, len(tokens), 1, 4), dtype=np.float32)
        (layer,) = _GROUPS[group].layers
        return encode_object(metadata, _GROUPS[group], tokens, {layer: keys}, {layer: values}).to_bytes()
