"""Each suite gets a fixed and varied part of a matrix."""

from collections import Counter
from collections.abc import Iterable
from itertools import product

import pytest

from tests.support.sampling import mark_matrices


class Case:
    """The part of `pytest.Item` that the sampling uses."""

    def __init__(self, parameters: str, marks: Iterable[str]) -> None:
        self.parameters = parameters
        self.name = f"test_it[{parameters}]"
        self.nodeid = f"test_file.py::{self.name}"
        self._marks = [getattr(pytest.mark, name) for name in marks]

    def iter_markers(self) -> list[pytest.MarkDecorator]:
        return self._marks

    def add_marker(self, mark: pytest.MarkDecorator) -> None:
        self._marks.append(mark)


def suites(parameters: Iterable[object], *marks: str) -> dict[str, str]:
    """Return the suite of each case of one test."""
    cases = [Case(str(each), marks) for each in parameters]
    mark_matrices(cases)
    result = {}
    for case in cases:
        names = {mark.name for mark in case.iter_markers()}
        result[case.parameters] = next((name for name in ("long", "slow") if name in names), "fast")
    return result


@pytest.mark.parametrize(
    ("cases", "marks", "expected"),
    [
        (40, ["matrix"], {"fast": 10, "long": 30}),
        (8, ["matrix"], {"fast": 2, "slow": 4, "long": 2}),
        (4, ["matrix"], {"fast": 1, "slow": 3}),
        (40, ["matrix", "slow"], {"slow": 10, "long": 30}),
        (40, ["matrix", "vllm"], {"fast": 40}),
        (40, [], {"fast": 40}),
    ],
)
def test_ci_keeps_a_quarter_and_at_least_six_cases(cases: int, marks: list[str], expected: dict[str, int]) -> None:
    assert Counter(suites(range(cases), *marks).values()) == expected


def test_the_choice_does_not_depend_on_the_order_of_the_cases() -> None:
    assert suites(range(40), "matrix") == suites(reversed(range(40)), "matrix")


def test_a_quarter_that_has_room_for_every_value_has_every_value() -> None:
    families = [f"family{number}" for number in range(12)]
    modes = ["auto", "none", "required", "named"]
    chosen = suites(map("-".join, product(families, modes)), "matrix")
    values = {value for case, suite in chosen.items() if suite == "fast" for value in case.split("-")}
    assert values == {*families, *modes}
