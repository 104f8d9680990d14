"""Several workers behind one API, with the operations of a rolling restart: Segue, or vLLM behind vllm-router."""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Protocol

import httpx

from benchmarks.support.servers import LMCACHE_PYTHON, lmcache_server, plain_vllm, segue_cluster, vllm_router
from benchmarks.support.streams import Client
from segue_cli.demo.admin_client import AdminClient, describe, read_metric
from segue_cli.embedded.children import Child, Sink, Supervisor
from segue_cli.embedded.cluster import Cluster
from segue_cli.embedded.models import served_name
from segue_cli.embedded.polling import poll
from segue_cli.embedded.ports import free_ports
from segue_worker.settings import WorkerSettings

WORKERS = 2


class Fleet(Protocol):
    """Workers are numbered from 0."""

    base_url: str

    async def running_requests(self, worker: int) -> int: ...

    async def restart(self, worker: int, *, graceful: bool) -> None:
        """Drain and stop a worker, or kill -9 it. Return when its replacement can receive requests."""


class SegueFleet:
    """A local cluster, whose supervisor restarts the workers that exit."""

    def __init__(self, cluster: Cluster, admin: AdminClient) -> None:
        self.base_url = cluster.base_url
        self._workers = list(cluster.workers.values())
        self._admin = admin

    async def running_requests(self, worker: int) -> int:
        return len((await describe(self._workers[worker].target)).assignments)

    async def restart(self, worker: int, *, graceful: bool) -> None:
        handle = self._workers[worker]
        epoch = (await describe(handle.target)).endpoint.epoch
        os.kill(handle.child.pid, signal.SIGTERM if graceful else signal.SIGKILL)
        await handle.child.wait_restarted(handle.child.restarts + 1, handle.child.spec.ready_timeout_s)
        await self._admin.wait_for_worker(handle.name, newer_than=epoch)


class VllmFleet:
    """`vllm serve` processes behind vllm-router, which learns of every change at once, as with ideal discovery."""

    def __init__(
        self, http: httpx.AsyncClient, supervisor: Supervisor, workers: Mapping[str, Child], router_url: str
    ) -> None:
        self.base_url = f"{router_url}/v1"
        self._http = http
        self._supervisor = supervisor
        self._urls, self._children = list(workers), list(workers.values())
        self._router_url = router_url

    async def running_requests(self, worker: int) -> int:
        url = f"{self._urls[worker]}/metrics"
        states = ("running", "waiting")
        return int(sum([await read_metric(self._http, url, f"vllm:num_requests_{state}") for state in states]))

    async def restart(self, worker: int, *, graceful: bool) -> None:
        child = self._children[worker]
        if not graceful:
            child.kill()
        await self._tell_router("remove_worker", worker)
        if graceful:
            # vLLM aborts its requests on SIGTERM, so this does the work of a preStop hook.
            async for _ in poll("vLLM has finished its requests", interval_s=0.5):
                if not await self.running_requests(worker):
                    break
        await self._supervisor.stop(child)
        self._children[worker] = await self._supervisor.start(child.spec)
        await self._tell_router("add_worker", worker)

    async def _tell_router(self, action: str, worker: int) -> None:
        (await self._http.post(f"{self._router_url}/{action}", params={"url": self._urls[worker]})).raise_for_status()


@asynccontextmanager
async def segue_fleet(model: str, settings: Mapping[str, str], sink: Sink) -> AsyncIterator[Fleet]:
    async with (
        segue_cluster(model, WORKERS, settings, sink) as cluster,
        aclosing(AdminClient(cluster, served_name(model))) as admin,
    ):
        yield SegueFleet(cluster, admin)


@asynccontextmanager
async def vllm_fleet(
    http: httpx.AsyncClient, folder: Path, model: str, settings: Mapping[str, str], sink: Sink, lmcache_gib: float = 0
) -> AsyncIterator[Fleet]:
    """Run vLLM with the given worker settings. With `lmcache_gib`, the workers share an LMCache server of that size."""
    router_port, metrics_port, lmcache_port, *ports = free_ports(3 + WORKERS)
    async with Supervisor(sink) as supervisor:
        # The router has the workers tokenize each prompt. Without that endpoint, it silently routes by load alone.
        arguments = ["--enable-scale-out"]
        if lmcache_gib:
            lmcache, connector = lmcache_server(lmcache_port, lmcache_gib)
            arguments += connector
            settings = {**settings, "vllm_python": LMCACHE_PYTHON}
            await supervisor.start(lmcache)
        workers = {
            f"http://127.0.0.1:{port}": supervisor.spawn(
                plain_vllm(http, folder, served_name(model), WorkerSettings(**settings), port, arguments)
            )
            for port in ports
        }
        for child in workers.values():
            await child.wait_started()
        await supervisor.start(vllm_router(http, list(workers), router_port, metrics_port))
        fleet = VllmFleet(http, supervisor, workers, f"http://127.0.0.1:{router_port}")
        await _check_prefix_routing(Client(http, fleet.base_url, served_name(model)), metrics_port)
        yield fleet


async def _check_prefix_routing(client: Client, metrics_port: int) -> None:
    """Raise RuntimeError unless vllm-router recognizes a prompt that it has routed before."""
    for _ in range(2):
        await client.complete("A baseline is only fair if its router is really cache-aware.", 1)
    url, name = f"http://127.0.0.1:{metrics_port}/metrics", "vllm_router_prefix_routing_decisions_total"
    if not await read_metric(client.http, url, name, outcome="prefix_hit"):
        raise RuntimeError(f"vllm-router did not route a repeated prompt by its prefix: {name} has no prefix_hit")
