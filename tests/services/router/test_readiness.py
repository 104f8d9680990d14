"""A new router is ready once it knows most of the workers that it can reach."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from unittest.mock import AsyncMock, patch

import pytest

from tests.services.router.support.fake_worker import MANUAL, ScriptedWorker
from tests.services.router.support.harness import Harness, running
from tests.support.polling import until


def readyz(harness: Harness) -> str:
    return harness.service.metrics._respond("GET /readyz HTTP/1.1", {})[2].decode().strip()


@asynccontextmanager
async def starting(workers: int, max_start_s: float = 600) -> AsyncIterator[Harness]:
    """Start a router whose listed workers accept tunnels, but send heartbeats only after `unmute`."""
    start = ScriptedWorker.start

    async def start_mute(worker: ScriptedWorker) -> None:
        worker.mute = True
        await start(worker)

    async with AsyncExitStack() as stack:
        stack.enter_context(patch.object(ScriptedWorker, "start", start_mute))
        stack.enter_context(patch.object(Harness, "wait_for_heartbeats", AsyncMock()))
        stack.enter_context(patch("segue_router.server._POOL_START_TIMEOUT_S", 0))
        stack.enter_context(patch("segue_router.readiness._MAX_START_S", max_start_s))
        stack.enter_context(patch("segue_router.tunnel_pool.pool.CONNECT_TIMEOUT_S", 600))
        harness = await stack.enter_async_context(running(*[MANUAL] * workers))
        await until(lambda: all(worker._elected for worker in harness.workers), "elections")
        yield harness


def unmute(*workers: ScriptedWorker) -> None:
    for worker in workers:
        worker.mute = False
        worker.send_heartbeat()


@pytest.mark.parametrize("event", ["a heartbeat", "a dead worker", "a silent worker"])
async def test_a_new_router_waits_for_nine_in_ten_reachable_workers(event: str) -> None:
    async with starting(workers=10) as harness:
        unmute(*harness.workers[:8])
        await until(lambda: readyz(harness).startswith("not ready: only 8 of 10 reachable workers"), "8 known")
        if event == "a heartbeat":
            unmute(harness.workers[8])
        for worker in harness.workers[8:]:
            if event == "a dead worker":
                await worker.kill()
            elif event == "a silent worker":
                harness.expire_heartbeat(worker)
        await until(lambda: readyz(harness) == "ready", "ready")


async def test_workers_cannot_keep_a_new_router_unready_beyond_its_deadline() -> None:
    async with starting(workers=1, max_start_s=0.1) as harness:
        await until(lambda: readyz(harness) == "ready", "ready")
        assert harness.metric("workers") == 0
