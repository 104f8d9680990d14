"""A rank's copies, on CPU tensors that are laid out as vLLM's are. `test_internals` uses vLLM's own allocator."""

import mmap
from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import pytest
import torch

from segue.continuation.layout import LayerSpec
from segue_worker.engines.vllm.host import rank
from segue_worker.engines.vllm.host.model import LayerFacts
from segue_worker.engines.vllm.host.protocol import SLOT_TOKENS, HostStartError, slot_bytes, staging_offset
from segue_worker.engines.vllm.host.rank import CudaLink, Layer, RankCache
from tests.services.worker.engines.vllm.host.facts import MODEL

BLOCK, DIM = 32, 8
# Each layer's window, cache group, and position in the allocation, in which the cache groups overlay each other.
LAYERS = [(64, 0, 0), (64, 1, 0), (None, 2, 2), (64, 0, 1), (64, 1, 1), (None, 2, 0), (64, 0, 2), (None, 2, 1)]
WRITTEN, LOADED = {0: [5, 2], 1: [1, 9], 2: [3, 4]}, {0: [8, 12], 1: [11, 6], 2: [10, 7]}


@pytest.fixture(autouse=True)
def keep_thread_count(monkeypatch) -> None:
    monkeypatch.setattr(torch._C, "set_num_threads", Mock())


def gpu_update(keys, values, cache, positions) -> None:
    cache[positions // cache.shape[2], :, positions % cache.shape[2]] = torch.cat([keys, values], dim=-1)


def cpu_update(keys, values, cache, positions) -> None:
    size = cache.shape[2]
    for key, value, position in zip(keys, values, positions.tolist(), strict=True):
        block, offset = cache[position // size].flatten(1), position % size
        block[:, offset : size * DIM : size] = key
        block[:, (size + offset) * DIM : (size + offset + 1) * DIM] = value


def allocate(heads=4, backend="FLASH_ATTN", order="LBNHC", kernel_block=BLOCK, update=gpu_update) -> list[Layer]:
    """Return a rank's layers. `order` is the memory order of layers, blocks, heads, tokens (N) and content."""
    sizes = {"L": 3, "B": 13 * BLOCK // kernel_block, "H": heads, "N": kernel_block, "C": 2 * DIM}
    memory = torch.zeros([sizes[axis] for axis in order], dtype=torch.bfloat16).permute(*map(order.index, "LBHNC"))
    return [
        Layer(LayerFacts(LayerSpec(index, window, heads, DIM, "bfloat16"), group, BLOCK, backend), memory[at], update)
        for index, (window, group, at) in enumerate(LAYERS)
    ]


def assert_copies_match_the_backend(ranks: list[list[Layer]], heads: int = 4) -> None:
    model = replace(MODEL, ranks=len(ranks), kv_heads=heads)
    caches = [RankCache(model, layers, index) for index, layers in enumerate(ranks)]
    layout = caches[0].description.layout
    staging = mmap.mmap(-1, 2 * slot_bytes(layout))
    kv = (torch.rand(len(LAYERS), 2, 2 * BLOCK, heads, DIM) + 1).bfloat16()
    for index, (cache, layers) in enumerate(zip(caches, ranks, strict=True)):
        cache.attach(staging)
        own_heads = kv.narrow(3, index * heads // len(ranks), layers[0].facts.spec.kv_heads)
        for layer, rows in zip(layers, own_heads, strict=True):
            positions = torch.tensor(WRITTEN[layer.facts.cache_group])[:, None] * BLOCK + torch.arange(BLOCK)
            layer.update(*rows, layer.cache, positions.flatten())

    memory = torch.frombuffer(staging, dtype=torch.bfloat16)
    for group in layout.groups:
        for cache in caches:
            cache.capture(1, group.name, WRITTEN)
        staged = memory[staging_offset(layout, 1, group.name) // 2 :].view(-1, 2, SLOT_TOKENS, heads, DIM)
        assert torch.equal(staged[: len(group.layers), :, : 2 * BLOCK], kv[list(group.layers)])
        for cache in caches:
            cache.load(1, group.name, LOADED)
    assert memory.count_nonzero() == kv.numel()
    for layer in (layer for layers in ranks for layer in layers):
        assert torch.equal(*(layer.blocks[blocks[layer.facts.cache_group]] for blocks in (WRITTEN, LOADED)))


@pytest.mark.parametrize("kernel_block", [BLOCK, 16])
@pytest.mark.parametrize("order", ["LBHNC", "LBNHC", "LHBNC", "BLHNC", "BLNHC", "BHLNC"])
def test_gpu_layouts(order: str, kernel_block: int) -> None:
    assert_copies_match_the_backend([allocate(order=order, kernel_block=kernel_block)])


def test_the_cpu_layout() -> None:
    assert_copies_match_the_backend([allocate(backend="CPU_ATTN", order="LBHNC", update=cpu_update)])


@pytest.mark.parametrize(("heads", "ranks"), [(4, 2), (2, 2), (1, 2), (2, 8)])
def test_each_head_is_stored_once_and_reaches_every_rank_that_holds_it(heads: int, ranks: int) -> None:
    assert_copies_match_the_backend([allocate(max(1, heads // ranks)) for _ in range(ranks)], heads)


def test_layers_in_separate_allocations() -> None:
    assert_copies_match_the_backend([[replace(layer, cache=layer.cache.clone()) for layer in allocate()]])


@pytest.mark.parametrize(
    ("backend", "update"),
    [
        ("FLASH_ATTN", cpu_update),
        ("CPU_ATTN", gpu_update),
        ("FLASHINFER", lambda keys, values, *rest: gpu_update(values, keys, *rest)),
        ("TRITON_ATTN", lambda keys, values, *rest: gpu_update(keys.flip(1), values.flip(1), *rest)),
        ("TRITON_ATTN", lambda keys, values, cache, positions: gpu_update(keys, values, cache, positions ^ 16)),
        ("OTHER", lambda *_: None),
    ],
    ids=["transposed", "not transposed", "values first", "head order", "kernel block order", "stored elsewhere"],
)
def test_the_self_test_finds_one_layer_with_a_wrong_layout(backend: str, update) -> None:
    layers = allocate(order="LBHNC")
    layers[4] = Layer(replace(layers[4].facts, backend=backend), layers[4].cache, update)
    with pytest.raises(HostStartError, match=f"self-test failed, because {backend} arranges layer 4"):
        assert_copies_match_the_backend([layers])


def test_an_unknown_shape_is_refused() -> None:
    layers = [replace(layer, cache=torch.zeros(13, 2, BLOCK, 4 * DIM)) for layer in allocate(backend="ROCM_ATTN")]
    with pytest.raises(HostStartError, match=r"ROCM_ATTN.*--attention-backend"):
        RankCache(MODEL, layers, 0)


@pytest.fixture
def cuda(monkeypatch) -> Mock:
    """Records the calls to CUDA, so that the rest of the CUDA path can run on the CPU."""
    cuda = Mock()
    cuda.cudart().cudaHostRegister.return_value.value = 0
    for name in ("set_device", "synchronize", "Stream", "set_stream", "cudart"):
        monkeypatch.setattr(torch.cuda, name, getattr(cuda, name))
    return cuda


def test_copies_through_the_buffers_of_the_cuda_path(cuda: Mock, monkeypatch) -> None:
    staging = torch.zeros(16)
    monkeypatch.setattr(rank, "DirectLink", partial(CudaLink, torch.device("cpu"), staging))
    assert_copies_match_the_backend([allocate(2), allocate(2)])
    cuda.cudart().cudaHostRegister.assert_called_with(staging.data_ptr(), 64, 0)
    cuda.set_stream.assert_called_with(cuda.Stream())


@pytest.mark.parametrize("direction", [CudaLink.to_device, CudaLink.to_host])
def test_a_failed_cuda_copy_still_waits_for_its_stream(cuda: Mock, direction) -> None:
    with pytest.raises(MemoryError), direction(CudaLink(torch.device("cpu"), torch.zeros(1)), torch.zeros(1)):
        raise MemoryError
    cuda.Stream().synchronize.assert_called_once()
