"""Divide the ingress's resources among tenants, so that one tenant cannot lock out the others.

A `Budget` divides something that requests hold, such as memory. A `FairSemaphore` divides the time of something that
requests wait for, such as a thread. The `Pacer` divides the event loop's own time. All are used from the loop only.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, defaultdict, deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

_STARTS_PER_ITERATION = 8


def fair_share(room: int) -> int:
    """Return how much one of several tenants may hold of the room that the others leave. `Budget` explains the rule."""
    return room * 7 // 8 if room > 1 else room


class Budget:
    """A quantity of which each tenant may hold seven eighths of what the other tenants leave.

    Nothing is taken back from a running request, so the last eighth is what a newcomer finds. Once it is in use, the
    largest holders are over their share, and busy tenants approach equal shares as their requests end. Network switches
    share their buffers this way (Choudhury and Hahne, "Dynamic queue length thresholds", 1998).

    Args:
        capacity: The total, in any unit.
        is_shared: Returns whether there are several tenants. The only tenant may hold everything.
    """

    def __init__(self, capacity: int, is_shared: Callable[[], bool] = lambda: False) -> None:
        self.capacity = capacity
        self.reserved = 0
        self._is_shared = is_shared
        self._held: Counter[str] = Counter()

    def held_by(self, tenant: str) -> int:
        return self._held[tenant]

    def room_for(self, tenant: str) -> int:
        """Return the capacity that other tenants do not hold."""
        return self.capacity - self.reserved + self._held[tenant]

    def share_of(self, room: int) -> int:
        """Return how much of its room a tenant may hold."""
        return fair_share(room) if self._is_shared() else room

    def try_take(self, tenant: str) -> bool:
        """Take one unit if the tenant's share allows it, and return whether it did."""
        if self._held[tenant] >= self.share_of(self.room_for(tenant)):
            return False
        self.add(tenant, 1)
        return True

    def add(self, tenant: str, amount: int) -> None:
        """Record that the tenant holds `amount` more, or less if it is negative."""
        self.reserved += amount
        self._held[tenant] += amount


class Pacer:
    """Start only a few requests of each tenant in one iteration of the event loop.

    A small request is parsed and prepared on the loop, in up to a few milliseconds. Hundreds of them in every iteration
    would add seconds to each step of every other request. Connections bound the number of requests that wait.
    """

    def __init__(self) -> None:
        self._starts: dict[str, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(_STARTS_PER_ITERATION))

    async def wait(self, tenant: str) -> None:
        """Return when a request of the tenant may start, which is at once unless many others just have."""
        starts = self._starts[tenant]
        await starts.acquire()
        asyncio.get_running_loop().call_soon(starts.release)


class FairSemaphore:
    """A semaphore that serves the tenant that has held it for the least time (start-time fair queueing).

    Plain turns would not do: a prompt that is tokenized in fifty short steps would wait for fifty long ones.
    A handover takes several turns of the event loop, so a capacity above one keeps a serial resource busy.
    The callers bound the queue, because each of them holds a request slot or a connection.
    """

    def __init__(self, capacity: int = 1, clock: Callable[[], float] = time.monotonic) -> None:
        self._capacity = self._free = capacity
        self._clock = clock
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}
        self._used_s: dict[str, float] = {}
        self._floor_s = 0.0  # The usage of the tenant that was served last. Idle tenants save up no credit below it.

    @asynccontextmanager
    async def turn(self, tenant: str) -> AsyncIterator[None]:
        """Wait for the tenant's turn, and charge it for the duration of the block."""
        loop = asyncio.get_running_loop()
        granted: asyncio.Future[None] = loop.create_future()
        self._used_s[tenant] = max(self._used_s.get(tenant, 0.0), self._floor_s)
        self._waiting.setdefault(tenant, deque()).append(granted)
        self._dispatch()
        started_at = None
        try:
            await granted
            started_at = self._clock()
            yield
        finally:
            if started_at is not None:
                self._used_s[tenant] += self._clock() - started_at
            if not granted.cancelled():
                self._free += 1
                loop.call_soon(self._hand_over)  # The delay lets the caller's next step compete for this turn.
            elif granted in (queue := self._waiting.get(tenant, deque())):
                queue.remove(granted)
                if not queue:
                    del self._waiting[tenant]

    def _hand_over(self) -> None:
        self._dispatch()
        if self._free == self._capacity:  # Usage counts only while tenants compete.
            self._used_s.clear()
            self._floor_s = 0.0

    def _dispatch(self) -> None:
        while self._free and self._waiting:
            tenant = min(self._waiting, key=self._used_s.__getitem__)
            queue = self._waiting.pop(tenant)
            granted = queue.popleft()
            if queue:
                self._waiting[tenant] = queue  # At the end, so that tenants with equal usage alternate.
            if not granted.cancelled():
                self._free -= 1
                self._floor_s = self._used_s[tenant]
                granted.set_result(None)
