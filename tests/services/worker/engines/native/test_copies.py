"""Stored objects are copied to and from KV cache pages bit for bit, with no copy on the host in between."""

from __future__ import annotations

import asyncio
import gc
import mmap
import random
import threading
import tracemalloc
from contextlib import closing, nullcontext
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from segue.continuation.chain import node_hash
from segue.continuation.layout import LayerGroup, Layout
from segue.continuation.object_format import ObjectMetadata
from segue.continuation.objects import ObjectView, begin_object
from segue.service.errors import StartError
from segue_worker.engines.native import copies
from segue_worker.engines.native.attention.kv_cache import KVCache
from segue_worker.engines.native.copies import PageCopier, pin_host_memory
from segue_worker.engines.paged.engine import map_host_memory
from segue_worker.paging.tables import GroupPages
from tests.services.worker.engines.native.lazy_cuda import LazyCuda
from tests.services.worker.harness import TIMEOUT_S
from tests.support.engines import DEVICE
from tests.support.polling import until

PAGES = tuple(random.Random(2).sample(range(40), 32))
LAYERS = (0, 2, 10)  # As text, which is how an object orders them, 10 precedes 2.


def stored_object(dtype: str = "float32", length: int = 256, seed: int = 1) -> ObjectView:
    """Return an object of random bytes that begins at position 512."""
    group = LayerGroup(None, 2, 16, dtype, LAYERS)
    tokens = [1] * length
    parent = "cd" * 32
    metadata = ObjectMetadata("ab" * 32, parent, node_hash(parent, tokens), "00" * 16, group.name, 512, 512 + length)
    return begin_object(
        metadata, group, tokens, lambda size: memoryview(bytearray(random.Random(seed).randbytes(size)))
    )


def create_cache(view: ObjectView, page_size: int = 16, device: str = "cpu") -> KVCache:
    return KVCache(Layout((view.group,)), {view.group.name: 40}, page_size, torch.device(device))


def whole(view: ObjectView, pages: tuple[int, ...] = PAGES) -> GroupPages:
    return GroupPages(view.group.name, view.metadata.start, view.metadata.end, pages)


def assert_holds_only(kv: KVCache, target: GroupPages, view: ObjectView) -> None:
    offsets = range(target.end - target.start)
    size = kv.page_size
    slots = [target.pages[offset // size] * size + offset % size for offset in offsets]
    for kind, tensors in (("k", kv.keys), ("v", kv.values)):
        for layer, tensor in tensors.items():
            actual = tensor.cpu().view(torch.uint8).numpy().reshape(40 * size, -1)
            stored = np.frombuffer(view.raw(f"{kind}.{layer}"), np.uint8).reshape(view.metadata.tokens, -1)
            expected = np.zeros_like(actual)
            expected[slots] = stored[target.start - 512 : target.end - 512]
            assert np.array_equal(actual, expected)


@pytest.mark.matrix
@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float16"])
@pytest.mark.parametrize("scratch_bytes", [0, 70_000, 1 << 20], ids=["real device", "lazy, in pieces", "lazy, at once"])
@pytest.mark.parametrize(("page_size", "length"), [(16, 256), (8, 208), (32, 208)])
async def test_loads_and_captures_preserve_every_bit(
    monkeypatch: pytest.MonkeyPatch, dtype: str, scratch_bytes: int, page_size: int, length: int
) -> None:
    view = stored_object(dtype, length)
    captured = stored_object(dtype, length, seed=2)
    part = GroupPages(view.group.name, 544, 714, PAGES[2:])
    cuda = LazyCuda()
    if scratch_bytes:
        monkeypatch.setattr(copies, "CUDA_SCRATCH_BYTES", 2 * scratch_bytes)
    with cuda.installed() if scratch_bytes else nullcontext():
        kv = create_cache(view, page_size, "cuda" if scratch_bytes else DEVICE)
        with closing(PageCopier(kv)) as copier:
            await copier.load([part], [view])
            assert_holds_only(kv, part, view)
            await copier.load([whole(view)], [view])
            copier.capture(whole(view), captured)
    assert captured.content_id() == view.content_id()
    assert copier.meter.estimate().samples == 2
    waits = [stream.waits for stream in cuda.streams[1:]]
    assert waits == ([1, 2] if scratch_bytes else []), "a stream is synchronized once for each object"


async def test_copies_make_no_temporary_array() -> None:
    view = stored_object()
    with closing(PageCopier(create_cache(view))) as copier:
        await copier.probe()
        tracemalloc.start()
        try:
            await copier.load([GroupPages(view.group.name, 528, 768, PAGES)], [view])
            copier.capture(whole(view), view)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak < view.format.size / 2


@pytest.mark.parametrize(
    ("start", "end", "pages"),
    [(496, 512, (1,)), (512, 600, (1, 2)), (513, 529, (1,)), (512, 512, (1,)), (752, 784, (1, 2)), (512, 528, (40,))],
)
async def test_an_invalid_range_is_rejected(start: int, end: int, pages: tuple[int, ...]) -> None:
    view = stored_object()
    with closing(PageCopier(create_cache(view))) as copier:
        with pytest.raises(ValueError, match=r"not fit|outside"):
            await copier.load([GroupPages(view.group.name, start, end, pages)], [view])
        with pytest.raises(ValueError, match="is not that of"):
            copier.capture(GroupPages(view.group.name, start, end, pages), view)


def test_a_failed_copy_raises_and_leaves_nothing_queued(monkeypatch: pytest.MonkeyPatch) -> None:
    view = stored_object()
    with LazyCuda().installed() as cuda, closing(PageCopier(create_cache(view, device="cuda"))) as copier:
        _, stream, _ = cuda.streams
        monkeypatch.setattr(torch, "index_select", Mock(side_effect=RuntimeError("CUDA error")))
        with pytest.raises(RuntimeError, match="CUDA error"):
            copier.capture(whole(view), view)
    assert stream.waits == 1 and not stream.queue


async def test_loads_overlap_and_a_cancelled_one_waits_for_its_current_object(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("segue.service.machine.usable_cores", lambda: 2)
    view = stored_object()
    proceed = threading.Event()
    writes = []

    def blocked_write(*args: object) -> None:
        writes.append(args)
        assert proceed.wait(TIMEOUT_S)

    with closing(PageCopier(create_cache(view))) as copier:
        monkeypatch.setattr(copier._load_backend, "scatter", blocked_write)
        cancelled, other = (asyncio.create_task(copier.load([whole(view)] * 2, [view] * 2)) for _ in range(2))
        await until(lambda: len(writes) == 2)
        for _ in range(5):
            assert cancelled.cancel(), "the load must not end while a write is in progress"
            await asyncio.sleep(0)
        proceed.set()
        with pytest.raises(asyncio.CancelledError):
            await cancelled
        await other
    assert len(writes) == 3


def test_host_memory_stays_pinned_for_as_long_as_it_is_mapped(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    runtime = Mock(**{"cudaHostRegister.side_effect": [2, 0]})
    monkeypatch.setattr(torch.cuda, "cudart", lambda: runtime)
    monkeypatch.setattr(torch.cuda, "device", nullcontext)
    view = memoryview(map_host_memory(2 << 20))
    pin_host_memory(view.obj, torch.device("cuda"))  # This is refused.
    pin_host_memory(view.obj, torch.device("cuda"))
    (warning,) = caplog.records
    assert "cannot pin" in warning.getMessage() and warning.segue_fields["cause"] == "CUDA error 2"
    address, size, _ = runtime.cudaHostRegister.call_args.args
    assert (address % mmap.PAGESIZE, size, runtime.cudaHostUnregister.called) == (0, 2 << 20, False)
    del view
    gc.collect()
    runtime.cudaHostUnregister.assert_called_once_with(address)


def test_more_host_memory_than_can_be_mapped_is_explained() -> None:
    with pytest.raises(StartError, match="ram_bytes"):
        map_host_memory(1 << 60)
