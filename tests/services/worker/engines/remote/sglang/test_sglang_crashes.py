"""SGLang reports no crash, so every end other than an orderly shutdown names the prompts that it was computing."""

from __future__ import annotations

import asyncio

import pytest

from segue_worker.engines.base import EngineFailed, JobEnded, JobStarted
from segue_worker.engines.remote import health
from segue_worker.engines.remote.connection import Connection
from segue_worker.engines.remote.kinds.base import ServerKind
from tests.services.worker.engines.driver import Driver, Run, prompt
from tests.services.worker.engines.remote.jobs import ending, start
from tests.services.worker.engines.remote.scripted_sglang import NOT_READY, ScriptedSglang
from tests.support.polling import TIMEOUT_S, until

pytestmark = pytest.mark.usefixtures("exits")


async def test_a_connection_that_closes_in_prefill_may_be_a_crash(
    driver: Driver, server: ScriptedSglang, exits
) -> None:
    run, _ = await start(driver, server)
    server.kill()
    await until(lambda: exits)
    assert driver.failure == EngineFailed(may_be_kill=True)
    assert driver.running_at_failure == [run.assignment] and run.events_of(JobStarted)


async def test_a_request_whose_connection_closed_is_not_sent_again(
    driver: Driver, server: ScriptedSglang, exits
) -> None:
    run, call = await start(driver, server)
    call.writer.close()
    await until(lambda: run.events_of(JobEnded) or not server.calls.empty())
    assert "connection to the server failed" in (await ending(driver, run)).error
    assert server.calls.empty() and not exits


async def test_a_request_that_never_reached_the_server_has_not_started(driver: Driver, server: ScriptedSglang) -> None:
    server.refuse_connections()
    run = driver.submit(driver.reserve(prompt(10)))
    await until(lambda: driver.engine.stats().silence_ms > 100)
    assert not run.events
    await server.listen()
    await server.calls.get()
    await until(lambda: run.events_of(JobStarted))


async def test_a_prompt_that_routers_moved_away_during_the_silence_is_still_named(
    driver: Driver, server: ScriptedSglang, exits, monkeypatch: pytest.MonkeyPatch
) -> None:
    run, call = await start(driver, server)
    server.health = (502, "Bad Gateway")
    await until(lambda: server.readiness_failures)
    driver.engine.cancel(run.assignment)
    await call.closed.wait()
    monkeypatch.setattr(health, "_MAX_SILENCE_S", 0.0)
    await until(lambda: exits)
    assert driver.failure == EngineFailed(may_be_kill=True)
    assert driver.running_at_failure == [run.assignment]

    await driver.engine.aclose()
    assert run.events[-1] == JobEnded(run.assignment, cancelled=True)


async def test_a_cancelled_job_ends_when_the_silence_does(driver: Driver, server: ScriptedSglang) -> None:
    run, call = await start(driver, server)
    server.health = (502, "Bad Gateway")
    await until(lambda: server.readiness_failures)
    driver.engine.cancel(run.assignment)
    await call.closed.wait()
    server.health = (200, "")
    assert (await ending(driver, run)).cancelled


async def test_a_kill_after_sigterm_names_no_prompt(driver: Driver, server: ScriptedSglang, exits) -> None:
    await start(driver, server)
    server.health = NOT_READY
    await until(lambda: server.readiness_failures > 1)
    server.kill()
    await until(lambda: exits)
    assert driver.failure is None


class TestAStreamThatBreaksWhileTheCheckHangs:
    @pytest.fixture
    def check_may_end(self, monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
        may_end = asyncio.Event()
        check_health = health.check_health

        async def hanging_check(connection: Connection, kind: ServerKind) -> None:
            await may_end.wait()
            await check_health(connection, kind)

        monkeypatch.setattr(health, "check_health", hanging_check)
        monkeypatch.setattr(health, "_MAX_JOB_DELAY_S", 0.0)
        return may_end

    @pytest.fixture
    async def run(self, driver: Driver, server: ScriptedSglang, check_may_end: asyncio.Event) -> Run:
        run, call = await start(driver, server)
        await until(lambda: driver.engine.stats().silence_ms > 600)
        call.writer.close()
        await until(lambda: driver.engine.stats().silence_ms > 900)
        assert not run.events_of(JobEnded)
        return run

    async def test_is_named_if_the_server_is_down(
        self, driver: Driver, server: ScriptedSglang, run: Run, check_may_end: asyncio.Event, exits
    ) -> None:
        server.kill()
        check_may_end.set()
        await until(lambda: exits)
        assert driver.failure == EngineFailed(may_be_kill=True)
        assert driver.running_at_failure == [run.assignment]

        await driver.engine.aclose()
        assert run.events_of(JobEnded)

    async def test_fails_once_the_check_passes(
        self, driver: Driver, run: Run, check_may_end: asyncio.Event, exits
    ) -> None:
        check_may_end.set()
        assert "connection to the server failed" in (await ending(driver, run)).error
        assert not exits

    async def test_fails_once_another_stream_gets_tokens(
        self, driver: Driver, server: ScriptedSglang, run: Run, exits
    ) -> None:
        _, other_call = await start(driver, server, max_new_tokens=2_000)
        async with asyncio.timeout(TIMEOUT_S):
            while not run.events_of(JobEnded):
                other_call.tokens(7)
                await asyncio.sleep(0.05)
        assert "connection to the server failed" in (await ending(driver, run)).error
        assert not exits
