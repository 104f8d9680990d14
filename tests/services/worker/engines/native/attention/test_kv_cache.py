"""Reading, writing, copying and sizing the KV cache tensors."""

from __future__ import annotations

import threading

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from segue.continuation.layout import LayerSpec, Layout
from segue_worker.engines.native.attention.kv_cache import KVCache, split_budget
from tests.services.worker.engines.native.fake_streams import use_fake_streams

LAYOUT = Layout.from_layers(
    [LayerSpec(0, 32, 2, 4, "float32"), LayerSpec(1, None, 2, 4, "float32"), LayerSpec(2, 32, 2, 4, "float32")]
)
WINDOWED, FULL = (group.name for group in LAYOUT.groups)
PAGES = 12


def create_cache(page_size: int = 4, layout: Layout = LAYOUT) -> KVCache:
    return KVCache(layout, {group.name: PAGES for group in layout.groups}, page_size, torch.device("cpu"))


def to_bytes(rows: torch.Tensor) -> np.ndarray:
    return rows.view(torch.uint8).flatten(1).numpy()


@st.composite
def ranges(draw: st.DrawFn) -> tuple[list[int], int, int]:
    pages = draw(st.lists(st.integers(0, PAGES - 1), unique=True, min_size=1, max_size=PAGES))
    start = draw(st.integers(0, 3))
    return pages, start, draw(st.integers(0, len(pages) * 4 - start))


@settings(max_examples=150, deadline=None)
@given(ranges(), st.integers(0, 2**31), st.booleans())
def test_a_write_changes_only_its_slots_and_reads_back(
    token_range: tuple[list[int], int, int], seed: int, on_streams: bool
) -> None:
    pages, start, count = token_range
    kv = create_cache()
    generator = torch.Generator().manual_seed(seed)
    for layer in (0, 1, 2):
        kv.keys[layer].normal_(generator=generator)
        kv.values[layer].normal_(generator=generator)
    slots = [pages[(start + i) // 4] * 4 + (start + i) % 4 for i in range(count)]
    expected = {layer: (kv.keys[layer].clone(), kv.values[layer].clone()) for layer in (0, 1, 2)}
    rows = {layer: (torch.randn(count, 2, 4), torch.randn(count, 2, 4)) for layer in (0, 2)}
    for layer, (keys, values) in rows.items():
        for i, slot in enumerate(slots):
            expected[layer][0].view(-1, 2, 4)[slot] = keys[i]
            expected[layer][1].view(-1, 2, 4)[slot] = values[i]
    written = {f"{kind}.{layer}": to_bytes(rows[layer][i]) for layer in rows for i, kind in enumerate("kv")}
    with pytest.MonkeyPatch.context() as monkeypatch:
        if on_streams:
            use_fake_streams(kv, monkeypatch)
        kv.write(WINDOWED, pages, start, written)
        actual = kv.read(WINDOWED, pages, start, count)
    for layer in (0, 1, 2):
        assert torch.equal(kv.keys[layer], expected[layer][0])
        assert torch.equal(kv.values[layer], expected[layer][1])
    np.testing.assert_equal(actual, written)
    assert actual["k.0"].flags.c_contiguous and not np.shares_memory(actual["k.0"], kv.keys[0].numpy())


def test_values_can_be_written_without_keys() -> None:
    kv = create_cache()
    kv.write(FULL, [3, 7], 2, {"v.1": to_bytes(torch.ones(5, 2, 4))})
    assert kv.values[1].view(-1, 8)[:, 0].nonzero().flatten().tolist() == [14, 15, 28, 29, 30]
    assert not kv.keys[1].any()


@pytest.mark.parametrize("on_streams", [False, True])
def test_copy_page_takes_the_first_slots_only(monkeypatch: pytest.MonkeyPatch, on_streams: bool) -> None:
    kv = create_cache()
    if on_streams:
        use_fake_streams(kv, monkeypatch)
    for layer in (0, 2):
        kv.keys[layer][5].fill_(1.0)
        kv.values[layer][5].fill_(2.0)
    kv.copy_page(WINDOWED, 5, 9, 3)
    for layer in (0, 2):
        assert kv.keys[layer][9, :, 0, 0].tolist() == [1, 1, 1, 0]
        assert kv.values[layer][9, :, 0, 0].tolist() == [2, 2, 2, 0]
    assert not kv.keys[1].any(), "other groups have other pages"


def test_copy_page_does_not_wait_for_transfers(monkeypatch: pytest.MonkeyPatch) -> None:
    kv = create_cache()
    streams = use_fake_streams(kv, monkeypatch)
    kv.copy_page(WINDOWED, 5, 9, 3)
    assert (streams.compute.waits, streams.write.waits, streams.read.waits) == (1, 0, 0)


def test_a_failed_write_leaves_no_copy_queued(monkeypatch: pytest.MonkeyPatch) -> None:
    kv = create_cache()
    streams, rows = use_fake_streams(kv, monkeypatch), to_bytes(torch.ones(4, 2, 4))
    with pytest.raises(KeyError):
        kv.write(FULL, [3], 0, {"k.1": rows, "k.99": rows})
    assert kv.keys[1][3].all() and not streams.write.queued


@pytest.mark.parametrize("on_streams", [False, True])
@pytest.mark.parametrize("dtype", ["float16", "bfloat16"])
def test_half_precision_keeps_its_bits(monkeypatch: pytest.MonkeyPatch, dtype: str, on_streams: bool) -> None:
    layout = Layout.from_layers([LayerSpec(0, None, 1, 8, dtype)])
    kv = create_cache(layout=layout)
    if on_streams:
        use_fake_streams(kv, monkeypatch)
    rows = torch.randn(6, 1, 8).to(getattr(torch, dtype))
    name, written = layout.groups[0].name, {"k.0": to_bytes(rows), "v.0": to_bytes(-rows)}
    kv.write(name, [2, 4], 1, written)
    assert torch.equal(kv.keys[0][2, 1:], rows[:3])
    assert torch.equal(kv.values[0][4, :3], -rows[3:])
    np.testing.assert_equal(kv.read(name, [2, 4], 1, 6), written)


@pytest.mark.parametrize(
    ("pages", "start", "count"), [([1], 0, 5), ([1], 4, 0), ([12], 0, 1), ([-1], 0, 1), ([1, 2], 3, 6)]
)
def test_ranges_outside_the_pages_are_refused(pages: list[int], start: int, count: int) -> None:
    kv = create_cache()
    with pytest.raises(ValueError, match="page"):
        kv.read(FULL, pages, start, count)
    with pytest.raises(ValueError, match="page"):
        kv.write(FULL, pages, start, {"k.1": np.zeros((count, 32), np.uint8)})


def test_threads_on_their_own_pages_do_not_disturb_each_other() -> None:
    kv = create_cache()
    wrong: list[int] = []

    def work(page: int) -> None:
        rows = np.full((4, 32), page, np.uint8)
        for _ in range(300):
            kv.write(FULL, [page], 0, {"k.1": rows, "v.1": rows})
            if not np.array_equal(kv.read(FULL, [page], 0, 4)["k.1"], rows):
                wrong.append(page)

    threads = [threading.Thread(target=work, args=(page,)) for page in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert not wrong


@given(st.integers(400_000, 10_000_000), st.sampled_from([4, 16]), st.integers(1, 5000), st.integers(1, 300))
def test_sizing_stays_within_its_budget(kv_cache_bytes: int, page_size: int, sequence: int, slack: int) -> None:
    pages = split_budget(LAYOUT, kv_cache_bytes, page_size, sequence_tokens=sequence, window_slack=slack)
    page_bytes = {group.name: group.bytes_per_token * page_size for group in LAYOUT.groups}
    size = sum(pages[name] * page_bytes[name] for name in page_bytes)
    assert size <= kv_cache_bytes
    assert min(pages.values()) >= 1
    assert kv_cache_bytes - size < sum(page_bytes.values()), "no whole page of each group is left over"
    window_tokens = min(sequence, 32 + slack)
    ratio = -(-window_tokens // page_size) / -(-sequence // page_size)
    assert abs(pages[WINDOWED] - ratio * pages[FULL]) <= 1.0


def test_too_small_a_budget_is_an_error() -> None:
    with pytest.raises(ValueError, match="cannot hold one page"):
        split_budget(LAYOUT, 100, 16, sequence_tokens=100, window_slack=16)
