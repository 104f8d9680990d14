"""The allocator of the RAM tier's memory."""

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from segue_worker.kv_transfer.tiers.local.extents import ALIGNMENT, Extents, aligned

SIZE = 64 * ALIGNMENT
ACTIONS = ("free", "take", "take", "take")


def largest_gap(extents: dict[int, int]) -> int:
    edges = [(0, 0), *sorted(extents.items()), (SIZE, 0)]
    gaps = [following - offset - length for (offset, length), (following, _) in pairwise(edges)]
    assert min(gaps) >= 0, "extents overlap"
    return max(gaps)


@given(st.lists(st.tuples(st.integers(0, 20 * ALIGNMENT), st.integers(0, 99), st.sampled_from(ACTIONS)), max_size=60))
def test_extents_never_overlap_and_all_holes_coalesce(steps: list[tuple[int, int, str]]) -> None:
    """Each step has a size to take, a random number that selects extents to free or pin, and an action."""
    extents = Extents(SIZE + 100)
    taken = {}
    for size, choice, action in steps:
        if action == "free" and taken:
            offset = sorted(taken)[choice % len(taken)]
            extents.free(offset)
            del taken[offset]
            continue
        fits = largest_gap(taken) >= aligned(size)
        offset = extents.take(size)
        assert (offset is not None) == fits
        if offset is None:
            pinned = {other: length for other, length in taken.items() if (other // ALIGNMENT + choice) % 3 == 0}
            for victim in extents.victims_for(size, set(taken).difference(pinned).__contains__):
                assert victim not in pinned
                extents.free(victim)
                del taken[victim]
            offset = extents.take(size)
            assert (offset is not None) == (largest_gap(pinned) >= aligned(size))
        if offset is not None:
            assert offset % ALIGNMENT == 0
            taken[offset] = aligned(size)
    largest_gap(taken)
    for offset in taken:
        extents.free(offset)
    assert extents.take(SIZE) == 0 and extents.take(1) is None


def test_victims_are_found_where_there_is_no_hole_to_widen() -> None:
    extents = Extents(4 * ALIGNMENT)
    first, second, borrowed = (extents.take(ALIGNMENT) for _ in range(3))  # The only hole is behind `borrowed`.
    assert extents.victims_for(2 * ALIGNMENT, is_evictable=lambda offset: offset != borrowed) == [first, second]
