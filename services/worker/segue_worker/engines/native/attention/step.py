"""Build the attention metadata of one forward pass: positions, KV cache slots, pages to gather, and masks.

The T tokens of a step are packed into one sequence of *rows*. Decoding lanes (batch slots) come first, with one row
each, followed by the scheduled part of each prompt. The metadata is built once per layer group and used by all its
layers. A sliding-window group gathers only the pages in its window, so earlier page table entries may be invalid.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from segue.continuation.layout import LayerGroup, Layout

# Decoding sequences share a batch up to this much padding, which costs less than another kernel launch.
_MAX_PADDING_RATIO = 1.25
_PADDING_FREE_PAGES = 4


@dataclass(frozen=True, slots=True)
class AttentionBatch:
    """Rows [start, end) that share one attention call: several decoding sequences, or part of one prompt.

    Attributes:
        pages: The page ids to gather, int64 `[sequences * width]`, where `width` is the longest context in pages.
        bias: An additive mask of 0 and -inf, `[sequences, 1, rows per sequence, width * page_size]`.
    """

    start: int
    end: int
    pages: Tensor
    bias: Tensor


@dataclass(frozen=True, slots=True)
class GroupStep:
    """One layer group's metadata. `slots`, int64 `[T]`, is `page * page_size + offset` for each row's key and value."""

    slots: Tensor
    decodes: tuple[AttentionBatch, ...]
    prefills: tuple[AttentionBatch, ...]


@dataclass(frozen=True, slots=True)
class Step:
    """The inputs of one forward pass.

    Attributes:
        tokens: Token ids, int64 `[1, T]`.
        positions: Each token's position in its own sequence, int64 `[1, T]`.
        logit_rows: The indices of the rows from which a token will be sampled.
        groups: The metadata of each layer group.
        group_of_layer: The index into `groups`, by layer index.
    """

    tokens: Tensor
    positions: Tensor
    logit_rows: Tensor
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

    `windows` holds each layer's attention window. It overrides the layout's, because a group may keep more tokens than
    it attends to (see `Descriptor.layout`).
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
        width = -(-max_context // page_size)
        # Filling a large tensor in PyTorch would start OpenMP threads on the event loop's thread (see `factory`).
        self.tables = tuple(torch.from_numpy(np.zeros((lanes, width), np.int64)).to(device) for _ in layout.groups)
        self.group_of_layer = {layer: index for index, group in enumerate(layout.groups) for layer in group.layers}

    def upload(self, lane: int, group: str, pages: Sequence[int]) -> None:
        """Replace one lane's page table in one layer group."""
        index = next(i for i, candidate in enumerate(self.layout.groups) if candidate.name == group)
        row = self.tables[index][lane]
        ids = torch.tensor(pages[: len(row)], dtype=torch.int64, device=self.device)
        row[: len(ids)] = ids


def build_step(
    tables: PageTables, decodes: Sequence[TokenSpan], prefills: Sequence[TokenSpan], dtype: torch.dtype
) -> Step:
    """Pack a step. `decodes` have one token each and must be sorted by descending position."""
    spans = [*decodes, *prefills]
    tokens = [token for span in spans for token in span.tokens]
    positions = [span.start + offset for span in spans for offset in range(len(span.tokens))]
    lanes = [span.lane for span in spans for _ in span.tokens]
    logit_rows: list[int] = []
    row = 0
    for span in spans:
        row += len(span.tokens)
        if span.needs_logits:
            logit_rows.append(row - 1)
    device = tables.device
    position_tensor = torch.tensor(positions, dtype=torch.int64, device=device)
    lane_tensor = torch.tensor(lanes, dtype=torch.int64, device=device)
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
        logit_rows=torch.tensor(logit_rows, dtype=torch.int64, device=device),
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
    """Group decoding sequences of similar length, and pad each batch to its longest context."""
    first_pages = [first_page(group, span.start, page_size) for span in decodes]
    widths = [span.start // page_size - first + 1 for span, first in zip(decodes, first_pages, strict=True)]
    batches: list[AttentionBatch] = []
    start = 0
    while start < len(decodes):
        end = start + 1
        while (
            end < len(decodes)
            and max(widths[start : end + 1]) <= _MAX_PADDING_RATIO * widths[end] + _PADDING_FREE_PAGES
        ):
            end += 1
        width = max(widths[start:end])
        first = torch.tensor(first_pages[start:end], dtype=torch.int64, device=table.device).unsqueeze(1)
        query = positions[start:end].unsqueeze(1)
        columns = first + torch.arange(width, device=table.device)
        # Padding repeats the lane's last page, because later table entries may be invalid. The bias masks it.
        pages = table[lanes[start:end].unsqueeze(1), torch.minimum(columns, query // page_size)]
        key_positions = first * page_size + torch.arange(width * page_size, device=table.device)
        bias = _bias(key_positions, query, group.window, dtype)
        batches.append(AttentionBatch(start, end, pages.reshape(-1), bias[:, None, None, :]))
        start = end
    return tuple(batches)


def _prefill_batches(
    group: LayerGroup,
    table: Tensor,
    page_size: int,
    row: int,
    prefills: Sequence[TokenSpan],
    positions: Tensor,
    dtype: torch.dtype,
) -> tuple[AttentionBatch, ...]:
    """Build one batch for each prompt. The first prompt starts at `row`."""
    batches: list[AttentionBatch] = []
    for span in prefills:
        end = row + len(span.tokens)
        first = first_page(group, span.start, page_size)
        last = (span.start + len(span.tokens) - 1) // page_size
        key_positions = torch.arange(first * page_size, (last + 1) * page_size, device=table.device)
        bias = _bias(key_positions.unsqueeze(0), positions[row:end].unsqueeze(1), group.window, dtype)
        batches.append(AttentionBatch(row, end, table[span.lane, first : last + 1], bias[None, None]))
        row = end
    return tuple(batches)


def _bias(key_positions: Tensor, query_positions: Tensor, window: int | None, dtype: torch.dtype) -> Tensor:
    """Return a causal mask: 0 for keys in (query - window, query] and -inf elsewhere. The positions broadcast."""
    masked = key_positions > query_positions
    if window is not None:
        masked |= key_positions <= query_positions - window
    return torch.zeros(masked.shape, dtype=dtype, device=key_positions.device).masked_fill_(masked, float("-inf"))
