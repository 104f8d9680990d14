"""Imitate a noisy machine, so that a test that depends on timing fails often enough to be found.

Load from other processes rarely does that, because the kernel favours a process that mostly sleeps.
"""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from concurrent.futures import thread
from contextlib import contextmanager
from selectors import DefaultSelector
from typing import Any
from unittest.mock import patch

_MEAN_STALL_S = 0.01
_STALL_PROBABILITY = 0.1
_MIN_RUN_S = 0.002  # Without it, a test with a million iterations of the loop would take hours.


@contextmanager
def random_stalls() -> Iterator[None]:
    """Stall this process's event loops before some iterations, and its thread pools before some jobs."""
    # Tests may seed `random` or patch `time`, so keep a generator and the original functions.
    generator = random.Random()
    sleep = time.sleep
    clock = time.monotonic
    select = DefaultSelector.select
    run_job = thread._WorkItem.run
    next_stall_at = 0.0

    def stall() -> None:
        nonlocal next_stall_at
        if clock() >= next_stall_at and generator.random() < _STALL_PROBABILITY:
            sleep(generator.expovariate(1 / _MEAN_STALL_S))
            next_stall_at = clock() + _MIN_RUN_S

    def stalled_select(selector: DefaultSelector, timeout: float | None = None) -> Any:
        events = select(selector, timeout)
        stall()
        return events

    def stalled_job(job: Any, *args: Any) -> None:
        stall()
        run_job(job, *args)

    with patch.object(DefaultSelector, "select", stalled_select), patch.object(thread._WorkItem, "run", stalled_job):
        yield
