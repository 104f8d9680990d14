"""Short calls share their trips to the threads, and one call's delay, error or cancellation affects no other."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest.mock import patch

import pytest

from segue_worker.engines.remote.call_batches import CallBatches
from tests.support.polling import TIMEOUT_S

THREADS = 2


@pytest.fixture
def executor() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(THREADS) as executor:
        yield executor


async def test_the_calls_of_one_iteration_are_submitted_once_for_each_thread(executor: ThreadPoolExecutor) -> None:
    batches = CallBatches(executor, THREADS)
    with patch.object(executor, "submit", wraps=executor.submit) as submit:
        results = await asyncio.gather(*(batches.run(partial(abs, -number)) for number in range(256)))
    assert (results, submit.call_count) == (list(range(256)), THREADS)


async def test_a_slow_a_failed_and_a_cancelled_call_hold_up_no_other(executor: ThreadPoolExecutor) -> None:
    batches = CallBatches(executor, THREADS)
    may_end = threading.Event()
    slow = batches.run(partial(may_end.wait, TIMEOUT_S))
    batches.run(int).cancel()
    failed = batches.run(partial(int, "x"))
    assert await batches.run(partial(int, "7")) == 7
    with pytest.raises(ValueError, match="invalid literal"):
        await failed
    assert not slow.done()
    may_end.set()
    assert await slow
