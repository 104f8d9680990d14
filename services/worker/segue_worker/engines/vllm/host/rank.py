"""Copy one rank's KV cache between vLLM's blocks and stored objects, as bytes that Segue never interprets.

This runs in the rank's copy threads, which `connector` starts.

One layer's bytes of one block need not be contiguous, and each contiguous range is called an extent. There are several
if a recurrent layer has several states, if the attention kernel divides a block into smaller "kernel blocks" with
padding between them, or if the layer's tensor is ordered by head first:

    a layer's memory   | head 0: block 0 | block 1 | block 2 | head 1: block 0 | block 1 | block 2 |
    block 1                              | extent  |                           | extent  |

Padding is in no extent. It must not be stored, because vLLM's cache groups overlay each other and leave bytes in it.

Every PyTorch call has to win the GIL back from the thread that runs the steps. So one call copies a whole shard: all of
the rank's extents in a page that have the same length and replicas, whichever layers they belong to. For that, the
whole cache is viewed as one tensor with a row at every address (`_AddressSpace`), from which the call selects rows.

A stored page has the shards of one shape after those of another. Take 4 ranks, with layers A that differ on every rank,
and layers B whose KV heads are replicated on two ranks each. The first replica captures a shard, and all load it:

    stored page   | A shard 0 | A shard 1 | A shard 2 | A shard 3 | B shard 0 | B shard 1 |
    on the ranks        0           1           2           3        0 and 1     2 and 3
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from segue_worker.engines.vllm.host.device_copy import DeviceCopier, Index
from segue_worker.engines.vllm.host.model import (
    CacheGroupProperties,
    ModelProperties,
    ShardShape,
    describe_model,
    layer_groups,
)
from segue_worker.engines.vllm.host.pages import Copy
from segue_worker.engines.vllm.host.ram_tier import Bytes
from segue_worker.engines.vllm.host.selftest import check_page_copy
from segue_worker.engines.vllm.host.step_barrier import StepBarrier

Blocks = Mapping[int, Sequence[int]]
"""Block ids by cache group. Each list covers the same consecutive pages."""

_DTYPE_BY_WORD_BYTES = {8: torch.int64, 4: torch.int32, 2: torch.int16, 1: torch.int8}


def by_block(tensor: Tensor, blocks: int, block_stride: int) -> Tensor:
    """View a layer's tensor `[kernel blocks, ...]` as bytes `[blocks, kernel blocks per block, ...]`.

    Args:
        tensor: Where other layers lie between this layer's blocks, its first axis also runs over their memory.
        blocks: The number of the scheduler's blocks.
        block_stride: The distance between two of these blocks, in bytes.

    Raises:
        ValueError: If the tensor does not consist of such blocks.
    """
    if tensor.dim() < 2 or tensor.stride(0) == 0:
        raise ValueError(f"a tensor of shape {list(tensor.shape)} has no blocks")
    raw = tensor.unsqueeze(-1).view(torch.uint8)
    # The tensor ends with the last block's own kernel blocks, which reveals how many a block has. With 3 blocks that
    # begin 4 indices apart on a first axis of 10, it has 10 - 2 * 4 = 2:  | 0 0 - - | 1 1 - - | 2 2 |
    indices_apart, remainder = divmod(block_stride, raw.stride(0))
    kernel_blocks = len(raw) - (blocks - 1) * indices_apart
    if remainder or not 0 < kernel_blocks <= indices_apart:
        raise ValueError(f"a tensor of shape {list(tensor.shape)} is not {blocks} blocks, {block_stride} bytes apart")
    return raw.as_strided((blocks, kernel_blocks, *raw.shape[1:]), (block_stride, *raw.stride()))


def extents_of(view: Tensor) -> list[tuple[int, int]]:
    """Return the offset and length, in bytes, of each extent in a block of a `by_block` view, in ascending order.

    The module's example has two heads and three blocks. With 8 bytes for each head of a block:

    >>> by_head = torch.zeros(2, 3, 8, dtype=torch.uint8)
    >>> extents_of(by_head.transpose(0, 1))
    [(0, 8), (24, 8)]
    """
    offsets = [0]
    length = 1
    # Go through a block's axes from the smallest stride up. They lengthen the extent until one leaves a gap. That axis
    # and all later ones repeat the extents found so far.
    for stride, size in sorted(zip(view.stride()[1:], view.shape[1:], strict=True)):
        if stride == length and len(offsets) == 1:
            length *= size
        else:
            offsets = [index * stride + offset for index in range(size) for offset in offsets]
    return [(offset, length) for offset in offsets]


class _Extent(NamedTuple):
    """An extent that every page has, at `address + block id * stride`.

    `block_in_page` tells which of the page's blocks it lies in, counted through one cache group after another.
    """

    block_in_page: int
    address: int
    stride: int


class RankCache:
    """One rank's share of the KV cache. Its methods block, and threads may call them at once, each with its copier.

    Copies run during steps. The caller must not pass a block that a step in flight writes, or load one that it reads.

    Attributes:
        description: The model and its stored layout, for the worker.
        step_barrier: Delays copies until their steps are over on the GPU. The thread that runs the model marks them.
    """

    def __init__(
        self,
        model: ModelProperties,
        groups: Sequence[CacheGroupProperties],
        views: Mapping[str, Sequence[Tensor]],
        rank: int,
    ) -> None:
        """Take the `by_block` views of each stored layer, by name. Raise `HostStartError` if they cannot be stored."""
        self.description = describe_model(model, groups)
        self._cache_groups = groups
        self._views = views
        self._rank = rank
        joined = layer_groups(groups, model.tensor_parallel_size)
        self._contents = {group.name: contents for group, contents in joined.items()}
        self._device_memory = _AddressSpace([view for of_layer in views.values() for view in of_layer])
        self.step_barrier = StepBarrier(self._device_memory.device)
        self._shards = {
            name: [_Shard(shape, self._extents(name, shape), self._device_memory) for shape in contents.shard_shapes]
            for name, contents in self._contents.items()
        }

    def self_test(self, copier: DeviceCopier) -> None:
        """Raise `HostStartError` unless pages survive a capture and a load. No block may be in use yet."""
        for group in self._shards:
            copy_page = partial(self._copy_page, copier, group)
            check_page_copy(group, self._contents[group].blocks_per_page, self._cache_groups, self._views, copy_page)
            copier.wait()

    @torch.inference_mode()
    def copy(self, copier: DeviceCopier, memory: Bytes, copy: Copy) -> None:
        """Load or capture this rank's part of some pages. `memory` is the worker's whole RAM tier, as uint8."""
        self.step_barrier.hold_current_stream()
        try:
            for group, blocks in copy.blocks.items():
                ids = self._block_ids(group, blocks)
                for shard, ram in self._locate_shards(memory, copy.offsets[group], group, page_count=len(ids)).items():
                    if copy.to_device:
                        copier.scatter(shard.rows, shard.row_numbers(ids), ram)
                    elif self._rank % shard.shape.replicas == 0:  # The first of the ranks with the same bytes.
                        copier.gather(shard.rows, shard.row_numbers(ids), ram)
        finally:
            copier.wait()  # Also after an error, because the blocks and the memory are then reused.

    @torch.inference_mode()
    def zero(self, blocks: Sequence[int]) -> None:
        """Fill unused blocks with zeros in every layer, and wait for that."""
        ids = torch.tensor(blocks, device=self._device_memory.device)
        for of_layer in self._views.values():
            for view in of_layer:
                view.index_fill_(0, ids, 0)
        if ids.is_cuda:
            torch.cuda.current_stream().synchronize()

    def _extents(self, group: str, shape: ShardShape) -> list[_Extent]:
        """Return the extents of this rank's shard of one shape, in the order in which they are stored."""
        blocks_per_page = self._contents[group].blocks_per_page
        cache_group_of_block = [cache_group for cache_group, count in blocks_per_page.items() for _ in range(count)]
        extents = []
        for block_in_page, cache_group in enumerate(cache_group_of_block):
            layers = [layer for layer in self._cache_groups[cache_group].layers if layer.replicas == shape.replicas]
            for view in (view for layer in layers for view in self._views[layer.name]):
                for offset, length in extents_of(view):
                    if length == shape.extent_bytes:
                        extents.append(_Extent(block_in_page, view.data_ptr() + offset, view.stride(0)))
        return extents

    def _block_ids(self, group: str, blocks: Blocks) -> Index:
        """Return the ids as `[pages, blocks per page]`: {0: [7, 8], 1: [1, 2, 3, 4]} gives [[7, 1, 2], [8, 3, 4]]."""
        by_cache_group = [
            np.array(blocks[cache_group], np.int64).reshape(-1, count)
            for cache_group, count in self._contents[group].blocks_per_page.items()
        ]
        ids = np.hstack(by_cache_group)
        if ids.min() < 0 or ids.max() >= self._device_memory.blocks:  # On a GPU, it would address some other tensor.
            raise IndexError(f"blocks {blocks} are not all among the cache's {self._device_memory.blocks}")
        return ids

    def _locate_shards(self, memory: Bytes, offset: int, group: str, page_count: int) -> dict[_Shard, Bytes]:
        """Return each of this rank's shards as `[pages, bytes]`, within the stored pages at `offset` in `memory`."""
        end = offset + page_count * self._contents[group].page_bytes
        if offset < 0 or end > len(memory):
            raise IndexError(f"bytes {offset} to {end} are not all among the shared memory's {len(memory)}")
        pages = memory[offset:end].reshape(page_count, -1)
        shape_start = 0  # The byte of a page at which the shards of the current shape begin.
        located = {}
        for shard in self._shards[group]:
            size = shard.shape.shard_bytes
            shard_start = shape_start + self._rank // shard.shape.replicas * size
            located[shard] = pages[:, shard_start : shard_start + size]
            shape_start += shard.shape.stored_shards * size
        return located

    def _copy_page(self, copier: DeviceCopier, group: str, source: Blocks, target: Blocks) -> None:
        """Capture one page of a layer group into temporary buffers, and load it from there into other blocks."""
        buffers = {shard: np.zeros((1, shard.shape.shard_bytes), np.uint8) for shard in self._shards[group]}
        for transfer, blocks in ((copier.gather, source), (copier.scatter, target)):
            for shard, buffer in buffers.items():
                transfer(shard.rows, shard.row_numbers(self._block_ids(group, blocks)), buffer)
            copier.wait()


# --- Addressing extents ---


class _AddressSpace:
    """The memory from the lowest to the highest address of the views, as one tensor of `word`-byte integers.

    vLLM's extensible KV cache gives each layer a storage of its own. The gaps may be unmapped, and are never accessed.
    """

    def __init__(self, views: Sequence[Tensor]) -> None:
        self.device = views[0].device
        self.blocks = len(views[0])
        self.start = min(view.data_ptr() for view in views)
        extents = [
            (view.data_ptr() + offset, length, view.stride(0)) for view in views for offset, length in extents_of(view)
        ]
        # Kernels copy wide words faster, but every address, length and stride must be a multiple of the word.
        self.word = math.gcd(max(_DTYPE_BY_WORD_BYTES), *(number for extent in extents for number in extent))
        size = max(address + (self.blocks - 1) * stride + length for address, length, stride in extents) - self.start
        storage = torch._C._construct_storage_from_data_pointer(self.start, self.device, size)
        self._words = torch.empty(0, dtype=_DTYPE_BY_WORD_BYTES[self.word], device=self.device).set_(storage)

    def rows(self, length: int) -> Tensor:
        """Return a view whose row i is the `length` bytes that begin at word i."""
        return self._words.unfold(0, length // self.word, 1)


class _Shard:
    """One of this rank's shards. It translates a page's block ids into the `rows` that are the shard's extents."""

    def __init__(self, shape: ShardShape, extents: Sequence[_Extent], memory: _AddressSpace) -> None:
        self.shape = shape
        self.rows = memory.rows(shape.extent_bytes)
        self._block_in_page = np.array([extent.block_in_page for extent in extents])
        # These two are in words.
        self._starts = np.array([(extent.address - memory.start) // memory.word for extent in extents], np.int64)
        self._strides = np.array([extent.stride // memory.word for extent in extents], np.int64)

    def row_numbers(self, ids: Index) -> Index:
        """Return the row of each extent as `[pages, extents]`, given block ids `[pages, blocks per page]`."""
        return np.ascontiguousarray(self._starts + ids[:, self._block_in_page] * self._strides)
