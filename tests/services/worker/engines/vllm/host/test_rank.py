"""A rank's copies, on CPU tensors that are laid out as vLLM's are. `test_internals` uses vLLM's own allocator."""

import mmap
from dataclasses import dataclass, replace
from unittest.mock import Mock, call

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from segue_worker.engines.vllm.host import rank
from segue_worker.engines.vllm.host.model import CacheGroupFacts, LayerFacts
from segue_worker.engines.vllm.host.protocol import HostStartError, slot_bytes
from segue_worker.engines.vllm.host.rank import CudaLink, RankCache, StepFence, by_block, runs_of
from tests.services.worker.engines.vllm.host.facts import MODEL

BLOCKS, BLOCK, STALE = 14, 32, 255
ORDERS = ["LBHNC", "LBNHC", "LHBNC", "BLHNC", "BLNHC", "BHLNC"]
WRITTEN, LOADED = {0: [5, 2], 1: [1, 9], 2: [3, 4]}, {0: [8, 12], 1: [11, 6], 2: [10, 7]}


@pytest.fixture(autouse=True)
def keep_thread_count(monkeypatch) -> None:
    monkeypatch.setattr(torch._C, "set_num_threads", Mock())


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
    groups = [CacheGroupFacts(window, size, []) for window, size in zip(windows, sizes, strict=True)]
    for name, layer in enumerate(layers):
        runs = tuple(length for view in layer.views for _, length in runs_of(view))
        facts = LayerFacts(name=str(name), backend="FLASH_ATTN", format={}, runs=runs, replicas=layer.replicas)
        groups[layer.cache_group].layers.append(facts)
    views = {str(name): layer.views for name, layer in enumerate(layers)}
    return RankCache(replace(MODEL, ranks=ranks), groups, views, index)


def memory_of(layers: list[Layer]) -> list[Tensor]:
    storages = {view.untyped_storage().data_ptr(): view.untyped_storage() for layer in layers for view in layer.views}
    return [torch.empty(0, dtype=torch.uint8).set_(storage) for storage in storages.values()]


def round_trip(ranks: list[list[Layer]], written=WRITTEN, loaded=LOADED, **shape) -> RankCache:
    """Capture blocks and load them elsewhere. Check that each distinct byte, and no other, was staged exactly once."""
    caches = [rank_cache(layers, index, len(ranks), **shape) for index, layers in enumerate(ranks)]
    layout = caches[0].description.layout
    staging = mmap.mmap(-1, 2 * slot_bytes(layout))
    distinct = []
    for index, (cache, layers) in enumerate(zip(caches, ranks, strict=True)):
        cache.attach(staging)
        for memory in memory_of(layers):
            memory.fill_(STALE)
        for position, layer in enumerate(layers):
            blocks = written[layer.cache_group]
            random = torch.Generator().manual_seed(100 * position + index // layer.replicas)
            for view in layer.views:
                view[blocks] = torch.randint(1, STALE, view[blocks].shape, generator=random, dtype=torch.uint8)
                distinct += [] if index % layer.replicas else [view[blocks].flatten()]
    for group in layout.groups:
        for cache in caches:
            cache.capture(1, group.name, written)
        for cache in caches:
            cache.load(1, group.name, loaded)

    staged = np.frombuffer(staging, np.uint8)
    assert not staged[: slot_bytes(layout)].any()
    assert np.array_equal(np.sort(staged[staged > 0]), np.sort(torch.cat(distinct).numpy()))
    for layers in ranks:
        views = [(view, layer.cache_group) for layer in layers for view in layer.views]
        assert all(torch.equal(view[written[group]], view[loaded[group]]) for view, group in views)
        changed = sum(int((memory != STALE).sum()) for memory in memory_of(layers))
        assert changed == 2 * sum(view[written[group]].numel() for view, group in views)
    return caches[0]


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
    assert [group.page_bytes for group in cache.description.layout.groups] == [1000, 712 + odd]


def test_kernel_blocks_that_are_spread_over_a_padded_page_between_other_layers() -> None:
    memory = torch.zeros(BLOCKS * 5, 64, dtype=torch.uint8)
    round_trip([[Layer(2, [by_block(memory[: (BLOCKS - 1) * 5 + 2, :48], BLOCKS, 5 * 64)])]])


def test_a_state_is_one_block_per_page_without_the_gaps_between_its_parts() -> None:
    memory = torch.zeros(BLOCKS, 1024, dtype=torch.uint8)
    states = [Layer(group, [packed(0, 24, memory), packed(64, 800, memory)]) for group in (0, 1)]
    written, loaded = {0: [5], 1: [1], 2: [3]}, {0: [8], 1: [11], 2: [10]}
    layers = [*states, Layer(2, [packed(0, 1024, memory)])]
    cache = round_trip([layers], written, loaded, windows=(1, 1, None), sizes=(384,) * 3)
    assert list(cache.description.cache_groups) == ["full-raw-p384-b1024", "state-raw-p384-b1648"]


def test_cache_groups_with_smaller_blocks() -> None:
    written, loaded = {0: [5, 2, 0, 13], 1: [1, 9], 2: [3, 4]}, {0: [8, 12, 7, 6], 1: [10, 11], 2: [14, 15]}
    with pytest.raises(IndexError, match="cache's 14"):
        round_trip([allocate()], written, loaded, sizes=(16, 32, 32))
    written, loaded = {0: [5, 2], 1: [1], 2: [3]}, {0: [8, 12], 1: [10], 2: [13]}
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
    cache.attach(mmap.mmap(-1, slot_bytes(cache.description.layout)))


def test_a_copy_outside_its_slot_is_refused() -> None:
    cache = round_trip([allocate()])
    group = cache.description.layout.groups[0].name
    with pytest.raises(IndexError, match="no staging slot 2"):
        cache.load(2, group, LOADED)
    with pytest.raises(ValueError, match="cannot hold 9 pages"):
        cache.capture(0, group, {2: range(9)})


@pytest.mark.parametrize(
    ("wrong_runs", "problem"),
    [
        (lambda runs: runs[:1], r"a block of \d \(FLASH_ATTN\) did not survive"),
        (lambda runs: [(offset, length - 8) for offset, length in runs], "did not survive"),
        (lambda runs: [(offset, length + 8) for offset, length in runs[:1]] + runs[1:], "changed other blocks"),
    ],
    ids=["a head is missing", "too short", "too long"],
)
def test_the_self_test_finds_wrong_byte_ranges(monkeypatch, wrong_runs, problem: str) -> None:
    correct = runs_of
    monkeypatch.setattr(rank, "runs_of", lambda view: wrong_runs(correct(view)))
    monkeypatch.setitem(globals(), "runs_of", rank.runs_of)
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
    rank_cache(layers).attach(mmap.mmap(-1, 1))
    assert not any(memory.any() for memory in memory_of(layers))


def test_a_tensor_that_is_not_made_of_blocks_is_refused() -> None:
    with pytest.raises(ValueError, match=r"\[2, 14, 64\] is not 14 blocks"):
        by_block(torch.zeros(2, BLOCKS, 64), BLOCKS, 256)


@pytest.fixture
def cuda(monkeypatch) -> Mock:
    """Records the calls to CUDA, so that the rest of the CUDA path can run on the CPU."""
    cuda = Mock()
    cuda.cudart().cudaHostRegister.return_value.value = 0
    for name in ("set_device", "synchronize", "Stream", "set_stream", "cudart"):
        monkeypatch.setattr(torch.cuda, name, getattr(cuda, name))
    monkeypatch.setattr(rank, "DirectLink", lambda: CudaLink(torch.device("cpu"), np.zeros(64, np.uint8), 1024))
    monkeypatch.setattr(rank, "_DEVICE_BUFFER_BYTES", 1 << 20)
    return cuda


@pytest.mark.parametrize("buffer_bytes", [1, 3500, 1 << 20])
def test_copies_through_the_buffer_of_the_cuda_path(cuda: Mock, monkeypatch, buffer_bytes: int) -> None:
    monkeypatch.setattr(rank, "_DEVICE_BUFFER_BYTES", buffer_bytes)
    round_trip([allocate(), allocate()])
    assert cuda.cudart().cudaHostRegister.call_args.args[1:] == (64, 0)
    cuda.set_stream.assert_called_with(cuda.Stream())


class CountCalls(TorchFunctionMode):
    def __init__(self) -> None:
        self.names: list[str] = []

    def __torch_function__(self, function, types, args=(), kwargs=None):
        self.names += [] if function.__name__ == "__get__" else [function.__name__]
        return function(*args, **kwargs or {})


def test_the_number_of_torch_calls_does_not_grow_with_layers_or_pages(cuda: Mock) -> None:
    cache = round_trip([[replace(layer, views=[layer.views[0].clone()]) for layer in allocate(layers=30)]])
    for copy in (cache.capture, cache.load):
        with CountCalls() as calls:
            copy(0, cache.description.layout.groups[1].name, WRITTEN)
        assert calls.names.count("copy_") == 1 and len(calls.names) <= 6, calls.names


def test_a_failed_cuda_copy_still_waits_for_its_stream(cuda: Mock, monkeypatch) -> None:
    cache = round_trip([allocate()])
    cuda.reset_mock()
    monkeypatch.setattr(torch, "index_select", Mock(side_effect=MemoryError))
    with pytest.raises(MemoryError):
        cache.capture(0, cache.description.layout.groups[0].name, WRITTEN)
    cuda.Stream().synchronize.assert_called_once()


@pytest.mark.parametrize(("forwards_done", "awaited"), [(0, None), (1, 0), (2, 1), (3, 1)])
def test_copies_wait_for_the_drafter_of_a_reported_step_but_not_for_a_later_step(
    monkeypatch, forwards_done: int, awaited: int | None
) -> None:
    cache = round_trip([allocate()])
    cache.fence = fence = StepFence(torch.device("cuda"))
    forwards, ends = [Mock(**{"query.return_value": step < forwards_done}) for step in range(3)], [Mock(), Mock()]
    stream = Mock(**{"record_event.side_effect": [forwards[0], ends[0], forwards[1], ends[1], forwards[2]]})
    monkeypatch.setattr(torch.cuda, "current_stream", lambda: stream)
    for _ in ends:
        fence.forward_queued()
        fence.step_queued()
    fence.forward_queued()
    for copy in (cache.capture, cache.load):
        copy(0, cache.description.layout.groups[0].name, WRITTEN)
    assert stream.wait_event.call_args_list == ([] if awaited is None else [call(ends[awaited])] * 2)
