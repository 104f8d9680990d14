"""Copy one rank's KV cache between vLLM's blocks and the staging memory, which is in Segue's stored format.

vLLM gives every layer a tensor `[kernel blocks, heads, tokens, 2 * head_dim]`. One of the scheduler's blocks may be
several kernel blocks, and the strides vary. The attention backend decides what the last two axes really hold:

    FlashAttention, FlashInfer, Triton    each token's key, then its value
    CPU                                   all keys as [head_dim, tokens], then all values as [tokens, head_dim]

vLLM promises none of this, so a self-test compares these copies with the backend's own writes at every start.

Below, *rows* are an array `[layers, 2, tokens, heads, head_dim]` of one layer group, with only this rank's heads.
"""

from __future__ import annotations

import math
import mmap
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice

import torch
from torch import Tensor

from segue_worker.engines.vllm.host.model import LayerFacts, ModelFacts, describe_model
from segue_worker.engines.vllm.host.protocol import SLOT_TOKENS, HostStartError, staging_offset

Blocks = Mapping[int, Sequence[int]]
"""Block ids by cache group. Each list covers the same consecutive tokens."""

_CPU_BACKEND = "CPU_ATTN"


@dataclass(frozen=True, slots=True)
class Layer:
    """One layer's KV cache on this rank.

    Attributes:
        cache: vLLM's tensor.
        update: The backend's own write. It takes keys and values `[tokens, heads, head_dim]`, the cache, and each
            token's position in it (block id * block size + offset).
    """

    facts: LayerFacts
    cache: Tensor
    update: Callable[[Tensor, Tensor, Tensor, Tensor], None]

    @property
    def blocks(self) -> Tensor:
        """A view `[blocks, kernel blocks per block, heads, tokens, 2 * head_dim]`."""
        return self.cache.view(-1, self.facts.block_size // self.cache.shape[2], *self.cache.shape[1:])


class RankCache:
    """One rank's share of the KV cache. All methods block, and must be called from the same thread.

    Copies run during steps. The caller must not pass a block that a step in flight writes, or load one that it reads.
    """

    def __init__(self, model: ModelFacts, layers: Sequence[Layer], rank: int) -> None:
        """Raise `HostStartError` if the layers cannot be stored."""
        self.description = describe_model(model, [layer.facts for layer in layers])
        self._shard, self._replica = divmod(rank, model.head_replicas)
        self._device = layers[0].cache.device
        self._layers = {group.name: [layers[i] for i in group.layers] for group in self.description.layout.groups}
        self._stacks = {name: _stack_layers(members) for name, members in self._layers.items()}

    def attach(self, staging: mmap.mmap) -> None:
        """Prepare the calling thread for copies and run the self-test. No block may be in use yet.

        Raises:
            HostStartError: If the staging memory cannot be pinned or the self-test fails.
        """
        # A second team of OpenMP threads would compete with the model's, which keeps its size. On a CPU, vLLM
        # replaces `torch.set_num_threads` with a warning.
        torch._C.set_num_threads(1)
        self._staging = torch.frombuffer(staging, dtype=torch.uint8)
        self._link = CudaLink(self._device, self._staging) if self._device.type == "cuda" else DirectLink()
        for group in self._layers:
            self._self_test(group)

    def load(self, slot: int, group: str, blocks: Blocks) -> None:
        """Copy this rank's heads from the start of a staging slot into blocks."""
        self._write(group, blocks, self._staged_rows(slot, group, blocks))

    def capture(self, slot: int, group: str, blocks: Blocks) -> None:
        """Copy blocks to this rank's heads at the start of a staging slot."""
        if self._replica == 0:
            self._read(group, blocks, self._staged_rows(slot, group, blocks))

    def _staged_rows(self, slot: int, name: str, blocks: Blocks) -> Tensor:
        layout, layer = self.description.layout, self._layers[name][0]
        group, heads = layout.group(name), layer.facts.spec.kv_heads
        raw = self._staging.narrow(0, staging_offset(layout, slot, name), SLOT_TOKENS * group.bytes_per_token)
        array = raw.view(layer.cache.dtype).view(-1, 2, SLOT_TOKENS, group.kv_heads, group.head_dim)
        tokens = len(blocks[layer.facts.cache_group]) * layer.facts.block_size
        return array.narrow(2, 0, tokens).narrow(3, self._shard * heads, heads)

    @torch.inference_mode()
    def _write(self, group: str, blocks: Blocks, source: Tensor) -> None:
        with self._link.to_device(source) as rows:
            for stack in self._stacks[group]:
                for cache, ids, part in stack.match(blocks, rows):
                    cache[:, ids] = part

    @torch.inference_mode()
    def _read(self, group: str, blocks: Blocks, target: Tensor) -> None:
        with self._link.to_host(target) as rows:
            for stack in self._stacks[group]:
                for cache, ids, part in stack.match(blocks, rows):
                    part.copy_(cache[:, ids])

    @torch.inference_mode()
    def _self_test(self, group: str) -> None:
        """Check that a capture returns what the backend wrote. Loads use the same views, so they then agree too."""
        layers = self._layers[group]
        tokens, blocks = _test_blocks(layers)
        spec = layers[0].facts.spec
        shape = (len(layers), 2, tokens, spec.kv_heads, spec.head_dim)
        written = torch.rand(shape, generator=torch.Generator().manual_seed(0)).to(layers[0].cache.dtype)
        for layer, (keys, values) in zip(layers, written.to(self._device), strict=True):
            size = layer.facts.block_size
            positions = [block * size + offset for block in blocks[layer.facts.cache_group] for offset in range(size)]
            layer.update(keys, values, layer.cache, torch.tensor(positions, device=self._device))
        captured = torch.zeros_like(written)
        self._read(group, blocks, captured)
        self._write(group, blocks, torch.zeros_like(written))
        for layer, expected, actual in zip(layers, written, captured, strict=True):
            if not torch.equal(expected, actual) or layer.blocks[blocks[layer.facts.cache_group]].any():
                raise _unknown_layout(layer)


def _test_blocks(layers: Sequence[Layer]) -> tuple[int, dict[int, list[int]]]:
    """Choose two pages if they fit, in descending order from the end of the cache, where an offset would overflow."""
    sizes = {layer.facts.cache_group: layer.facts.block_size for layer in layers}
    page, total = math.lcm(*sizes.values()), len(layers[0].blocks)
    tokens = page * min(2, total // sum(page // size for size in sizes.values()))
    unused = reversed(range(total))  # Cache groups overlay each other, so each needs its own blocks.
    return tokens, {cache_group: list(islice(unused, tokens // size)) for cache_group, size in sizes.items()}


def _unknown_layout(layer: Layer) -> HostStartError:
    facts = layer.facts
    remedy = (
        "use --dtype float32"  # Some processors interleave 16-bit values for their matrix instructions.
        if facts.backend == _CPU_BACKEND
        else "add --attention-backend with FLASH_ATTN, FLASHINFER or TRITON_ATTN to --vllm-args"
    )
    return HostStartError(
        f"the KV cache self-test failed, because {facts.backend} arranges layer {facts.spec.index} "
        f"({facts.spec.dtype}, shape {list(layer.cache.shape)}) in a way that Segue does not know: {remedy}"
    )


# --- Views of vLLM's tensors ---


class _Stack:
    """Evenly spaced layers of one cache group, viewed as one tensor.

    Every PyTorch call has to win the GIL back from the thread that runs the steps, so one call per layer would be slow.
    """

    def __init__(self, layers: Sequence[Layer], rows: Sequence[int]) -> None:
        first = layers[rows[0]]
        row_step, stride = _spacing(layers, rows[0], rows[1]) if len(rows) > 1 else (1, 1)
        self._rows = slice(rows[0], rows[-1] + 1, row_step)
        self._cache_group = first.facts.cache_group
        self._views = [
            view.as_strided((len(rows), *view.shape), (stride, *view.stride())) for view in _keys_and_values(first)
        ]

    def match(self, blocks: Blocks, rows: Tensor) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        """Yield `(cache, ids, part)` for keys and for values. `part` is the view of `rows` for `cache[:, ids]`."""
        ids = torch.tensor(blocks[self._cache_group], device=rows.device)
        for cache, part in zip(self._views, rows[self._rows].unbind(1), strict=True):
            yield cache, ids, part.view(len(cache), len(ids), *cache.shape[2:])


def _keys_and_values(layer: Layer) -> tuple[Tensor, Tensor]:
    """Return two views `[blocks, kernel blocks per block, tokens, heads, head_dim]`."""
    spec, shape = layer.facts.spec, layer.cache.shape
    if len(shape) != 4 or shape[1::2] != (spec.kv_heads, 2 * spec.head_dim) or layer.facts.block_size % shape[2]:
        raise _unknown_layout(layer)
    if layer.facts.backend == _CPU_BACKEND:
        outer = layer.blocks.shape[:3]
        keys = layer.blocks.view(*outer, 2, spec.head_dim, -1).select(3, 0).transpose(3, 4)
        values = layer.blocks.view(*outer, 2, -1, spec.head_dim).select(3, 1)
    else:
        keys, values = layer.blocks.chunk(2, dim=4)
    return keys.transpose(2, 3), values.transpose(2, 3)


def _stack_layers(layers: Sequence[Layer]) -> list[_Stack]:
    """Split a layer group into stacks. vLLM's allocator normally makes each cache group a single one."""
    runs_by_kind: dict[object, list[list[int]]] = {}
    for row, layer in enumerate(layers):
        facts, cache = layer.facts, layer.cache
        kind = (facts.cache_group, facts.backend, cache.untyped_storage().data_ptr(), cache.shape, cache.stride())
        runs = runs_by_kind.setdefault(kind, [])
        if runs and _continues(layers, runs[-1], row):
            runs[-1].append(row)
        else:
            runs.append([row])
    return [_Stack(layers, run) for runs in runs_by_kind.values() for run in runs]


def _continues(layers: Sequence[Layer], run: Sequence[int], row: int) -> bool:
    spacing = _spacing(layers, run[-1], row)
    return min(spacing) > 0 and (len(run) == 1 or spacing == _spacing(layers, run[0], run[1]))


def _spacing(layers: Sequence[Layer], first: int, second: int) -> tuple[int, int]:
    """Return the distance between two layers in their layer group, and in elements of vLLM's allocation."""
    return second - first, int(layers[second].cache.storage_offset() - layers[first].cache.storage_offset())


# --- Moving rows between host memory and the device ---


class DirectLink:
    """Uses the rows where they are, because a CPU's KV cache is in host memory."""

    @contextmanager
    def to_device(self, rows: Tensor) -> Iterator[Tensor]:
        yield rows

    to_host = to_device


class CudaLink:
    """Moves rows in one DMA transfer, on a stream that belongs to the thread that created the link.

    DMA needs contiguous pinned memory. A whole chunk on a single rank is that already. A tail, or one rank's share of
    the heads, goes through a buffer from PyTorch's pinned-memory cache.
    """

    def __init__(self, device: torch.device, staging: Tensor) -> None:
        self._device = device
        torch.cuda.set_device(device)
        torch.cuda.synchronize(device)  # vLLM's warm-up may still be writing to blocks.
        self._stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        torch.cuda.set_stream(self._stream)
        runtime = torch.cuda.cudart()  # type: ignore[no-untyped-call]
        if error := runtime.cudaHostRegister(staging.data_ptr(), staging.nbytes, 0).value:
            raise HostStartError(
                f"cannot pin {staging.nbytes >> 20} MiB of staging memory (CUDA error {error}): "
                "raise the worker's limits on memory and locked memory"
            )

    @contextmanager
    def to_device(self, rows: Tensor) -> Iterator[Tensor]:
        """Yield a copy of `rows` on the device, then wait for the work that used it."""
        pinned = self._contiguous(rows).copy_(rows)  # Copying a tensor to itself does nothing.
        try:
            yield torch.empty_like(pinned, device=self._device).copy_(pinned, non_blocking=True)
        finally:
            self._stream.synchronize()  # Also after an error, because the caller then frees the blocks.

    @contextmanager
    def to_host(self, rows: Tensor) -> Iterator[Tensor]:
        """Yield a buffer on the device to fill, then copy it to `rows`."""
        pinned = self._contiguous(rows)
        buffer = torch.empty_like(pinned, device=self._device)
        try:
            yield buffer
            pinned.copy_(buffer, non_blocking=True)
        finally:
            self._stream.synchronize()
        rows.copy_(pinned)

    def _contiguous(self, rows: Tensor) -> Tensor:
        if rows.is_contiguous():
            return rows
        return torch.empty(rows.shape, dtype=rows.dtype, pin_memory=self._device.type == "cuda")
