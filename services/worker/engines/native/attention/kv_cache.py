"""The KV cache tensors on the device, and copies into and out of their pages.

Each layer has a key tensor (after RoPE) and a value tensor of shape `[pages, page_size, kv_heads, head_dim]`. Layers
with the same window and shape form a layer group and use the same page ids. `libs.paging` allocates those ids.

Checkpoints and restores copy pages on other threads during forward passes. That is safe because a page has one writer
at a time and computed tokens never change. On CUDA the copies use a low-priority stream. On a CPU they use NumPy,
because PyTorch would start a second OpenMP thread pool, and two pools that spin on the same cores run ten times slower.

The tensors start as zeros, because a NaN in an unused slot would pass through the attention mask.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import cast

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from libs.continuation.layout import LayerGroup, Layout
from libs.paging.tables import GroupPages
from services.worker.engines.base import GroupKV

LayerKV = tuple[Tensor, Tensor]
"""Keys and values of one layer, each `[tokens, kv_heads, head_dim]`, contiguous, on the host."""


def split_budget(
    layout: Layout, kv_cache_bytes: int, page_size: int, *, sequence_tokens: int, window_slack: int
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

    def __init__(self, layout: Layout, pages: Mapping[str, int], page_size: int, device: torch.device) -> None:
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
        # Priority 0 is the lowest. The step loop's stream has -1.
        self._copy_stream = torch.cuda.Stream(device, priority=0) if device.type == "cuda" else None  # type: ignore[no-untyped-call]

    @property
    def bytes(self) -> int:
        """Total size of the tensors."""
        return sum(tensor.nbytes for tensor in (*self.keys.values(), *self.values.values()))

    def read(self, group: str, pages: Sequence[int], offset: int, num_tokens: int) -> dict[int, LayerKV]:
        """Copy tokens to the host, and return the keys and values of each layer in the group."""
        self.check_range(group, pages, offset, num_tokens)
        return {
            layer: (
                self._read(self.keys[layer], pages, offset, num_tokens),
                self._read(self.values[layer], pages, offset, num_tokens),
            )
            for layer in self.layout.group(group).layers
        }

    def export(self, source: GroupPages) -> GroupKV:
        """Copy a token range to host buffers for a checkpoint."""
        layers = self.read(source.group, source.pages, 0, source.end - source.start)
        return GroupKV(
            {layer: _host_view(keys).data for layer, (keys, _) in layers.items()},
            {layer: _host_view(values).data for layer, (_, values) in layers.items()},
        )

    def write(
        self,
        group: str,
        pages: Sequence[int],
        offset: int,
        layer: int,
        *,
        keys: Tensor | None = None,
        values: Tensor | None = None,
    ) -> None:
        """Copy one layer's keys, values or both from host tensors of shape `[tokens, kv_heads, head_dim]`."""
        for source, target in ((keys, self.keys[layer]), (values, self.values[layer])):
            if source is not None:
                self.check_range(group, pages, offset, source.shape[0])
                self._write(target, pages, offset, source)

    def copy_page(self, group: str, source: int, target: int, slots: int) -> None:
        """Copy the first `slots` tokens of one page to another in every layer of a group, for copy-on-write."""
        self.check_range(group, (source, target), 0, slots)
        for layer in self.layout.group(group).layers:
            for tensor in (self.keys[layer], self.values[layer]):
                if self._copy_stream is None:
                    flat = _host_view(tensor)
                    flat[target, :slots] = flat[source, :slots]
                else:
                    with torch.cuda.stream(self._copy_stream):
                        tensor[target, :slots].copy_(tensor[source, :slots])
        self._synchronize()

    def check_range(self, group: str, pages: Sequence[int], offset: int, num_tokens: int) -> None:
        """Raise `ValueError` unless the page ids exist and the tokens fit into those pages."""
        count = self.pages[group]
        if not 0 <= offset < self.page_size or offset + num_tokens > len(pages) * self.page_size or num_tokens < 0:
            raise ValueError(
                f"{num_tokens} tokens from slot {offset} do not fit {len(pages)} pages of {self.page_size} tokens"
            )
        if pages and not (min(pages) >= 0 and max(pages) < count):
            raise ValueError(f"page ids {min(pages)}..{max(pages)} of group {group!r} are outside its {count} pages")

    def _read(self, tensor: Tensor, pages: Sequence[int], offset: int, num_tokens: int) -> Tensor:
        out = torch.empty((num_tokens, *tensor.shape[2:]), dtype=tensor.dtype, pin_memory=self._copy_stream is not None)
        if self._copy_stream is None:
            source, target = _host_view(tensor).reshape(-1, *tensor.shape[2:]), _host_view(out)
            for position, slot, length in self._contiguous_runs(pages, offset, num_tokens):
                target[position : position + length] = source[slot : slot + length]
            return out
        with torch.cuda.stream(self._copy_stream):
            index = torch.tensor(pages, device=self.device)
            gathered = tensor.index_select(0, index).view(-1, *tensor.shape[2:])[offset : offset + num_tokens]
            out.copy_(gathered, non_blocking=True)
        self._synchronize()
        return out

    def _write(self, tensor: Tensor, pages: Sequence[int], offset: int, source: Tensor) -> None:
        if self._copy_stream is None:
            target, rows = _host_view(tensor).reshape(-1, *tensor.shape[2:]), _host_view(source)
            for position, slot, length in self._contiguous_runs(pages, offset, source.shape[0]):
                target[slot : slot + length] = rows[position : position + length]
            return
        with torch.cuda.stream(self._copy_stream):
            flat = tensor.view(-1, *tensor.shape[2:])
            for position, slot, length in self._contiguous_runs(pages, offset, source.shape[0]):
                flat[slot : slot + length].copy_(source[position : position + length], non_blocking=True)
        self._synchronize()

    def _contiguous_runs(self, pages: Sequence[int], offset: int, num_tokens: int) -> list[tuple[int, int, int]]:
        """Return (first token, first slot in the flattened cache, length) for each run of consecutive page ids."""
        bounds = [0, *(i + 1 for i, (a, b) in enumerate(pairwise(pages)) if b != a + 1), len(pages)]
        runs: list[tuple[int, int, int]] = []
        for first, end in pairwise(bounds):
            low = max(first * self.page_size, offset)
            high = min(end * self.page_size, offset + num_tokens)
            if low < high:
                runs.append((low - offset, pages[first] * self.page_size + low - first * self.page_size, high - low))
        return runs

    def _synchronize(self) -> None:
        if self._copy_stream is not None:
            self._copy_stream.synchronize()


def _host_view(tensor: Tensor) -> npt.NDArray[np.generic]:
    """View a host tensor as a NumPy array. NumPy has no bfloat16, so that type appears as int16."""
    if tensor.dtype == torch.bfloat16:
        tensor = tensor.view(torch.int16)
    return cast("npt.NDArray[np.generic]", tensor.numpy())
