"""Small, valid KV cache objects for tests."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from segue.continuation.chain import node_hash, root
from segue.continuation.chunking import NATIVE_CHUNKING
from segue.continuation.layout import LayerGroup
from segue.continuation.object_format import ObjectMetadata
from segue_worker.kv_transfer.tiers.base import ExpectedObject
from tests.support.objects import EncodedObject, encode_object

FINGERPRINT = "ab" * 32
SALT = "cd" * 32
OWNER = "ef" * 16
GROUP = LayerGroup(window=None, kv_heads=1, head_dim=16, dtype="float32", layers=(0, 2))
ROOT = root(FINGERPRINT, SALT, NATIVE_CHUNKING)


class Sample(NamedTuple):
    """An object as a writer stores it, and as a reader asks for it."""

    encoded: EncodedObject
    expected: ExpectedObject


def sample(
    seed: int = 0, *, group: LayerGroup = GROUP, parent: str = ROOT, start: int = 0, tokens: Sequence[int] | None = None
) -> Sample:
    """Return an object with random tensors, and the `ExpectedObject` that matches it."""
    rng = np.random.default_rng(seed)
    ids = list(tokens) if tokens is not None else [int(token) for token in rng.integers(0, 512, 256)]
    metadata = ObjectMetadata(FINGERPRINT, parent, node_hash(parent, ids), OWNER, group.name, start, start + len(ids))
    shape = (len(ids), group.kv_heads, group.head_dim)
    keys, values = ({layer: rng.standard_normal(shape, dtype=np.float32) for layer in group.layers} for _ in range(2))
    encoded = encode_object(metadata, group, ids, keys, values)
    return Sample(encoded, ExpectedObject(metadata, group, encoded.content_id, ids))
