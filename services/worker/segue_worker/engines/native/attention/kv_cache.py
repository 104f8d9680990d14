"""The KV cache tensors on the device, and copies into and out of their pages.

Each layer has a key tensor (after RoPE) and a value tensor of shape `[pages, page_size, kv_heads, head_dim]`. Layers
with the same window and shape form a layer group and use the same page ids. `segue.paging` allocates those ids.

Checkpoints and restores copy pages on other threads during forward passes. That is safe because a page has one writer
at a time and computed tokens never change. On CUDA each direction has its own low-priority stream, which a call
synchronizes once. On a CPU the copies use NumPy, because PyTorch would start a second OpenMP thread pool, and two pools
that spin on the same cores run ten times slower.

The tensors start as zeros, because a NaN in an unused slot would pass through the attention mask.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import cast

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from segue.continuation.layout import LayerGroup, Layout
from segue.continuation.objects import ObjectView
from segue.paging.tables import GroupPages

HostTensors = dict[str, npt.NDArray[np.uint8]]
"""Contiguous `[tokens, bytes per token]` arrays, named as in a stored object: `k.<layer>` and `v.<layer>`."""


def split_budget(
    layout: Layout[LayerGroup], kv_cache_bytes: int, page_size: int, *, sequence_tokens: int, window_slack: int
) -> dict[str, int]:
    """Divide the KV cache between layer groups so that they run out of pages at the same time.

    Args:
        layout: The model's layer groups.
        kv_cache_bytes: The total size.
        page_size: Tokens per page.
        sequence_tokens: The length of a typical sequence.
        window_slack: Tokens that a sequence keeps in a sliding-window group in addition to the window.

    Returns:
        The number of pages, by layer group name.

    Raises:
        ValueError: If a group would get no page.
    """
    per_sequence = {
        group.name: -(-_tokens_kept(group, sequence_tokens, window_slack) // page_size) for group in layout.groups
    }
    page_bytes = {group.name: group.bytes_per_token * page_size for group in layout.groups}
    sequence_bytes = sum(per_sequence[name] * page_bytes[name] for name in per_sequence)
    pages = {name: count * kv_cache_bytes // sequence_bytes for name, count in per_sequence.items()}
    if min(pages.values()) < 1:
        raise ValueError(f"a KV cache of {kv_cache_bytes} bytes cannot hold one page of each layer group")
    return pages


def _tokens_kept(group: LayerGroup, sequence_tokens: int, window_slack: int) -> int:
    return sequence_tokens if group.window is None else min(sequence_tokens, group.window + window_slack)


class KVCache:
    """Key and value tensors by layer index, with `pages[name]` pages in each layer group.

    The copy methods address tokens by a list of page ids in token order and the `offset` of the first token in the
    first page. They return once the device has finished.
    """

    def __init__(
        self, layout: Layout[LayerGroup], pages: Mapping[str, int], page_size: int, device: torch.device
    ) -> None:
        self.layout = layout
        self.page_size = page_size
        self.device = device
        self.pages = dict(pages)
        self.keys: dict[int, Tensor] = {}
        self.values: dict[int, Tensor] = {}
        for group in layout.groups:
            shape = (pages[group.name], page_size, group.kv_heads, group.head_dim)
            dtype = cast(torch.dtype, getattr(torch, group.dtype))
            for layer in group.layers:
                self.keys[layer] = torch.zeros(shape, dtype=dtype, device=device)
                self.values[layer] = torch.zeros(shape, dtype=dtype, device=device)
        self._tensors = {f"k.{layer}": tensor for layer, tensor in self.keys.items()}
        self._tensors |= {f"v.{layer}": tensor for layer, tensor in self.values.items()}
        self._arrays: HostTensors = {}
        self._read_stream: torch.cuda.Stream | None = None
        self._write_stream: torch.cuda.Stream | None = None
        if device.type == "cuda":
            # Priority 0 is the lowest. The step loop's stream has -1.
            self._read_stream = torch.cuda.Stream(device, priority=0)  # type: ignore[no-untyped-call]
            self._write_stream = torch.cuda.Stream(device, priority=0)  # type: ignore[no-untyped-call]
        else:
            self._arrays = {name: tensor.view(torch.uint8).numpy() for name, tensor in self._tensors.items()}

    @property
    def bytes(self) -> int:
        """Total size of the tensors."""
        return sum(tensor.nbytes for tensor in (*self.keys.values(), *self.values.values()))

    def read(self, group: str, pages: Sequence[int], offset: int, num_tokens: int) -> HostTensors:
        """Copy tokens to the host, and return the keys and values of every layer in the group."""
        blocks, block_bytes = self._blocks(group, pages, offset, num_tokens)
        spec = self.layout.group(group)
        names = tensor_names(spec)
        shape = (len(names), len(blocks), block_bytes)
        if self._read_stream is None:
            host = np.empty(shape, np.uint8)
            for name, target in zip(names, host, strict=True):
                # The ids are already checked, and the default mode would copy through a temporary array.
                self._arrays[name].reshape(-1, block_bytes).take(blocks, axis=0, out=target, mode="clip")
        else:
            pinned = torch.empty(shape, dtype=torch.uint8, pin_memory=self.device.type == "cuda")
            with _run_on(self._read_stream):
                index = torch.from_numpy(blocks).to(self.device, non_blocking=True)
                for name, row in zip(names, pinned, strict=True):
                    gathered = self._device_blocks(name, block_bytes).index_select(0, index)
                    row.copy_(gathered.view(torch.uint8), non_blocking=True)
            host = pinned.numpy()
        return dict(zip(names, host.reshape(len(names), num_tokens, spec.tensor_bytes_per_token), strict=True))

    def export(self, source: GroupPages, target: ObjectView) -> None:
        """Copy a token range into an object's tensors, for a checkpoint."""
        for name, rows in self.read(source.group, source.pages, 0, source.end - source.start).items():
            np.frombuffer(target.raw(name), np.uint8)[:] = rows.reshape(-1)

    def write(self, group: str, pages: Sequence[int], offset: int, tensors: HostTensors) -> None:
        """Copy the same tokens of one or more of a group's tensors from the host."""
        (num_tokens,) = {len(rows) for rows in tensors.values()}
        blocks, block_bytes = self._blocks(group, pages, offset, num_tokens)
        sources = {name: rows.reshape(len(blocks), block_bytes) for name, rows in tensors.items()}
        if self._write_stream is None:
            for name, source in sources.items():
                self._arrays[name].reshape(-1, block_bytes)[blocks] = source
        elif num_tokens:
            with _run_on(self._write_stream):
                index = torch.from_numpy(blocks).to(self.device, non_blocking=True)
                for name, source in sources.items():
                    target = self._device_blocks(name, block_bytes)
                    uploaded = torch.from_numpy(source).to(self.device, non_blocking=True)
                    target.index_copy_(0, index, uploaded.view(target.dtype))

    def copy_page(self, group: str, source: int, target: int, slots: int) -> None:
        """Copy the first `slots` tokens of one page to another in every layer of a group, for copy-on-write.

        On CUDA this uses the calling thread's stream, so the step loop never waits behind a restore or a checkpoint.
        """
        self.check_range(group, (source, target), 0, slots)
        names = tensor_names(self.layout.group(group))
        if self._write_stream is None:
            for name in names:
                self._arrays[name][target, :slots] = self._arrays[name][source, :slots]
            return
        # The job may be cancelled before its first step, and its pages must then be safe to reuse on other streams.
        with _run_on(torch.cuda.current_stream(self.device)):
            for name in names:
                self._tensors[name][target, :slots] = self._tensors[name][source, :slots]

    def check_range(self, group: str, pages: Sequence[int], offset: int, num_tokens: int) -> None:
        """Raise `ValueError` unless the page ids exist and the tokens fit into those pages."""
        count = self.pages[group]
        if not 0 <= offset < self.page_size or offset + num_tokens > len(pages) * self.page_size or num_tokens < 0:
            raise ValueError(
                f"{num_tokens} tokens from slot {offset} do not fit {len(pages)} pages of {self.page_size} tokens"
            )
        if pages and not (min(pages) >= 0 and max(pages) < count):
            raise ValueError(f"page ids {min(pages)}..{max(pages)} of group {group!r} are outside its {count} pages")

    def _blocks(
        self, group: str, pages: Sequence[int], offset: int, num_tokens: int
    ) -> tuple[npt.NDArray[np.int64], int]:
        """Describe tokens as equal blocks of a flattened tensor, so that one indexed copy moves them all.

        Returns:
            The ids of the blocks and their size in bytes. A block is a whole page unless the range has a partial one.
        """
        self.check_range(group, pages, offset, num_tokens)
        block_tokens = math.gcd(self.page_size, offset, num_tokens)
        page, slot = np.divmod(np.arange(offset, offset + num_tokens, block_tokens), self.page_size)
        blocks = (np.array(pages, np.int64)[page] * self.page_size + slot) // block_tokens
        return blocks, block_tokens * self.layout.group(group).tensor_bytes_per_token

    def _device_blocks(self, name: str, block_bytes: int) -> Tensor:
        tensor = self._tensors[name]
        return tensor.view(-1, block_bytes // tensor.itemsize)


def tensor_names(group: LayerGroup) -> list[str]:
    """Return the names of a layer group's key and value tensors."""
    return [f"{kind}.{layer}" for layer in group.layers for kind in "kv"]


@contextmanager
def _run_on(stream: torch.cuda.Stream) -> Iterator[None]:
    """Queue the block's work on a stream and wait for it. Even after an error, no copy outlives its buffers."""
    try:
        with torch.cuda.stream(stream):
            yield
    finally:
        stream.synchronize()
