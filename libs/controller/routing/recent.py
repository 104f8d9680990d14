"""The median of the last measurements, each with a weight. Pure.

They are kept in the order of their size too, so that the median is read off and nothing is sorted for it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque


class Recent:
    """At most `most` measurements; with another one the oldest goes."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._order: deque[tuple[float, float]] = deque()  # the oldest first
        self._sizes: list[tuple[float, float]] = []  # the same, the least first

    def __len__(self) -> int:
        return len(self._order)

    def add(self, value: float, weight: float) -> None:
        """One more."""
        one = (value, weight)
        self._order.append(one)
        self._sizes.insert(bisect_left(self._sizes, one), one)
        if len(self._order) > self._most:
            del self._sizes[bisect_left(self._sizes, self._order.popleft())]

    def median(self, prior: float, priors: float) -> float:
        """By weight: not less than half of it lies at or below. The prior stands for so many of the mean weight; with
        no measurement it is the median.
        """
        if not self._sizes:
            return prior
        whole = sum([weight for _, weight in self._sizes])
        waits = priors * whole / len(self._sizes)  # the prior's weight, until it is passed
        half, passed = (whole + waits) / 2 * (1 - 1e-9), 0.0
        for value, weight in self._sizes:
            if waits and prior <= value:
                passed += waits
                waits = 0.0
                if passed >= half:
                    return prior
            passed += weight
            if passed >= half:
                return value
        return prior
