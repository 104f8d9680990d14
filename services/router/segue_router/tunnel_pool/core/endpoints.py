"""Decide which worker endpoints the tunnel pool should be connected to.

The input is the endpoint map from service discovery (the catalog). Two stages keep a discovery glitch from closing
healthy tunnels:

1. `MapDebouncer` accepts a changed map only once it is stable.
2. `EndpointSet` keeps an endpoint that vanished from the map for a grace period of `endpoint_grace_s`. Each heartbeat
   starts that period again, because a worker that has only lost the catalog can still serve. But such a worker misses
   purges, so the period ends `MAX_UNLISTED_S` after the endpoint vanished, even if the map is empty.

A worker process that a newer one has replaced gets no grace period, and a map that still lists it is out of date.

Times are the caller's monotonic seconds.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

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
class CandidateMap:
    """A map that was read but not yet accepted, with the number and times of its consecutive reads."""

    map: DesiredMap
    reads: int
    first_read: float
    last_read: float


class MapDebouncer:
    """Accepts a changed endpoint map once it has stopped changing.

    A map is stable after `MAP_STABLE_READS` equal reads and `MAP_COALESCE_S` since the first of them. A watch
    reports only changes, so every `MAP_COALESCE_S` of silence counts as another equal read. A map that keeps changing
    is accepted after `MAP_UNSETTLED_S`.
    """

    def __init__(self) -> None:
        self.accepted: DesiredMap | None = None
        self.accepted_at = 0.0
        self.read_at: float | None = None
        self.revision_read = 0
        self.candidate: CandidateMap | None = None
        self.unsettled_since: float | None = None

    def read(self, desired: DesiredMap, now: float) -> None:
        """Record a map received from the source."""
        self.read_at = now
        self.revision_read = desired.revision
        if self.accepted is not None and desired.hash == self.accepted.hash:
            self.candidate = self.unsettled_since = None
            return
        candidate = self.candidate
        if candidate is not None and candidate.map.hash == desired.hash:
            self.candidate = CandidateMap(desired, candidate.reads + 1, candidate.first_read, now)
        else:
            self.candidate = CandidateMap(desired, 1, now, now)
        if self.unsettled_since is None:
            self.unsettled_since = now

    def settle(self, now: float) -> DesiredMap | None:
        """Accept and return the candidate map if it is stable; otherwise return None."""
        candidate = self.candidate
        if candidate is None or not self._settled(candidate, now):
            return None
        self.accepted = candidate.map
        self.accepted_at = now
        self.candidate = self.unsettled_since = None
        return self.accepted

    def wake_at(self) -> float | None:
        """Return when to call `settle` again if no further map is read, or None if there is no need."""
        candidate = self.candidate
        if candidate is None:
            return None
        reads_needed = max(1, MAP_STABLE_READS - candidate.reads)
        return candidate.last_read + reads_needed * MAP_COALESCE_S

    def _settled(self, candidate: CandidateMap, now: float) -> bool:
        if self.accepted is None or not self.accepted.endpoints:
            return True  # The change can only add endpoints, or bring back vanished ones.
        if self.unsettled_since is not None and now - self.unsettled_since >= MAP_UNSETTLED_S:
            return True
        # Use the same arithmetic as `wake_at`, so that rounding cannot make the wake-up come too early.
        implied_reads = 0
        while implied_reads < MAP_STABLE_READS and now >= candidate.last_read + (implied_reads + 1) * MAP_COALESCE_S:
            implied_reads += 1
        window_elapsed = now >= candidate.first_read + MAP_COALESCE_S
        return window_elapsed and candidate.reads + implied_reads >= MAP_STABLE_READS


@dataclass(frozen=True, slots=True)
class EndpointEntry:
    """The state of one tracked endpoint."""

    endpoint: Endpoint
    vanished_at: float | None = None  # When the endpoint left the map; None while it is listed.
    heartbeat_at: float | None = None  # The worker's last heartbeat since the endpoint vanished.
    drained: bool = False  # An operator took the endpoint out of use.
    leaving: bool = False  # The worker closed a tunnel because it is shutting down.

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


class EndpointSet:
    """The endpoints of the accepted map, plus vanished endpoints in their grace period, sorted by key.

    An endpoint that is drained or leaving gets no grace period. A worker restart clears both flags.
    """

    def __init__(self) -> None:
        self._entries: dict[EndpointKey, EndpointEntry] = {}
        self._newest_epochs: LRUCache[str, int] = LRUCache(_WORKERS_REMEMBERED)  # By worker id.
        # Cache of (all entries, dialable endpoints, listed endpoints). Every mutation resets it.
        self._views: tuple[tuple[EndpointEntry, ...], tuple[Endpoint, ...], tuple[Endpoint, ...]] | None = None

    def __iter__(self) -> Iterator[EndpointEntry]:
        return iter(self._sorted_views()[0])

    def get(self, key: EndpointKey) -> EndpointEntry | None:
        """Return the endpoint's entry, or None if it is not tracked."""
        return self._entries.get(key)

    def dialable(self) -> tuple[Endpoint, ...]:
        """Return the endpoints that should have tunnels: all that are not drained."""
        return self._sorted_views()[1]

    def listed(self) -> tuple[Endpoint, ...]:
        """Return the dialable endpoints that are in the accepted map."""
        return self._sorted_views()[2]

    def fence(self, endpoints: Sequence[Endpoint]) -> list[Endpoint]:
        """Remember the epochs in a map that was read, and return its endpoints without those of replaced processes."""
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
                leaving=entry.leaving and entry.listed and not is_restart,
            )
        for key, entry in sorted(self._entries.items()):
            if key in accepted.by_key:
                continue
            if entry.drained or entry.leaving:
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

    def mark_leaving(self, key: EndpointKey) -> bool:
        """Record that the worker is shutting down. Return True if it had already vanished and is now removed."""
        self._views = None
        entry = self._entries.get(key)
        if entry is None:
            return False
        if entry.listed:
            self._entries[key] = replace(entry, leaving=True)
            return False
        del self._entries[key]
        return True

    def mark_reachable(self, key: EndpointKey) -> None:
        """Clear the `leaving` flag after a successful dial."""
        entry = self._entries.get(key)
        if entry is not None and entry.leaving:
            self._views = None
            self._entries[key] = replace(entry, leaving=False)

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

    def _sorted_views(self) -> tuple[tuple[EndpointEntry, ...], tuple[Endpoint, ...], tuple[Endpoint, ...]]:
        if self._views is None:
            entries = tuple(self._entries[key] for key in sorted(self._entries))
            self._views = (
                entries,
                tuple(entry.endpoint for entry in entries if not entry.drained),
                tuple(entry.endpoint for entry in entries if entry.listed and not entry.drained),
            )
        return self._views
