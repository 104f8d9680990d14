"""Errors of the page pool. A `ReservationError` is a normal outcome of admission; the others indicate bugs."""

from __future__ import annotations

from collections.abc import Mapping


class ReservationError(Exception):
    """A request was not admitted. No page was reserved or evicted."""


class InsufficientPagesError(ReservationError):
    """A request needs more pages than eviction can free. The arguments are page counts by layer group name."""

    def __init__(self, needed: Mapping[str, int], free: Mapping[str, int], evictable: Mapping[str, int]) -> None:
        counts = "; ".join(
            f"{group}: {count} needed, {free[group]} free, {evictable[group]} evictable"
            for group, count in needed.items()
            if count > free[group]
        )
        super().__init__(f"not enough KV cache pages ({counts})")


class PrefixGoneError(ReservationError):
    """The prefix that the router expected on this worker is neither cached nor being computed."""

    def __init__(self, expected_tokens: int, cached_tokens: int) -> None:
        super().__init__(f"expected {expected_tokens} cached tokens, found {cached_tokens}")


class UnknownReservationError(KeyError):
    """The assignment never had a reservation, or has already released it."""


class PageStateError(AssertionError):
    """An operation is not allowed in the current state of a page, reservation or capture."""
