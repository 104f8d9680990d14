"""Which prefixes the page pool reuses."""

from __future__ import annotations

import pytest

from segue_worker.paging import pool, prefix_cache
from tests.services.worker.paging.fake_engine import OTHER_TENANT, FakeEngine, ids


@pytest.mark.parametrize("windows", [(0,), (0, 512), (0, 100)])
@pytest.mark.parametrize("length", [255, 256, 257, 300, 512, 700, 1_024, 1_279])
def test_a_sequence_is_reused_at_its_end_last_page_and_last_chunk(windows: tuple[int, ...], length: int) -> None:
    engine = FakeEngine(windows)
    engine.generate(ids(length))
    for shared in (length, length // 16 * 16, length // 256 * 256):
        assert engine.reserve(ids(shared) + ids(4, first=5_000)).end == shared
    assert engine.reserve(ids(length), namespace=OTHER_TENANT).end == 0
    assert engine.reserve(ids(length)[::-1]).end == 0


# The cached prefix is whole pages. For 530 shared tokens it would end at 528, whose window begins before 512.
@pytest.mark.parametrize(("shared", "cached"), [(100, 0), (530, 0), (550, 544), (700, 688), (900, 896)])
def test_a_page_is_reused_only_if_its_sliding_window_is_still_cached(shared: int, cached: int) -> None:
    engine = FakeEngine(windows=(0, 32))
    engine.generate(ids(1_000))  # The sliding-window group keeps the positions from 512 on.
    assert engine.generate(ids(shared) + ids(20, first=5_000)) == cached


def test_a_hash_collision_does_not_cause_a_false_match(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "chunk_hashes", lambda root, tokens: ["ab" * 32] * (len(tokens) // 256))
    monkeypatch.setattr(prefix_cache, "node_hash", lambda parent, tokens: "ab" * 32)
    engine = FakeEngine()
    engine.generate(ids(512))
    assert engine.reserve(ids(513, first=1)).end == 0
