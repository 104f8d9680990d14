"""A bounded, weighted fair queue for requests that wait for worker capacity.

Interrupted streams are served first and are exempt from the size limits, because they were already admitted once.

Other requests use start-time fair queueing. Each tenant has a virtual time that advances by cost / weight when one of
its requests is served, and the tenant with the lowest virtual time goes next. Within a tenant, requests are ordered by
priority and then by arrival. A returning tenant starts at the current virtual time, so idling earns no credit.

Dequeuing has two steps, because under overload most dequeued requests still find no worker. `checkout` removes a
request tentatively. `commit` then charges its tenant, or `restore` puts it back without changing any tenant's share.
"""

from __future__ import annotations

from bisect import insort
from dataclasses import dataclass, field
from enum import Enum


class Refusal(Enum):
    """The limit that prevented a request from being queued: the total or the per-tenant size."""

    QUEUE = "queue"
    TENANT = "tenant"


@dataclass(frozen=True, slots=True, order=True)
class Waiter:
    """A queue entry, which sorts by priority and then by arrival.

    Attributes:
        key: The request id.
        cost: Input plus maximum output tokens, so that tenants share work rather than request counts.
        streaming: Whether the client has already received tokens.
    """

    negative_priority: int
    arrival: int
    key: str
    tenant: str = field(compare=False)
    cost: float = field(compare=False)
    streaming: bool = field(compare=False, default=False)


@dataclass(slots=True)
class _Tenant:
    virtual_time: float
    waiters: list[Waiter] = field(default_factory=list)
    checked_out: dict[str, float] = field(default_factory=dict)  # Cost by request id.


class FairQueue:
    """Orders waiting requests fairly across tenants. A tenant that is missing from `weights` has weight 1."""

    def __init__(self, max_size: int, max_per_tenant: int, weights: dict[str, float] | None = None) -> None:
        self._max_size = max_size
        self._max_per_tenant = max_per_tenant
        self._weights = weights or {}
        self._streams: list[Waiter] = []
        self._tenants: dict[str, _Tenant] = {}
        self._by_key: dict[str, Waiter] = {}
        self._non_streaming_count = 0
        self._virtual_time = 0.0  # The virtual time of the tenant that was served last.
        self._idle: dict[str, float] = {}  # Virtual times of idle tenants that are still ahead of their share.

    def __len__(self) -> int:
        return len(self._by_key)

    def __contains__(self, key: str) -> bool:
        return key in self._by_key

    def tenant_length(self, tenant: str) -> int:
        """Return the number of a tenant's queued requests, excluding interrupted streams."""
        entry = self._tenants.get(tenant)
        return len(entry.waiters) if entry else 0

    def add(self, waiter: Waiter) -> Refusal | None:
        """Queue a request and return None, or return the limit that it would exceed."""
        if not waiter.streaming:
            if self._non_streaming_count >= self._max_size:
                return Refusal.QUEUE
            if self.tenant_length(waiter.tenant) >= self._max_per_tenant:
                return Refusal.TENANT
        self._insert(waiter)
        return None

    def restore(self, waiter: Waiter) -> None:
        """Return a checked-out request to its previous position, ignoring the size limits."""
        self._insert(waiter)
        if not waiter.streaming:
            del self._tenants[waiter.tenant].checked_out[waiter.key]

    def commit(self, waiter: Waiter) -> None:
        """Make a checkout final and charge the request's cost to its tenant."""
        if waiter.streaming:
            return
        tenant = self._tenants[waiter.tenant]
        self._virtual_time = max(self._virtual_time, tenant.virtual_time)
        tenant.virtual_time += tenant.checked_out.pop(waiter.key) / self._weight(waiter.tenant)
        self._remove_tenant_if_idle(waiter.tenant)

    def take(self) -> Waiter | None:
        """Check out and commit the next request, if there is one."""
        waiter = self.checkout(set())
        if waiter is not None:
            self.commit(waiter)
        return waiter

    def checkout(self, skip: set[str]) -> Waiter | None:
        """Tentatively remove the next request whose key is not in `skip`. `commit` or `restore` must follow."""
        for waiter in self._streams:
            if waiter.key not in skip:
                self._remove(waiter)
                return waiter
        best: tuple[float, str] | None = None
        chosen: Waiter | None = None
        for name, tenant in self._tenants.items():
            rank = (tenant.virtual_time + sum(tenant.checked_out.values()) / self._weight(name), name)
            if best is not None and rank >= best:
                continue
            first = next((waiter for waiter in tenant.waiters if waiter.key not in skip), None)
            if first is not None:
                best, chosen = rank, first
        if chosen is None:
            return None
        self._tenants[chosen.tenant].checked_out[chosen.key] = chosen.cost
        self._remove(chosen)
        return chosen

    def discard(self, key: str) -> None:
        """Remove a cancelled or expired request, if it is queued, without charging its tenant."""
        waiter = self._by_key.get(key)
        if waiter is not None:
            self._remove(waiter)

    def _weight(self, tenant: str) -> float:
        return self._weights.get(tenant, 1.0)

    def _insert(self, waiter: Waiter) -> None:
        self._by_key[waiter.key] = waiter
        if waiter.streaming:
            insort(self._streams, waiter)
            return
        tenant = self._tenants.get(waiter.tenant)
        if tenant is None:
            virtual_time = max(self._idle.pop(waiter.tenant, 0.0), self._virtual_time)
            tenant = self._tenants[waiter.tenant] = _Tenant(virtual_time)
        insort(tenant.waiters, waiter)
        self._non_streaming_count += 1

    def _remove(self, waiter: Waiter) -> None:
        del self._by_key[waiter.key]
        if waiter.streaming:
            self._streams.remove(waiter)
            return
        tenant = self._tenants[waiter.tenant]
        tenant.waiters.remove(waiter)
        self._non_streaming_count -= 1
        self._remove_tenant_if_idle(waiter.tenant)

    def _remove_tenant_if_idle(self, name: str) -> None:
        tenant = self._tenants[name]
        if tenant.waiters or tenant.checked_out:
            return
        del self._tenants[name]
        self._idle = {
            other: virtual_time for other, virtual_time in self._idle.items() if virtual_time > self._virtual_time
        }
        if tenant.virtual_time > self._virtual_time:
            self._idle[name] = tenant.virtual_time
