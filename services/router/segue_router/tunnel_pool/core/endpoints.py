"""Track the worker endpoints that the tunnel pool should be connected to.

`PoolCore` applies each endpoint map to the `EndpointSet` once the map is stable. An endpoint that has left the map is
kept for a grace period, so that a catalog glitch does not close healthy tunnels:

    listed --leaves the map--> vanished --`endpoint_grace_s`--> removed
       ^-----is listed again------'

Each heartbeat starts the grace period again, because a worker that has only lost the catalog can still serve. But such
a worker misses purges, so the period ends `MAX_UNLISTED_S` after the endpoint vanished at the latest.

There is no grace period if the endpoint was expected to go: an operator drained it, or its worker announced a shutdown.
The period ends early if the endpoint is superseded, which means that a map has listed its worker with a higher epoch.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from cachetools import LRUCache

from segue.leases import MAX_UNLISTED_S
from segue_router.tunnel_pool.core.debouncer import DesiredMap
from segue_router.tunnel_pool.core.model import Endpoint, EndpointKey, PoolBugError
from segue_router.tunnel_pool.core.policy import PoolPolicy

_WORKERS_REMEMBERED = 4_096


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
    dialable_and_listed: tuple[Endpoint, ...]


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

    def dialable_and_listed(self) -> tuple[Endpoint, ...]:
        """Return the dialable endpoints that are in the accepted map."""
        return self._sorted_views().dialable_and_listed

    def record_epochs(self, endpoints: Iterable[Endpoint]) -> None:
        """Remember each worker's highest epoch, for `is_superseded`. This is called for every map, stable or not."""
        for endpoint in endpoints:
            self._newest_epochs[endpoint.worker] = max(endpoint.epoch, self._newest_epochs.get(endpoint.worker, 0))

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
            has_restarted = entry.endpoint.epoch < endpoint.epoch
            if has_restarted:
                changes.restarted.append(key)
                self._entries[key] = EndpointEntry(endpoint)  # The flags applied to the old process.
            else:
                shutting_down = entry.shutting_down and entry.listed
                self._entries[key] = EndpointEntry(endpoint, drained=entry.drained, shutting_down=shutting_down)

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

    def vanished_and_superseded(self) -> list[EndpointKey]:
        """Return the vanished endpoints whose worker has a newer process."""
        vanished = [entry.endpoint for entry in self if not entry.listed]
        return [endpoint.key for endpoint in vanished if self.is_superseded(endpoint.worker, endpoint.epoch)]

    def remove_vanished(self, key: EndpointKey) -> None:
        """Remove an endpoint whose grace period ends. Raises PoolBugError if it is listed."""
        self._views = None
        entry = self._entries.pop(key)
        if entry.listed:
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
                dialable_and_listed=tuple(entry.endpoint for entry in entries if entry.listed and not entry.drained),
            )
        return self._views
