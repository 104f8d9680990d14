"""The router's only queue, in which a request waits until a worker can take it. `RouterMachine` owns it.

Each tenant has a subqueue for each model, and the subqueues are served by start-time fair queueing (Goyal et al.,
1996). Serving a request advances its subqueue's virtual time by cost / tenant weight, and the subqueue with the lowest
virtual time goes next. Here tenant "a" has twice the tenant weight of "b", and so is served twice as often:

>>> queue = FairQueue(max_size=100, tenant_weights={"a": 2.0})
>>> for arrival, name in enumerate(["a1", "a2", "a3", "a4", "b1", "b2"]):
...     _ = queue.add(Waiter(request_id=name, model="m", tenant=name[0], arrival=arrival, cost=100))
>>> served = []
>>> while waiter := queue.checkout(WaitReason.CAPACITY):
...     queue.commit(waiter)
...     served.append(waiter.request_id)
>>> served
['a1', 'b1', 'a2', 'a3', 'b2', 'a4']

After each request, the virtual times are:

    served               a1    b1    a2    a3    b2    a4
    virtual time of a    50    50   100   150   150   200
    virtual time of b     0   100   100   100   200   200

The queue has a virtual time too: the highest that any subqueue had when it was served. A subqueue that was empty
starts no lower than that, so a tenant earns no credit by idling.

Dequeuing has two steps, because under overload most dequeued requests still find no worker. `checkout` removes a
request tentatively, and the machine plans it. `commit` then charges its tenant, or `put_back` undoes the checkout.

The size limit counts only the requests that would be ahead of a new request if the subqueues were served round robin.
One tenant can therefore fill its subqueue without keeping others out. If "a" has 100 requests queued and "b" has 2:

    a new request of a    is 101st in its subqueue, behind 100 of a and 2 of b    102, refused at a `max_size` of 100
    a new request of b    is 3rd in its subqueue, behind 2 of b and 3 of a          5

The second subqueue can thus grow to about half of `max_size`, the third to a third, and so on. The total stays below
`max_size * (1 + 1/2 + 1/3 + ...)`, which is at most `max_size * (1 + ln max_size)`.

A tenant's background work does not count as ahead of its interactive requests, which can double that total.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from enum import IntEnum, StrEnum

from cachetools import LRUCache

from segue.protocol.common import WorkerProcess

RECHECK_MS = 1_000.0
"""How often a deferred request is planned again, unless there are many."""

_MAX_RECHECKS_PER_S = 20  # For each model. Plans run on the event loop that forwards tokens.
_MAX_IDLE_SUBQUEUES = 4_096


class WaitReason(StrEnum):
    """Why a request is queued, and which event wakes it."""

    CAPACITY = "capacity"
    """No worker has capacity for the request. A heartbeat or the end of another request wakes it."""
    OFFER_SLOT = "offer-slot"
    """Its best worker has the maximum of unanswered offers, one in each offer slot. The next answer wakes it."""
    NO_WORKER = "no-worker"
    """No ready worker can run it, or all have just failed it. A change in the ready workers or a timer wakes it."""
    DEFERRED = "deferred"
    """It yields to running tasks, or its prompt may crash a worker that cannot be risked. A timer wakes it."""
    PREFETCH = "prefetch"
    """The cancelled prefetch of its handover still occupies pages. The end of the prefetch or a timer wakes it."""


class Precedence(IntEnum):
    """The first criterion of the order within a subqueue. The lower value goes first."""

    INTERRUPTED_STREAM = 0  # An interactive stream that was preempted, or has lost its worker or router.
    NORMAL = 1


WaitCondition = WaitReason | WorkerProcess
"""The key by which requests are dequeued: their `WaitReason` or, for OFFER_SLOT, the worker process."""

SubqueueKey = tuple[str, str]
"""A model and a tenant."""


@dataclass(frozen=True, slots=True, order=True, kw_only=True)
class Waiter:
    """A request's entry in the queue. The entries of a subqueue sort by their first four fields.

    Attributes:
        priority: The request's priority. Lower values go first, and values above 0 are background work.
        arrival: A sequence number that grows with each request.
        cost: Input plus predicted output tokens, so that tenants share work rather than request counts.
        admitted: Whether a worker has accepted a part of the request or of its task. The size limit then does not
            apply, and the ingresses' `max_requests` bound the queue.
        process: The worker process for whose offer slot the request waits, if that is its `reason`.
        prefetch: Whether the request is the prefetch of a handover, which never counts as starved.
    """

    precedence: Precedence = Precedence.NORMAL
    priority: int = 0
    arrival: int
    request_id: str
    model: str = field(compare=False)
    tenant: str = field(compare=False)
    cost: float = field(compare=False)
    admitted: bool = field(compare=False, default=False)
    reason: WaitReason = field(compare=False, default=WaitReason.CAPACITY)
    process: WorkerProcess | None = field(compare=False, default=None)
    prefetch: bool = field(compare=False, default=False)

    @property
    def urgency(self) -> tuple[Precedence, int]:
        """The order in which requests become starved. The lowest value goes first."""
        return self.precedence, self.priority

    @property
    def subqueue(self) -> SubqueueKey:
        return self.model, self.tenant

    @property
    def condition(self) -> WaitCondition:
        return self.reason if self.process is None else self.process


@dataclass(slots=True)
class _Subqueue:
    """One tenant's waiting requests for one model."""

    tenant_weight: float
    virtual_time: float
    waiters: dict[WaitCondition, list[Waiter]] = field(default_factory=dict)  # Each list is sorted and not empty.
    checked_out: dict[str, Waiter] = field(default_factory=dict)  # By request id.

    @property
    def size(self) -> int:
        return sum(map(len, self.waiters.values()))

    @property
    def expected_virtual_time(self) -> float:
        """The virtual time after all checked-out requests are committed."""
        pending_cost = sum(waiter.cost for waiter in self.checked_out.values())
        return self.virtual_time + pending_cost / self.tenant_weight


class FairQueue:
    """Orders waiting requests fairly across tenants. A tenant that is missing from `tenant_weights` has 1.

    Attributes:
        counts: The number of queued requests for each condition that has any. Checked-out requests do not count.
    """

    def __init__(self, max_size: int, tenant_weights: dict[str, float] | None = None) -> None:
        self.counts: Counter[WaitCondition] = Counter()
        self._max_size = max_size
        self._tenant_weights = tenant_weights or {}
        self._subqueues: dict[SubqueueKey, _Subqueue] = {}
        self._by_request_id: dict[str, Waiter] = {}
        self._total_cost = 0.0  # Of the entries in `_by_request_id`.
        self._virtual_time = 0.0  # The highest that a subqueue had when it was served, before it was charged.
        # An empty subqueue keeps its virtual time, so that a tenant cannot erase its usage by emptying it.
        self._idle_virtual_times: LRUCache[SubqueueKey, float] = LRUCache(_MAX_IDLE_SUBQUEUES)

    def __len__(self) -> int:
        return len(self._by_request_id)

    @property
    def mean_cost(self) -> float:
        """The mean `cost` of the queued requests, in tokens, or 0 if there are none."""
        return self._total_cost / max(1, len(self))

    def recheck_ms(self, model: str) -> float:
        """Return when to plan a deferred request again. Among many for one model, some request soon finds any room."""
        subqueues = (subqueue for (queued_model, _), subqueue in self._subqueues.items() if queued_model == model)
        deferred = sum(len(subqueue.waiters.get(WaitReason.DEFERRED, ())) for subqueue in subqueues)
        return max(RECHECK_MS, 1_000 * deferred / _MAX_RECHECKS_PER_S)

    def get(self, request_id: str) -> Waiter | None:
        """Return a request's entry, or None if it is not queued."""
        return self._by_request_id.get(request_id)

    def any_waits_for_capacity(self, model: str) -> bool:
        """Return whether any request for the model waits for capacity."""
        return any(
            queued_model == model and WaitReason.CAPACITY in subqueue.waiters
            for (queued_model, _), subqueue in self._subqueues.items()
        )

    def oldest(self, key: SubqueueKey) -> Waiter | None:
        """Return the earliest arrival among a subqueue's most urgent requests that wait for capacity, or None.

        Only this request can become starved. Checked-out requests are included, and prefetches are not.
        """
        subqueue = self._subqueues.get(key)
        if subqueue is None:
            return None
        waiters = (*subqueue.waiters.get(WaitReason.CAPACITY, ()), *subqueue.checked_out.values())
        eligible = (waiter for waiter in waiters if waiter.reason is WaitReason.CAPACITY and not waiter.prefetch)
        return min(eligible, key=lambda waiter: (waiter.urgency, waiter.arrival), default=None)

    def add(self, waiter: Waiter) -> bool:
        """Queue a request, or return False if `max_size` requests would be ahead of it."""
        if not waiter.admitted and self._count_ahead(waiter) >= self._max_size:
            return False
        self._insert(waiter)
        return True

    def checkout(self, condition: WaitCondition, skip: Collection[str] = ()) -> Waiter | None:
        """Tentatively remove the next request that waits for `condition`. `commit` or `put_back` must follow.

        Args:
            skip: The ids of requests that have just been tried and found no worker. The subqueue with the fewest
                skipped requests at its head goes first, and virtual time only breaks ties. The caller tries a limited
                number of requests, and one tenant's requests that fit nowhere could otherwise use up all the tries.

        Returns:
            The request's entry, or None if no other request waits for `condition`.
        """
        best_rank: tuple[int, float, SubqueueKey] | None = None
        chosen: Waiter | None = None
        for key, subqueue in self._subqueues.items():
            waiters = subqueue.waiters.get(condition, ())
            skipped = next((index for index, waiter in enumerate(waiters) if waiter.request_id not in skip), None)
            if skipped is None:  # The subqueue has no request to try.
                continue
            # The fewest skipped requests win, then the lowest virtual time. The key makes the choice deterministic.
            rank = (skipped, subqueue.expected_virtual_time, key)
            if best_rank is None or rank < best_rank:
                best_rank = rank
                chosen = waiters[skipped]
        return None if chosen is None else self.checkout_request(chosen.request_id)

    def checkout_request(self, request_id: str) -> Waiter:
        """Check out a particular queued request, whatever its position."""
        waiter = self._by_request_id[request_id]
        self._subqueues[waiter.subqueue].checked_out[request_id] = waiter  # This keeps the subqueue from being removed.
        self._remove(waiter)
        return waiter

    def commit(self, waiter: Waiter) -> None:
        """Make a checkout final, and charge the request's cost to its subqueue."""
        subqueue = self._subqueues[waiter.subqueue]
        cost = subqueue.checked_out.pop(waiter.request_id).cost
        self._virtual_time = max(self._virtual_time, subqueue.virtual_time)
        subqueue.virtual_time += cost / subqueue.tenant_weight
        self._remove_subqueue_if_idle(waiter.subqueue)

    def refund(self, waiter: Waiter) -> None:
        """Undo the charge of a `commit`, because the request has not run after all."""
        charge = waiter.cost / self._tenant_weights.get(waiter.tenant, 1.0)
        if waiter.subqueue in self._subqueues:
            self._subqueues[waiter.subqueue].virtual_time -= charge
        elif waiter.subqueue in self._idle_virtual_times:
            self._idle_virtual_times[waiter.subqueue] -= charge

    def put_back(self, waiter: Waiter) -> None:
        """Undo a checkout. The request may now wait for another reason, and the size limit does not apply."""
        self._insert(waiter)
        del self._subqueues[waiter.subqueue].checked_out[waiter.request_id]

    def discard(self, request_id: str) -> None:
        """Remove a cancelled or expired request, if it is queued, without charging its subqueue."""
        waiter = self._by_request_id.get(request_id)
        if waiter is not None:
            self._remove(waiter)

    def _count_ahead(self, waiter: Waiter) -> int:
        """Return how many requests would be served before a new one, if the subqueues were served round robin."""
        ahead_in_own = 0
        own = self._subqueues.get(waiter.subqueue)
        if own is not None:
            # Background work is behind all entries, and an interactive request is behind the interactive ones. Finer
            # priorities are ignored, or a tenant could evade the limit by making each request more urgent.
            if _is_background(waiter):
                ahead_in_own = own.size
            else:
                ahead_in_own = sum(_count_interactive(waiters) for waiters in own.waiters.values())

        # The new request would be served in round `ahead_in_own + 1`, and each round serves every other subqueue once.
        others = (subqueue for subqueue in self._subqueues.values() if subqueue is not own)
        return ahead_in_own + sum(min(subqueue.size, ahead_in_own + 1) for subqueue in others)

    def _insert(self, waiter: Waiter) -> None:
        subqueue = self._subqueues.get(waiter.subqueue)
        if subqueue is None:
            virtual_time = max(self._idle_virtual_times.pop(waiter.subqueue, 0.0), self._virtual_time)
            subqueue = _Subqueue(self._tenant_weights.get(waiter.tenant, 1.0), virtual_time)
            self._subqueues[waiter.subqueue] = subqueue

        insort(subqueue.waiters.setdefault(waiter.condition, []), waiter)
        self._by_request_id[waiter.request_id] = waiter
        self._total_cost += waiter.cost
        self.counts[waiter.condition] += 1

    def _remove(self, waiter: Waiter) -> None:
        del self._by_request_id[waiter.request_id]
        self._total_cost -= waiter.cost
        condition = waiter.condition

        waiters = self._subqueues[waiter.subqueue].waiters
        waiters[condition].remove(waiter)
        if not waiters[condition]:
            del waiters[condition]

        self.counts[condition] -= 1
        if not self.counts[condition]:
            del self.counts[condition]

        self._remove_subqueue_if_idle(waiter.subqueue)

    def _remove_subqueue_if_idle(self, key: SubqueueKey) -> None:
        subqueue = self._subqueues[key]
        if not subqueue.waiters and not subqueue.checked_out:
            self._idle_virtual_times[key] = subqueue.virtual_time
            del self._subqueues[key]


def _count_interactive(waiters: list[Waiter]) -> int:
    """Return the number of interactive entries in a sorted list, which is the index of its first background entry."""
    return bisect_left(waiters, True, key=_is_background)


def _is_background(waiter: Waiter) -> bool:
    """Return whether an entry is background work, which sorts after all other entries of its subqueue."""
    return waiter.precedence is Precedence.NORMAL and waiter.priority > 0
