"""Copy one rank's KV cache between vLLM's blocks and stored objects, as bytes that Segue never interprets.

A block of a layer is whatever the layer's own tensors address for it. That is one or more *runs* of contiguous bytes:
several if heads lie outside blocks, if padding separates kernel blocks, or if a recurrent layer has several states.
Padding is in no run. It must not be stored, because cache groups overlay each other and leave their bytes in it.

A *section* has all of a layer group's runs of one length, whichever layers and cache groups they belong to, so that one
call gathers them. Every PyTorch call has to win the GIL back from the thread that runs the steps.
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

from segue_worker.engines.vllm.host.links import Bytes, Index, Link
from segue_worker.engines.vllm.host.model import (
    CacheGroupFacts,
    LayerFacts,
    ModelFacts,
    Section,
    describe_model,
    layer_groups,
    unstorable,
)
from segue_worker.engines.vllm.host.pages import Copy
from segue_worker.engines.vllm.host.protocol import HostStartError

Blocks = Mapping[int, Sequence[int]]
"""Block ids by cache group. Each list covers the same consecutive pages."""

_WORDS = {8: torch.int64, 4: torch.int32, 2: torch.int16, 1: torch.int8}
_NEIGHBOUR_BYTE = 0x5A
_FENCED_STEPS = 8  # More than vLLM has in flight.


def by_block(tensor: Tensor, blocks: int, block_stride: int) -> Tensor:
    """View a layer's tensor `[kernel blocks, ...]` as bytes `[blocks, kernel blocks per block, ...]`.

    Args:
        tensor: It may have entries that belong to no block, where other layers lie between this layer's blocks.
        blocks: The number of the scheduler's blocks.
        block_stride: The distance between two of those, in bytes.

    Raises:
        ValueError: If the tensor does not consist of such blocks.
    """
    if tensor.dim() < 2 or tensor.stride(0) == 0:
        raise ValueError(f"a tensor of shape {list(tensor.shape)} has no blocks")
    raw = tensor.unsqueeze(-1).view(torch.uint8)
    step, rest = divmod(block_stride, raw.stride(0))
    count = len(raw) - (blocks - 1) * step
    if rest or not 0 < count <= step:
        raise ValueError(f"a tensor of shape {list(tensor.shape)} is not {blocks} blocks, {block_stride} bytes apart")
    return raw.as_strided((blocks, count, *raw.shape[1:]), (block_stride, *raw.stride()))


def runs_of(view: Tensor) -> list[tuple[int, int]]:
    """Return the offset and length of each run in a block of a `by_block` view, in ascending order."""
    offsets = [0]
    length = 1
    for stride, size in sorted(zip(view.stride()[1:], view.shape[1:], strict=True)):
        if stride == length and len(offsets) == 1:
            length *= size
        else:
            offsets = [index * stride + offset for index in range(size) for offset in offsets]
    return [(offset, length) for offset in offsets]


class _Run(NamedTuple):
    """A run of each page, at `address + block id * stride`. `column` is its block's position among the page's."""

    column: int
    address: int
    stride: int


class RankCache:
    """One rank's share of the KV cache. Its methods block, and threads with different links may call them at once.

    Copies run during steps. The caller must not pass a block that a step in flight writes, or load one that it reads.

    Attributes:
        fence: The thread that runs the model reports its steps to this.
    """

    def __init__(
        self, model: ModelFacts, groups: Sequence[CacheGroupFacts], views: Mapping[str, Sequence[Tensor]], rank: int
    ) -> None:
        """Take the `by_block` views of each stored layer, by name. Raise `HostStartError` if they cannot be stored."""
        self.description = describe_model(model, groups)
        self._groups = groups
        self._views = views
        self._rank = rank
        self._members = {group.name: members for group, members in layer_groups(model, groups).items()}
        self._memory = _AddressSpace([view for of_layer in views.values() for view in of_layer])
        self.fence = StepFence(self._memory.device)
        self._sections = {
            name: [_SectionCopier(section, self._runs(name, section), self._memory) for section in members.sections]
            for name, members in self._members.items()
        }

    def self_test(self, link: Link) -> None:
        """Raise `HostStartError` unless pages survive a capture and a load. No block may be in use yet."""
        for group in self._sections:
            self._self_test(link, group)

    @torch.inference_mode()
    def copy(self, link: Link, memory: Bytes, copy: Copy) -> None:
        """Copy this rank's share of pages in `memory`. Of ranks that hold the same bytes, only the first captures."""
        self.fence.hold_current_stream()
        try:
            for group, blocks in copy.blocks.items():
                ids = self._block_ids(group, blocks)
                for copier, shard in self._shards(memory, copy.offsets[group], group, len(ids)).items():
                    if copy.to_device:
                        link.scatter(copier.rows, copier.index(ids), shard)
                    elif self._rank % copier.section.replicas == 0:
                        link.gather(copier.rows, copier.index(ids), shard)
        finally:
            link.wait()  # Also after an error, because the blocks and the memory are then reused.

    @torch.inference_mode()
    def zero(self, blocks: Sequence[int]) -> None:
        """Fill unused blocks with zeros in every layer, and wait for that."""
        ids = torch.tensor(blocks, device=self._memory.device)
        for of_layer in self._views.values():
            for view in of_layer:
                view.index_fill_(0, ids, 0)
        if ids.is_cuda:
            torch.cuda.current_stream().synchronize()

    def _runs(self, group: str, section: Section) -> list[_Run]:
        columns = [index for index, count in self._members[group].blocks_per_page.items() for _ in range(count)]
        return [
            _Run(column, view.data_ptr() + offset, view.stride(0))
            for column, index in enumerate(columns)
            for layer in self._groups[index].layers
            if layer.replicas == section.replicas
            for view in self._views[layer.name]
            for offset, length in runs_of(view)
            if length == section.run_bytes
        ]

    def _block_ids(self, group: str, blocks: Blocks) -> Index:
        """Return the ids as `[pages, blocks per page]`."""
        counts = self._members[group].blocks_per_page
        ids = np.hstack([np.array(blocks[index], np.int64).reshape(-1, count) for index, count in counts.items()])
        if ids.min() < 0 or ids.max() >= self._memory.blocks:  # On a GPU, it would address some other tensor.
            raise IndexError(f"blocks {blocks} are not all among the cache's {self._memory.blocks}")
        return ids

    def _shards(self, memory: Bytes, offset: int, group: str, count: int) -> dict[_SectionCopier, Bytes]:
        """Return this rank's shard of each section as `[count, bytes]`, for `count` stored pages at `offset`."""
        end = offset + count * sum(self._members[group].shard_bytes)
        if offset < 0 or end > len(memory):
            raise IndexError(f"bytes {offset} to {end} are not all among the shared memory's {len(memory)}")
        pages = memory[offset:end].reshape(count, -1)
        column = 0
        shards = {}
        for copier in self._sections[group]:
            size = copier.section.shard_bytes
            shard = self._rank // copier.section.replicas
            shards[copier] = pages[:, column + shard * size : column + (shard + 1) * size]
            column += copier.section.shards * size
        return shards

    @torch.inference_mode()
    def _self_test(self, link: Link, group: str) -> None:
        """Copy a page to other blocks by way of the host, and check the result through the layers' own tensors."""
        counts = self._members[group].blocks_per_page
        needed = 2 * sum(counts.values()) + 1
        total = self._memory.blocks
        if needed > total:
            raise HostStartError(
                f"the KV cache has {total} blocks, and two pages need {needed}: give it more memory, "
                "with --kv-cache-bytes or --gpu-memory-utilization"
            )
        # The last blocks have the offsets that could overflow. Cache groups overlay each other, so each needs its own.
        tested = range(max(0, total - needed - 1), total)
        unused = iter(tested[::-1])
        source = {index: list(islice(unused, count)) for index, count in counts.items()}
        between = next(unused)
        target = {index: list(islice(unused, count)) for index, count in counts.items()}
        everything = [view[tested.start :] for of_layer in self._views.values() for view in of_layer]
        views = [
            (index, layer, view)
            for index in counts
            for layer in self._groups[index].layers
            for view in self._views[layer.name]
        ]
        random = torch.Generator(self._memory.device)

        def pattern(position: int, view: Tensor, nth: int) -> Tensor:
            random.manual_seed(position * total + nth)
            return torch.randint(256, view.shape[1:], generator=random, dtype=torch.uint8, device=view.device)

        for view in everything:
            view.fill_(_NEIGHBOUR_BYTE)
        for position, (index, _, view) in enumerate(views):
            for nth, block in enumerate(source[index]):
                view[block] = pattern(position, view, nth)
        parts = {copier: np.zeros((1, copier.section.shard_bytes), np.uint8) for copier in self._sections[group]}
        for transfer, blocks in ((link.gather, source), (link.scatter, target)):
            for copier, part in parts.items():
                transfer(copier.rows, copier.index(self._block_ids(group, blocks)), part)
            link.wait()
        overlaps = any(_was_written(view[between]) for _, _, view in views)
        for position, (index, layer, view) in enumerate(views):
            for nth, block in (*enumerate(source[index]), *enumerate(target[index])):
                if not torch.equal(view[block], pattern(position, view, nth)):
                    raise self_test_failed(f"a block of {_named(layer)} did not survive a capture and a load")
                view[block] = _NEIGHBOUR_BYTE
        if overlaps or any(map(_was_written, everything)):
            raise self_test_failed(f"loading a page of {group} changed other blocks")
        for view in everything:
            view.zero_()  # Some kernels multiply what they mask by zero, so random NaNs would reach the output.
        link.wait()


def _was_written(view: Tensor) -> bool:
    """A comparison would allocate a tensor of the view's size."""
    return bool(view.amin() != _NEIGHBOUR_BYTE or view.amax() != _NEIGHBOUR_BYTE)


def _named(layer: LayerFacts) -> str:
    return f"{layer.name} ({layer.backend})"


def self_test_failed(problem: str) -> HostStartError:
    """Return the error that refuses a KV cache whose bytes are not where Segue expects them."""
    return unstorable(
        f"a layout that fails the self-test ({problem})",
        "try --no-enable-extensible-kv-cache or another --attention-backend in --vllm-args",
    )


# --- Addressing runs ---


class _AddressSpace:
    """The memory from the lowest to the highest address of the views, as one tensor of `word`-byte integers.

    A growable cache gives each layer a storage of its own. The gaps may be unmapped, and are never accessed.
    """

    def __init__(self, views: Sequence[Tensor]) -> None:
        self.device = views[0].device
        self.blocks = len(views[0])
        self.start = min(view.data_ptr() for view in views)
        runs = [
            (view.data_ptr() + offset, length, view.stride(0)) for view in views for offset, length in runs_of(view)
        ]
        self.word = math.gcd(max(_WORDS), *(number for run in runs for number in run))
        size = max(address + (self.blocks - 1) * stride + length for address, length, stride in runs) - self.start
        storage = torch._C._construct_storage_from_data_pointer(self.start, self.device, size)
        self._words = torch.empty(0, dtype=_WORDS[self.word], device=self.device).set_(storage)

    def rows(self, length: int) -> Tensor:
        """Return a view whose row i is the `length` bytes that begin at word i."""
        return self._words.unfold(0, length // self.word, 1)


class _SectionCopier:
    """Finds a section's runs among `rows`."""

    def __init__(self, section: Section, runs: Sequence[_Run], memory: _AddressSpace) -> None:
        self.section = section
        self.rows = memory.rows(section.run_bytes)
        self._columns = np.array([run.column for run in runs])
        self._starts = np.array([(run.address - memory.start) // memory.word for run in runs], np.int64)
        self._strides = np.array([run.stride // memory.word for run in runs], np.int64)

    def index(self, ids: Index) -> Index:
        """Return the row of each run as `[pages, runs]`, given block ids `[pages, blocks per page]`."""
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
        self._forward: Any = None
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
        for forward, end in reversed(self._steps.copy()):
            if forward is None or forward.query():
                torch.cuda.current_stream().wait_event(end)
                return
