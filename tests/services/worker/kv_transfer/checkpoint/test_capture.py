"""Captured objects hold the engine's bytes and fit into the memory reserved for them."""

import pytest

from segue.continuation.layout import LayerSpec, Layout
from segue.continuation.object_format import object_format
from segue.continuation.objects import open_by_key
from segue_worker.kv_transfer.checkpoint.capture import Capturer, max_encoded_bytes, max_header_bytes
from tests.services.worker.kv_transfer.support.fake_engine import (
    GEMMA_LAYOUT,
    LAYOUT,
    FakeEngine,
    Model,
    random_tokens,
    read_kv,
)

BFLOAT16_LAYOUT = Layout.from_layers([LayerSpec(0, 512, 2, 16, "bfloat16"), LayerSpec(1, None, 2, 16, "bfloat16")])


@pytest.mark.parametrize("layout", [LAYOUT, BFLOAT16_LAYOUT, GEMMA_LAYOUT])
def test_a_capture_is_exact_and_within_its_size_bound(layout):
    engine, ranges = FakeEngine(layout), Model(layout).ranges(random_tokens(256 + 48))
    engine.compute(ranges)
    for token_range in ranges:
        objects = Capturer(engine, layout, cache=None).capture(token_range)
        tokens, size = len(token_range.tokens), sum(staged.data.nbytes for staged in objects)
        assert size <= max_encoded_bytes(layout, tokens) <= 1.2 * size
        for staged, group in zip(objects, layout.groups, strict=True):
            view = open_by_key(staged.data, staged.key)
            identical = read_kv(view) == engine.kv(token_range.hash, group.name, tokens)
            assert identical
            assert len(object_format(view.metadata, group).header) <= max_header_bytes(group)
