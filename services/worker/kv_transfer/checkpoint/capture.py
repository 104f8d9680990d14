"""From pages to finished objects in staging: lease, copy, release, encode. Runs on the one capture thread.

The lease lasts exactly as long as the copy. Encoding and hashing come after it, on bytes of our own, and let the
interpreter go; nothing here starts a team of threads beside the decode's.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

import numpy as np

from libs.continuation.hashing import tokens_sha256
from libs.continuation.keys import ObjectKey
from libs.continuation.layout import LayerGroup, Layout
from libs.continuation.object_format import ObjectMetadata
from libs.continuation.objects import encode_object
from services.worker.engines.base import (
    CheckpointRange,
    GroupKV,
    KVConnector,
)
from services.worker.kv_transfer.checkpoint.kept import KeptObjects


@dataclass(frozen=True, slots=True)
class StagedObject:
    """One object, encoded. `data` is the whole file, which nobody changes any more."""

    key: ObjectKey
    data: memoryview


@dataclass(frozen=True, slots=True)
class Captured:
    """A range in staging."""

    what: CheckpointRange
    tokens_sha256: str
    objects: tuple[StagedObject, ...]

    @property
    def bytes(self) -> int:
        return sum(found.data.nbytes for found in self.objects)


def largest_header(group: LayerGroup) -> int:
    """A bound on the header of the group's objects, bytes."""
    return 1_024 + 256 * len(group.layers)


def metadata_of(what: CheckpointRange, group: str) -> ObjectMetadata:
    """What the range's object of a group says of itself."""
    return ObjectMetadata(what.fingerprint, what.parent, what.hash, what.owner, group, what.start, what.end)


class Capturer:
    """Copies ranges out of the pages, or, where these are gone, out of what this machine has kept of them."""

    def __init__(self, engine: KVConnector, layout: Layout, kept: KeptObjects) -> None:
        self._engine, self._layout, self._kept = engine, layout, kept

    def size(self, what: CheckpointRange, without: Collection[str] = ()) -> int:
        """Most bytes the objects of a range may have, but for groups in `without`: what staging must admit."""
        tokens = what.end - what.start
        return sum(
            tokens * (group.bytes_per_token + 4) + largest_header(group)
            for group in self._layout.groups
            if group.name not in without
        )

    def capture(self, what: CheckpointRange, without: Collection[str]) -> Captured | None:
        """The groups that still hold the range, but for those in `without`; None: neither resident nor kept."""
        groups = self._engine.capture(what, without)
        if groups is None:
            return self._of_kept(what, without)
        objects = [self._encode(what, self._layout.group(name), kv) for name, kv in groups.items()]
        return Captured(what, tokens_sha256(what.tokens), tuple(objects))

    def _of_kept(self, what: CheckpointRange, without: Collection[str]) -> Captured | None:
        """A chunk may lack windowed groups, never the others."""
        wanted = [group.name for group in self._layout.groups if group.name not in without]
        objects = [StagedObject(key, data) for key, data in self._kept.objects(what, wanted)]
        there = {found.key.group for found in objects}
        whole = all(group.window or group.name in there or group.name in without for group in self._layout.groups)
        return Captured(what, tokens_sha256(what.tokens), tuple(objects)) if objects and whole else None

    def _encode(self, what: CheckpointRange, group: LayerGroup, kv: GroupKV) -> StagedObject:
        encoded = encode_object(metadata_of(what, group.name), group, what.tokens, kv.keys, kv.values)
        # Writable and aligned, as uploads from host memory want it.
        data = np.empty(encoded.size, np.uint8).data
        at = 0
        for part in encoded.parts:
            data[at : at + part.nbytes] = part.cast("B")
            at += part.nbytes
        return StagedObject(encoded.key, data)
