"""Layer grouping, and the restore rules compared with a naive model that tracks each position."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from segue.continuation.errors import IdentityError
from segue.continuation.layout import LayerGroup, LayerSpec, Layout, parse_group_name

GEMMA = Layout.from_layers(
    LayerSpec(index=index, window=None if index in (5, 11, 17) else 512, kv_heads=1, head_dim=256, dtype="float32")
    for index in range(18)
)


specs = st.lists(
    st.tuples(st.sampled_from([None, 1, 3, 4, 9]), st.integers(1, 2), st.sampled_from(["float32", "bfloat16"])),
    min_size=1,
    max_size=5,
).map(
    lambda items: [
        LayerSpec(index=i, window=window, kv_heads=heads, head_dim=8, dtype=dtype)
        for i, (window, heads, dtype) in enumerate(items)
    ]
)


@given(specs, st.integers(0, 30))
def test_a_restore_needs_every_position_in_each_groups_window(layers, boundary):
    layout = Layout.from_layers(layers)
    expected = [
        (group.name, position)
        for group in layout.groups
        for position in range(boundary)
        if group.window is None or boundary - position <= group.window
    ]
    ranges = layout.needed(boundary)
    assert [(item.group, position) for item in ranges for position in range(item.start, item.end)] == expected
    assert all(item.start < item.end for item in ranges)
    assert layout.restore_bytes(boundary) == sum(layout.group(name).bytes_per_token for name, _ in expected)


@given(specs)
def test_groups_hold_each_layer_once_with_its_shape(layers):
    layout = Layout.from_layers(reversed(layers))
    assert sorted(layer for group in layout.groups for layer in group.layers) == list(range(len(layers)))
    for group in layout.groups:
        assert layout.group(group.name) == group
        assert parse_group_name(group.name, group.layers) == group
        for index in group.layers:
            spec = layers[index]
            assert (spec.window, spec.kv_heads, spec.dtype) == (group.window, group.kv_heads, group.dtype)


def test_gemma_layout_and_sizes():
    assert [group.name for group in GEMMA.groups] == ["w512-kv1-d256-float32", "full-kv1-d256-float32"]
    assert GEMMA.json == (
        '[["w512-kv1-d256-float32",[0,1,2,3,4,6,7,8,9,10,12,13,14,15,16]],["full-kv1-d256-float32",[5,11,17]]]'
    )
    # Each of the 18 layers has 2 KiB per token: a key and a value of 256 floats.
    assert GEMMA.bytes_per_token == 36 * 1024
    # The 15 layers with a window need only the last 512 tokens, and the other three need all.
    assert GEMMA.restore_bytes(2000) == pytest.approx(28e6, rel=0.01)
    assert GEMMA.restore_bytes(32768) == pytest.approx(0.217e9, rel=0.01)


def test_invalid_layouts_are_rejected():
    full = LayerGroup(window=None, kv_heads=1, head_dim=8, dtype="float32", layers=(0, 2))
    layer_in_two_groups = (full, replace(full, window=4, layers=(2,)))
    out_of_order = (replace(full, window=4, layers=(3,)), full)
    for groups in ((), layer_in_two_groups, out_of_order):
        with pytest.raises(IdentityError):
            Layout(groups)
    valid = {"window": None, "kv_heads": 1, "head_dim": 8, "dtype": "float32", "layers": (0,)}
    for change in ({"window": 0}, {"kv_heads": 0}, {"dtype": "int8"}, {"layers": ()}, {"layers": (1, 0)}):
        with pytest.raises(IdentityError):
            LayerGroup(**valid | change)
    with pytest.raises(IdentityError, match="w9"):
        GEMMA.group("w9-kv1-d256-float32")


@pytest.mark.parametrize("name", ["full", "w0-kv1-d8-float32", "full-kv01-d8-float32", "full-kv1-d8-f32", "../x"])
def test_malformed_group_names_are_rejected(name):
    with pytest.raises(IdentityError):
        parse_group_name(name, (0,))
