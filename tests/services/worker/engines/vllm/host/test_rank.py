"""A rank's copies, on CPU tensors that are laid out as vLLM's are. `test_internals` uses vLLM's own allocator."""

import ctypes
import mmap
from dataclasses import dataclass, replace
from unittest.mock import Mock, call

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from segue_worker.engines.vllm.host import device_copy, rank
from segue_worker.engines.vllm.host.device_copy import CpuCopier, CudaCopier
from segue_worker.engines.vllm.host.model import CacheGroupProperties, LayerProperties
from segue_worker.engines.vllm.host.pages import Copy
from segue_worker.engines.vllm.host.protocol import HostStartError
from segue_worker.engines.vllm.host.rank import RankCache, by_block, extents_of
from segue_worker.engines.vllm.host.step_barrier import StepBarrier
from tests.services.worker.engines.vllm.host.facts import MODEL

BLOCKS = 14
BLOCK = 32
STALE = 255  # The byte that fills the memory which no copy should touch.
# The order of the axes in memory, as vLLM names its layouts: layers, blocks, heads, tokens (N) and content.
ORDERS = ["LBHNC", "LBNHC", "LHBNC", "BLHNC", "BLNHC", "BHLNC"]
# By cache group, the blocks that are captured, and the blocks into which they are loaded.
WRITTEN = {0: [5, 2], 1: [1, 9], 2: [3, 4]}
LOADED = {0: [8, 12], 1: [11, 6], 2: [10, 7]}
OFFSET = 4_100  # A stored object's pages are aligned to 4 bytes.


@dataclass
class Layer:
    """`views` are `[blocks, ...]` bytes."""

    cache_group: int
    views: list[Tensor]
    replicas: int = 1


def allocate(order: str = "LBNHC", kernel_block: int = BLOCK, layers: int = 3, content: int = 8) -> list[Layer]:
    """Return three cache groups that overlay each other. `order` has layers, blocks, heads, tokens (N) and content."""
    split = BLOCK // kernel_block
    sizes = {"L": layers, "B": BLOCKS * split, "H": 2, "N": kernel_block, "C": content}
    memory = torch.zeros([sizes[axis] for axis in order], dtype=torch.bfloat16).permute(*map(order.index, "LBHNC"))
    views = [by_block(layer, BLOCKS, 2 * split * layer.stride(0)) for layer in memory]
    return [Layer(group, [view]) for group in (0, 1, 2) for view in views[: layers - group % 2]]


def rank_cache(layers: list[Layer], index=0, ranks=1, windows=(64, 64, None), sizes=(BLOCK,) * 3) -> RankCache:
    groups = [CacheGroupProperties(window, size, []) for window, size in zip(windows, sizes, strict=True)]
    for name, layer in enumerate(layers):
        extents = tuple(length for view in layer.views for _, length in extents_of(view))
        properties = LayerProperties(
            name=str(name), backend="FLASH_ATTN", format={}, extent_bytes=extents, replicas=layer.replicas
        )
        groups[layer.cache_group].layers.append(properties)
    views = {str(name): layer.views for name, layer in enumerate(layers)}
    return RankCache(replace(MODEL, tensor_parallel_size=ranks), groups, views, index)


def memory_of(layers: list[Layer]) -> list[Tensor]:
    storages = {view.untyped_storage().data_ptr(): view.untyped_storage() for layer in layers for view in layer.views}
    return [torch.empty(0, dtype=torch.uint8).set_(storage) for storage in storages.values()]


def host_memory() -> np.ndarray:
    return np.frombuffer(mmap.mmap(-1, 1 << 18), np.uint8)


def copy_of(cache: RankCache, blocks, *, to_device: bool, offset: int = OFFSET) -> Copy:
    """Return a copy of all layer groups, whose objects follow each other."""
    offsets = {}
    for group in cache.description.layout.groups:
        offsets[group.name] = offset
        offset += 2 * group.page_bytes + 4
    return Copy(to_device, offsets, dict.fromkeys(offsets, blocks))


def round_trip(ranks: list[list[Layer]], written=WRITTEN, loaded=LOADED, copier=None, host=None, **shape) -> RankCache:
    """Capture blocks and load them elsewhere. Check that each distinct byte, and no other, was stored exactly once."""
    caches = [rank_cache(layers, index, len(ranks), **shape) for index, layers in enumerate(ranks)]
    copier = copier or CpuCopier()
    host = host_memory() if host is None else host
    distinct = []
    for index, (cache, layers) in enumerate(zip(caches, ranks, strict=True)):
        cache.self_test(copier)
        for memory in memory_of(layers):
            memory.fill_(STALE)
        for position, layer in enumerate(layers):
            blocks = written[layer.cache_group]
            random = torch.Generator().manual_seed(100 * position + index // layer.replicas)
            for view in layer.views:
                view[blocks] = torch.randint(1, STALE, view[blocks].shape, generator=random, dtype=torch.uint8)
                distinct += [] if index % layer.replicas else [view[blocks].flatten()]
    copier.page_lock(host)
    for blocks, to_device in ((written, False), (loaded, True)):
        for cache in caches:
            cache.copy(copier, host, copy_of(cache, blocks, to_device=to_device))

    assert not host[:OFFSET].any()
    assert np.array_equal(np.sort(host[host > 0]), np.sort(torch.cat(distinct).numpy()))
    for layers in ranks:
        views = [(view, layer.cache_group) for layer in layers for view in layer.views]
        assert all(torch.equal(view[written[group]], view[loaded[group]]) for view, group in views)
        changed = sum(int((memory != STALE).sum()) for memory in memory_of(layers))
        assert changed == 2 * sum(view[written[group]].numel() for view, group in views)
    return caches[0]


@pytest.mark.matrix
@pytest.mark.parametrize("kernel_block", [BLOCK, 16])
@pytest.mark.parametrize("order", ORDERS)
def test_every_layout(order: str, kernel_block: int) -> None:
    round_trip([allocate(order, kernel_block)])


def test_layers_in_separate_storages() -> None:
    round_trip([[replace(layer, views=[layer.views[0].clone()]) for layer in allocate()]])


def packed(offset: int, size: int, memory: Tensor) -> Tensor:
    return by_block(memory[:, offset : offset + size], BLOCKS, memory.stride(0))


@pytest.mark.parametrize("odd", [0, 1, 2, 4])
def test_padding_is_not_stored_and_layers_may_differ_in_size(odd: int) -> None:
    memory = torch.zeros(BLOCKS, 1024, dtype=torch.uint8)
    layers = [Layer(0, [packed(0, 584, memory)]), Layer(0, [packed(640, 128 + odd, memory)])]
    cache = round_trip([[*layers, Layer(2, [packed(0, 1000, memory)])]])
    assert [group.page_bytes for group in cache.description.layout.groups] == [1000, 584 + 128 + odd]


def test_kernel_blocks_that_are_spread_over_a_padded_page_between_other_layers() -> None:
    memory = torch.zeros(BLOCKS * 5, 64, dtype=torch.uint8)
    round_trip([[Layer(2, [by_block(memory[: (BLOCKS - 1) * 5 + 2, :48], BLOCKS, 5 * 64)])]])


def test_a_state_is_one_block_per_page_without_the_gaps_between_its_parts() -> None:
    memory = torch.zeros(BLOCKS, 1024, dtype=torch.uint8)
    states = [Layer(group, [packed(0, 24, memory), packed(64, 800, memory)]) for group in (0, 1)]
    written = {0: [5], 1: [1], 2: [3]}
    loaded = {0: [8], 1: [11], 2: [10]}
    layers = [*states, Layer(2, [packed(0, 1024, memory)])]
    cache = round_trip([layers], written, loaded, windows=(1, 1, None), sizes=(384,) * 3)
    assert list(cache.description.cache_groups) == ["full-raw-p384-b1024", "state-raw-p384-b1648"]


def test_cache_groups_with_smaller_blocks() -> None:
    written = {0: [5, 2, 0, 13], 1: [1, 9], 2: [3, 4]}
    loaded = {0: [8, 12, 7, 6], 1: [10, 11], 2: [14, 15]}
    with pytest.raises(IndexError, match="cache's 14"):
        round_trip([allocate()], written, loaded, sizes=(16, 32, 32))
    written = {0: [5, 2], 1: [1], 2: [3]}
    loaded = {0: [8, 12], 1: [10], 2: [13]}
    round_trip([allocate()], written, loaded, sizes=(16, 32, 32))


@pytest.mark.parametrize(("ranks", "replicas"), [(2, [1, 1, 1]), (2, [2, 2, 2]), (8, [8, 1, 4])])
def test_replicas_are_stored_once_and_reach_every_rank(ranks: int, replicas: list[int]) -> None:
    round_trip(
        [[replace(layer, replicas=replicas[at % 3]) for at, layer in enumerate(allocate())] for _ in range(ranks)]
    )


def test_offsets_beyond_32_bits() -> None:
    stride = 3 << 30  # The operating system maps only the pages that are touched.
    memory = torch.frombuffer(mmap.mmap(-1, BLOCKS * stride, mmap.MAP_PRIVATE | 0x4000), dtype=torch.uint8)  # NORESERVE
    cache = rank_cache([Layer(2, [packed(0, 64, memory.view(BLOCKS, stride))])])
    cache.self_test(CpuCopier())


@pytest.mark.parametrize("offset", [-4, (1 << 18) - 4])
def test_a_copy_outside_the_shared_memory_is_refused(offset: int) -> None:
    cache = rank_cache(allocate())
    with pytest.raises(IndexError, match="not all among the shared memory's 262144"):
        cache.copy(CpuCopier(), host_memory(), copy_of(cache, WRITTEN, to_device=False, offset=offset))


def test_a_stored_page_is_ordered_by_shard_shape_and_then_by_rank() -> None:
    host = host_memory()
    for index in range(2):
        memory = torch.zeros(BLOCKS, 64, dtype=torch.uint8)
        for block in WRITTEN[2]:
            memory[block] = 100 * index + 10 * block + torch.arange(64) // 8
        cache = rank_cache([Layer(2, [packed(at, size, memory)]) for at, size in ((0, 2), (8, 1), (16, 2))], index, 2)
        cache.copy(CpuCopier(), host, copy_of(cache, WRITTEN, to_device=False))
    # Each row is a page. A byte is 100 * rank + 10 * block + layer, and a rank's layers of equal size form a shard.
    assert host[OFFSET:][:20].reshape(2, 10).tolist() == [
        [30, 30, 32, 32, 130, 130, 132, 132, 31, 131],
        [40, 40, 42, 42, 140, 140, 142, 142, 41, 141],
    ]


@pytest.mark.parametrize(
    ("wrong_extents", "problem"),
    [
        (lambda extents: extents[:1], r"a block of \d \(FLASH_ATTN\) did not survive"),
        (lambda extents: [(offset, length - 8) for offset, length in extents], "did not survive"),
        (
            lambda extents: [(offset, length + 8) for offset, length in extents[:1]] + extents[1:],
            "changed other blocks",
        ),
    ],
    ids=["a head is missing", "too short", "too long"],
)
def test_the_self_test_finds_wrong_byte_ranges(monkeypatch, wrong_extents, problem: str) -> None:
    correct = extents_of
    monkeypatch.setattr(rank, "extents_of", lambda view: wrong_extents(correct(view)))
    monkeypatch.setitem(globals(), "extents_of", rank.extents_of)
    with pytest.raises(HostStartError, match=f"self-test.*{problem}"):
        round_trip([allocate("LHBNC")])


def test_the_self_test_finds_blocks_that_overlap() -> None:
    layers = allocate("LBHNC")
    view = layers[-1].views[0]
    layers[-1].views = [view.as_strided(view.shape, (view.stride(0) // 2, *view.stride()[1:]))]
    with pytest.raises(HostStartError, match="self-test"):
        round_trip([layers])


def test_the_self_test_leaves_zeros() -> None:
    layers = allocate()
    rank_cache(layers).self_test(CpuCopier())
    assert not any(memory.any() for memory in memory_of(layers))


def test_a_tensor_that_is_not_made_of_blocks_is_refused() -> None:
    with pytest.raises(ValueError, match=r"\[2, 14, 64\] is not 14 blocks"):
        by_block(torch.zeros(2, BLOCKS, 64), BLOCKS, 256)


class CudaRuntime:
    """CUDA's functions, on host memory. Like CUDA, it refuses a copy that is only partly within one pinned range."""

    def __init__(self) -> None:
        self.pinned: list[range] = []
        self.shapes: list[tuple[int, int]] = []
        self.stream = Mock()
        self.last_error = 0
        self.error = 0
        self.max_pinned_bytes = 1 << 60

    def cudaHostRegister(self, address: int, size: int, flags: int) -> int:
        assert address % mmap.PAGESIZE == 0 and size > 0
        if sum(map(len, self.pinned)) + size > self.max_pinned_bytes:
            self.last_error = 2
            return self.last_error
        self.pinned.append(range(address, address + size))
        return 0

    def cudaHostUnregister(self, address: int) -> int:
        (piece,) = (piece for piece in self.pinned if piece.start == address)
        self.pinned.remove(piece)
        return 0

    def cudaMemcpy2DAsync(self, target, target_pitch, source, source_pitch, width, height, kind, stream) -> int:
        assert stream is self.stream.cuda_stream and width <= min(target_pitch, source_pitch)
        # The host's side of the copy. Kind 1 is cudaMemcpyHostToDevice, and kind 2 is cudaMemcpyDeviceToHost.
        first, pitch = {1: (source, source_pitch), 2: (target, target_pitch)}[kind]
        assert all((first in piece) == (first + (height - 1) * pitch + width - 1 in piece) for piece in self.pinned)
        for row in range(height):
            ctypes.memmove(target + row * target_pitch, source + row * source_pitch, width)
        self.shapes.append((height, width))
        return self.error

    def cudaGetLastError(self) -> int:
        error = self.last_error
        self.last_error = 0
        return error

    def cudaGetErrorString(self, error: int) -> bytes:
        return b"out of memory"


@pytest.fixture
def cuda(monkeypatch) -> CudaRuntime:
    """Replaces CUDA, so that the rest of `CudaCopier` can run on the CPU."""
    runtime = CudaRuntime()
    monkeypatch.setattr(torch.cuda, "Stream", Mock(return_value=runtime.stream))
    monkeypatch.setattr(device_copy, "_runtime", lambda: runtime)
    monkeypatch.setattr(device_copy, "_LOCKED_REGION_BYTES", 1 << 60)
    return runtime


def cuda_copier(buffer_bytes: int = 1 << 20) -> CudaCopier:
    return CudaCopier(torch.device("cpu"), buffer_bytes)


@pytest.mark.matrix
@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize(
    ("buffer_bytes", "limits"),
    [
        (1 << 20, {}),
        (1024, {}),
        (3500, {}),
        (1 << 20, {"_BUFFER_ROWS": 2}),
        (1 << 20, {"_LOCKED_REGION_BYTES": mmap.PAGESIZE}),
    ],
    ids=str,
)
def test_the_cuda_path_stores_the_same_bytes(
    cuda: CudaRuntime, monkeypatch, ranks: int, buffer_bytes: int, limits: dict
) -> None:
    for name, value in limits.items():
        monkeypatch.setattr(device_copy, name, value)
    direct = host_memory()
    host = host_memory()
    round_trip([allocate() for _ in range(ranks)], host=direct)
    round_trip([allocate() for _ in range(ranks)], copier=cuda_copier(buffer_bytes), host=host)
    assert np.array_equal(host, direct) and sum(map(len, cuda.pinned)) == len(host)


# A shape is the rows and the bytes per row of one DMA. An object has two pages of three or five 1 KiB blocks.
@pytest.mark.parametrize(("ranks", "shapes"), [(1, [(1, 6144), (1, 10240)]), (2, [(2, 3072), (2, 5120)])])
def test_a_rank_needs_one_dma_for_each_object(cuda: CudaRuntime, ranks: int, shapes: list) -> None:
    cache = rank_cache(allocate(), ranks - 1, ranks)
    for to_device in (False, True):
        cache.copy(cuda_copier(), host_memory(), copy_of(cache, WRITTEN, to_device=to_device))
    assert cuda.shapes == shapes * 2


def test_after_a_refusal_no_memory_stays_pinned_and_copies_still_work(cuda: CudaRuntime, monkeypatch) -> None:
    monkeypatch.setattr(device_copy, "_LOCKED_REGION_BYTES", 1 << 16)
    cuda.max_pinned_bytes = 1 << 17
    assert cuda_copier().page_lock(host_memory()) == "CUDA refused after 0 MiB (error 2, out of memory)"
    assert not cuda.pinned and not cuda.last_error
    direct = host_memory()
    unpinned = host_memory()
    round_trip([allocate()], host=direct)
    round_trip([allocate()], copier=cuda_copier(3500), host=unpinned)
    assert np.array_equal(unpinned, direct) and not cuda.pinned


def test_a_block_that_exceeds_the_buffer_is_explained(cuda: CudaRuntime) -> None:
    with pytest.raises(HostStartError, match="block of 1024 bytes exceeds the copy buffer"):
        rank_cache(allocate()).self_test(cuda_copier(1000))


@pytest.mark.parametrize(("device_gib", "buffer_mib"), [(8, 16), (24, 24), (48, 48), (80, 64), (140, 64)])
def test_a_small_gpu_gives_less_memory_to_copies(
    cuda: CudaRuntime, monkeypatch, device_gib: int, buffer_mib: int
) -> None:
    monkeypatch.setattr(device_copy, "_reserved_copiers", [])
    monkeypatch.setattr(device_copy, "_placeholder", [])
    allocate = Mock()
    monkeypatch.setattr(torch, "empty", allocate)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: Mock(total_memory=device_gib << 30))
    device_copy.reserve_copiers(torch.device("cuda"), 1 << 30)
    sizes = [made.args[0] for made in allocate.call_args_list if made.kwargs["dtype"] == torch.uint8]
    assert sizes == [buffer_mib << 20] * (device_copy.COPY_THREADS + 1)


def test_copiers_must_be_reserved_before_the_cache_is_sized(monkeypatch) -> None:
    monkeypatch.setattr(device_copy, "_reserved_copiers", [])
    with pytest.raises(HostStartError, match="sized its KV cache without space"):
        device_copy.take_copiers()
    device_copy.reserve_copiers(torch.device("cpu"), 0)
    assert len(device_copy.take_copiers()) == device_copy.COPY_THREADS


def test_a_gpu_keeps_space_for_page_tables_until_the_memory_is_pinned(cuda: CudaRuntime, monkeypatch) -> None:
    calls = Mock()
    monkeypatch.setattr(device_copy, "_reserved_copiers", [])
    monkeypatch.setattr(torch, "empty", calls.allocate)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: Mock(total_memory=80 << 30))
    monkeypatch.setattr(torch.cuda, "empty_cache", lambda: calls.free(len(device_copy._placeholder), len(cuda.pinned)))
    device_copy.reserve_copiers(torch.device("cuda"), 512 << 30)
    assert calls.allocate.call_args.args == (1 << 30,)
    device_copy.take_copiers()[0].page_lock(host_memory())
    calls.free.assert_called_once_with(0, 0)


class CountCalls(TorchFunctionMode):
    def __init__(self) -> None:
        self.names: list[str] = []

    def __torch_function__(self, function, types, args=(), kwargs=None):
        self.names += [] if function.__name__ == "__get__" else [function.__name__]
        return function(*args, **kwargs or {})


def test_a_cuda_copy_makes_few_torch_calls_and_none_that_allocates(cuda: CudaRuntime) -> None:
    cache = rank_cache([replace(layer, views=[layer.views[0].clone()]) for layer in allocate(layers=30)[-30:]])
    copier = cuda_copier()
    for to_device, kernel in ((False, "index_select"), (True, "index_copy_")):
        with CountCalls() as calls:
            cache.copy(copier, host_memory(), copy_of(cache, WRITTEN, to_device=to_device))
        views = ("__getitem__", "__len__", "view", "data_ptr")
        assert [name for name in calls.names if name not in views] == ["copy_", kernel] and len(calls.names) <= 12


def test_a_failed_cuda_copy_raises_but_still_waits_for_its_stream(cuda: CudaRuntime) -> None:
    cache = rank_cache(allocate())
    cuda.error = 2
    with pytest.raises(RuntimeError, match="cannot copy 1 x 6144 bytes: error 2, out of memory"):
        cache.copy(cuda_copier(), host_memory(), copy_of(cache, WRITTEN, to_device=False))
    cuda.stream.synchronize.assert_called_once()


@pytest.mark.parametrize(("forwards_done", "awaited"), [(0, None), (1, 0), (2, 1), (3, 1)])
def test_copies_wait_for_the_drafter_of_a_reported_step_but_not_for_a_later_step(
    monkeypatch, forwards_done: int, awaited: int | None
) -> None:
    cache = round_trip([allocate()])
    cache.step_barrier = barrier = StepBarrier(torch.device("cuda"))
    forwards = [Mock(**{"query.return_value": step < forwards_done}) for step in range(3)]
    ends = [Mock(), Mock()]
    stream = Mock(**{"record_event.side_effect": [forwards[0], ends[0], forwards[1], ends[1], forwards[2]]})
    monkeypatch.setattr(torch.cuda, "current_stream", lambda: stream)
    for _ in ends:
        barrier.forward_queued()
        barrier.step_queued()
    barrier.forward_queued()
    for to_device in (False, True):
        cache.copy(CpuCopier(), host_memory(), copy_of(cache, WRITTEN, to_device=to_device))
    assert stream.wait_event.call_args_list == ([] if awaited is None else [call(ends[awaited])] * 2)
