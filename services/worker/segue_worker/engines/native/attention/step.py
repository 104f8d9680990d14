"""Build the attention metadata of one forward pass: positions, KV cache slots, pages to gather, and masks.

As in vLLM, the T tokens of a step are packed into one flat sequence. Decodes come first, followed by the scheduled part
of each prompt. With two decoding lanes, and a prompt of which 32 tokens are already computed:

    index in the step   0      1      2    3    4    5
    lane                3      0      1    1    1    1
    position            900    870    32   33   34   35
    attention calls     | decodes  |  |  one prefill  |

The metadata is built once per layer group and used by all its layers. A sliding-window group gathers only the pages in
its window, so earlier page table entries may be invalid.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from segue.continuation.layout import LayerGroup, Layout

# Decodes that share an attention call are padded to the longest. A sequence joins a call if that pads it to at most
# 1.25 times its pages, plus 4 pages. That much padding costs less than another kernel launch.
_MAX_PADDING_RATIO = 1.25
_PADDING_FREE_PAGES = 4


@dataclass(frozen=True, slots=True)
class AttentionBatch:
    """The tokens that share one attention call: several decodes, or part of one prompt.

    Attributes:
        start: The index in the step of its first token. This is not a position in a sequence.
        end: The index after its last token.
        pages: The page ids to gather, int64 `[sequences * width]`. `width` is the most pages that one sequence needs.
        bias: An additive mask of 0 and -inf in the model's dtype, `[sequences, 1, queries, width * page_size]`.
    """

    start: int
    end: int
    pages: Tensor
    bias: Tensor


@dataclass(frozen=True, slots=True)
class GroupStep:
    """One layer group's metadata.

    Attributes:
        slots: Where each token's key and value are written (vLLM's slot mapping), int64 `[T]`. A slot is
            `page id * page_size + offset in the page`.
        decodes: The attention calls of the decoding sequences.
        prefills: One attention call for each prompt.
    """

    slots: Tensor
    decodes: tuple[AttentionBatch, ...]
    prefills: tuple[AttentionBatch, ...]


@dataclass(frozen=True, slots=True)
class Step:
    """The inputs of one forward pass.

    Attributes:
        tokens: Token ids, int64 `[1, T]`.
        positions: Each token's position in its own sequence, int64 `[1, T]`.
        logits_indices: The indices in the step of the tokens whose logits are needed, int64 `[spans that sample]`.
        groups: The metadata of each layer group.
        group_of_layer: The index into `groups`, by layer index.
    """

    tokens: Tensor
    positions: Tensor
    logits_indices: Tensor
    groups: tuple[GroupStep, ...]
    group_of_layer: Mapping[int, int]


@dataclass(frozen=True, slots=True)
class TokenSpan:
    """The tokens that one lane computes, from position `start`. `needs_logits` asks for the last token's logits."""

    lane: int
    start: int
    tokens: Sequence[int]
    needs_logits: bool

    @property
    def end(self) -> int:
        return self.start + len(self.tokens)


class PageTables:
    """The device's copy of the page tables: an int64 tensor `[lanes, max pages per sequence]` for each layer group.

    Args:
        layout: The KV cache's layer groups.
        windows: Each layer's attention window in tokens, or None for full attention.
        lanes: Maximum sequences in one batch.
        max_context: Maximum tokens in one sequence.
        page_size: Tokens per page.

    Attributes:
        attention_groups: The layout's groups, each with the window that it attends to. A window in `layout` says how
            many tokens a group keeps, which can be more: if all layers have windows, the first may keep all tokens so
            that a checkpoint always finds something to store.
    """

    def __init__(
        self,
        layout: Layout[LayerGroup],
        windows: Sequence[int | None],
        lanes: int,
        max_context: int,
        page_size: int,
        device: torch.device,
    ) -> None:
        self.layout = layout
        self.attention_groups = tuple(replace(group, window=windows[group.layers[0]]) for group in layout.groups)
        self.page_size = page_size
        self.device = device
        width = math.ceil(max_context / page_size)
        # NumPy supplies the zeros. PyTorch would fill a large tensor with OpenMP threads, which would stay attached to
        # the event loop's thread. With more OpenMP threads than cores, decode is slower.
        self.tables = tuple(torch.from_numpy(np.zeros((lanes, width), np.int64)).to(device) for _ in layout.groups)
        self.group_of_layer = {layer: index for index, group in enumerate(layout.groups) for layer in group.layers}

    def upload(self, lane: int, group: str, pages: Sequence[int]) -> None:
        """Replace one lane's page table in one layer group."""
        index = next(i for i, candidate in enumerate(self.layout.groups) if candidate.name == group)
        lane_table = self.tables[index][lane]
        ids = torch.tensor(pages[: len(lane_table)], dtype=torch.int64, device=self.device)
        lane_table[: len(ids)] = ids


def build_step(
    tables: PageTables, decodes: Sequence[TokenSpan], prefills: Sequence[TokenSpan], dtype: torch.dtype
) -> Step:
    """Pack a step's tokens, and build its metadata on the device.

    Args:
        tables: The page tables, already uploaded for all tokens of the step.
        decodes: Spans of one token each, sorted by descending position.
        prefills: The scheduled part of each prompt.
        dtype: The model's dtype, for the masks.
    """
    spans = [*decodes, *prefills]
    tokens = [token for span in spans for token in span.tokens]
    positions = [span.start + offset for span in spans for offset in range(len(span.tokens))]
    lanes = [span.lane for span in spans for _ in span.tokens]
    logits_indices: list[int] = []
    packed_tokens = 0
    for span in spans:
        packed_tokens += len(span.tokens)
        if span.needs_logits:
            logits_indices.append(packed_tokens - 1)

    device = tables.device
    position_tensor = torch.tensor(positions, dtype=torch.int64, device=device)
    lane_tensor = torch.tensor(lanes, dtype=torch.int64, device=device)
    # With pages of 16 tokens, position 35 is at offset 3 of the page at index 2 in its lane's table.
    table_indices = position_tensor // tables.page_size
    offsets = position_tensor - table_indices * tables.page_size
    groups = tuple(
        GroupStep(
            slots=table[lane_tensor, table_indices] * tables.page_size + offsets,
            decodes=_decode_batches(group, table, tables.page_size, decodes, lane_tensor, position_tensor, dtype),
            prefills=_prefill_batches(group, table, tables.page_size, len(decodes), prefills, position_tensor, dtype),
        )
        for group, table in zip(tables.attention_groups, tables.tables, strict=True)
    )
    return Step(
        tokens=torch.tensor([tokens], dtype=torch.int64, device=device),
        positions=position_tensor.unsqueeze(0),
        logits_indices=torch.tensor(logits_indices, dtype=torch.int64, device=device),
        groups=groups,
        group_of_layer=tables.group_of_layer,
    )


def first_page(group: LayerGroup, position: int, page_size: int) -> int:
    """Return the first page table index that a query at `position` attends to."""
    return 0 if group.window is None else max(0, position - group.window + 1) // page_size


def _decode_batches(
    group: LayerGroup,
    table: Tensor,
    page_size: int,
    decodes: Sequence[TokenSpan],
    lanes: Tensor,
    positions: Tensor,
    dtype: torch.dtype,
) -> tuple[AttentionBatch, ...]:
    """Group decoding sequences of similar length, and pad each batch to its longest context.

    `table` is the group's page tables, `[lanes, max pages]`. `lanes` and `positions` are the step's, int64 `[T]`.

    With pages of 16 tokens and a window of 32, a query at position 70 sees the keys 39 to 70. It needs three pages, and
    in a batch whose width is four it gets these:

        page table index   2        3        4        4 (padding)
        key positions      32..47   48..63   64..79   80..95
        not masked         39..47   48..63   64..70   none
    """
    first_pages = [first_page(group, span.start, page_size) for span in decodes]
    # The number of pages that each sequence attends to.
    widths = [span.start // page_size - first + 1 for span, first in zip(decodes, first_pages, strict=True)]
    batches: list[AttentionBatch] = []
    start = 0
    while start < len(decodes):
        end = _end_of_batch(widths, start)
        width = max(widths[start:end])
        # Both are [batch, 1].
        first_indices = torch.tensor(first_pages[start:end], dtype=torch.int64, device=table.device).unsqueeze(1)
        query_positions = positions[start:end].unsqueeze(1)

        # Padding repeats the lane's last page, because later table entries may be invalid. The bias masks it.
        table_indices = first_indices + torch.arange(width, device=table.device)  # [batch, width]
        table_indices = torch.minimum(table_indices, query_positions // page_size)
        pages = table[lanes[start:end].unsqueeze(1), table_indices]

        # This is [batch, width * page_size].
        key_positions = first_indices * page_size + torch.arange(width * page_size, device=table.device)
        bias = _bias(key_positions, query_positions, group.window, dtype)
        batches.append(AttentionBatch(start, end, pages.reshape(-1), bias[:, None, None, :]))
        start = end
    return tuple(batches)


def _end_of_batch(widths: Sequence[int], start: int) -> int:
    """Return the index of the first sequence after `start` that would need too much padding to join its batch."""
    for end in range(start + 1, len(widths)):
        padded_width = max(widths[start : end + 1])
        if padded_width > _MAX_PADDING_RATIO * widths[end] + _PADDING_FREE_PAGES:
            return end
    return len(widths)


def _prefill_batches(
    group: LayerGroup,
    table: Tensor,
    page_size: int,
    num_decodes: int,
    prefills: Sequence[TokenSpan],
    positions: Tensor,
    dtype: torch.dtype,
) -> tuple[AttentionBatch, ...]:
    """Build one batch for each prompt. In the step, the prompts follow the decodes."""
    batches: list[AttentionBatch] = []
    start = num_decodes  # An index in the step, whereas `span.start` is a position in the span's sequence.
    for span in prefills:
        end = start + len(span.tokens)
        first = first_page(group, span.start, page_size)
        last = (span.end - 1) // page_size
        key_positions = torch.arange(first * page_size, (last + 1) * page_size, device=table.device)
        bias = _bias(key_positions.unsqueeze(0), positions[start:end].unsqueeze(1), group.window, dtype)
        batches.append(AttentionBatch(start, end, table[span.lane, first : last + 1], bias[None, None]))
        start = end
    return tuple(batches)


def _bias(key_positions: Tensor, query_positions: Tensor, window: int | None, dtype: torch.dtype) -> Tensor:
    """Return a causal mask: 0 for keys in (query - window, query] and -inf elsewhere. The positions broadcast."""
    masked = key_positions > query_positions
    if window is not None:
        masked |= key_positions <= query_positions - window
    return torch.zeros(masked.shape, dtype=dtype, device=key_positions.device).masked_fill_(masked, float("-inf"))
