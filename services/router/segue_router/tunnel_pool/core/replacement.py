"""Replace a single writer without a gap in service.

`Rotation` chooses the writer to replace, called the *victim*. `Replacements` tracks it through three phases:

    Open       The writer is not being replaced.
    Preparing  Its successor is being dialed. It still accepts routes but cannot be reserved a second time.
    Retiring   Its successor is connected, and it drains.

The victim retires in the same synchronous step that publishes the successor, so a new route always finds exactly one of
the two. If the dial fails or is cancelled, the victim returns to Open.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import Enum

from segue_router.tunnel_pool.core.inventory import WriterRecord
from segue_router.tunnel_pool.core.model import EndpointKey, PoolBugError, WriterId
from segue_router.tunnel_pool.core.policy import PoolPolicy

SHADOW_ROTATION_S = 900.0


class ReplacementPhase(Enum):
    """The progress of a writer's replacement."""

    OPEN = "open"
    PREPARING = "preparing"
    RETIRING = "retiring"


class Replacements:
    """Tracks the replacement phase of every writer."""

    def __init__(self) -> None:
        self._phases: dict[WriterId, ReplacementPhase] = {}
        self._successors: dict[WriterId, WriterId] = {}  # Maps each successor being dialed to its victim.

    def phase(self, victim: WriterId) -> ReplacementPhase:
        """Return the writer's phase."""
        return self._phases.get(victim, ReplacementPhase.OPEN)

    def phases(self) -> Mapping[WriterId, ReplacementPhase]:
        """Return the phases of all writers that are not Open."""
        return self._phases

    def reserve(self, victim: WriterId, successor: WriterId) -> None:
        """Move the victim from Open to Preparing. Raises PoolBugError if it is already being replaced."""
        if self.phase(victim) is not ReplacementPhase.OPEN:
            raise PoolBugError(f"writer {victim} is {self.phase(victim).value} and cannot be reserved again")
        self._phases[victim] = ReplacementPhase.PREPARING
        self._successors[successor] = victim

    def commit(self, successor: WriterId) -> WriterId | None:
        """Move the successor's victim to Retiring and return it, or return None if there is no reservation."""
        victim = self._successors.pop(successor, None)
        if victim is None:
            return None
        self._phases[victim] = ReplacementPhase.RETIRING
        return victim

    def release(self, successor: WriterId) -> None:
        """Return the successor's victim to Open. Does nothing after a commit or an earlier release."""
        victim = self._successors.pop(successor, None)
        if victim is not None:
            del self._phases[victim]

    @contextmanager
    def reservation(self, successor: WriterId) -> Iterator[None]:
        """Release the successor's reservation when the block exits without a commit, including by cancellation."""
        try:
            yield
        finally:
            self.release(successor)

    def writer_removed(self, writer: WriterId) -> None:
        """Forget a writer that left the inventory, including any reservation on it."""
        if self._phases.pop(writer, None) is ReplacementPhase.PREPARING:
            for successor in [candidate for candidate, victim in self._successors.items() if victim == writer]:
                del self._successors[successor]

    def __iter__(self) -> Iterator[tuple[WriterId, WriterId]]:
        """Iterate over the (successor, victim) pairs that are in preparation."""
        return iter(tuple(self._successors.items()))

    def check(self) -> None:
        """Raise PoolBugError if the phases and the reservations disagree."""
        preparing = sorted(victim for victim, phase in self._phases.items() if phase is ReplacementPhase.PREPARING)
        if preparing != sorted(self._successors.values()):
            raise PoolBugError(f"writers {preparing} are Preparing, but the reservations are {self._successors}")


class Rotation:
    """Replaces one writer at a time on endpoints with spare (shadow) writers, which tests that dials still work."""

    def __init__(self) -> None:
        self._last_rotated_at: dict[EndpointKey, float] = {}

    def choose_victim(
        self, policy: PoolPolicy, key: EndpointKey, candidates: Sequence[WriterRecord], sole: bool, now: float
    ) -> WriterRecord | None:
        """Return the endpoint's writer to replace now, if any.

        An endpoint with spare writers replaces its oldest idle writer every `SHADOW_ROTATION_S`.

        Args:
            policy: The current policy.
            key: The endpoint.
            candidates: The endpoint's Active writers in phase Open.
            sole: Whether it is the only endpoint of a cell. Only such endpoints have spares.
            now: The current time, in monotonic seconds.
        """
        if not sole or not policy.shadow_writers:
            self._last_rotated_at.pop(key, None)
            return None
        if now - self._last_rotated_at.setdefault(key, now) < SHADOW_ROTATION_S:
            return None
        idle = [record for record in candidates if not record.bound]
        return min(idle, key=lambda record: (record.opened_at, record.writer)) if len(candidates) > 1 and idle else None

    def record_started(self, key: EndpointKey, now: float) -> None:
        """Restart the endpoint's rotation interval because a replacement has started."""
        if key in self._last_rotated_at:
            self._last_rotated_at[key] = now

    def forget(self, key: EndpointKey) -> None:
        """Drop the state of an endpoint that was removed."""
        self._last_rotated_at.pop(key, None)
