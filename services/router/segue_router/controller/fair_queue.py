"""The router's only queue: it is bounded and weighted fair, and each entry has a reason to wait.

Entries are dequeued by their *blocker*, which is their `WaitReason` or, for an offer slot, the worker process.

It uses start-time fair queueing. A *flow* is one tenant's requests for one model. Each flow has a virtual time that
advances by cost / weight when one of its requests is served, and the flow with the lowest virtual time goes next. A
returning flow starts at the current virtual time, so idling earns no credit. Within a flow, interrupted streams go
first unless they are background work, and the others are ordered by priority and then by arrival.

Dequeuing has two steps, because under overload most dequeued requests still find no worker. `checkout` removes a
request tentatively. `commit` then charges its flow, or `restore` puts it back without changing any flow's share.

The size limit applies to the requests that would be ahead of a new one if the flows took turns. One flow can therefore
fill the queue without keeping others out, and the total stays below `max_size` times (1 + ln `max_size`).
A flow's background work does not keep out its others, which can double that.
"""

from __future__ import annotations

from bisect import bisect, insort
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from enum import StrEnum

from cachetools import LRUCache

from segue.protocol.messages import Process

_MAX_IDLE_FLOWS = 4_096


class WaitReason(StrEnum):
    """Why a request is queued, and what wakes it."""

    CAPACITY = "capacity"  # No worker has room. A heartbeat or the end of another request wakes it.
    OFFER_SLOT = "offer-slot"  # Its best worker has too many unanswered offers. The next answer wakes it.
    NO_WORKER = "no-worker"  # No ready worker suits it. A change of coverage or a timer wakes it.
    SUSPECT = "suspect"  # It may have crashed a worker, and no other can be spared. A timer wakes it.
    PREFETCH = "prefetch"  # Its cancelled prefetch still holds pages. The end of the prefetch or a timer wakes it.


Blocker = WaitReason | Process
FlowKey = tuple[str, str]  # Model and tenant.


@dataclass(frozen=True, slots=True, order=True)
class Waiter:
    """A queue entry, which sorts in the order of its flow.

    Attributes:
        uninterrupted: False for a stream that was preempted or lost its worker and is not background work.
        key: The request id.
        cost: Input plus predicted output tokens, so that tenants share work rather than request counts.
        admitted: Whether the request was admitted before, which exempts it from the size limit.
        process: For an offer slot, the worker process.
        prefetch: Whether it is a prefetch, which never becomes starved.
    """

    uninterrupted: bool
    priority: int
    arrival: int
    key: str
    model: str = field(compare=False)
    tenant: str = field(compare=False)
    cost: float = field(compare=False)
    admitted: bool = field(compare=False, default=False)
    reason: WaitReason = field(compare=False, default=WaitReason.CAPACITY)
    process: Process | None = field(compare=False, default=None)
    prefetch: bool = field(compare=False, default=False)

    @property
    def flow(self) -> FlowKey:
        return self.model, self.tenant

    @property
    def blocker(self) -> Blocker:
        return self.process or self.reason


@dataclass(slots=True)
class _Flow:
    weight: float
    virtual_time: float
    waiters: dict[Blocker, list[Waiter]] = field(default_factory=dict)  # No list is empty.
    checked_out: dict[str, Waiter] = field(default_factory=dict)  # By request id.

    @property
    def size(self) -> int:
        return sum(map(len, self.waiters.values()))


class FairQueue:
    """Orders waiting requests fairly across tenants. A tenant that is missing from `weights` has weight 1."""

    def __init__(self, max_size: int, weights: dict[str, float] | None = None) -> None:
        self._max_size = max_size
        self._weights = weights or {}
        self._flows: dict[FlowKey, _Flow] = {}
        self._by_key: dict[str, Waiter] = {}
        self.counts: Counter[Blocker] = Counter()  # Has only the blockers of queued requests.
        self._virtual_time = 0.0  # The virtual time of the flow that was served last.
        # An idle flow keeps its virtual time, so that a tenant cannot erase its usage by emptying its queue.
        self._idle: LRUCache[FlowKey, float] = LRUCache(_MAX_IDLE_FLOWS)

    def __len__(self) -> int:
        return len(self._by_key)

    def get(self, key: str) -> Waiter | None:
        """Return a request's entry, or None if it is not queued."""
        return self._by_key.get(key)

    def lacks_capacity(self, model: str) -> bool:
        """Return whether any request for the model waits for capacity."""
        return any(key[0] == model and WaitReason.CAPACITY in flow.waiters for key, flow in self._flows.items())

    def oldest(self, key: FlowKey) -> Waiter | None:
        """Return a flow's oldest request of the lowest `priority` value that lacks capacity, even if it is checked out."""
        flow = self._flows.get(key)
        if flow is None:
            return None
        waiters = (*flow.waiters.get(WaitReason.CAPACITY, ()), *flow.checked_out.values())
        blocked = (waiter for waiter in waiters if waiter.reason is WaitReason.CAPACITY and not waiter.prefetch)
        return min(blocked, key=lambda waiter: (waiter.priority, waiter.arrival), default=None)

    def add(self, waiter: Waiter) -> bool:
        """Queue a request, or return False if `max_size` requests would be ahead of it."""
        lists = self._flows[waiter.flow].waiters.values() if waiter.flow in self._flows else ()
        # Only two classes are told apart, because ever higher priorities would otherwise never meet the limit.
        own = sum(bisect(waiters, _is_background(waiter), key=_is_background) for waiters in lists)
        ahead = own + sum(min(flow.size, own + 1) for key, flow in self._flows.items() if key != waiter.flow)
        if ahead >= self._max_size and not waiter.admitted:
            return False
        self._insert(waiter)
        return True

    def restore(self, waiter: Waiter) -> None:
        """Put a checked-out request back, possibly with another reason, ignoring the size limit."""
        self._insert(waiter)
        del self._flows[waiter.flow].checked_out[waiter.key]

    def commit(self, waiter: Waiter) -> None:
        """Make a checkout final and charge the request's cost to its flow."""
        flow = self._flows[waiter.flow]
        self._virtual_time = max(self._virtual_time, flow.virtual_time)
        flow.virtual_time += flow.checked_out.pop(waiter.key).cost / flow.weight
        self._remove_flow_if_idle(waiter.flow)

    def checkout(self, blocker: Blocker, skip: Collection[str] = ()) -> Waiter | None:
        """Tentatively remove the blocker's next request that is not in `skip`. `commit` or `restore` must follow.

        The requests in `skip` found no worker. A flow with fewer of them goes first whatever its virtual time, so that
        one flow's blocked requests cannot use up the tries of the others.
        """
        best: tuple[int, float, FlowKey] | None = None
        chosen: Waiter | None = None
        for key, flow in self._flows.items():
            waiters = flow.waiters.get(blocker, ())
            skipped = next((index for index, waiter in enumerate(waiters) if waiter.key not in skip), None)
            if skipped is None:
                continue
            pending = sum(waiter.cost for waiter in flow.checked_out.values())
            rank = (skipped, flow.virtual_time + pending / flow.weight, key)
            if best is None or rank < best:
                best = rank
                chosen = waiters[skipped]
        return None if chosen is None else self.checkout_key(chosen.key)

    def checkout_key(self, key: str) -> Waiter:
        """Check out a particular queued request, whatever its position."""
        chosen = self._by_key[key]
        self._flows[chosen.flow].checked_out[chosen.key] = chosen
        self._remove(chosen)
        return chosen

    def discard(self, key: str) -> None:
        """Remove a cancelled or expired request, if it is queued, without charging its flow."""
        waiter = self._by_key.get(key)
        if waiter is not None:
            self._remove(waiter)

    def _insert(self, waiter: Waiter) -> None:
        self._by_key[waiter.key] = waiter
        flow = self._flows.get(waiter.flow)
        if flow is None:
            virtual_time = max(self._idle.pop(waiter.flow, 0.0), self._virtual_time)
            flow = self._flows[waiter.flow] = _Flow(self._weights.get(waiter.tenant, 1.0), virtual_time)
        insort(flow.waiters.setdefault(waiter.blocker, []), waiter)
        self.counts[waiter.blocker] += 1

    def _remove(self, waiter: Waiter) -> None:
        del self._by_key[waiter.key]
        waiters = self._flows[waiter.flow].waiters
        blocker = waiter.blocker
        waiters[blocker].remove(waiter)
        if not waiters[blocker]:
            del waiters[blocker]
        self.counts[blocker] -= 1
        if not self.counts[blocker]:
            del self.counts[blocker]
        self._remove_flow_if_idle(waiter.flow)

    def _remove_flow_if_idle(self, key: FlowKey) -> None:
        flow = self._flows[key]
        if not (flow.waiters or flow.checked_out):
            self._idle[key] = self._flows.pop(key).virtual_time


def _is_background(waiter: Waiter) -> bool:
    """Return whether an entry sorts after all those of its flow that have the default priority."""
    return waiter.uninterrupted and waiter.priority > 0
