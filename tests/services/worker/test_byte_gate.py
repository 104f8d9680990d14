"""The byte gate admits callers in order and never exceeds its limit, except for one oversized caller alone."""

import asyncio
from typing import NamedTuple

from hypothesis import given
from hypothesis import strategies as st

from segue_worker.byte_gate import ByteGate

LIMIT = 30


class Caller(NamedTuple):
    """A caller that holds `size` bytes for some iterations of the event loop, or is cancelled if it has to wait."""

    size: int
    iterations: int
    cancel: bool


CALLERS = st.builds(Caller, size=st.integers(1, 50), iterations=st.integers(0, 3), cancel=st.booleans())


@given(st.lists(CALLERS, min_size=1, max_size=40))
def test_every_caller_that_is_not_cancelled_is_admitted_in_order(callers):
    async def run() -> None:
        gate = ByteGate(LIMIT)
        admitted: list[int] = []
        held: dict[int, int] = {}

        async def hold(index: int, size: int, iterations: int) -> None:
            await gate.acquire(size)
            held[index] = size
            admitted.append(index)
            assert sum(held.values()) <= gate.used <= max(LIMIT, size)
            for _ in range(iterations):
                await asyncio.sleep(0)
            gate.release(held.pop(index))

        tasks = {
            index: asyncio.create_task(hold(index, caller.size, caller.iterations))
            for index, caller in enumerate(callers)
        }
        await asyncio.sleep(0)
        for index, caller in enumerate(callers):
            if caller.cancel and index not in admitted:
                tasks.pop(index).cancel()
        await asyncio.wait_for(asyncio.gather(*tasks.values()), timeout=30)
        await asyncio.sleep(0)
        assert gate.used == len(gate._waiters) == 0
        assert admitted == list(tasks)

    asyncio.run(run())
