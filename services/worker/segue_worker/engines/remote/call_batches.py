"""Run many short calls on a thread pool, and hand them over in batches.

Each token of an answer with a grammar is checked on a thread, because a hostile grammar could stall the event loop. A
check takes microseconds, which is far less than `run_in_executor` takes to wake a thread and then the loop. So the
calls of one iteration of the loop, which are mostly those of one step of the server, share these wakeups.

Every thread of the pool takes calls from a batch, and a result does not wait for the rest of its batch. A slow call
thus occupies one thread, and delays no other call.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor
from dataclasses import dataclass
from typing import Any


@dataclass(slots=True)
class _Call:
    function: Callable[[], Any]
    future: asyncio.Future[Any]
    result: Any = None
    error: BaseException | None = None


class CallBatches:
    """Submits calls to `executor`, which has `threads` threads. Each caller must wait for one call at a time."""

    def __init__(self, executor: Executor, threads: int) -> None:
        self._loop = asyncio.get_running_loop()
        self._executor = executor
        self._threads = threads
        self._next_batch: deque[_Call] = deque()
        self._finished: deque[_Call] = deque()
        self._is_delivery_scheduled = False

    def run[T](self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Return the future outcome of `function()`. It starts after all earlier work of the executor has started."""
        if not self._next_batch:
            self._loop.call_soon(self._submit_batch)
        call = _Call(function, self._loop.create_future())
        self._next_batch.append(call)
        return call.future

    def _submit_batch(self) -> None:
        batch = self._next_batch
        self._next_batch = deque()
        for _ in range(min(len(batch), self._threads)):
            self._executor.submit(self._work_through, batch)

    def _work_through(self, batch: deque[_Call]) -> None:
        """Run on a thread until the batch, which it shares with the other threads, is empty."""
        while True:
            try:
                call = batch.popleft()
            except IndexError:
                return
            try:
                call.result = call.function()
            except BaseException as error:  # A panic in a Rust library is no `Exception`.
                call.error = error
            self._finished.append(call)
            if not self._is_delivery_scheduled:
                self._is_delivery_scheduled = True
                self._loop.call_soon_threadsafe(self._deliver)

    def _deliver(self) -> None:
        self._is_delivery_scheduled = False  # This comes first, so that a call that finishes meanwhile is not missed.
        while self._finished:
            call = self._finished.popleft()
            if call.future.cancelled():
                continue
            if call.error is None:
                call.future.set_result(call.result)
            else:
                call.future.set_exception(call.error)
