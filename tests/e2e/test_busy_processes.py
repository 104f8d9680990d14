"""With 50 ms added to every iteration of a service's event loop, no process is declared lost and no stream changes.

The workers run the echo engine, so the streams' pace is fixed and their tokens are known. All timeouts are defaults.
"""

from __future__ import annotations

import asyncio
import itertools
import signal
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import grpc.aio
import pytest

from segue.contracts.v1 import router_pb2, router_pb2_grpc
from segue_cli.embedded.children import Child
from segue_cli.embedded.polling import poll
from segue_cli.embedded.services import service_spec
from tests.e2e.support import TIMEOUT_S, print_log, random_prompt
from tests.support import busy
from tests.support.deployment import Deployment, deploy
from tests.support.streams import RecordedStream, record_stream

pytestmark = [pytest.mark.slow, pytest.mark.long]

USERS = 14
MAX_TOKENS = 100
EXPIRY_ITERATIONS = 100
"""The routers' `heartbeat_expiry_s`, in busy iterations."""
LOSS_MESSAGES = (
    "worker unavailable",
    "worker disconnected",
    "router lost",
    "ingress disconnected",
    "losing the lease",
    "endpoint-vanished",
)

_seeds = itertools.count()


@dataclass
class Logs:
    """The busy iterations of each process, and the log lines that declare a process lost."""

    iterations: Counter[str] = field(default_factory=Counter)
    losses: list[tuple[str, str]] = field(default_factory=list)

    def write(self, process: str, line: str) -> None:
        if line == busy.PROGRESS:
            self.iterations[process] += busy.ITERATIONS_PER_PROGRESS
            return
        print_log(process, line)
        if any(message in line for message in LOSS_MESSAGES):
            self.losses.append((process, line))

    async def wait_for_iterations(self, children: Sequence[Child], iterations: int) -> None:
        async for _ in poll(f"{iterations} busy iterations"):
            if all(self.iterations[child.spec.name] >= iterations for child in children):
                return


@pytest.fixture(scope="module")
async def cluster_and_logs() -> AsyncIterator[tuple[Deployment, Logs]]:
    logs = Logs()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            "segue_cli.embedded.cluster.service_spec",
            lambda *args, **kwargs: busy.with_busy_switch(service_spec(*args, **kwargs)),
        )
        settings = {"lanes": str(USERS), "echo_decode_ms": "20"}
        async with deploy(engine="echo", routers=2, worker_settings=settings, restart=False, sink=logs.write) as echo:
            yield echo, logs


@pytest.fixture
async def echo(cluster_and_logs: tuple[Deployment, Logs]) -> Deployment:
    await cluster_and_logs[0].wait_until_healthy()
    return cluster_and_logs[0]


@pytest.fixture
def logs(cluster_and_logs: tuple[Deployment, Logs], echo: Deployment) -> Logs:
    logs = cluster_and_logs[1]
    logs.iterations.clear()
    logs.losses.clear()
    return logs


@asynccontextmanager
async def busy_under_load(echo: Deployment, children: Sequence[Child]) -> AsyncIterator[list[RecordedStream]]:
    """Keep `USERS` streams running and `children` busy. On exit, let the streams finish and check their tokens."""
    streams: list[RecordedStream] = []
    stopping = False

    async def user(decoding: asyncio.Event) -> None:
        async def on_delta(_stream: RecordedStream) -> None:
            decoding.set()

        while not stopping:
            prompt = random_prompt(20, next(_seeds))[1:]
            streams.append(await record_stream(echo, prompt, {"max_tokens": MAX_TOKENS}, on_delta))
            streams[-1].assert_complete()

    try:
        async with asyncio.TaskGroup() as users:
            decoding = [asyncio.Event() for _ in range(USERS)]
            for event in decoding:
                users.create_task(user(event))
            for event in decoding:
                await event.wait()
            for child in children:
                child.kill(busy.START)
            yield streams
            stopping = True
    finally:
        for child in children:
            child.kill(busy.STOP)
    assert len(streams) >= USERS
    for stream in streams:
        assert stream.tokens == list(itertools.islice(itertools.cycle(stream.prompt), MAX_TOKENS))
        assert stream.served.get("routers", 1) == 1


def resumed(streams: Sequence[RecordedStream]) -> int:
    """Count the streams that lost an assignment. An offer that a busy worker left unanswered is not a loss."""
    return sum(len(stream.served["attempt_details"]) > 1 for stream in streams)


@pytest.mark.parametrize("service", ["router", "worker", "ingress", "catalog"])
async def test_a_busy_service_loses_no_peer_and_is_not_lost(echo: Deployment, logs: Logs, service: str) -> None:
    cluster = echo.cluster
    children = {
        "router": cluster.routers,
        "worker": [worker.child for worker in cluster.workers.values()],
        "ingress": [cluster.ingress],
        "catalog": [cluster.catalog],
    }[service]
    async with busy_under_load(echo, children) as streams:
        # gRPC's poller socket would fill up within the first half.
        await logs.wait_for_iterations(children, 2 * EXPIRY_ITERATIONS)
    assert not logs.losses
    assert not resumed(streams)


async def swap_repeatedly(target: str, close_covered: bool, swaps: int) -> None:
    """Request each generation as soon as the previous one is committed."""
    async with grpc.aio.insecure_channel(target) as channel:
        router = router_pb2_grpc.RouterStub(channel)

        async def generation() -> int:
            return (await router.GetPool(router_pb2.GetPoolRequest(), timeout=TIMEOUT_S)).pool.generation

        policy = router_pb2.SetPoolPolicyRequest(config={"close_covered": str(close_covered)})
        await router.SetPoolPolicy(policy, timeout=TIMEOUT_S)
        first = await generation()
        for swap in range(swaps):
            await router.SwapGeneration(router_pb2.SwapGenerationRequest(), timeout=TIMEOUT_S)
            async for _ in poll("the generation is committed", interval_s=0.01):
                if await generation() > first + swap:
                    break


@pytest.mark.parametrize("close_covered", [False, True], ids=["drain old tunnels", "close old tunnels"])
@pytest.mark.parametrize(("busy_routers", "swaps"), [(0, 20), (2, 4)], ids=["idle routers", "busy routers"])
async def test_a_storm_of_generation_swaps_loses_no_worker(
    echo: Deployment, logs: Logs, close_covered: bool, busy_routers: int, swaps: int
) -> None:
    routers = echo.cluster.routers[:busy_routers]
    async with busy_under_load(echo, routers) as streams:
        await asyncio.gather(*(swap_repeatedly(target, close_covered, swaps) for target in echo.cluster.router_targets))
    await logs.wait_for_iterations(routers, swaps)
    assert not logs.losses
    assert bool(resumed(streams)) == close_covered


async def test_busy_routers_detect_a_frozen_worker_in_time(echo: Deployment, logs: Logs) -> None:
    routers = echo.cluster.routers
    frozen = None
    try:
        async with busy_under_load(echo, routers) as streams:
            frozen = await echo.admin.busiest_worker()
            frozen.child.kill(signal.SIGSTOP)
            iterations_before = logs.iterations.copy()
            for router in routers:
                async for _ in poll(f"{router.spec.name} loses the worker"):
                    if router.spec.name in dict(logs.losses):
                        break
            assert max((logs.iterations - iterations_before).values()) <= 2 * EXPIRY_ITERATIONS
    finally:
        if frozen is not None:
            frozen.child.kill(signal.SIGCONT)
    assert all(frozen.name in line for _, line in logs.losses)
    assert resumed(streams)
