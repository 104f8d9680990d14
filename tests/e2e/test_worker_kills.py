"""Workers that are killed one after another, as spot nodes are, cost no request its answer."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator

import pytest

from segue_cli.admin_client import describe
from segue_cli.embedded.polling import poll
from tests.e2e.support import print_log
from tests.support.deployment import RELAXED_ROUTER_SETTINGS, Deployment, deploy
from tests.support.streams import RecordedStream, record_stream

pytestmark = pytest.mark.long

CLIENTS = 24


@pytest.fixture(scope="module")
async def running() -> AsyncIterator[Deployment]:
    async with deploy(
        "tiny",
        engine="echo",
        workers=6,
        routers=2,
        worker_settings={"kv_cache_bytes": "64MiB", "echo_decode_ms": "10"},
        router_settings=RELAXED_ROUTER_SETTINGS,
        sink=print_log,
    ) as deployment:
        yield deployment


@pytest.fixture
async def deployment(running: Deployment) -> Deployment:
    await running.wait_until_healthy()
    return running


async def kill_a_busy_worker(deployment: Deployment, killed: list[str]) -> None:
    """Send SIGKILL to a worker that is decoding and is not yet in `killed`, and add it there."""
    async for _ in poll("a worker is decoding"):
        for name, worker in deployment.cluster.workers.items():
            if name not in killed and (await describe(worker.target)).observation.load.decoding:
                killed.append(name)
                worker.child.kill()
                return


@pytest.mark.parametrize("seed", range(10))
async def test_killing_four_of_six_busy_workers_fails_no_request(deployment: Deployment, seed: int) -> None:
    rng = random.Random(seed)
    stop = asyncio.Event()
    streams: list[RecordedStream] = []
    killed: list[str] = []

    async def client() -> None:
        while not stop.is_set():
            prompt = rng.choices(range(10, 60), k=300)
            streams.append(await record_stream(deployment, prompt, {"max_tokens": 200, "ignore_eos": True}))

    async with asyncio.TaskGroup() as group:
        for _ in range(CLIENTS):
            group.create_task(client())
        for _ in range(4):
            await asyncio.sleep(rng.uniform(2, 3))
            await kill_a_busy_worker(deployment, killed)
        stop.set()
    for stream in streams:
        stream.assert_complete()
    assert any(stream.served["attempts"] > 1 for stream in streams)
