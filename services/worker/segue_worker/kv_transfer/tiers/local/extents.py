"""Divides the RAM tier's memory into contiguous ranges (extents), one per object. This module does no I/O.

A model's objects have few sizes, so an evicted object usually leaves a hole that the next one fits exactly. Tails and
recurrent states have other sizes. For those, `victims_for` finds the neighbours whose eviction widens a hole enough:

>>> extents = Extents(4 * ALIGNMENT)
>>> a, b, c, d = (extents.take(ALIGNMENT) for _ in range(4))
>>> extents.free(b)  # The memory is now | a | hole | c | d |
>>> extents.take(2 * ALIGNMENT) is None
True
>>> extents.victims_for(2 * ALIGNMENT, is_evictable=lambda offset: True) == [c]
True
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator

ALIGNMENT = 4_096
"""Every extent begins and ends at a multiple of this many bytes."""


def aligned(size: int) -> int:
    """Return the length of the extent that holds `size` bytes."""
    rounded_up = (size + ALIGNMENT - 1) // ALIGNMENT * ALIGNMENT
    return max(ALIGNMENT, rounded_up)


class Extents:
    """A best-fit allocator for `size` bytes. Holes and extents are named by their offsets."""

    def __init__(self, size: int) -> None:
        self._lengths: dict[int, int] = {}  # By offset, of all holes and extents. Together they cover the memory.
        self._starts: dict[int, int] = {}  # The offset at which each hole or extent starts, by the offset of its end.
        self._holes: list[tuple[int, int]] = []  # Length and offset, in ascending order.
        self._taken: set[int] = set()  # The offsets of the extents.
        if size >= ALIGNMENT:
            self._add_hole(0, size // ALIGNMENT * ALIGNMENT)

    def take(self, size: int) -> int | None:
        """Return the offset of a new extent of at least `size` bytes, or None if no hole is large enough."""
        size = aligned(size)
        index = bisect_left(self._holes, (size, 0))  # The smallest hole that is large enough.
        if index == len(self._holes):
            return None
        _, offset = self._holes[index]
        rest = self._remove(offset) - size
        self._add(offset, size)
        self._taken.add(offset)
        if rest:
            self._add_hole(offset + size, rest)
        return offset

    def free(self, offset: int) -> None:
        """Turn an extent into a hole, and merge it with the holes next to it."""
        end = offset + self._remove(offset)
        if end in self._lengths and end not in self._taken:
            end += self._remove(end)

        start = offset
        before = self._starts.get(offset)
        if before is not None and before not in self._taken:
            self._remove(before)
            start = before
        self._add_hole(start, end - start)

    def victims_for(self, size: int, is_evictable: Callable[[int], bool], start: int = 0) -> list[int]:
        """Return the extents to free for a hole of `size` bytes, or an empty list if that is impossible.

        Call this after `take` has failed. Each hole is widened forwards and then backwards, until it is large enough
        or meets extents that cannot be evicted. The largest holes go first, because they need the fewest evictions.
        If no hole can be widened, the victims are the first suitable ones from the extent at `start` on, or else any.
        """
        for hole_length, hole in reversed(self._holes):
            missing = size - hole_length
            victims_after, missing = self._widen(self._after(hole), missing, is_evictable)
            victims_before, missing = self._widen(self._before(hole), missing, is_evictable)
            if missing <= 0:
                return victims_after + victims_before
        return self._first_evictable_run(size, is_evictable, start) or self._first_evictable_run(size, is_evictable, 0)

    def _widen(
        self, neighbours: Iterator[int], missing: int, is_evictable: Callable[[int], bool]
    ) -> tuple[list[int], int]:
        """Plan to widen a hole by `missing` bytes on one side. Return the extents to free, and the bytes still missing.

        Args:
            neighbours: The holes and extents on that side, nearest first.
        """
        victims = []
        for offset in neighbours:
            if missing <= 0:
                break
            if offset in self._taken:
                if not is_evictable(offset):
                    break
                victims.append(offset)
            missing -= self._lengths[offset]
        return victims, missing

    def _first_evictable_run(self, size: int, is_evictable: Callable[[int], bool], offset: int) -> list[int]:
        """Return adjacent evictable extents that cover `size` bytes, searching from `offset` on."""
        victims: list[int] = []
        length = 0
        while offset in self._lengths:
            if offset in self._taken and is_evictable(offset):
                victims.append(offset)
                length += self._lengths[offset]
                if length >= size:
                    return victims
            else:
                victims = []
                length = 0
            offset += self._lengths[offset]
        return []

    def _after(self, offset: int) -> Iterator[int]:
        """Yield the holes and extents that follow the one at `offset`, nearest first."""
        offset += self._lengths[offset]
        while offset in self._lengths:
            yield offset
            offset += self._lengths[offset]

    def _before(self, offset: int) -> Iterator[int]:
        """Yield the holes and extents that precede the one at `offset`, nearest first."""
        while offset in self._starts:
            offset = self._starts[offset]
            yield offset

    def _add(self, offset: int, length: int) -> None:
        self._lengths[offset] = length
        self._starts[offset + length] = offset

    def _add_hole(self, offset: int, length: int) -> None:
        self._add(offset, length)
        insort(self._holes, (length, offset))

    def _remove(self, offset: int) -> int:
        """Forget a hole or an extent, and return its length."""
        length = self._lengths.pop(offset)
        del self._starts[offset + length]
        if offset in self._taken:
            self._taken.remove(offset)
        else:
            del self._holes[bisect_left(self._holes, (length, offset))]
        return length
