"""Ranking writers for a new route."""

from hypothesis import given
from hypothesis import strategies as st

from segue_router.tunnel_pool.core.inventory import Contour
from segue_router.tunnel_pool.core.selection import FULL_LOAD, rank_writers, split_by_preference
from tests.services.router.tunnel_pool.support.simulation import record


@given(st.data())
def test_ranking_lists_each_serving_writer_once_by_preference(data: st.DataObject) -> None:
    records = []
    for writer in range(1, data.draw(st.integers(1, 9)) + 1):
        contour = data.draw(st.sampled_from([Contour.ACTIVE, Contour.WARM, Contour.DRAINING]))
        candidate = record(writer, contour=contour)
        candidate.fallback = contour is Contour.DRAINING and data.draw(st.booleans())
        candidate.degraded = frozenset({"ping_slow"} if data.draw(st.booleans()) else ())
        records.append(candidate)
    chosen = rank_writers(split_by_preference(records), lambda writer: writer % 3)
    assert sorted(item.writer for item in chosen) == sorted(item.writer for item in records if item.serving)
    ranks = [(item.fallback, bool(item.degraded)) for item in chosen]
    assert ranks == sorted(ranks)


def test_routes_fill_one_writer_before_the_next() -> None:
    levels = split_by_preference([record(writer) for writer in (1, 2)])
    loads = {1: 0, 2: 1}
    for added, expected in ((FULL_LOAD - 1, (0, FULL_LOAD)), (FULL_LOAD + 4, (FULL_LOAD + 2,) * 2)):
        for _ in range(added):
            loads[rank_writers(levels, loads.__getitem__)[0].writer] += 1
        assert (loads[1], loads[2]) == expected
