"""Helpers for running blocking storage work beside the event loop and decode."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from segue import portability

_NICENESS = 10


def background_executor(threads: int, name: str) -> ThreadPoolExecutor:
    """Create a thread pool with low scheduling priority, so that its work does not slow down decode."""
    return ThreadPoolExecutor(threads, thread_name_prefix=name, initializer=lower_priority)


def lower_priority() -> None:
    """Give the calling thread a low scheduling priority."""
    portability.set_thread_niceness(_NICENESS)
