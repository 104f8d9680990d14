"""Copies a chunk of KV cache from the engine into the RAM tier, as one stored object per layer group.

The checkpointer calls `capture` on its own threads, while decode continues. The engine writes straight into the
objects' final place in RAM, so the bytes are copied only once.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import ExitStack
from functools import partial

from segue.continuation.layout import Group
from segue.continuation.object_format import ObjectMetadata
from segue.continuation.objects import ObjectView, begin_object, object_key
from segue_worker.engines.base import CheckpointRange, KVConnector
from segue_worker.kv_transfer.tiers.local.ram import Allocation, BorrowedObject, RamTier

_ALLOCATION_TIMEOUT_S = 5.0


def object_metadata(token_range: CheckpointRange, group: Group) -> ObjectMetadata:
    """Return the identity of a chunk's object for one layer group."""
    return ObjectMetadata(
        fingerprint=token_range.fingerprint,
        parent=token_range.parent,
        hash=token_range.hash,
        owner=token_range.owner,
        group=group.name,
        start=token_range.start,
        end=token_range.end,
    )


def capture(
    engine: KVConnector, ram: RamTier, token_range: CheckpointRange, groups: Iterable[Group], borrowed: ExitStack
) -> list[BorrowedObject]:
    """Copy some layer groups of a chunk into RAM, and hash them. This blocks.

    Args:
        engine: The source of the KV cache.
        ram: The tier that receives the objects.
        token_range: The chunk.
        groups: The layer groups to copy.
        borrowed: Receives the returned objects. Closing it releases them, after which RAM may evict them.

    Returns:
        The objects of the groups that the engine still had, which may be none.

    Raises:
        TierError: If RAM has no space.
    """
    allocations: dict[str, Allocation] = {}
    with ExitStack() as uncommitted:  # Frees the memory of the groups that the engine does not fill.

        def allocate(group: Group, size: int) -> memoryview:
            allocation = uncommitted.enter_context(ram.allocate(size, timeout_s=_ALLOCATION_TIMEOUT_S))
            allocations[group.name] = allocation
            return allocation.data

        # Write each object's header and token ids, which leaves only its KV tensors to be filled.
        targets: dict[str, ObjectView] = {}
        for group in groups:
            metadata = object_metadata(token_range, group)
            targets[group.name] = begin_object(metadata, group, token_range.tokens, partial(allocate, group))

        filled_groups = engine.capture(token_range, targets) or ()  # None if the engine has evicted the chunk.

        objects = []
        for name in filled_groups:
            view = targets[name]
            key = object_key(view.metadata, view.content_id())  # This hashes the whole object.
            objects.append(borrowed.enter_context(allocations[name].commit(key, view)))
        return objects
