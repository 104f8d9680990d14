"""A worker that listens on IPv4 and IPv6 stays usable when one of the two is lost or drained."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import grpc
import pytest

from segue.contracts.v1 import registration_pb2, router_pb2
from segue.tunnel import Registry
from segue_router.routing.discovery import Rejection
from segue_router.tunnel_pool.core.inventory import Contour
from tests.services.router.support.fake_catalog import FINGERPRINT
from tests.services.router.support.fake_worker import TIMEOUT_S, ScriptedWorker
from tests.services.router.support.harness import Harness, request, running
from tests.support.attach_server import attach_server
from tests.support.polling import until

SETTINGS = {
    "offer_timeout_ms": 20_000,
    "pool": {"quarantine_s": 0.2},
}
LOOPBACK = {"ipv4": "127.0.0.1", "ipv6": "[::1]"}


@pytest.fixture(autouse=True)
def no_flaps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a test's restarts from quarantining an endpoint."""
    monkeypatch.setattr("segue_router.tunnel_pool.core.refill.FLAP_S", 0)


class DualStackWorker(ScriptedWorker):
    """A worker with one server per address family, each of which can be stopped and restarted."""

    def __init__(self, name: str, registry: Registry) -> None:
        super().__init__(name, registry)
        self._servers: dict[str, grpc.aio.Server] = {}
        self._ports = dict.fromkeys(LOOPBACK, 0)

    def endpoint_for(self, family: str) -> registration_pb2.Endpoint:
        """Return the endpoint map entry for one family."""
        return registration_pb2.Endpoint(
            worker=self.name, epoch=self.epoch, address=f"{LOOPBACK[family]}:{self._ports[family]}", family=family,
            models=[FINGERPRINT],
        )  # fmt: skip

    async def open(self, family: str) -> None:
        server = attach_server(self._attach, self.interceptors)
        self._ports[family] = server.add_insecure_port(f"{LOOPBACK[family]}:{self._ports[family]}")
        self._servers[family] = server
        await server.start()

    async def close(self, family: str) -> None:
        await self._servers.pop(family).stop(None)

    async def kill(self) -> None:
        await super().kill()
        for family in tuple(self._servers):
            await self.close(family)


@asynccontextmanager
async def dual_stack_worker(harness: Harness) -> AsyncIterator[DualStackWorker]:
    """Register a dual-stack worker and wait for two tunnels per family."""
    async with Registry() as registry:
        worker = DualStackWorker("w0", registry)
        try:
            for family in LOOPBACK:
                await worker.open(family)
                harness.catalog.endpoints[f"w0 over {family}"] = worker.endpoint_for(family)
            await harness.catalog.notify_watchers()
            await harness.wait_for_heartbeats(worker)
            await until(lambda: active(harness) == {"ipv4": 2, "ipv6": 2}, "two tunnels per family")
            yield worker
        finally:
            await worker.kill()


def active(harness: Harness) -> Counter[str]:
    """Count the active tunnels by address family."""
    writers = harness.router.workers.pool.status().pool.writers
    return Counter(view.family for view in writers if view.contour is Contour.ACTIVE)


def routes(harness: Harness) -> dict[str, int]:
    """Count the open routes by address family."""
    writers = harness.router.workers.pool.status().pool.writers
    return {family: sum(view.open_routes for view in writers if view.family == family) for family in LOOPBACK}


@pytest.mark.usefixtures("spread_routes")
@pytest.mark.parametrize("lost", ["ipv4", "ipv6"])
async def test_losing_one_family_resumes_only_its_requests_and_is_reported(lost: str) -> None:
    async with running(**SETTINGS) as harness, dual_stack_worker(harness) as worker:
        assert not (await harness.pool()).missing
        streams = []
        # Tunnels are chosen at random, so start requests until each family has some.
        while min((on_family := routes(harness))[family] for family in LOOPBACK) < 2:
            stream = await harness.ingress.submit(request(prompt=8, max_tokens=6))
            job = await worker.next()
            job.accept()
            job.delta(count=1)
            await stream.until(tokens=1)
            streams.append((stream, job))
        await worker.close(lost)
        resumed = [await worker.next() for _ in range(on_family[lost])]
        assert all(job.index == 1 for job in resumed)
        resumed_ids = {job.offer.request.request_id for job in resumed}
        await until(lambda: harness.metric("pool_missing_cell_families") == 1, "a cell-family is missing")
        pool = await harness.pool()
        assert [(view.cell, view.family) for view in pool.missing] == [(f"{FINGERPRINT}@", lost)]
        assert pool.readiness == "ready" and not pool.missing_cells
        for job in resumed:
            job.run()
        for stream, job in streams:
            if stream.request_id not in resumed_ids:
                job.finish()
        for stream, _ in streams:
            end = await stream.completed(tokens=6)
            attempts = 2 if stream.request_id in resumed_ids else 1
            assert (end.served.attempts, end.served.workers) == (attempts, ("w0",))
        for loss in ("process", "silence", "retired"):
            assert harness.metric("worker_losses_total", loss=loss) == 0
        worker.send_heartbeat()
        await until(
            lambda: last_heartbeat_sequence(harness) == worker._sequence, "a heartbeat over the remaining family"
        )
        assert harness.router.monitor.tracker.rejected[Rejection.OLD_SEQUENCE] == 0
        await worker.open(lost)
        await until(lambda: harness.metric("pool_missing_cell_families") == 0, "covered again")
        await until(lambda: min(active(harness)[family] for family in LOOPBACK) >= 2, "two tunnels per family")
        again = await harness.ingress.submit()
        (await worker.next()).run()
        await again.completed(tokens=4)


async def test_draining_one_address_leaves_the_other_in_use() -> None:
    async with running(**SETTINGS) as harness, dual_stack_worker(harness) as worker:
        response = await harness.stub.ListWorkers(router_pb2.ListWorkersRequest(), timeout=TIMEOUT_S)
        assert [(view.endpoint.worker, view.tunnels) for view in response.workers] == [("w0", 4)]
        ipv6_only = router_pb2.DrainEndpointRequest(worker="w0", address=worker.endpoint_for("ipv6").address)
        assert (await harness.stub.DrainEndpoint(ipv6_only, timeout=TIMEOUT_S)).endpoints == 1
        await until(lambda: set(active(harness)) == {"ipv4"}, "no more tunnels over ipv6")
        stream = await harness.ingress.submit()
        (await worker.next()).run()
        await stream.completed(tokens=4)
        both = router_pb2.DrainEndpointRequest(worker="w0")
        assert (await harness.stub.DrainEndpoint(both, timeout=TIMEOUT_S)).endpoints == 2
        waiting = await harness.ingress.submit()
        await until(lambda: harness.router.machine.waiting == 1, "the request is queued")
        both.resume = True
        await harness.stub.DrainEndpoint(both, timeout=TIMEOUT_S)
        (await worker.next()).run()
        await waiting.completed(tokens=4)
        await until(lambda: min(active(harness)[family] for family in LOOPBACK) >= 2, "two tunnels per family")


def last_heartbeat_sequence(harness: Harness) -> int:
    view = harness.router.monitor.fleet.view("w0")
    return view.heartbeat.sequence if view is not None else 0
