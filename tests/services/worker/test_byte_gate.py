"""The byte gate admits callers in order and never exceeds its limit, except for one oversized caller alone."""

import asyncio

from hypothesis import given
from hypothesis import strategies as st

from segue_worker.byte_gate import ByteGate


@given(st.lists(st.tuples(st.integers(1, 50), st.integers(0, 3), st.booleans()), min_size=1, max_size=40))
def test_every_caller_that_is_not_cancelled_is_admitted_in_order(callers):
    async def run() -> None:
        gate = ByteGate(30)
        admitted: list[int] = []
        held: dict[int, int] = {}

        async def hold(index: int, size: int, iterations: int) -> None:
            await gate.acquire(size)
            held[index] = size
            admitted.append(index)
            assert sum(held.values()) <= gate.used <= max(30, size)
            for _ in range(iterations):
                await asyncio.sleep(0)
            gate.release(held.pop(index))

        tasks = {
            index: asyncio.create_task(hold(index, size, iterations))
            for index, (size, iterations, _) in enumerate(callers)
        }
        await asyncio.sleep(0)
        for index, (_, _, cancel) in enumerate(callers):
            if cancel and index not in admitted:
                tasks.pop(index).cancel()
        await asyncio.wait_for(asyncio.gather(*tasks.values()), 30)
        await asyncio.sleep(0)
        assert gate.used == len(gate._waiters) == 0
        assert admitted == list(tasks)

    asyncio.run(run())
