"""Run jobs on a remote engine whose server the test answers."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager

from segue_worker.engines.base import JobEnded
from segue_worker.engines.remote.factory import load_remote_engine
from segue_worker.settings import WorkerSettings
from tests.services.worker.engines.driver import Driver, Run, prompt
from tests.services.worker.engines.remote.scripted_server import Call, ScriptedServer


@asynccontextmanager
async def driving(server: ScriptedServer, **settings: object) -> AsyncIterator[Driver]:
    engine = await load_remote_engine(WorkerSettings(engine="remote", engine_url=server.url, **settings))
    async with aclosing(engine):
        driver = Driver(engine)
        await engine.warm_up()
        server.automatic = False
        yield driver


async def start(driver: Driver, server: ScriptedServer, length: int = 10, **fields: object) -> tuple[Run, Call]:
    return driver.submit(driver.reserve(prompt(length), **fields)), await server.calls.get()


async def ending(driver: Driver, run: Run) -> JobEnded:
    (event,) = (await driver.finish(run)).events_of(JobEnded)
    return event
