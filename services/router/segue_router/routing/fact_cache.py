"""An LRU cache of the catalog's chunk entries, so that the router looks up only the unknown end of a prompt.

A stored chunk never changes, but it can be deleted. An entry older than the TTL is therefore stale: it is still
usable, and the caller should refresh it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from cachetools import LRUCache

from segue.protocol.catalog_facts import ChunkEntry
from segue_router.routing.config import FACT_CONFIG, FactConfig


@dataclass(frozen=True, slots=True)
class KnownPrefix:
    """Cached entries for the leading chunks of a prompt, and whether any of them is stale."""

    entries: tuple[ChunkEntry, ...]
    stale: bool


class _Cached(NamedTuple):
    entry: ChunkEntry
    stored_ms: float


class FactCache:
    """Catalog entries by model fingerprint and chunk hash. `catalog.chunk_lookup` fills and reads it."""

    def __init__(self, config: FactConfig = FACT_CONFIG) -> None:
        self.config = config
        self._entries: LRUCache[tuple[str, str], _Cached] = LRUCache(config.max_entries)

    def __len__(self) -> int:
        return len(self._entries)

    def put(self, fingerprint: str, entries: Iterable[ChunkEntry], now_ms: float) -> None:
        """Store the entries that a catalog lookup has just returned."""
        if self.config.max_entries:
            for entry in entries:
                self._entries[fingerprint, entry.chunk.hash] = _Cached(entry, now_ms)

    def forget(self, fingerprint: str, hashes: Iterable[str]) -> None:
        """Drop the entries of chunks that the catalog no longer has."""
        for chunk_hash in hashes:
            self._entries.pop((fingerprint, chunk_hash), None)

    def entry(self, fingerprint: str, chunk_hash: str) -> ChunkEntry | None:
        """Return the entry of one chunk if it is cached, however old."""
        cached = self._entries.get((fingerprint, chunk_hash))
        return cached.entry if cached else None

    def known(self, fingerprint: str, hashes: Sequence[str], now_ms: float) -> KnownPrefix:
        """Return the entries for `hashes` up to the first one that is not cached."""
        entries: list[ChunkEntry] = []
        stale = False
        for chunk_hash in hashes:
            cached = self._entries.get((fingerprint, chunk_hash))
            if cached is None:
                break
            entry, stored_ms = cached
            entries.append(entry)
            stale = stale or now_ms - stored_ms >= self.config.ttl_ms
        return KnownPrefix(tuple(entries), stale)
