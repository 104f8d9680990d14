"""The KV cache tensors on the device.

Each layer has a key tensor (after RoPE) and a value tensor of shape `[pages, page_size, kv_heads, head_dim]`. The
layers of a layer group use the same page ids.

A group's tensors are slices of one allocation, in the order of a stored object, so that one indexed copy moves a whole
chunk.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import cast

import torch
from torch import Tensor

from segue.continuation.layout import LayerGroup, Layout
from segue.continuation.object_format import layer_tensors


def split_budget(
    layout: Layout[LayerGroup], kv_cache_bytes: int, page_size: int, *, sequence_tokens: int, window_slack: int
) -> dict[str, int]:
    """Divide the KV cache between layer groups so that they run out of pages at the same time.

    With pages of 16 tokens and a slack of 1,024, a sequence of 4,096 tokens takes 256 pages with full attention, and 96
    with a window of 512. Two such groups therefore get their pages in the ratio 256 to 96.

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
    # Every group gets pages for the same number of typical sequences, which is `kv_cache_bytes / sequence_bytes`.
    sequence_pages: dict[str, int] = {}
    sequence_bytes = 0
    for group in layout.groups:
        count = math.ceil(_tokens_kept(group, sequence_tokens, window_slack) / page_size)
        sequence_pages[group.name] = count
        sequence_bytes += count * page_size * group.bytes_per_token

    pages = {name: count * kv_cache_bytes // sequence_bytes for name, count in sequence_pages.items()}
    if min(pages.values()) < 1:
        raise ValueError(f"a KV cache of {kv_cache_bytes} bytes cannot hold one page of each layer group")
    return pages


def _tokens_kept(group: LayerGroup, sequence_tokens: int, window_slack: int) -> int:
    return sequence_tokens if group.window is None else min(sequence_tokens, group.window + window_slack)


class KVCache:
    """A KV cache with `pages[name]` pages in each layer group.

    Attributes:
        groups: By layer group name, all its tensors as `[tensors, pages, page_size, kv_heads, head_dim]` in the
            group's dtype. There are two tensors for each layer.
        keys: Views of the key tensors, by layer index.
        values: Views of the value tensors, by layer index.
    """

    def __init__(
        self, layout: Layout[LayerGroup], pages: Mapping[str, int], page_size: int, device: torch.device
    ) -> None:
        self.layout = layout
        self.page_size = page_size
        self.device = device
        self.pages = dict(pages)
        self.groups: dict[str, Tensor] = {}
        self.keys: dict[int, Tensor] = {}
        self.values: dict[int, Tensor] = {}
        for group in layout.groups:
            names = layer_tensors(group)
            shape = (len(names), pages[group.name], page_size, group.kv_heads, group.head_dim)
            dtype = cast(torch.dtype, getattr(torch, group.dtype))
            tensors = torch.zeros(shape, dtype=dtype, device=device)
            self.groups[group.name] = tensors
            for layer in group.layers:
                self.keys[layer] = tensors[names.index(f"k.{layer}")]
                self.values[layer] = tensors[names.index(f"v.{layer}")]

    @property
    def bytes(self) -> int:
        """Total size of the tensors."""
        return sum(tensors.nbytes for tensors in self.groups.values())

    def copy_page(self, group: str, source: int, target: int, slots: int) -> None:
        """Copy the first `slots` tokens of one page to another in every layer of a group, for copy-on-write.

        On CUDA this uses the calling thread's stream, so the step loop never waits behind a restore or a checkpoint.
        """
        self.check_range(group, (source, target), slots)
        tensors = self.groups[group]
        tensors[:, target, :slots] = tensors[:, source, :slots]
        if self.device.type == "cuda":
            # The job may be cancelled before its first step, and its pages must then be safe to reuse on other streams.
            torch.cuda.current_stream(self.device).synchronize()

    def zero_rest_of_page(self, group: str, table: Sequence[int], end: int) -> None:
        """Zero the slots from position `end` to the end of its page, in every layer of a group, without waiting."""
        index, slot = divmod(end, self.page_size)
        if slot:
            self.groups[group][:, table[index], slot:] = 0

    def check_range(self, group: str, pages: Sequence[int], num_tokens: int) -> None:
        """Raise `ValueError` unless the page ids exist and the tokens fit into those pages."""
        count = self.pages[group]
        if not 0 <= num_tokens <= len(pages) * self.page_size:
            raise ValueError(f"{num_tokens} tokens do not fit {len(pages)} pages of {self.page_size} tokens")
        if pages and not (min(pages) >= 0 and max(pages) < count):
            raise ValueError(f"page ids {min(pages)}..{max(pages)} of group {group!r} are outside its {count} pages")
