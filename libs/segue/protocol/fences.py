"""Fences are named guards that make a state machine ignore and count late, duplicate or misdirected events.

Each machine lists its guards in an enum, so that their counts can be exported as a metric and the mutation test can
disable them.
"""

from __future__ import annotations

from collections import Counter
from enum import Enum


class Fence:
    """Evaluates the guards of one machine and counts ignored events by (event type, reason)."""

    def __init__(self) -> None:
        self.counts: Counter[tuple[str, Enum]] = Counter()

    def stops(self, name: Enum, condition: bool, event: object) -> bool:
        """Return `condition`, which is true if `event` must be ignored, and count the event in that case."""
        if condition:
            self.count(name, event)
        return condition

    def count(self, name: Enum, event: object) -> None:
        """Count `event` under the given reason."""
        self.counts[type(event).__name__, name] += 1
