"""Many routes share a few real tunnels while workers crash, the map changes and the policy changes."""

import asyncio
import random
from collections import Counter

import pytest

from segue.tunnel import CloseReason, RouteClosedError
from segue_router.tunnel_pool.core.model import WorkerTarget
from tests.libs.tunnel.support.harness import until_done
from tests.services.router.tunnel_pool.support.harness import TEST_POLICY, Harness, running_pool
from tests.support.polling import until

TOKENS = 40


@pytest.mark.slow
async def test_routes_end_once_and_lose_no_tokens_under_churn(soak: bool) -> None:
    route_count = 10_000 if soak else 1_000
    async with running_pool(worker_count=4) as harness:
        await harness.wait_connected()
        ends: Counter[str] = Counter()
        slots = asyncio.Semaphore(100)

        async def request(worker: str) -> None:
            async with slots:
                route = await harness.pool.bind(WorkerTarget(worker), b"stream %d" % TOKENS, harness.events.on_closed)
                received = b""
                try:
                    async for payload in until_done(route):
                        received += payload
                except RouteClosedError as error:
                    ends[error.closed.reason.label] += 1
                    # The reason depends on which random fault hit the route, and on when it did.
                    assert error.closed.reason in (CloseReason.PEER_LOST, CloseReason.RETIRED, CloseReason.NO_ROUTE)
                    assert received == bytes(range(TOKENS))[: len(received)]
                else:
                    ends["done"] += 1
                    assert received == bytes(range(TOKENS))

        faults = asyncio.create_task(_inject_faults(harness, ends, route_count))
        async with asyncio.TaskGroup() as group:
            for index in range(route_count):
                group.create_task(request(f"w{index % 4}"))
        await faults
        assert sum(ends.values()) == route_count
        assert ends["done"] > route_count / 2
        await harness.assert_no_leaks()
        assert all(len(closes) == 1 for closes in harness.events.closes.values())
        assert len(harness.events.closes) == route_count
        harness.observe_all()
        await harness.wait_connected()
        await harness.assert_no_leaks()
        harness.pool._core.check_integrity()


async def _inject_faults(harness: Harness, ends: Counter[str], route_count: int) -> None:
    """Apply twenty disruptions, spread evenly over the routes' progress."""
    rng = random.Random(3)
    policies = [TEST_POLICY.updated(close_covered=True), TEST_POLICY.updated(writers_per_endpoint=3), TEST_POLICY]
    for step in range(20):
        kind = ("restart", "swap", "unlist", "relist")[step % 4]
        if kind == "restart":
            worker = rng.choice(harness.workers)
            await worker.kill()
            await asyncio.sleep(0.02)
            await worker.start()
            harness.observe_all()
        elif kind == "swap":
            harness.pool.swap()
        elif kind == "unlist":
            left_out = rng.randrange(len(harness.workers))
            harness.observe(*(worker.endpoint() for index, worker in enumerate(harness.workers) if index != left_out))
        else:
            harness.observe_all()
            if policies:
                harness.pool.set_policy(policies.pop(0))
        # Requests for a worker that was left out wait until the next step lists it again.
        await until(
            lambda step=step, kind=kind: (
                ends.total() >= (step + 1) * route_count // 20
                or (kind == "unlist" and harness.pool.status().waiting_binds > 0)
            )
        )
