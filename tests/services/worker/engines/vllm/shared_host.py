"""Lets many tests use one vLLM process, which takes long to start."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from unittest.mock import AsyncMock, patch

from segue_worker.engines.vllm.engine import VllmEngine
from segue_worker.engines.vllm.factory import load_vllm_engine
from segue_worker.engines.vllm.host import protocol
from segue_worker.engines.vllm.process import HostProcess
from segue_worker.settings import WorkerSettings

_JOB_IDS = range(1, 100)
_MEMORY_BYTES = 128 << 20


@asynccontextmanager
async def shared_host(settings: WorkerSettings) -> AsyncIterator[Callable[[], Awaitable[VllmEngine]]]:
    """Yield a function that closes the previous engine and builds a new one on the same host.

    Each engine has its own page keys, so it cannot reuse anything that an earlier one has computed. All get the same
    host memory, because a host maps it only once.
    """
    engine = await load_vllm_engine(settings)
    process = engine.process

    async def new_engine() -> VllmEngine:
        nonlocal engine
        await engine.aclose()
        engine = VllmEngine(engine.describe(), process)
        return engine

    try:
        share_memory = AsyncMock(return_value=await process.share_memory(_MEMORY_BYTES))
        with patch.multiple(process, stop=partial(_end_all_jobs, process), share_memory=share_memory):
            yield new_engine
    finally:
        await process.stop()


async def _end_all_jobs(process: HostProcess) -> None:
    commands = [*map(protocol.Cancel, _JOB_IDS), *map(protocol.Release, _JOB_IDS)]
    await process.write(b"".join(map(protocol.encode, commands)))
    pending = set(map(protocol.Released, _JOB_IDS))
    while pending:
        pending -= {event for event in (await process.receive()).events if isinstance(event, protocol.Released)}
    await process.write(protocol.encode(protocol.Ping(clear_cache=True)))
    while protocol.Pong() not in (update := await process.receive()).events:
        pass
    assert not update.preemptions
