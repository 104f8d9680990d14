"""Ranking writers for a new route."""

from collections import Counter
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from segue.pool.inventory import Contour
from segue.pool.selection import preference_tiers, rank_writers
from tests.libs.pool.support.simulation import record


@given(st.data())
def test_ranking_lists_each_serving_writer_once_by_tier(data: st.DataObject) -> None:
    records = []
    for writer in range(1, data.draw(st.integers(1, 9)) + 1):
        contour = data.draw(st.sampled_from([Contour.ACTIVE, Contour.WARM, Contour.DRAINING]))
        candidate = record(writer, contour=contour)
        candidate.fallback = contour is Contour.DRAINING and data.draw(st.booleans())
        candidate.degraded = frozenset({"ping_slow"} if data.draw(st.booleans()) else ())
        records.append(candidate)
    chosen = rank_writers(preference_tiers(records), lambda writer: writer % 3, Random(1))
    assert sorted(item.writer for item in chosen) == sorted(item.writer for item in records if item.serving)
    ranks = [2 * item.fallback + bool(item.degraded) for item in chosen]
    assert ranks == sorted(ranks)


def test_two_choices_never_picks_the_busiest_writer() -> None:
    records = [record(writer) for writer in range(1, 9)]
    rng = Random(5)
    firsts = Counter(rank_writers(preference_tiers(records), lambda writer: writer, rng)[0].writer for _ in range(2000))
    assert 8 not in firsts  # The busiest writer loses every comparison.
    assert firsts[1] > firsts[4] > 0
    assert firsts[1] == pytest.approx(2000 * 2 / 8, rel=0.1)  # The idlest wins whenever it is one of the two.
