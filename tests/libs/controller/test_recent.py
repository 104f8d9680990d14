"""The weighted median of the last measurements, against one that sorts them anew."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from libs.controller.routing.recent import Recent

VALUES = st.sampled_from([-3.0, 0.0, 0.5, 7.0]) | st.floats(-50, 50)
WEIGHTS = st.sampled_from([0.25, 1.0]) | st.floats(0.01, 10)


def sorted_anew(kept: list[tuple[float, float]], prior: float, priors: float) -> list[float]:
    """The medians by weight: two where a half ends exactly between them, as far as floats tell."""
    if not kept:
        return [prior]
    mean = sum(weight for _, weight in kept) / len(kept)
    ordered = sorted([*kept, (prior, priors * mean)] if priors else kept)
    half, found, passed = sum(weight for _, weight in ordered) / 2, list[float](), 0.0
    for value, weight in ordered:
        passed += weight
        if passed >= half * (1 - 1e-6):
            found.append(value)
        if passed >= half * (1 + 1e-6):
            break
    return found


@given(st.lists(st.tuples(VALUES, WEIGHTS), max_size=40), st.integers(1, 12), VALUES, st.sampled_from([0.0, 0.4, 3.0]))
def test_it_is_the_median_of_the_last_ones(
    added: list[tuple[float, float]], most: int, prior: float, priors: float
) -> None:
    recent = Recent(most)
    for count, (value, weight) in enumerate(added, 1):
        recent.add(value, weight)
        assert len(recent) == min(count, most)
        assert recent.median(prior, priors) in sorted_anew(added[max(0, count - most) : count], prior, priors)


def test_a_prior_gives_way_to_measurements() -> None:
    recent = Recent(9)
    assert recent.median(1.0, 3.0) == 1.0
    for count in range(1, 6):
        recent.add(8.0, 0.5)
        assert recent.median(1.0, 3.0) == (1.0 if count <= 3 else 8.0)
    assert recent.median(1.0, 0.0) == 8.0


def test_weights_count_and_not_how_many_there_are() -> None:
    recent = Recent(5)
    for value, weight in ((1.0, 1.0), (2.0, 1.0), (3.0, 1.0), (9.0, 4.0)):
        recent.add(value, weight)
    assert recent.median(0.0, 0.0) == 9.0
    recent.add(4.0, 2.0)
    assert recent.median(0.0, 0.0) == 4.0
