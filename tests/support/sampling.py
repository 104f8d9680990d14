"""Choose the cases of a large matrix that `make test` runs. CI runs the others with the slow tests."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable
from hashlib import blake2b

import pytest

_SAMPLE_FRACTION = 0.25


def outside_sample(items: Iterable[pytest.Item]) -> list[pytest.Item]:
    """Return all but a quarter of the fast cases of each test that is marked `matrix`.

    The choice depends only on the cases' names, so it is the same in every process and every run. It uses their hashes,
    because taking every fourth case would always miss the same values of a parameter that has two or four.
    """
    cases_by_test: dict[str, list[pytest.Item]] = defaultdict(list)
    for item in items:
        is_fast = not item.get_closest_marker("slow") and not item.get_closest_marker("vllm")
        if is_fast and item.get_closest_marker("matrix"):
            test, _, _parameters = item.nodeid.partition("[")
            cases_by_test[test].append(item)

    outside = []
    for cases in cases_by_test.values():
        cases.sort(key=lambda case: blake2b(case.name.encode()).digest())
        sample_size = math.ceil(len(cases) * _SAMPLE_FRACTION)
        outside += cases[sample_size:]
    return outside
