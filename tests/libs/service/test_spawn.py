"""The background tasks of a service."""

from __future__ import annotations

import asyncio
import inspect

from segue.service.lifecycle import Service
from segue.service.settings import ServiceSettings


async def test_work_that_is_cancelled_before_it_starts_is_closed() -> None:
    """Python warns that a coroutine "was never awaited" if it is freed without having run or been closed."""
    async with asyncio.TaskGroup() as tasks:
        service = Service(ServiceSettings(), tasks)
        work = asyncio.sleep(3_600)
        task = service.spawn(work, "spawned just before shutdown")
        await service._cancel_background()
    assert task.cancelled()
    assert inspect.getcoroutinestate(work) == inspect.CORO_CLOSED
