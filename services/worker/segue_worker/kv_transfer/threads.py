"""Helpers for running blocking storage work beside the event loop and decode."""

from __future__ import annotations

import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

_NICENESS = 10


def background_executor(threads: int, name: str) -> ThreadPoolExecutor:
    """Create a thread pool with low scheduling priority, so that its work does not slow down decode."""
    return ThreadPoolExecutor(threads, thread_name_prefix=name, initializer=lower_priority)


def lower_priority() -> None:
    """Give the calling thread a low scheduling priority."""
    # Only Linux has per-thread niceness. Elsewhere the call would slow down the whole process.
    if sys.platform == "linux":
        with suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), _NICENESS)
