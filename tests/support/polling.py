"""Wait for a condition that has no event. Only the standard library is used, so every service's tests can import it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

TIMEOUT_S = 60.0
_INTERVAL_S = 0.002


async def until(
    condition: Callable[[], object], description: str = "the condition", *, timeout_s: float | None = None
) -> None:
    """Poll until `condition` returns a true value.

    Raises:
        TimeoutError: After `timeout_s`, or by default after `TIMEOUT_S`. The message quotes `description`.
    """
    deadline = time.monotonic() + (timeout_s or TIMEOUT_S)
    while not condition():
        if time.monotonic() >= deadline:
            raise TimeoutError(f"timed out waiting for: {description}")
        await asyncio.sleep(_INTERVAL_S)
