"""Decide which worker endpoints the tunnel pool should be connected to.

`PoolCore` passes each endpoint map that it reads from the catalog through two stages, so that a glitch in the catalog
does not close healthy tunnels:

1. `MapDebouncer` accepts a changed map only once it is stable.
2. `EndpointSet` tracks the accepted endpoints, and keeps an endpoint that has left the map for a grace period:

       listed --leaves the map--> vanished --`endpoint_grace_s`--> removed
          ^-----is listed again------'

Each heartbeat starts the grace period again, because a worker that has only lost the catalog can still serve. But such
a worker misses purges, so the period ends `MAX_UNLISTED_S` after the endpoint vanished at the latest.

There is no grace period if the endpoint was expected to go: an operator drained it, or its worker shut down or
restarted elsewhere.

Times are the caller's monotonic seconds.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple

from cachetools import LRUCache

from segue.leases import MAX_UNLISTED_S
from segue_router.tunnel_pool.core.model import Endpoint, EndpointKey, PoolBugError
from segue_router.tunnel_pool.core.policy import PoolPolicy

MAP_STABLE_READS = 2
MAP_COALESCE_S = 0.2
MAP_UNSETTLED_S = 10.0
_WORKERS_REMEMBERED = 4_096


@dataclass(frozen=True)
class DesiredMap:
    """One version of the endpoint map. `hash` covers the endpoints but not the source's `revision`."""

    endpoints: tuple[Endpoint, ...]
    revision: int
    hash: str

    @classmethod
    def of(cls, endpoints: Iterable[Endpoint], revision: int) -> DesiredMap:
        """Build a map sorted by endpoint key. If a key occurs twice, the higher epoch wins."""
        newest: dict[EndpointKey, Endpoint] = {}
        for endpoint in endpoints:
            known = newest.get(endpoint.key)
            if known is None or known.epoch <= endpoint.epoch:
                newest[endpoint.key] = endpoint
        ordered = tuple(newest[key] for key in sorted(newest))
        canonical = repr([(e.worker, e.address, e.family, e.cells, e.epoch) for e in ordered])
        return cls(ordered, revision, hashlib.sha256(canonical.encode()).hexdigest())

    @cached_property
    def by_key(self) -> dict[EndpointKey, Endpoint]:
        """The endpoints indexed by key."""
        return {endpoint.key: endpoint for endpoint in self.endpoints}


@dataclass(frozen=True, slots=True)
class UnstableMap:
    """A map that was read but not yet accepted, with the number and times of its consecutive reads."""

    map: DesiredMap
    reads: int
    first_read: float
    last_read: float


class MapDebouncer:
    """Accepts a changed endpoint map once it has stopped changing.

    A map is stable after `MAP_STABLE_READS` equal reads and `MAP_COALESCE_S` since the first of them. The catalog sends
    only changes, so every `MAP_COALESCE_S` without a read counts as another equal read. A map that keeps changing is
    accepted after `MAP_UNSETTLED_S`.

    Attributes:
        accepted: The map that the pool uses, or None before the first.
        accepted_at: When that map was accepted.
        read_at: When any map was last read.
        revision_read: The catalog's revision at that read.
        unstable: The latest map, if it differs from the accepted one.
        unsettled_since: When a read first differed from the accepted map.
    """

    def __init__(self) -> None:
        self.accepted: DesiredMap | None = None
        self.accepted_at = 0.0
        self.read_at: float | None = None
        self.revision_read = 0
        self.unstable: UnstableMap | None = None
        self.unsettled_since: float | None = None

    def read(self, desired: DesiredMap, now: float) -> None:
        """Record a map received from the source."""
        self.read_at = now
        self.revision_read = desired.revision
        if self.accepted is not None and desired.hash == self.accepted.hash:
            self._forget_unstable_map()
            return
        unstable = self.unstable
        if unstable is not None and unstable.map.hash == desired.hash:
            self.unstable = UnstableMap(
                desired, reads=unstable.reads + 1, first_read=unstable.first_read, last_read=now
            )
        else:
            self.unstable = UnstableMap(desired, reads=1, first_read=now, last_read=now)
        if self.unsettled_since is None:
            self.unsettled_since = now

    def settle(self, now: float) -> DesiredMap | None:
        """Accept and return the latest map if it has become stable. Otherwise return None."""
        unstable = self.unstable
        if unstable is None or not self._settled(unstable, now):
            return None
        self.accepted = unstable.map
        self.accepted_at = now
        self._forget_unstable_map()
        return self.accepted

    def wake_at(self) -> float | None:
        """Return when to call `settle` again if no further map is read, or None if there is no need."""
        unstable = self.unstable
        if unstable is None:
            return None
        reads_needed = max(1, MAP_STABLE_READS - unstable.reads)
        return unstable.last_read + reads_needed * MAP_COALESCE_S

    def _forget_unstable_map(self) -> None:
        self.unstable = None
        self.unsettled_since = None

    def _settled(self, unstable: UnstableMap, now: float) -> bool:
        if self.accepted is None or not self.accepted.endpoints:
            return True  # No endpoint is listed, so the change cannot remove one and is safe to accept at once.
        if self.unsettled_since is not None and now - self.unsettled_since >= MAP_UNSETTLED_S:
            return True

        # Count the intervals without a read. Use the same arithmetic as `wake_at`,
        # so that rounding cannot make the wake-up come too early.
        implied_reads = 0
        while implied_reads < MAP_STABLE_READS and now >= unstable.last_read + (implied_reads + 1) * MAP_COALESCE_S:
            implied_reads += 1
        window_elapsed = now >= unstable.first_read + MAP_COALESCE_S
        return window_elapsed and unstable.reads + implied_reads >= MAP_STABLE_READS


@dataclass(frozen=True, slots=True)
class EndpointEntry:
    """The state of one tracked endpoint."""

    endpoint: Endpoint
    vanished_at: float | None = None  # When the endpoint left the map; None while it is listed.
    heartbeat_at: float | None = None  # The worker's last heartbeat since the endpoint vanished.
    drained: bool = False  # An operator took the endpoint out of use.
    shutting_down: bool = False  # The worker closed a tunnel because it is shutting down.

    @property
    def listed(self) -> bool:
        """Whether the endpoint is in the accepted map."""
        return self.vanished_at is None

    def expires_at(self, policy: PoolPolicy) -> float | None:
        """Return when the endpoint's grace period ends, or None while it is listed."""
        if self.vanished_at is None:
            return None
        grace_from = self.vanished_at if self.heartbeat_at is None else self.heartbeat_at
        return min(grace_from + policy.endpoint_grace_s, self.vanished_at + MAX_UNLISTED_S)


@dataclass(frozen=True, slots=True)
class MapChanges:
    """The effect of a newly accepted map on endpoints that were already tracked."""

    changed: list[Endpoint] = field(default_factory=list)  # Listed with different cells or a different epoch.
    restarted: list[EndpointKey] = field(default_factory=list)  # Listed with a higher epoch.
    returned: list[EndpointKey] = field(default_factory=list)  # Listed again within the grace period.
    vanished: list[EndpointKey] = field(default_factory=list)  # No longer listed; the grace period starts.
    removed: list[EndpointKey] = field(default_factory=list)  # No longer listed, as expected; no grace period.


class _SortedViews(NamedTuple):
    entries: tuple[EndpointEntry, ...]
    dialable: tuple[Endpoint, ...]
    listed: tuple[Endpoint, ...]


class EndpointSet:
    """The endpoints of the accepted map, plus vanished endpoints in their grace period, sorted by key.

    An endpoint that is drained or shutting down gets no grace period. A worker restart clears both flags.
    """

    def __init__(self) -> None:
        self._entries: dict[EndpointKey, EndpointEntry] = {}
        self._newest_epochs: LRUCache[str, int] = LRUCache(_WORKERS_REMEMBERED)  # By worker id.
        self._views: _SortedViews | None = None  # A cache, which every change to the entries resets.

    def __iter__(self) -> Iterator[EndpointEntry]:
        return iter(self._sorted_views().entries)

    def get(self, key: EndpointKey) -> EndpointEntry | None:
        """Return the endpoint's entry, or None if it is not tracked."""
        return self._entries.get(key)

    def dialable(self) -> tuple[Endpoint, ...]:
        """Return the endpoints that should have tunnels: all that are not drained."""
        return self._sorted_views().dialable

    def listed(self) -> tuple[Endpoint, ...]:
        """Return the dialable endpoints that are in the accepted map."""
        return self._sorted_views().listed

    def without_old_processes(self, endpoints: Sequence[Endpoint]) -> list[Endpoint]:
        """Remember the epochs in a map, and drop the endpoints of workers that any map has listed with a newer one."""
        for endpoint in endpoints:
            self._newest_epochs[endpoint.worker] = max(endpoint.epoch, self._newest_epochs.get(endpoint.worker, 0))
        return [endpoint for endpoint in endpoints if not self.is_superseded(endpoint.worker, endpoint.epoch)]

    def is_superseded(self, worker: str, epoch: int) -> bool:
        """Return whether any map has listed a newer process of the worker. An epoch of 0 is unknown."""
        return 0 < epoch < self._newest_epochs.get(worker, 0)

    def apply(self, accepted: DesiredMap, changed_at: float) -> MapChanges:
        """Update the set to a newly accepted map and return the differences. Grace periods start at `changed_at`."""
        self._views = None
        changes = MapChanges()

        # Add or update the endpoints that are in the map.
        for key, endpoint in accepted.by_key.items():
            entry = self._entries.get(key)
            if entry is None:
                self._entries[key] = EndpointEntry(endpoint)
                continue
            if not entry.listed:
                changes.returned.append(key)
            if entry.endpoint != endpoint:
                changes.changed.append(endpoint)
            is_restart = entry.endpoint.epoch < endpoint.epoch
            if is_restart:
                changes.restarted.append(key)
            self._entries[key] = EndpointEntry(
                endpoint,
                drained=entry.drained and not is_restart,
                shutting_down=entry.shutting_down and entry.listed and not is_restart,
            )

        # Remove the other endpoints, or start their grace period.
        for key, entry in sorted(self._entries.items()):
            if key in accepted.by_key:
                continue
            if entry.drained or entry.shutting_down:
                changes.removed.append(key)
                del self._entries[key]
            elif entry.listed:
                changes.vanished.append(key)
                self._entries[key] = replace(entry, vanished_at=changed_at)
        return changes

    def set_drained(self, key: EndpointKey, drained: bool) -> None:
        """Apply or undo an operator's drain. Draining a vanished endpoint removes it immediately."""
        self._views = None
        entry = self._entries.get(key)
        if entry is None:
            return
        if drained and not entry.listed:
            del self._entries[key]
        else:
            self._entries[key] = replace(entry, drained=drained)

    def mark_shutting_down(self, key: EndpointKey) -> bool:
        """Record that the worker is shutting down. Return True if it had already vanished and is now removed."""
        self._views = None
        entry = self._entries.get(key)
        if entry is None:
            return False
        if entry.listed:
            self._entries[key] = replace(entry, shutting_down=True)
            return False
        del self._entries[key]
        return True

    def mark_reachable(self, key: EndpointKey) -> None:
        """Clear the `shutting_down` flag after a successful dial."""
        entry = self._entries.get(key)
        if entry is not None and entry.shutting_down:
            self._views = None
            self._entries[key] = replace(entry, shutting_down=False)

    def extend_grace(self, key: EndpointKey, now: float) -> None:
        """Start a vanished endpoint's grace period again, because its worker has sent a heartbeat."""
        entry = self._entries.get(key)
        if entry is not None and not entry.listed:
            self._views = None
            self._entries[key] = replace(entry, heartbeat_at=now)

    def overdue(self, policy: PoolPolicy, now: float) -> list[EndpointKey]:
        """Return the vanished endpoints whose grace period is over."""
        ends = {entry.endpoint.key: entry.expires_at(policy) for entry in self}
        return [key for key, expires_at in ends.items() if expires_at is not None and now >= expires_at]

    def superseded(self) -> list[EndpointKey]:
        """Return the vanished endpoints whose worker has a newer process."""
        vanished = [entry.endpoint for entry in self if not entry.listed]
        return [endpoint.key for endpoint in vanished if self.is_superseded(endpoint.worker, endpoint.epoch)]

    def expire(self, key: EndpointKey) -> None:
        """Remove a vanished endpoint."""
        self._views = None
        if self._entries.pop(key).listed:
            raise PoolBugError(f"endpoint {key} is in the map and cannot expire")

    def check(self) -> None:
        """Raise PoolBugError if an entry is inconsistent."""
        for key, entry in self._entries.items():
            if entry.endpoint.key != key:
                raise PoolBugError(f"endpoint {entry.endpoint.key} is stored under {key}")
            if entry.drained and not entry.listed:
                raise PoolBugError(f"endpoint {key} was drained and has left the map, but is still tracked")

    def _sorted_views(self) -> _SortedViews:
        if self._views is None:
            entries = tuple(self._entries[key] for key in sorted(self._entries))
            self._views = _SortedViews(
                entries=entries,
                dialable=tuple(entry.endpoint for entry in entries if not entry.drained),
                listed=tuple(entry.endpoint for entry in entries if entry.listed and not entry.drained),
            )
        return self._views
