"""A timeout for silence follows the wall clock, except while the process that measures it is stalled or busy."""

from __future__ import annotations

import asyncio

import pytest

from segue.silence import STEPS, SilenceClock, SilenceTimer, silence_timeout
from tests.libs.tunnel.support.virtual_time import block_loop, virtual_time


@virtual_time
async def test_the_clock_counts_a_stall_as_two_steps() -> None:
    clock = SilenceClock(1.0, asyncio.get_running_loop().time)
    start = clock.now()
    await clock.step()
    block_loop(0.25)
    assert clock.now() - start == pytest.approx(1.25)
    block_loop(60)
    assert clock.now() - start == pytest.approx(2)
    await clock.step()
    assert clock.now() - start == pytest.approx(3)
    await clock.step()
    await clock.step()
    assert clock.now() - start == pytest.approx(4)


# A stall of 60 s counts as only two of the 50 steps of 0.1 s, so 4.8 s remain after it.
@pytest.mark.parametrize(("stall_s", "expected_s"), [(0, 5), (60, 64.8)])
@virtual_time
async def test_a_timeout_is_postponed_by_a_stall(stall_s: float, expected_s: float) -> None:
    now = asyncio.get_running_loop().time
    start = now()
    with pytest.raises(TimeoutError):
        async with silence_timeout(5):
            block_loop(stall_s)
            await asyncio.Event().wait()
    assert now() - start == pytest.approx(expected_s)


@pytest.mark.parametrize("timeout_s", [0.5, 5])
@virtual_time
async def test_a_busy_loop_gets_iterations_to_read_and_still_times_out(timeout_s: float) -> None:
    fired = asyncio.Event()
    iterations = 0
    SilenceTimer(timeout_s, fired.set)
    while not fired.is_set():
        block_loop(0.051)
        await asyncio.sleep(0)
        iterations += 1
    assert STEPS <= iterations <= max(timeout_s / 0.051, STEPS) + 3


@virtual_time
async def test_the_timeout_ends_with_its_block() -> None:
    async with silence_timeout(5):
        await asyncio.sleep(4)
    await asyncio.sleep(60)
