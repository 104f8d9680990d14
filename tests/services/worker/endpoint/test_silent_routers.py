"""When a worker cancels the assignments of a router that sends nothing. The tunnels have their real settings."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from unittest.mock import Mock, patch

import pytest

from segue.protocol.common import AssignmentId, Candidate, GenerationRequest, Tier
from segue.protocol.worker_messages import Offer
from segue.tunnel import CloseReason, Handlers, Registry, Side, Tunnel
from segue_worker.endpoint import attach
from segue_worker.endpoint.attach import ROUTER_KEY, AttachServer
from tests.libs.tunnel.support.carriers import MemoryCarrier, pair
from tests.libs.tunnel.support.virtual_time import block_loop, virtual_time
from tests.services.worker.harness import CODEC, EPOCH, SALT

each_phase = pytest.mark.parametrize("phase_s", [0.0, 0.2, 0.4, 0.6])
"""Begin the fault at different times between two pings."""


@dataclass
class Network:
    """A worker's tunnels. Each of its routers has two, of which the first carries one assignment.

    Attributes:
        carriers: The routers' ends of the tunnels. Nothing arrives from one while its `flowing` is cleared.
        cancelled: The assignments that the worker has cancelled, each named after its router.
    """

    server: AttachServer
    carriers: list[MemoryCarrier]
    cancelled: list[str]

    @property
    def carrier(self) -> MemoryCarrier:
        """The one that carries the first router's assignment."""
        return self.carriers[0]


def offer(request_id: str) -> bytes:
    request = GenerationRequest(request_id, "echo", (1, 2), 2, 8, tenant_salt=SALT, deadline_ms=60_000)
    candidate = Candidate("w", EPOCH, "f", Tier.NONE)
    return CODEC.encode(Offer(AssignmentId(request_id, 1), EPOCH, request, "f", candidate, ()))


@asynccontextmanager
async def connected(*routers: str, phase_s: float = 0.0, idle: str = "") -> AsyncIterator[Network]:
    """Connect the routers to a worker. The router `idle` has no assignment."""
    clock = asyncio.get_running_loop().time
    cancelled: list[str] = []
    interpreter = Mock(caller_disconnected=lambda assignment, _sink: cancelled.append(assignment.request_id))
    carriers = []
    with patch.object(attach, "Tunnel", partial(Tunnel, clock=clock)):
        async with AttachServer(interpreter, heartbeats=Mock()) as server, Registry() as registry:
            tasks = [asyncio.create_task(server.watch_for_silent_routers())]
            for router in routers:
                for is_busy in (True, False):
                    router_end, worker_end = pair()
                    carriers.append(router_end)
                    tunnel = Tunnel(router_end, registry, Side.DIALING, Handlers(), clock=clock)
                    context = Mock(invocation_metadata=Mock(return_value=[(ROUTER_KEY, router)]))
                    tasks += map(asyncio.create_task, (tunnel.run(), server.serve(worker_end, context)))
                    await tunnel.ready(timeout_s=1)
                    if is_busy and router != idle:
                        await tunnel.open(offer(router))
            try:
                await asyncio.sleep(5 + phase_s)
                assert interpreter.offer.call_count == len(set(routers) - {idle})
                yield Network(server, carriers, cancelled)
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)


@each_phase
@pytest.mark.parametrize("idle", ["", "b"])
@virtual_time
async def test_a_silent_routers_assignments_are_cancelled_after_about_four_seconds(phase_s: float, idle: str) -> None:
    async with connected("a", "b", phase_s=phase_s, idle=idle) as network:
        network.carrier.flowing.clear()
        await asyncio.sleep(3)
        assert network.cancelled == []
        await asyncio.sleep(1.1)
        assert network.cancelled == ["a"]

        network.carrier.flowing.set()
        await asyncio.sleep(30)
        assert len(network.server.registry.tunnels) == 4, "a router that recovers need not dial again"
        assert network.cancelled == ["a"]


@pytest.mark.parametrize("idle", ["", "b"])
@virtual_time
async def test_a_router_that_falls_silent_just_after_the_first_offer_is_noticed_as_soon(idle: str) -> None:
    async with connected("a", "b", phase_s=-4.99, idle=idle) as network:
        network.carrier.flowing.clear()
        await asyncio.sleep(4.1)
        assert network.cancelled == ["a"]


@pytest.mark.parametrize("routers", ["a", "ab"])
@virtual_time
async def test_nothing_is_checked_without_a_second_router_or_without_assignments(routers: str) -> None:
    async with connected(*routers) as network:
        if len(routers) > 1:
            for tunnel in network.server.registry.tunnels.values():
                for route in tuple(tunnel.routes.values()):
                    route.close(CloseReason.DONE)
            await asyncio.sleep(1)
        with patch.object(attach.SilentRouters, "check", return_value=[]) as check:
            await asyncio.sleep(10)
        check.assert_not_called()


@each_phase
@virtual_time
async def test_a_router_that_stalls_for_two_seconds_keeps_its_assignments(phase_s: float) -> None:
    async with connected("a", "b", phase_s=phase_s) as network:
        network.carrier.flowing.clear()
        await asyncio.sleep(2)
        network.carrier.flowing.set()
        await asyncio.sleep(30)
        assert network.cancelled == []


@pytest.mark.parametrize(("routers", "idle"), [("a", ""), ("ab", ""), ("ab", "b")])
@virtual_time
async def test_no_assignment_is_cancelled_early_unless_another_router_responds(routers: str, idle: str) -> None:
    async with connected(*routers, idle=idle) as network:
        for carrier in network.carriers:
            carrier.flowing.clear()
        await asyncio.sleep(9.5)
        assert network.cancelled == []
        assert len(network.server.registry.tunnels) == 2 * len(routers)


@each_phase
@pytest.mark.parametrize("idle", ["", "a"])
@pytest.mark.parametrize(("outage_s", "lag_s"), [(2.0, 2.0), (5.0, 0.3), (5.0, 2.0)])
@virtual_time
async def test_the_first_router_to_respond_after_an_outage_gets_no_others_assignment_cancelled(
    phase_s: float, idle: str, outage_s: float, lag_s: float
) -> None:
    async with connected("a", "b", phase_s=phase_s, idle=idle) as network:
        for carrier in network.carriers:
            carrier.flowing.clear()
        await asyncio.sleep(outage_s)
        for carrier in network.carriers[:2]:
            carrier.flowing.set()
        await asyncio.sleep(lag_s)
        for carrier in network.carriers:
            carrier.flowing.set()
        await asyncio.sleep(10)
        assert network.cancelled == []


@virtual_time
async def test_a_router_that_reads_one_frame_a_second_keeps_its_assignments() -> None:
    async with connected("a", "b") as network:
        network.carrier.read_delay_s = lambda _frame: 1.0
        route = network.server.registry.tunnels[1].routes[1]
        for _ in range(600):
            route.post(b"token")
            await asyncio.sleep(0.05)
        assert network.cancelled == []
        assert network.carrier.unread > 8, "no ping waited behind tokens"


@virtual_time
async def test_the_worker_does_not_count_its_own_stall() -> None:
    async with connected("a", "b") as network:
        network.carrier.flowing.clear()
        await asyncio.sleep(1)  # By now a ping is in flight.
        block_loop(60)
        await asyncio.sleep(0.5)
        network.carrier.flowing.set()
        await asyncio.sleep(5)
        assert network.cancelled == []
