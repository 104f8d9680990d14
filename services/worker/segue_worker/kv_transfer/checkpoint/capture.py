"""Copies a chunk of KV cache from the engine into the RAM tier, as one stored object per layer group."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import ExitStack

from segue.continuation.layout import Group
from segue.continuation.object_format import ObjectMetadata
from segue.continuation.objects import ObjectView, begin_object, object_key
from segue_worker.engines.base import CheckpointRange, KVConnector
from segue_worker.kv_transfer.tiers.local.ram import Allocation, BorrowedObject, RamTier

_ALLOCATION_TIMEOUT_S = 5.0


def object_metadata(token_range: CheckpointRange, group: Group) -> ObjectMetadata:
    """Return the identity of a chunk's object for one layer group."""
    return ObjectMetadata(
        token_range.fingerprint,
        token_range.parent,
        token_range.hash,
        token_range.owner,
        group.name,
        token_range.start,
        token_range.end,
    )


def capture(
    engine: KVConnector, ram: RamTier, token_range: CheckpointRange, groups: Iterable[Group], held: ExitStack
) -> list[BorrowedObject]:
    """Copy and hash those of `groups` that the engine still has. This blocks. Closing `held` releases the result.

    Raises:
        TierError: If RAM has no room.
    """
    allocations: dict[str, Allocation] = {}
    with ExitStack() as uncommitted:

        def begin(group: Group) -> ObjectView:
            def allocate(size: int) -> memoryview:
                allocations[group.name] = uncommitted.enter_context(ram.allocate(size, timeout_s=_ALLOCATION_TIMEOUT_S))
                return allocations[group.name].data

            return begin_object(object_metadata(token_range, group), group, token_range.tokens, allocate)

        targets = {group.name: begin(group) for group in groups}
        objects = []
        for name in engine.capture(token_range, targets) or ():
            view = targets[name]
            objects.append(
                held.enter_context(allocations[name].commit(object_key(view.metadata, view.content_id()), view))
            )
        return objects
