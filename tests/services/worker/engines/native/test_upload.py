"""Stored objects are copied into KV cache pages bit for bit, in bounded fragments that can be cancelled."""

from __future__ import annotations

import asyncio
import random
import threading
from contextlib import closing

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from segue.continuation.chain import node_hash
from segue.continuation.layout import LayerGroup, Layout
from segue.continuation.object_format import ObjectMetadata
from segue.continuation.objects import ObjectView, encode_object, view_object
from segue.paging.tables import GroupPages
from segue_worker.engines.native.attention.kv_cache import KVCache
from segue_worker.engines.native.upload import PinnedRing, Uploader, split_object
from tests.services.worker.engines.native.fake_streams import use_fake_streams
from tests.services.worker.harness import TIMEOUT_S, until
from tests.support.engines import DEVICE

PAGES = tuple(random.Random(2).sample(range(40), 16))


def stored_object(dtype: str = "float32") -> ObjectView:
    """Return an object of random bytes for positions [512, 768)."""
    group, tokens, parent = LayerGroup(None, 2, 16, dtype, (0, 3)), [1] * 256, "cd" * 32
    metadata = ObjectMetadata("ab" * 32, parent, node_hash(parent, tokens), "00" * 16, group.name, 512, 768)
    rng, size = random.Random(1), 256 * group.tensor_bytes_per_token
    keys, values = ({layer: rng.randbytes(size) for layer in group.layers} for _ in "kv")
    return view_object(bytearray(encode_object(metadata, group, tokens, keys, values).to_bytes()))


def create_uploader(view: ObjectView, fragment_bytes: int, ring_buffers: int) -> tuple[KVCache, Uploader]:
    kv = KVCache(Layout((view.group,)), {view.group.name: 40}, 16, torch.device(DEVICE))
    uploader = Uploader(kv, fragment_bytes)
    if ring_buffers:  # Exercise the CUDA path on a CPU too.
        uploader._ring = PinnedRing(ring_buffers, fragment_bytes, pin=DEVICE == "cuda")
    return kv, uploader


def assert_uploaded(kv: KVCache, target: GroupPages, view: ObjectView) -> None:
    exported, rows = kv.export(target), slice(target.start - 512, target.end - 512)
    for layer in view.group.layers:
        assert bytes(exported.keys[layer]) == view.array(f"k.{layer}")[rows].tobytes()
        assert bytes(exported.values[layer]) == view.array(f"v.{layer}")[rows].tobytes()


@given(first_page=st.integers(0, 15), tokens=st.integers(1, 256), max_bytes=st.integers(1, 100_000))
def test_fragments_are_bounded_views_that_cover_each_slot_once(first_page: int, tokens: int, max_bytes: int) -> None:
    view, start = stored_object(), 512 + 16 * first_page
    target = GroupPages(view.group.name, start, min(start + tokens, 768), PAGES)
    slots = {f"{kind}.{layer}": [] for layer in view.group.layers for kind in "kv"}
    for fragment in split_object(view, target, 16, max_bytes):
        assert 0 < fragment.nbytes <= max(max_bytes, view.group.tensor_bytes_per_token)
        for name, array in fragment.tensors.items():
            assert np.shares_memory(array, view.array(name))
            rows = range(fragment.offset, fragment.offset + len(array))
            slots[name] += [(fragment.pages[row // 16], row % 16) for row in rows]
    expected = [(PAGES[row // 16], row % 16) for row in range(target.end - start)]
    assert slots == dict.fromkeys(slots, expected)


@pytest.mark.parametrize(("start", "end", "pages"), [(496, 512, 1), (512, 600, 5), (513, 529, 1), (512, 512, 1)])
def test_an_invalid_target_is_rejected(start: int, end: int, pages: int) -> None:
    with pytest.raises(ValueError, match="does not fit"):
        list(split_object(stored_object(), GroupPages("g", start, end, PAGES[:pages]), 16, 1 << 20))


@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float16"])
@pytest.mark.parametrize("ring_buffers", [0, 1, 3])
@pytest.mark.parametrize("fragment_bytes", [100, 5_000, 1 << 20])
async def test_upload_and_export_preserve_every_bit(dtype: str, ring_buffers: int, fragment_bytes: int) -> None:
    view = stored_object(dtype)
    kv, uploader = create_uploader(view, fragment_bytes, ring_buffers)
    target = GroupPages(view.group.name, 544, 762, PAGES[2:])
    with closing(uploader):
        await uploader.upload([target], [view])
    assert_uploaded(kv, target, view)
    assert uploader.meter.estimate().samples == 1


@pytest.mark.parametrize("ring_buffers", [1, 3])
@pytest.mark.parametrize(("fragment_bytes", "fragments"), [(8 << 10, 16), (64 << 10, 2), (1 << 20, 1)])
async def test_a_stream_is_synchronized_once_per_fragment_and_before_its_buffer_is_reused(
    monkeypatch: pytest.MonkeyPatch, ring_buffers: int, fragment_bytes: int, fragments: int
) -> None:
    view = stored_object()
    kv = KVCache(Layout((view.group,)), {view.group.name: 40}, 16, torch.device("cpu"))
    streams, target = use_fake_streams(kv, monkeypatch), GroupPages(view.group.name, 512, 768, PAGES)
    with closing(Uploader(kv, fragment_bytes)) as uploader:
        uploader._ring = PinnedRing(ring_buffers, fragment_bytes, pin=False)
        await uploader.upload([target], [view])
    assert_uploaded(kv, target, view)
    assert (streams.write.waits, streams.read.waits, streams.compute.waits) == (fragments, 1, 0)


@pytest.mark.parametrize("ring_buffers", [0, 3])
async def test_a_cancelled_upload_waits_for_its_current_fragment_and_skips_the_rest(ring_buffers: int) -> None:
    view = stored_object()
    kv, uploader = create_uploader(view, 1_000, ring_buffers)
    target, proceed, writes = GroupPages(view.group.name, 512, 768, PAGES), threading.Event(), []

    def blocked_write(*args, **kwargs) -> None:
        writes.append(args)
        assert proceed.wait(TIMEOUT_S)
        KVCache.write(kv, *args, **kwargs)

    kv.write = blocked_write
    with closing(uploader):
        upload = asyncio.create_task(uploader.upload([target], [view]))
        await until(lambda: writes)
        for _ in range(5):
            assert upload.cancel(), "the upload must not end while a write is in progress"
            await asyncio.sleep(0)
        proceed.set()
        with pytest.raises(asyncio.CancelledError):
            await upload
        assert len(writes) == 1
        await uploader.upload([target], [view])
    assert_uploaded(kv, target, view)
