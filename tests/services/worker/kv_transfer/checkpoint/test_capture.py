"""Captured objects hold the engine's bytes and fit into the memory reserved for them."""

import mmap
from contextlib import ExitStack, nullcontext
from unittest.mock import Mock

import pytest

from segue.continuation.layout import LayerSpec, Layout
from segue.continuation.object_format import object_format
from segue.continuation.objects import open_by_key
from segue_worker.kv_transfer.checkpoint.capture import capture
from segue_worker.kv_transfer.settings import max_chunk_bytes, max_header_bytes
from segue_worker.kv_transfer.tiers.local.ram import RamTier
from tests.services.worker.kv_transfer.support.fake_engine import (
    GEMMA_LAYOUT,
    LAYOUT,
    FakeEngine,
    Model,
    random_tokens,
    read_kv,
)

BFLOAT16_LAYOUT = Layout.from_layers(
    [
        LayerSpec(index=0, window=512, kv_heads=2, head_dim=16, dtype="bfloat16"),
        LayerSpec(index=1, window=None, kv_heads=2, head_dim=16, dtype="bfloat16"),
    ]
)


@pytest.mark.parametrize("layout", [LAYOUT, BFLOAT16_LAYOUT, GEMMA_LAYOUT])
def test_a_capture_is_exact_and_within_its_size_bound(layout):
    engine = FakeEngine(layout)
    ranges = Model(layout).ranges(random_tokens(256 + 48))
    engine.compute(ranges)
    ram = RamTier(memoryview(mmap.mmap(-1, max_chunk_bytes(layout))), cap=0)
    for token_range in ranges:
        with ExitStack() as held:
            objects = capture(engine, ram, token_range, layout.groups, held)
            for cached, group in zip(objects, layout.groups, strict=True):
                view = open_by_key(cached.view.data, cached.key)
                identical = read_kv(view) == engine.kv(token_range.hash, group.name, len(token_range.tokens))
                assert identical
                assert len(object_format(view.metadata, group).header) <= max_header_bytes(group)
        assert ram.used == 0


@pytest.mark.parametrize("result", [None, [], MemoryError()])
def test_a_capture_that_fills_nothing_stores_nothing(result):
    engine = Mock(capture=Mock(side_effect=[result]))
    (token_range,) = Model().ranges(random_tokens(256))
    ram = RamTier(memoryview(mmap.mmap(-1, 1 << 20)), cap=1 << 20)
    outcome = pytest.raises(MemoryError) if isinstance(result, MemoryError) else nullcontext()
    with ExitStack() as held, outcome:
        assert capture(engine, ram, token_range, LAYOUT.groups, held) == []
    assert (ram.used, ram.objects()) == (0, ())
