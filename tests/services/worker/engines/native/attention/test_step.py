"""A step's metadata lets each token attend to exactly its own window, in its own sequence's pages."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from segue.continuation.layout import LayerSpec, Layout
from segue_worker.engines.native.attention.step import GroupStep, PageTables, TokenSpan, build_step, first_page

PAGE = 4
WINDOW = 10
LANES = 6
CONTEXT = 200
LAYOUT = Layout.from_layers([LayerSpec(0, WINDOW, 1, 4, "float32"), LayerSpec(1, None, 1, 4, "float32")])
WIDTH = CONTEXT // PAGE


def page_of(lane: int, index: int) -> int:
    """Give each page table entry a distinct page id."""
    return (index * LANES + lane) * 7


def tables_for(spans: list[TokenSpan]) -> PageTables:
    """Build page tables with -1 in every entry that the spans must not read."""
    tables = PageTables(LAYOUT, (WINDOW, None), LANES, CONTEXT, PAGE, torch.device("cpu"))
    for table in tables.tables:
        table.fill_(-1)
    for span in spans:
        for group in LAYOUT.groups:
            mapped = range(first_page(group, span.start, PAGE), (span.end - 1) // PAGE + 1)
            ids = [page_of(span.lane, index) if index in mapped else -1 for index in range(WIDTH)]
            tables.upload(span.lane, group.name, ids)
    return tables


@st.composite
def steps(draw: st.DrawFn) -> tuple[list[TokenSpan], list[TokenSpan]]:
    decodes: list[TokenSpan] = []
    prompts: list[TokenSpan] = []
    for lane in draw(st.lists(st.integers(0, LANES - 1), unique=True, min_size=1)):
        start = draw(st.integers(0, CONTEXT - 41))
        if draw(st.booleans()):
            decodes.append(TokenSpan(lane, start, [lane], needs_logits=True))
        else:
            prompts.append(
                TokenSpan(lane, start, list(range(draw(st.integers(1, 40)))), needs_logits=draw(st.booleans()))
            )
    return sorted(decodes, key=lambda span: -span.start), prompts


def slots_by_query(group: GroupStep) -> dict[int, list[int]]:
    """Return the KV cache slots that each of the step's tokens attends to."""
    seen: dict[int, list[int]] = {}
    for block in group.decodes:
        pages = block.pages.view(block.end - block.start, -1)
        for index, query in enumerate(range(block.start, block.end)):
            seen[query] = unmasked_slots(pages[index], block.bias[index, 0, 0])
    for prompt in group.prefills:
        for index, query in enumerate(range(prompt.start, prompt.end)):
            assert query not in seen
            seen[query] = unmasked_slots(prompt.pages, prompt.bias[0, 0, index])
    return seen


def unmasked_slots(pages: torch.Tensor, bias: torch.Tensor) -> list[int]:
    assert int(pages.min()) >= 0, "a poisoned entry was read"
    slots = (pages[:, None] * PAGE + torch.arange(PAGE)).flatten()
    assert set(bias.tolist()) <= {0.0, float("-inf")}
    return slots[bias == 0].tolist()


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(steps())
def test_queries_see_their_window_and_nothing_else(step: tuple[list[TokenSpan], list[TokenSpan]]) -> None:
    decodes, prompts = step
    spans = [*decodes, *prompts]
    built = build_step(tables_for(spans), decodes, prompts, torch.float32)
    queries = [(span.lane, span.start + offset) for span in spans for offset in range(len(span.tokens))]
    assert built.positions[0].tolist() == [position for _, position in queries]
    assert built.tokens[0].tolist() == [token for span in spans for token in span.tokens]
    for group, part in zip(LAYOUT.groups, built.groups, strict=True):
        seen = slots_by_query(part)
        assert sorted(seen) == list(range(len(queries)))
        for query, (lane, position) in enumerate(queries):
            first = 0 if group.window is None else max(0, position - group.window + 1)
            expected = [page_of(lane, p // PAGE) * PAGE + p % PAGE for p in range(first, position + 1)]
            assert seen[query] == expected
            assert part.slots[query] == expected[-1]
    ends = [sum(len(s.tokens) for s in spans[: i + 1]) - 1 for i, span in enumerate(spans) if span.needs_logits]
    assert built.logits_indices.tolist() == ends


def test_new_tables_map_to_page_zero_as_the_device_check_assumes() -> None:
    for _ in range(10):  # Each round can reuse the memory that the last one poisoned.
        for table in PageTables(LAYOUT, (WINDOW, None), LANES, CONTEXT, PAGE, torch.device("cpu")).tables:
            assert not table.any()
            table.fill_(-1)


def test_lanes_of_very_different_length_are_not_padded_together() -> None:
    spans = [TokenSpan(lane, start, [1], needs_logits=True) for lane, start in enumerate([190, 180, 20, 3])]
    full = build_step(tables_for(spans), spans, [], torch.float32).groups[1]
    assert [(block.start, block.end) for block in full.decodes] == [(0, 2), (2, 3), (3, 4)]
    gathered = sum(len(block.pages) for block in full.decodes)
    assert gathered <= 1.25 * sum(span.start // PAGE + 1 for span in spans) + 4 * len(spans)
