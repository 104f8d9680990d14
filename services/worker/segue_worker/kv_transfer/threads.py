"""Helpers for running blocking storage work beside the event loop and decode."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

_NICENESS = 10


def background_executor(threads: int, name: str) -> ThreadPoolExecutor:
    """Create a thread pool with low scheduling priority, so that its work does not slow down decode."""
    return ThreadPoolExecutor(threads, thread_name_prefix=name, initializer=_lower_priority)


class DaemonExecutor(Executor):
    """A thread pool for work that may never return, such as a read from a hung disk.

    Python waits at exit for the threads of a `ThreadPoolExecutor`, but not for these. Callers bound the queue.
    """

    def __init__(self, threads: int, name: str, *, low_priority: bool = False) -> None:
        self._max_threads, self._name, self._low_priority = threads, name, low_priority
        self._jobs: SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = SimpleQueue()
        self._lock = threading.Lock()
        self._threads = 0
        self._closed = False

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Queue a call. After `shutdown`, the returned future is cancelled."""
        future: Future[T] = Future()
        with self._lock:
            if self._closed:
                future.cancel()
                return future
            self._jobs.put((future, partial(fn, *args, **kwargs)))
            if self._threads < self._max_threads:
                self._threads += 1
                threading.Thread(target=self._work, name=f"{self._name}_{self._threads}", daemon=True).start()
        return future

    def shutdown(self, wait: bool = False, *, cancel_futures: bool = False) -> None:
        """Let the threads end after the queued calls. This never waits or cancels; use the futures for that."""
        with self._lock:
            self._closed = True
            for _ in range(self._threads):
                self._jobs.put(None)

    def _work(self) -> None:
        if self._low_priority:
            _lower_priority()
        while (job := self._jobs.get()) is not None:
            _run(*job)
            del job  # An idle thread must not keep a buffer alive.


def _run(future: Future[T], call: Callable[[], T]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(call())
        except BaseException as error:
            future.set_exception(error)


def _lower_priority() -> None:
    # Only Linux has per-thread niceness. Elsewhere the call would slow down the whole process.
    if sys.platform == "linux":
        with suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), _NICENESS)
