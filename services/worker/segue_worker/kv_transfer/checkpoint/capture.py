"""Copies a chunk of KV cache out of the engine and encodes it in the stored format, one object per layer group."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

import numpy as np

from segue.continuation.keys import ObjectKey
from segue.continuation.layout import Group, Layout
from segue.continuation.object_format import ObjectMetadata
from segue.continuation.objects import ObjectView, begin_object, object_key
from segue_worker.engines.base import CheckpointRange, KVConnector
from segue_worker.kv_transfer.tiers.local_cache import LocalCache
from segue_worker.kv_transfer.tiers.tier_set import TOKEN_ID_BYTES


@dataclass(frozen=True, slots=True)
class StagedObject:
    """An encoded object in host memory. `data` is the whole file and is never modified."""

    key: ObjectKey
    data: memoryview


def total_bytes(objects: Collection[StagedObject]) -> int:
    """Return the memory that objects occupy."""
    return sum(staged.data.nbytes for staged in objects)


def max_header_bytes(group: Group) -> int:
    """Return an upper bound on the safetensors header of a layer group's objects."""
    return 1_024 + 256 * len(group.layers)


def max_encoded_bytes(layout: Layout, tokens: int, skip_groups: Collection[str] = ()) -> int:
    """Return an upper bound on the total size of a chunk's objects, for reserving memory before its capture."""
    return sum(
        group.stored_bytes(tokens) + tokens * TOKEN_ID_BYTES + max_header_bytes(group)
        for group in layout.groups
        if group.name not in skip_groups
    )


def max_checkpoint_bytes(layout: Layout) -> int:
    """Return the most memory that one checkpoint needs: for a full chunk, or for a recurrent state if that is more."""
    tokens = layout.chunking.chunk_tokens
    chunk_bytes = max_encoded_bytes(layout, tokens, layout.state_groups)
    return max(chunk_bytes, max_encoded_bytes(layout, tokens) - chunk_bytes)


class Capturer:
    """Produces the objects of a chunk. It blocks, and `capture` runs on the checkpointer's single capture thread."""

    def __init__(self, engine: KVConnector, layout: Layout, cache: LocalCache) -> None:
        self._engine = engine
        self._layout = layout
        self._cache = cache

    def capture(self, token_range: CheckpointRange, skip_groups: Collection[str] = ()) -> list[StagedObject] | None:
        """Return the chunk's objects, or None if its KV cache is no longer on this worker.

        The result omits `skip_groups` and groups whose sliding window has moved past the chunk, so it may be empty.
        """
        targets = {
            group.name: _begin(token_range, group)
            for group in self._layout.groups
            if group.name not in skip_groups and (token_range.with_state or not group.recurrent)
        }
        kv_by_group = self._engine.capture(token_range, targets)
        if kv_by_group is None:
            return self.read_from_cache(token_range, skip_groups)
        if not kv_by_group:
            return self.read_from_cache(token_range, skip_groups) or []
        return [
            StagedObject(object_key(view.metadata, view.content_id()), view.data)
            for view in map(targets.__getitem__, kv_by_group)
        ]

    def read_from_cache(self, token_range: CheckpointRange, skip_groups: Collection[str]) -> list[StagedObject] | None:
        """Read back and verify a chunk that was written to RAM or SSD but not uploaded. Any thread may call this."""
        objects: list[StagedObject] = []
        for group in self._layout.groups:
            if group.name in skip_groups:
                continue
            cached = self._cache.read_verified(token_range.fingerprint, token_range.owner, token_range.hash, group.name)
            if cached is not None:
                objects.append(StagedObject(*cached))
            elif not group.window:
                return None  # A chunk is useless without its full-attention layers.
        return objects or None


def _begin(token_range: CheckpointRange, group: Group) -> ObjectView:
    metadata = ObjectMetadata(
        token_range.fingerprint,
        token_range.parent,
        token_range.hash,
        token_range.owner,
        group.name,
        token_range.start,
        token_range.end,
    )
    return begin_object(metadata, group, token_range.tokens, lambda size: np.empty(size, np.uint8).data)
