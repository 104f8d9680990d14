"""Logs which KV cache chunks enter and leave the RAM tier, so that heartbeats can send routers only the changes."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from itertools import islice

from segue.chunks.tiers.ram import RamTier
from segue.continuation.errors import ObjectError
from segue.continuation.keys import ObjectKey
from segue.continuation.layout import Layout
from segue.continuation.objects import view_object
from segue_worker.kv_transfer.base import RamChanges, RamChunk


class RamJournal:
    """A thread-safe `RamResidency`. A reader that falls more than `max_changes` behind gets a snapshot."""

    def __init__(self, layout: Layout, max_changes: int = 16_384) -> None:
        self._groups = tuple(group.name for group in layout.groups)
        self._lock = threading.Lock()
        self._chunks: dict[str, dict[ObjectKey, int]] = {}  # Chunk hash -> cached object -> end position.
        self._changed_hashes: deque[str] = deque(maxlen=max_changes)  # One per version, newest first.
        self._version = 0
        self._on_added: Callable[[], None] | None = None

    def listen(self, on_added: Callable[[], None]) -> None:
        """Set the callback that runs on the writing thread after an object is added."""
        self._on_added = on_added

    def record_added(self, ram: RamTier, key: ObjectKey) -> None:
        """Record a new object in `ram`, unless it is already evicted or its header is unreadable."""
        data = ram.peek(key)
        if data is None:
            return
        try:
            with view_object(data) as view:
                end = view.metadata.end
        except ObjectError:
            return
        with self._lock:
            # Another thread may have evicted the object and called `record_removed` in the meantime.
            if not ram.holds(key):
                return
            self._chunks.setdefault(key.hash, {})[key] = end
            self._log_change(key.hash)
        if self._on_added is not None:
            self._on_added()

    def record_removed(self, key: ObjectKey) -> None:
        """Record that an object has left the RAM tier."""
        with self._lock:
            objects = self._chunks.get(key.hash, {})
            if objects.pop(key, None) is None:
                return
            if not objects:
                del self._chunks[key.hash]
            self._log_change(key.hash)

    def since(self, version: int | None) -> RamChanges:
        """Return the changes after `version`, or a snapshot if it is None or not covered by the log."""
        with self._lock:
            if version is None or not 0 <= self._version - version <= len(self._changed_hashes):
                chunks = {chunk_hash: self._describe(chunk_hash) for chunk_hash in self._chunks}
                return RamChanges(self._version, chunks, (), snapshot=True)
            changed = set(islice(self._changed_hashes, self._version - version))
            added = {chunk_hash: self._describe(chunk_hash) for chunk_hash in changed if chunk_hash in self._chunks}
            return RamChanges(self._version, added, tuple(sorted(changed - added.keys())), snapshot=False)

    def _log_change(self, chunk_hash: str) -> None:
        self._version += 1
        self._changed_hashes.appendleft(chunk_hash)

    def _describe(self, chunk_hash: str) -> RamChunk:
        objects = self._chunks[chunk_hash]
        cached = {key.group for key in objects}
        groups = tuple(name for name in self._groups if name in cached)
        key, end = next(iter(objects.items()))
        return RamChunk(end, key.fingerprint, () if groups == self._groups else groups)
