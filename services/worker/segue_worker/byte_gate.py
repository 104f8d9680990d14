"""An asyncio semaphore that counts bytes, which bounds the memory held by concurrent chunk transfers."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import NamedTuple


class _Waiter(NamedTuple):
    size: int
    admitted: asyncio.Future[None]


class ByteGate:
    """Admits up to `limit` bytes at a time, in FIFO order. A request larger than the limit is admitted alone."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0
        self._waiters: deque[_Waiter] = deque()

    async def acquire(self, size: int) -> None:
        """Wait until `size` bytes are available and take them. A cancelled call takes nothing."""
        if not self._waiters and self._fits(size):
            self.used += size
            return

        admitted = asyncio.get_running_loop().create_future()
        self._waiters.append(_Waiter(size, admitted))
        try:
            await admitted
        except asyncio.CancelledError:
            if admitted.done() and not admitted.cancelled():
                self.release(size)  # It was admitted just before the cancellation.
            else:
                # It may have been first in the queue, and blocked smaller requests that fit.
                self._waiters = deque(waiter for waiter in self._waiters if waiter.admitted is not admitted)
                self._admit()
            raise

    def release(self, size: int) -> None:
        """Return `size` bytes and wake the waiters that now fit."""
        self.used -= size
        self._admit()

    def _fits(self, size: int) -> bool:
        return self.used + size <= self.limit or self.used == 0

    def _admit(self) -> None:
        while self._waiters and self._fits(self._waiters[0].size):
            size, admitted = self._waiters.popleft()
            if not admitted.done():  # Otherwise it was cancelled.
                self.used += size
                admitted.set_result(None)
