"""Eviction and staleness in the cache of catalog entries."""

from __future__ import annotations

from segue.protocol.catalog_facts import Chunk, ChunkEntry
from segue_router.routing.config import FactConfig
from segue_router.routing.fact_cache import FactCache


def entries(hashes: str) -> tuple[ChunkEntry, ...]:
    return tuple(ChunkEntry(Chunk(chunk_hash, "parent", start=0, end=256)) for chunk_hash in hashes)


def test_the_least_recently_used_entry_is_evicted() -> None:
    cache = FactCache(FactConfig(max_entries=3))
    cache.put("f", entries("abc"), now_ms=0)
    assert cache.known("f", ["a", "b", "missing", "c"], now_ms=0).entries == entries("ab")
    assert cache.known("other", ["a"], now_ms=0).entries == ()
    cache.put("f", entries("d"), now_ms=0)
    assert cache.entry("f", "c") is None and len(cache) == 3
    cache.forget("f", ["a"])
    assert cache.entry("f", "a") is None


def test_an_entry_is_stale_after_the_ttl() -> None:
    cache = FactCache(FactConfig(ttl_ms=100))
    cache.put("f", entries("a"), now_ms=0)
    assert not cache.known("f", ["a"], now_ms=99).stale and cache.known("f", ["a"], now_ms=100).stale
    cache.put("f", entries("a"), now_ms=100)
    assert not cache.known("f", ["a"], now_ms=150).stale


def test_a_size_of_zero_disables_the_cache() -> None:
    cache = FactCache(FactConfig(max_entries=0))
    cache.put("f", entries("a"), now_ms=0)
    assert len(cache) == 0
