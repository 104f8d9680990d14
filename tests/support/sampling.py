"""Divide the cases of each test that is marked `matrix` between `make test`, CI and `make test-long`.

The division depends only on the cases' names, so it is the same in every process and every run.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from hashlib import blake2b

import pytest

_SAMPLE_FRACTION = 0.25
_MIN_CASES_IN_CI = 6


def mark_matrices(items: Iterable[pytest.Item]) -> None:
    """Leave the marks of a quarter of each matrix as they are, and mark the other cases `slow` or `long`.

    Of 40 cases, 10 are unchanged and 30 become long. Of 8 cases, 2 are unchanged, 4 become slow and 2 become long.
    Cases that are already long, or that start vLLM, do not count.
    """
    cases_by_test: dict[str, list[pytest.Item]] = defaultdict(list)
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        if "matrix" in marks and marks.isdisjoint({"long", "vllm"}):
            test, _, _parameters = item.nodeid.partition("[")
            cases_by_test[test].append(item)

    for cases in cases_by_test.values():
        ranked = _most_varied_first(cases)
        sample_size = math.ceil(len(ranked) * _SAMPLE_FRACTION)
        for case in ranked[sample_size:]:
            case.add_marker(pytest.mark.slow)
        for case in ranked[max(sample_size, _MIN_CASES_IN_CI) :]:
            case.add_marker(pytest.mark.long)


def _most_varied_first(cases: Sequence[pytest.Item]) -> list[pytest.Item]:
    """Order the cases so that each has as many parameter values as possible that no earlier case has.

    A hash of the name breaks ties, because the written order would favour the first values of every parameter.
    """
    remaining = sorted(cases, key=lambda case: blake2b(case.name.encode()).digest())
    values = {case: _parameter_ids(case) for case in cases}
    unseen = set().union(*values.values())
    ranked = []
    while unseen:
        best = max(remaining, key=lambda case: len(values[case] & unseen))
        remaining.remove(best)
        ranked.append(best)
        unseen -= values[best]
    return ranked + remaining


def _parameter_ids(case: pytest.Item) -> set[str]:
    """Return `{"qwen", "strict"}` for the case `test_calls[qwen-strict]`."""
    _test, _, parameters = case.name.partition("[")
    return set(parameters.removesuffix("]").split("-"))
