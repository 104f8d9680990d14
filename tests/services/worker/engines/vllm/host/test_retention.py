"""Which window pages a job leaves in the prefix cache. `test_vllm_windows` checks the same on real vLLM."""

import pytest

from segue.continuation.layout import STATE_WINDOW, Layout, OpaqueGroup
from segue_worker.engines.vllm.host.retention import WindowRetention, answer_interval


def layout_of(*windows: int | None, page: int = 128) -> Layout[OpaqueGroup]:
    return Layout(tuple(OpaqueGroup(window, page, 1) for window in windows))


def left_behind(layout: Layout[OpaqueGroup], prompt: int, answer: int, *, start: int = 0, shared: int = 0) -> list[int]:
    """Run a job, and return the ends of the last group's pages that it has computed and not discarded."""
    group = layout.groups[-1]
    retention = WindowRetention(layout, start, shared, prompt)
    kept: set[int] = set()
    discarded: set[int] = set()
    for computed in (*range(start + 700, prompt, 700), *range(prompt, prompt + answer)):
        decision = retention.advance(computed)
        if decision:
            kept |= decision.keep[group.name]
            discarded |= decision.discard[group.name]
    kept |= retention.last_pages()[group.name]
    assert sorted([*kept, *discarded]) == list(range(start // group.page_tokens, computed // group.page_tokens))
    return [(index + 1) * group.page_tokens for index in sorted(kept)]


def test_a_prompt_leaves_the_windows_at_its_last_chunk_and_its_last_page() -> None:
    assert left_behind(layout_of(None, 128), prompt=8_192 + 130, answer=1) == [8_192, 8_320]


def test_a_window_longer_than_a_chunk_is_kept_in_whole_chunks() -> None:
    # The window before 4,096 begins at 3,797, in the chunk that begins at 3,584.
    assert left_behind(layout_of(None, 300), prompt=4_100, answer=1) == [3_712, 3_840, 3_968, 4_096]


def test_a_shared_prefix_keeps_its_window() -> None:
    assert left_behind(layout_of(None, 128), prompt=4_100, answer=1, start=256, shared=1_030) == [1_024, 4_096]


@pytest.mark.parametrize("window", [STATE_WINDOW, 128])
def test_a_long_answer_leaves_only_its_last_interval_and_its_end_beside_the_prompt(window: int) -> None:
    kept = left_behind(layout_of(None, window, page=256), prompt=600, answer=3_700)
    assert kept == [512, 512 + 3 * 1_024, 4_096]  # The intervals of 1,024 count from the prompt's last chunk.


def test_a_job_keeps_the_window_from_which_it_starts() -> None:
    layout = layout_of(None, 256)
    retention = WindowRetention(layout, start=1_024, shared_tokens=0, input_tokens=2_000)
    assert retention.first_pages() == {layout.groups[1].name: {6, 7}}  # The 256 tokens before 1,024, in pages of 128.


@pytest.mark.parametrize("windows", [(None,), (300,)], ids=["full attention", "only windows"])
def test_without_sparse_groups_nothing_is_discarded(windows: tuple[int | None, ...]) -> None:
    assert WindowRetention(layout_of(*windows), start=0, shared_tokens=0, input_tokens=4_000).advance(4_000) is None
    assert answer_interval(layout_of(*windows)) == 0


def test_an_interval_is_whole_chunks_and_several_windows() -> None:
    assert answer_interval(layout_of(None, STATE_WINDOW, page=832)) == 2 * 832  # 1,024, rounded up to chunks.
    assert answer_interval(layout_of(None, 1_024, 128)) == 4 * 1_024  # Four of the longest window.
