"""Exponential backoff for the background loops that call the catalog and the object store."""

from __future__ import annotations

import asyncio
import random

from segue.backoff import Backoff

BACKOFF = Backoff(initial_s=0.1, max_s=5.0)


class RetryDelay:
    """Counts the consecutive failures of one retry loop and sleeps accordingly."""

    def __init__(self) -> None:
        self.failures = 0

    async def wait(self, retry_after_s: float | None = None) -> None:
        """Sleep after a failure. A longer `retry_after_s` from the server is honoured up to the maximum delay."""
        self.failures += 1
        delay_s = BACKOFF.delay_s(self.failures, random.random())  # noqa: S311
        if retry_after_s is not None:
            delay_s = max(delay_s, retry_after_s)
        await asyncio.sleep(min(delay_s, BACKOFF.max_s))

    def reset(self) -> None:
        """Return to the shortest delay after a success."""
        self.failures = 0
