"""Poll for a condition that another process brings about without sending a notification."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator


class WaitTimeoutError(RuntimeError):
    """A polled condition did not become true before its deadline."""


async def poll(condition: str, timeout_s: float = 120.0, interval_s: float = 0.05) -> AsyncIterator[None]:
    """Yield once per attempt, until the caller leaves the loop.

    Example:
        async for _ in poll("the file exists"):
            if path.exists():
                break

    Raises:
        WaitTimeoutError: If the loop is still running after `timeout_s`. The message quotes `condition`.
    """
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        yield
        await asyncio.sleep(interval_s)
    raise WaitTimeoutError(f"timed out after {timeout_s:g} s waiting until {condition}")
