"""Replace a single writer without a gap in service.

`dialing.Dialer` asks `Rotation` which writer to replace, and dials a new writer for it. The old writer is called the
victim. `Replacements` tracks it through three phases:

    Open --`prepare`--> Preparing --`retire_victim`--> Retiring
      ^------`cancel`------'

    Open       The writer is not being replaced.
    Preparing  The new writer is being dialed. The victim still accepts routes, but no other dial may replace it.
    Retiring   The new writer is connected, and the victim drains.

`PoolCore` retires the victim in the same step in which it adds the new writer, so a new route always finds exactly one
of the two. If the dial fails or is cancelled, the victim returns to Open.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import Enum

from segue_router.tunnel_pool.core.inventory import WriterRecord
from segue_router.tunnel_pool.core.model import EndpointKey, PoolBugError, WriterId
from segue_router.tunnel_pool.core.policy import PoolPolicy

SHADOW_ROTATION_S = 900.0  # The time between two replacements on one endpoint.


class ReplacementPhase(Enum):
    """The progress of a writer's replacement."""

    OPEN = "open"
    PREPARING = "preparing"
    RETIRING = "retiring"


class Replacements:
    """Tracks the replacement phase of every writer."""

    def __init__(self) -> None:
        self._phases: dict[WriterId, ReplacementPhase] = {}
        self._victims: dict[WriterId, WriterId] = {}  # By the id of the new writer that is being dialed.

    def phase(self, victim: WriterId) -> ReplacementPhase:
        """Return the writer's phase."""
        return self._phases.get(victim, ReplacementPhase.OPEN)

    def phases(self) -> Mapping[WriterId, ReplacementPhase]:
        """Return the phases of all writers that are not Open."""
        return self._phases

    def victims(self) -> Mapping[WriterId, WriterId]:
        """Return the victims that are Preparing, each by the id of the new writer that is being dialed for it."""
        return self._victims

    def not_being_replaced(self, records: Iterable[WriterRecord]) -> list[WriterRecord]:
        """Return the writers among `records` that are not being replaced."""
        return [record for record in records if self.phase(record.writer) is ReplacementPhase.OPEN]

    def prepare(self, victim: WriterId, new_writer: WriterId) -> None:
        """Move the victim from Open to Preparing. Raises PoolBugError if it is already being replaced."""
        if self.phase(victim) is not ReplacementPhase.OPEN:
            raise PoolBugError(f"writer {victim} is {self.phase(victim).value} and cannot be reserved again")
        self._phases[victim] = ReplacementPhase.PREPARING
        self._victims[new_writer] = victim

    def retire_victim(self, new_writer: WriterId) -> WriterId | None:
        """Move the new writer's victim to Retiring and return it, or return None if it has no victim."""
        victim = self._victims.pop(new_writer, None)
        if victim is None:
            return None
        self._phases[victim] = ReplacementPhase.RETIRING
        return victim

    def cancel(self, new_writer: WriterId) -> None:
        """Return the new writer's victim to Open. Does nothing if it has none, or after `retire_victim`."""
        victim = self._victims.pop(new_writer, None)
        if victim is not None:
            del self._phases[victim]

    @contextmanager
    def cancel_on_exit(self, new_writer: WriterId) -> Iterator[None]:
        """Call `cancel` however the block exits, so that a dial that has ended leaves no victim in Preparing."""
        try:
            yield
        finally:
            self.cancel(new_writer)

    def writer_removed(self, writer: WriterId) -> None:
        """Forget a writer that left the inventory, including any replacement that is being prepared for it."""
        phase = self._phases.pop(writer, None)
        if phase is ReplacementPhase.PREPARING:
            self._victims = {new_writer: victim for new_writer, victim in self._victims.items() if victim != writer}

    def check(self) -> None:
        """Raise PoolBugError if the phases and the victims disagree."""
        preparing = sorted(victim for victim, phase in self._phases.items() if phase is ReplacementPhase.PREPARING)
        if preparing != sorted(self._victims.values()):
            raise PoolBugError(f"writers {preparing} are Preparing, but the reservations are {self._victims}")


class Rotation:
    """Chooses a victim periodically on each endpoint with shadow (spare) writers, to test that dials still work."""

    def __init__(self) -> None:
        self._last_rotated_at: dict[EndpointKey, float] = {}

    def choose_victim(
        self, policy: PoolPolicy, key: EndpointKey, writers: Sequence[WriterRecord], sole: bool, now: float
    ) -> WriterRecord | None:
        """Return the endpoint's writer to replace now, if any.

        An endpoint with shadow writers replaces its oldest idle writer every `SHADOW_ROTATION_S`. The first call for
        such an endpoint starts that interval. A writer is idle if it has no open routes. An endpoint's only
        writer is never chosen.

        Args:
            key: The endpoint.
            writers: The endpoint's Active writers in phase Open.
            sole: Whether it is the only endpoint of a cell. Only such endpoints have shadow writers.
            now: The current time, in monotonic seconds.
        """
        if not sole or not policy.shadow_writers:
            self._last_rotated_at.pop(key, None)
            return None
        last_rotated_at = self._last_rotated_at.setdefault(key, now)
        if now - last_rotated_at < SHADOW_ROTATION_S:
            return None

        idle = [record for record in writers if not record.open_routes]
        if len(writers) < 2 or not idle:
            return None
        return min(idle, key=lambda record: (record.opened_at, record.writer))

    def record_started(self, key: EndpointKey, now: float) -> None:
        """Restart the endpoint's rotation interval because a replacement has started."""
        if key in self._last_rotated_at:
            self._last_rotated_at[key] = now

    def forget(self, key: EndpointKey) -> None:
        """Drop the state of an endpoint that was removed."""
        self._last_rotated_at.pop(key, None)
