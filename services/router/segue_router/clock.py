"""The clock and the task-spawning type that the router's components share."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from typing import Any

Spawn = Callable[[Coroutine[Any, Any, None], str], asyncio.Task[None]]
"""The type of `Service.spawn`, which starts a named background task and stops the service if the task crashes."""


def now_ms() -> float:
    """Return monotonic time in milliseconds, the unit of the state machines.

    The event loop's clock is too coarse to measure TTFT: uvloop rounds it to 1 ms and updates it once per iteration.
    """
    return time.monotonic() * 1_000
