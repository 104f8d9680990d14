"""Divides the RAM tier's memory into contiguous *extents*, one per object. This module does no I/O.

A model's objects have few sizes, so an evicted object usually leaves a hole that the next one fits exactly. Tails and
recurrent states do not, and `in_the_way` then finds the neighbours whose eviction makes a hole large enough.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator

ALIGNMENT = 4_096
"""Every extent begins and ends at a multiple of this many bytes."""


def aligned(size: int) -> int:
    """Return the length of the extent that holds `size` bytes."""
    return max(1, -(-size // ALIGNMENT)) * ALIGNMENT


class Extents:
    """A best-fit allocator for `size` bytes. Holes and extents are named by their offsets."""

    def __init__(self, size: int) -> None:
        self._lengths: dict[int, int] = {}  # Holes and extents alike, which together cover the memory.
        self._starts: dict[int, int] = {}  # The same, by their ends.
        self._holes: list[tuple[int, int]] = []  # Length and offset, in ascending order.
        self._taken: set[int] = set()
        if size >= ALIGNMENT:
            self._add_hole(0, size // ALIGNMENT * ALIGNMENT)

    def take(self, size: int) -> int | None:
        """Return the offset of a new extent of at least `size` bytes, or None if no hole is large enough."""
        size = aligned(size)
        index = bisect_left(self._holes, (size, 0))
        if index == len(self._holes):
            return None
        offset = self._holes[index][1]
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
        before = self._starts.get(offset)
        if before is not None and before not in self._taken:
            self._remove(offset := before)
        self._add_hole(offset, end - offset)

    def in_the_way(self, size: int, is_evictable: Callable[[int], bool]) -> list[int]:
        """Return the extents to free so that the largest possible hole grows to `size` bytes, or none if none can."""
        for length, hole in reversed(self._holes):
            extents = []
            for neighbours in (self._after(hole), self._before(hole)):
                for offset in neighbours:
                    if length >= size or (offset in self._taken and not is_evictable(offset)):
                        break
                    length += self._lengths[offset]
                    if offset in self._taken:
                        extents.append(offset)
            if length >= size:
                return extents
        return []

    def _after(self, offset: int) -> Iterator[int]:
        while (offset := offset + self._lengths[offset]) in self._lengths:
            yield offset

    def _before(self, offset: int) -> Iterator[int]:
        while offset in self._starts:
            yield (offset := self._starts[offset])

    def _add(self, offset: int, length: int) -> None:
        self._lengths[offset] = length
        self._starts[offset + length] = offset

    def _add_hole(self, offset: int, length: int) -> None:
        self._add(offset, length)
        insort(self._holes, (length, offset))

    def _remove(self, offset: int) -> int:
        length = self._lengths.pop(offset)
        del self._starts[offset + length]
        if offset in self._taken:
            self._taken.remove(offset)
        else:
            del self._holes[bisect_left(self._holes, (length, offset))]
        return length
