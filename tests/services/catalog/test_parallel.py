"""`gather` keeps the order of results and propagates failures and cancellation."""

from __future__ import annotations

import asyncio

import pytest

from segue_catalog.parallel import gather


async def finish_after(loop_iterations: int, result: int | Exception) -> int:
    for _ in range(loop_iterations):
        await asyncio.sleep(0)
    if isinstance(result, Exception):
        raise result
    return result


async def test_results_keep_the_order_of_the_coroutines() -> None:
    assert await gather(finish_after(loop_iterations=3 - i, result=i) for i in range(3)) == [0, 1, 2]


@pytest.mark.parametrize(("limit", "expected"), [(0, 9), (1, 1), (3, 3)], ids=["no limit", "one", "three"])
async def test_limit_bounds_the_coroutines_that_run_at_once(limit: int, expected: int) -> None:
    running: set[int] = set()
    counts = []

    async def work(number: int) -> int:
        running.add(number)
        counts.append(len(running))
        running.remove(await finish_after(loop_iterations=10 + number % 4 * 5, result=number))
        return number

    assert await gather(map(work, range(9)), limit=limit) == list(range(9))
    assert max(counts) == expected


async def test_failure_under_a_limit_starts_no_more_work() -> None:
    results = iter([1, KeyError("x"), 3, 4])
    with pytest.raises(KeyError):
        await gather((finish_after(loop_iterations=2, result=result) for result in results), limit=1)
    assert list(results) == [3, 4]


async def test_first_failure_is_raised_directly_and_cancels_the_others() -> None:
    ended = asyncio.Event()

    async def wait_forever() -> int:
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()
        return 0

    with pytest.raises(KeyError):
        await gather([wait_forever(), finish_after(loop_iterations=2, result=KeyError("x"))])
    assert ended.is_set()


async def test_a_failure_does_not_leave_the_caller_cancelled() -> None:
    caller = asyncio.current_task()
    assert caller is not None
    with pytest.raises(KeyError):
        await gather([finish_after(loop_iterations=2, result=KeyError("x")), finish_after(loop_iterations=5, result=1)])
    assert caller.cancelling() == 0
    with pytest.raises(TimeoutError):  # A leftover cancellation would raise CancelledError instead.
        async with asyncio.timeout(0.01):
            await asyncio.Event().wait()


async def test_cancellation_reaches_the_work_and_the_caller() -> None:
    started = asyncio.Event()
    ended = asyncio.Event()

    async def wait_forever() -> int:
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()
        return 0

    caller = asyncio.create_task(gather([wait_forever()]))
    await started.wait()
    caller.cancel()
    with pytest.raises(asyncio.CancelledError):
        await caller
    assert ended.is_set()
