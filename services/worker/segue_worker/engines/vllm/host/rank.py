"""Copy one rank's KV cache between vLLM's blocks and stored objects, as bytes that Segue never interprets.

A rank is vLLM's worker for one GPU. This runs in its copy threads, which `connector` starts.

A page of a layer group takes one or more blocks in each of that group's cache groups (vLLM's KV cache groups). A stored
page has a shard from each rank, except that ranks with the same bytes, called replicas, store one shard together.

A layer's block is one or more extents, which are contiguous ranges of bytes. There are several if heads lie outside
blocks, if padding separates kernel blocks, or if a recurrent layer has several states. For example:

    a layer's memory   | head 0: block 0 | block 1 | block 2 | head 1: block 0 | block 1 | block 2 |
    block 1                              | extent  |                           | extent  |

Padding is in no extent. It must not be stored, because vLLM's cache groups overlay each other and leave bytes in it.

Every PyTorch call has to win the GIL back from the thread that runs the steps. So one call copies a whole
`ExtentBatch`: all of a layer group's extents that have the same length, whichever layers they belong to. For that, the
whole cache is viewed as one tensor with a row at every address (`_AddressSpace`), from which the call selects rows.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from segue_worker.engines.vllm.host.device_copy import Bytes, DeviceCopier, Index
from segue_worker.engines.vllm.host.model import (
    CacheGroupFacts,
    ExtentBatch,
    LayerFacts,
    ModelFacts,
    describe_model,
    layer_groups,
    unstorable,
)
from segue_worker.engines.vllm.host.pages import Copy
from segue_worker.engines.vllm.host.protocol import HostStartError

Blocks = Mapping[int, Sequence[int]]
"""Block ids by cache group. Each list covers the same consecutive pages."""

_WORDS = {8: torch.int64, 4: torch.int32, 2: torch.int16, 1: torch.int8}  # By their size in bytes.
_NEIGHBOUR_BYTE = 0x5A  # The self-test fills blocks with this, to detect stray writes.
_FENCED_STEPS = 8  # More than vLLM has in flight.


def by_block(tensor: Tensor, blocks: int, block_stride: int) -> Tensor:
    """View a layer's tensor `[kernel blocks, ...]` as bytes `[blocks, kernel blocks per block, ...]`.

    Args:
        tensor: It may have entries that belong to no block, where other layers lie between this layer's blocks.
        blocks: The number of the scheduler's blocks.
        block_stride: The distance between two of these blocks, in bytes.

    Raises:
        ValueError: If the tensor does not consist of such blocks.
    """
    if tensor.dim() < 2 or tensor.stride(0) == 0:
        raise ValueError(f"a tensor of shape {list(tensor.shape)} has no blocks")
    raw = tensor.unsqueeze(-1).view(torch.uint8)
    # From one block to the next there are `step` entries, of which the first `count` are this layer's. The tensor ends
    # with the last block's own entries. So with 3 blocks, a `step` of 4 and 10 entries, `count` is 10 - 2 * 4 = 2.
    step, remainder = divmod(block_stride, raw.stride(0))
    count = len(raw) - (blocks - 1) * step
    if remainder or not 0 < count <= step:
        raise ValueError(f"a tensor of shape {list(tensor.shape)} is not {blocks} blocks, {block_stride} bytes apart")
    return raw.as_strided((blocks, count, *raw.shape[1:]), (block_stride, *raw.stride()))


def extents_of(view: Tensor) -> list[tuple[int, int]]:
    """Return the offset and length, in bytes, of each extent in a block of a `by_block` view, in ascending order."""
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

    `column` tells which of the page's blocks it lies in, as an index into a row of `RankCache._block_ids`.
    """

    column: int
    address: int
    stride: int


class RankCache:
    """One rank's share of the KV cache. Its methods block, and threads may call them at once, each with its copier.

    Copies run during steps. The caller must not pass a block that a step in flight writes, or load one that it reads.

    Attributes:
        description: The model and its stored layout, for the worker.
        fence: Delays copies until their steps are over on the GPU. The thread that runs the model reports to it.
    """

    def __init__(
        self, model: ModelFacts, groups: Sequence[CacheGroupFacts], views: Mapping[str, Sequence[Tensor]], rank: int
    ) -> None:
        """Take the `by_block` views of each stored layer, by name. Raise `HostStartError` if they cannot be stored."""
        self.description = describe_model(model, groups)
        self._groups = groups
        self._views = views
        self._rank = rank
        self._contents = {group.name: contents for group, contents in layer_groups(model, groups).items()}
        self._memory = _AddressSpace([view for of_layer in views.values() for view in of_layer])
        self.fence = StepFence(self._memory.device)
        self._batch_indexes = {
            name: [_BatchIndex(batch, self._extents(name, batch), self._memory) for batch in contents.batches]
            for name, contents in self._contents.items()
        }

    def self_test(self, copier: DeviceCopier) -> None:
        """Raise `HostStartError` unless pages survive a capture and a load. No block may be in use yet."""
        for group in self._batch_indexes:
            self._self_test(copier, group)

    @torch.inference_mode()
    def copy(self, copier: DeviceCopier, memory: Bytes, copy: Copy) -> None:
        """Load or capture this rank's part of some pages. `memory` is the worker's whole RAM tier, as uint8."""
        self.fence.hold_current_stream()
        try:
            for group, blocks in copy.blocks.items():
                ids = self._block_ids(group, blocks)
                for batch_index, shard in self._shards(memory, copy.offsets[group], group, len(ids)).items():
                    if copy.to_device:
                        copier.scatter(batch_index.rows, batch_index.index(ids), shard)
                    elif self._rank % batch_index.batch.replicas == 0:  # The first of the ranks with the same bytes.
                        copier.gather(batch_index.rows, batch_index.index(ids), shard)
        finally:
            copier.wait()  # Also after an error, because the blocks and the memory are then reused.

    @torch.inference_mode()
    def zero(self, blocks: Sequence[int]) -> None:
        """Fill unused blocks with zeros in every layer, and wait for that."""
        ids = torch.tensor(blocks, device=self._memory.device)
        for of_layer in self._views.values():
            for view in of_layer:
                view.index_fill_(0, ids, 0)
        if ids.is_cuda:
            torch.cuda.current_stream().synchronize()

    def _extents(self, group: str, batch: ExtentBatch) -> list[_Extent]:
        """Return the extents of a page that belong to `batch`, in the order in which they are stored."""
        counts = self._contents[group].blocks_per_page
        cache_group_of_column = [index for index, count in counts.items() for _ in range(count)]
        extents = []
        for column, index in enumerate(cache_group_of_column):
            layers = [layer for layer in self._groups[index].layers if layer.replicas == batch.replicas]
            for view in (view for layer in layers for view in self._views[layer.name]):
                for offset, length in extents_of(view):
                    if length == batch.extent_bytes:
                        extents.append(_Extent(column, view.data_ptr() + offset, view.stride(0)))
        return extents

    def _block_ids(self, group: str, blocks: Blocks) -> Index:
        """Return the ids as `[pages, blocks per page]`."""
        counts = self._contents[group].blocks_per_page
        ids = np.hstack([np.array(blocks[index], np.int64).reshape(-1, count) for index, count in counts.items()])
        if ids.min() < 0 or ids.max() >= self._memory.blocks:  # On a GPU, it would address some other tensor.
            raise IndexError(f"blocks {blocks} are not all among the cache's {self._memory.blocks}")
        return ids

    def _shards(self, memory: Bytes, offset: int, group: str, count: int) -> dict[_BatchIndex, Bytes]:
        """Return this rank's shard of each batch as `[count, bytes]`, for `count` stored pages at `offset`.

        With two ranks, a stored page is:  | batch 0, rank 0 | batch 0, rank 1 | batch 1, rank 0 | batch 1, rank 1 |
        """
        end = offset + count * sum(self._contents[group].shard_bytes)
        if offset < 0 or end > len(memory):
            raise IndexError(f"bytes {offset} to {end} are not all among the shared memory's {len(memory)}")
        pages = memory[offset:end].reshape(count, -1)
        column = 0
        shards = {}
        for batch_index in self._batch_indexes[group]:
            size = batch_index.batch.shard_bytes
            shard = self._rank // batch_index.batch.replicas
            shards[batch_index] = pages[:, column + shard * size : column + (shard + 1) * size]
            column += batch_index.batch.shards * size
        return shards

    @torch.inference_mode()
    def _self_test(self, copier: DeviceCopier, group: str) -> None:
        """Copy a page to other blocks by way of RAM, and check the result through the layers' own tensors."""
        counts = self._contents[group].blocks_per_page
        needed = 2 * sum(counts.values()) + 1
        total = self._memory.blocks
        if needed > total:
            raise HostStartError(
                f"the KV cache has {total} blocks, and two pages need {needed}: give it more memory, "
                "with --kv-cache-bytes or --gpu-memory-utilization"
            )

        # Use the last blocks, whose offsets could overflow, for a source page, a block between, and a target page.
        # Cache groups overlay each other, so each needs blocks of its own.
        tested = range(max(0, total - needed - 1), total)
        unused = iter(tested[::-1])
        source = {index: list(islice(unused, count)) for index, count in counts.items()}
        between = next(unused)
        target = {index: list(islice(unused, count)) for index, count in counts.items()}
        tested_memory = [view[tested.start :] for of_layer in self._views.values() for view in of_layer]
        views = [
            (index, layer, view)
            for index in counts
            for layer in self._groups[index].layers
            for view in self._views[layer.name]
        ]
        random = torch.Generator(self._memory.device)

        def pattern(position: int, view: Tensor, nth: int) -> Tensor:
            """Return the random bytes for a page's `nth` block in `views[position]`, the same in every call."""
            random.manual_seed(position * total + nth)
            return torch.randint(256, view.shape[1:], generator=random, dtype=torch.uint8, device=view.device)

        # Fill the source page with patterns, and everything around it with a known byte.
        for view in tested_memory:
            view.fill_(_NEIGHBOUR_BYTE)
        for position, (index, _, view) in enumerate(views):
            for nth, block in enumerate(source[index]):
                view[block] = pattern(position, view, nth)

        # Capture the source page, and load it into the target page.
        parts = {each: np.zeros((1, each.batch.shard_bytes), np.uint8) for each in self._batch_indexes[group]}
        for transfer, blocks in ((copier.gather, source), (copier.scatter, target)):
            for batch_index, part in parts.items():
                transfer(batch_index.rows, batch_index.index(self._block_ids(group, blocks)), part)
            copier.wait()

        # Both pages must have the patterns. After erasing the patterns, no byte may differ from the filler.
        overlaps = any(_was_written(view[between]) for _, _, view in views)
        for position, (index, layer, view) in enumerate(views):
            for nth, block in (*enumerate(source[index]), *enumerate(target[index])):
                if not torch.equal(view[block], pattern(position, view, nth)):
                    raise self_test_failed(f"a block of {_named(layer)} did not survive a capture and a load")
                view[block] = _NEIGHBOUR_BYTE
        if overlaps or any(map(_was_written, tested_memory)):
            raise self_test_failed(f"loading a page of {group} changed other blocks")

        for view in tested_memory:
            view.zero_()  # Some kernels multiply what they mask by zero, so random NaNs would reach the output.
        copier.wait()


def _was_written(view: Tensor) -> bool:
    """Return whether any byte differs from `_NEIGHBOUR_BYTE`. Comparing them would allocate a tensor of this size."""
    return bool(view.amin() != _NEIGHBOUR_BYTE or view.amax() != _NEIGHBOUR_BYTE)


def _named(layer: LayerFacts) -> str:
    return f"{layer.name} ({layer.backend})"


def self_test_failed(problem: str) -> HostStartError:
    """Return the error that refuses a KV cache whose bytes are not where Segue expects them."""
    return unstorable(
        f"a layout that fails the self-test ({problem})",
        "try --no-enable-extensible-kv-cache or another --attention-backend in --vllm-args",
    )


# --- Addressing extents ---


class _AddressSpace:
    """The memory from the lowest to the highest address of the views, as one tensor of `word`-byte integers.

    A growable cache gives each layer a storage of its own. The gaps may be unmapped, and are never accessed.
    """

    def __init__(self, views: Sequence[Tensor]) -> None:
        self.device = views[0].device
        self.blocks = len(views[0])
        self.start = min(view.data_ptr() for view in views)
        extents = [
            (view.data_ptr() + offset, length, view.stride(0)) for view in views for offset, length in extents_of(view)
        ]
        # Kernels copy wide words faster, but every address, length and stride must be a multiple of the word.
        self.word = math.gcd(max(_WORDS), *(number for extent in extents for number in extent))
        size = max(address + (self.blocks - 1) * stride + length for address, length, stride in extents) - self.start
        storage = torch._C._construct_storage_from_data_pointer(self.start, self.device, size)
        self._words = torch.empty(0, dtype=_WORDS[self.word], device=self.device).set_(storage)

    def rows(self, length: int) -> Tensor:
        """Return a view whose row i is the `length` bytes that begin at word i."""
        return self._words.unfold(0, length // self.word, 1)


class _BatchIndex:
    """Translates block ids into the `rows` of an `_AddressSpace` that are the extents of one batch."""

    def __init__(self, batch: ExtentBatch, extents: Sequence[_Extent], memory: _AddressSpace) -> None:
        self.batch = batch
        self.rows = memory.rows(batch.extent_bytes)
        self._columns = np.array([extent.column for extent in extents])
        # These two are in words.
        self._starts = np.array([(extent.address - memory.start) // memory.word for extent in extents], np.int64)
        self._strides = np.array([extent.stride // memory.word for extent in extents], np.int64)

    def index(self, ids: Index) -> Index:
        """Return the row of each extent as `[pages, extents]`, given block ids `[pages, blocks per page]`."""
        return np.ascontiguousarray(self._starts + ids[:, self._columns] * self._strides)


# --- Ordering copies after steps ---


class StepFence:
    """Makes copies wait for the end of steps whose output has been reported.

    On a GPU, vLLM 0.32 reports a step's tokens before its draft model has written its KV cache, and before the
    recurrent state of accepted tokens is in place. Waiting for all queued work instead would allow only one copy per
    step. vLLM 0.36 delays the output of such a step itself, so only 0.32 needs this class.
    """

    def __init__(self, device: torch.device) -> None:
        self._enabled = device.type == "cuda"
        self._forward: Any = None  # The CUDA event after the latest forward pass.
        # For each recent step, the events after its forward pass and after its end.
        self._steps: deque[tuple[Any, Any]] = deque(maxlen=_FENCED_STEPS)

    def forward_queued(self) -> None:
        """Mark the end of the model's forward pass on the caller's stream."""
        if self._enabled:
            self._forward = torch.cuda.current_stream().record_event()

    def step_queued(self) -> None:
        """Mark the end of the step. vLLM reports no step before this."""
        if self._enabled:
            self._steps.append((self._forward, torch.cuda.current_stream().record_event()))

    def hold_current_stream(self) -> None:
        """Make the caller's stream wait for the latest step that may have been reported. This does not block."""
        for forward, end in reversed(self._steps.copy()):  # Newest first. Another thread may append meanwhile.
            if forward is None or forward.query():  # vLLM cannot have reported a step whose forward pass still runs.
                torch.cuda.current_stream().wait_event(end)
                return
