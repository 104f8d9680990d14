"""A worker that is reached two ways, on 127.0.0.1 and on [::1]: one way lost is a cell-family missing, and no more."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import grpc
import pytest

from libs.contracts.segue.v1 import catalog_pb2, router_pb2
from libs.controller.discovery import Rejection
from libs.pool.inventory import Contour
from libs.tunnel import Registry
from tests.services.router.support.fake_catalog import FINGERPRINT
from tests.services.router.support.fake_worker import TIMEOUT_S, ScriptedWorker
from tests.services.router.support.harness import Harness, eventually, request, running
from tests.support.attach_server import attach_server

CALM = {
    "offer_timeout_ms": 20_000, "pool_pick_mode": "round-robin", "pool_flap_s": 0, "pool_quarantine_s": 0.2,
    "max_worker_losses": 1,
}  # fmt: skip
LOOPBACK = {"ipv4": "127.0.0.1", "ipv6": "[::1]"}


class TwoWays(ScriptedWorker):
    """One process that listens on both loopbacks, each of which can be closed and opened again."""

    def __init__(self, name: str, registry: Registry) -> None:
        super().__init__(name, registry)
        self._ways: dict[str, grpc.aio.Server] = {}
        self._ports = dict.fromkeys(LOOPBACK, 0)

    def way(self, family: str) -> catalog_pb2.Endpoint:
        """As the map has it."""
        return catalog_pb2.Endpoint(
            worker=self.name, epoch=self.epoch, address=f"{LOOPBACK[family]}:{self._ports[family]}", family=family,
            models=[FINGERPRINT],
        )  # fmt: skip

    async def open(self, family: str) -> None:
        server = attach_server(self._attach)
        self._ports[family] = server.add_insecure_port(f"{LOOPBACK[family]}:{self._ports[family]}")
        self._ways[family] = server
        await server.start()

    async def close(self, family: str) -> None:
        await self._ways.pop(family).stop(None)

    async def kill(self) -> None:
        await super().kill()
        for family in tuple(self._ways):
            await self.close(family)


@asynccontextmanager
async def two_ways(harness: Harness) -> AsyncIterator[TwoWays]:
    """Listed, heard, with two tunnels each way."""
    async with Registry() as registry:
        worker = TwoWays("w0", registry)
        try:
            for family in LOOPBACK:
                await worker.open(family)
                harness.catalog.endpoints[f"w0 over {family}"] = worker.way(family)
            await harness.catalog.notify_watchers()
            await harness.wait_for_heartbeats(worker)
            await eventually(lambda: active(harness) == {"ipv4": 2, "ipv6": 2}, "two tunnels each way")
            yield worker
        finally:
            await worker.kill()


def active(harness: Harness) -> Counter[str]:
    """Active tunnels by family."""
    writers = harness.router.workers.pool.status().pool.writers
    return Counter(one.family for one in writers if one.contour is Contour.ACTIVE)


@pytest.mark.parametrize("lost", ["ipv4", "ipv6"])
async def test_one_family_lost_is_missing_costs_its_own_routes_a_resume_and_is_refilled(lost: str) -> None:
    async with running(**CALM) as harness, two_ways(harness) as worker:
        assert not (await harness.pool()).missing
        begun = []
        for _ in range(8):
            stream = await harness.ingress.submit(request(8, 6))
            job = await worker.next()
            job.accept()
            job.delta(1)
            await stream.until(1)
            begun.append((stream, job))
        await worker.close(lost)
        resumed = [await worker.next() for _ in range(4)]  # of eight, for four tunnels were taken in turn
        assert all(job.index == 1 for job in resumed)
        hit = {job.offer.request.request_id for job in resumed}
        await eventually(lambda: harness.metric("pool_missing_cell_families") == 1, "a cell-family is missing")
        pool = await harness.pool()
        assert [(one.cell, one.family) for one in pool.missing] == [(f"{FINGERPRINT}@", lost)]
        assert pool.readiness == "ready" and not pool.missing_cells
        for job in resumed:
            job.run()
        for stream, job in begun:
            if stream.request_id not in hit:
                job.finish()
        for stream, _ in begun:
            end = await stream.completed(6)
            assert (end.served.attempts, end.served.workers) == (1 + (stream.request_id in hit), ("w0",))
        for loss in ("process", "silence", "retired"):
            assert harness.metric("worker_losses_total", loss=loss) == 0
        worker.send_heartbeat()
        await eventually(
            lambda: heard(harness) == worker._sequence, "its heartbeats come the other way, if they have to"
        )
        assert harness.router.monitor.registry.rejected[Rejection.OLD_SEQUENCE] == 0
        await worker.open(lost)
        await eventually(lambda: harness.metric("pool_missing_cell_families") == 0, "covered again")
        await eventually(lambda: min(active(harness)[family] for family in LOOPBACK) >= 2, "two tunnels each way")
        again = await harness.ingress.submit()
        (await worker.next()).run()
        await again.completed(4)


async def test_one_way_to_a_worker_is_drained_and_the_other_goes_on() -> None:
    async with running(**CALM) as harness, two_ways(harness) as worker:
        answer = await harness.stub.ListWorkers(router_pb2.ListWorkersRequest(), timeout=TIMEOUT_S)
        assert [(one.endpoint.worker, one.tunnels) for one in answer.workers] == [("w0", 4)]
        one_way = router_pb2.DrainEndpointRequest(worker="w0", address=worker.way("ipv6").address)
        assert (await harness.stub.DrainEndpoint(one_way, timeout=TIMEOUT_S)).endpoints == 1
        await eventually(lambda: set(active(harness)) == {"ipv4"}, "no more tunnels over ipv6")
        stream = await harness.ingress.submit()
        (await worker.next()).run()
        await stream.completed(4)
        both = router_pb2.DrainEndpointRequest(worker="w0")
        assert (await harness.stub.DrainEndpoint(both, timeout=TIMEOUT_S)).endpoints == 2
        waiting = await harness.ingress.submit()
        await eventually(lambda: harness.router.machine.waiting == 1, "nothing goes there")
        both.resume = True
        await harness.stub.DrainEndpoint(both, timeout=TIMEOUT_S)
        (await worker.next()).run()
        await waiting.completed(4)
        await eventually(lambda: min(active(harness)[family] for family in LOOPBACK) >= 2, "two tunnels each way")


def heard(harness: Harness) -> int:
    view = harness.router.monitor.fleet.view("w0")
    return view.heartbeat.sequence if view is not None else 0
