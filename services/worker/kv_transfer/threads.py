"""Helpers for running blocking storage work beside the event loop and decode."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TypeVar

T = TypeVar("T")

_NICENESS = 10


def background_executor(threads: int, name: str) -> ThreadPoolExecutor:
    """Create a thread pool with low scheduling priority, so that its work does not slow down decode."""
    return ThreadPoolExecutor(threads, thread_name_prefix=name, initializer=_lower_priority)


def _lower_priority() -> None:
    # Only Linux has per-thread niceness. Elsewhere the call would slow down the whole process.
    if sys.platform == "linux":
        with suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), _NICENESS)


async def run_to_completion(work: Awaitable[T], on_cancel: Callable[[], None] | None = None) -> T:
    """Await `work`, and postpone the caller's cancellation until it has ended.

    A thread cannot be interrupted, so a cancelled caller must not free the buffers that the thread still uses.

    Args:
        work: An operation that ends in bounded time.
        on_cancel: Called if the caller is cancelled, to ask the operation to end early.
    """
    future = asyncio.ensure_future(work)
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        if on_cancel is not None:
            on_cancel()
        while not future.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([future])
        # The outcome no longer matters, but asyncio would report an unretrieved error as a crash.
        future.exception()
        raise
