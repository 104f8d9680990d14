"""Limit how many choices of one request run at once. `Generation.run` acquires a slot before it starts each choice."""

from __future__ import annotations

import asyncio

from segue.supervision import wait_until_set
from segue_ingress.sharing import Budget
from segue_ingress.tenants.quota import Quota

# A waiting choice polls for the slots that other requests free. New requests, which are refused if they find no slot,
# thus get those slots first.
_RETRY_S = 0.25


class ChoiceSlots:
    """The slots of one request's running choices.

    A choice is one of the request's `n` answers. One choice runs in the slot that the request took at authentication.
    Each further choice borrows a slot from both the tenant's concurrency limit (`quota`) and the ingress's own limit
    (`budget`).

    A request can thus always run one choice, so requests cannot deadlock. The wait for a slot needs no timeout,
    because it ends at the latest when the request's running choices do.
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
