"""Limit how many choices of one request run at once. `Generation.run` acquires a slot before it starts each choice."""

from __future__ import annotations

import asyncio

from segue.supervision import wait_until_set
from segue_ingress.sharing import Budget
from segue_ingress.tenants.quota import Quota

# Looking for free slots periodically lets the tenant's new requests, which cannot wait, take them first.
_RETRY_S = 0.25


class ChoiceSlots:
    """The slots of one request's running choices.

    One choice runs in the slot that the request took at authentication. Each further choice borrows a slot from both
    the tenant's `quota` and the ingress's `budget`. A request thus advances without any other request's help, so
    requests cannot deadlock, and the deadlines of its running choices bound the wait for a slot.
    """

    def __init__(self, tenant: str, quota: Quota, budget: Budget) -> None:
        self._tenant = tenant
        self._quota = quota
        self._budget = budget
        self._running = 0
        self._released = asyncio.Event()

    async def acquire(self) -> None:
        """Wait until another choice may run. Only one task may call this at a time."""
        while self._running and not self._try_borrow():
            self._released.clear()
            await wait_until_set(self._released, _RETRY_S)
        self._running += 1

    def release(self) -> None:
        """Record that a choice has ended."""
        self._running -= 1
        if self._running:  # The last running choice has the request's own slot, and all others have a borrowed slot.
            self._quota.release_slot()
            self._budget.add(self._tenant, -1)
        self._released.set()

    def _try_borrow(self) -> bool:
        if not self._quota.try_take_slot():
            return False
        if not self._budget.try_take(self._tenant):
            self._quota.release_slot()
            return False
        return True
