"""Two nodes with one worker each, behind one API: Segue, or vLLM behind vllm-router with or without LMCache."""

from __future__ import annotations

import asyncio
import re
import signal
import tempfile
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

import httpx2

from benchmarks.support.servers import (
    LMCACHE_PYTHON,
    lmcache_server,
    lmcache_store,
    plain_vllm,
    segue_cluster,
    signal_trees,
    vllm_router,
    wait_for_checkpoints,
)
from segue_cli.demo.admin_client import AdminClient, describe, read_metric
from segue_cli.embedded.binaries import ensure
from segue_cli.embedded.children import Child, ChildSpec, Sink, Supervisor
from segue_cli.embedded.cluster import Cluster
from segue_cli.embedded.minio import MINIO
from segue_cli.embedded.models import served_name
from segue_cli.embedded.ports import free_ports
from segue_worker.settings import WorkerSettings
from tests.support.engines import VLLM_BLOCK_SIZE

NODES = 2
_SEGUE_WAKE_S = 3.0
_LMCACHE_LOOKUP = re.compile(r"retained keys \((\d+) L1, (\d+) L2\)")


class Fleet(ABC):
    """A running system. Its nodes are numbered from 0."""

    base_url: str

    def stop(self) -> None:
        """Send SIGSTOP to every process, so that the system takes no CPU time from another one."""
        signal_trees(self._children(), signal.SIGSTOP)

    def resume(self) -> None:
        signal_trees(self._children(), signal.SIGCONT)

    async def wake(self) -> None:
        """Resume the system, and wait until every worker can receive requests."""
        self.resume()

    async def settle(self) -> None:
        """Let uploads end, which would time out while the system is stopped."""
        await asyncio.sleep(0.5)

    @abstractmethod
    async def counters(self) -> Counter[str]:
        """Return the totals that show which paths the requests took, unless the responses report them."""

    @abstractmethod
    async def running_requests(self, node: int) -> int: ...

    @abstractmethod
    async def lose(self, node: int) -> None:
        """Kill -9 a node's processes and discard its data. Return when its empty replacement can receive requests."""

    @abstractmethod
    def _children(self) -> Iterable[Child]: ...


class SegueFleet(Fleet):
    """A local cluster, whose supervisor restarts the workers that exit."""

    def __init__(self, cluster: Cluster, admin: AdminClient) -> None:
        self.base_url = cluster.base_url
        self._cluster = cluster
        self._admin = admin
        self._workers = list(cluster.workers.values())

    async def wake(self) -> None:
        self.resume()
        await asyncio.sleep(_SEGUE_WAKE_S)  # The workers' leases have expired, which the router has yet to learn.
        for worker in self._workers:
            await self._admin.wait_for_worker(worker.name)

    async def settle(self) -> None:
        for worker in self._workers:
            await wait_for_checkpoints(worker)

    async def counters(self) -> Counter[str]:
        return Counter()

    async def running_requests(self, node: int) -> int:
        return len((await describe(self._workers[node].target)).assignments)

    async def lose(self, node: int) -> None:
        worker = self._workers[node]
        epoch = (await describe(worker.target)).endpoint.epoch
        restarts = worker.child.restarts
        signal_trees([worker.child], signal.SIGKILL)
        # The volume is deleted with the cluster's folder, because deleting it now would take time from the other node.
        worker.chunk_dir.rename(worker.chunk_dir.with_name(f"lost-{worker.name}-{restarts}"))
        worker.chunk_dir.mkdir()
        await worker.child.wait_restarted(restarts + 1, worker.child.spec.ready_timeout_s)
        await self._admin.wait_for_worker(worker.name, newer_than=epoch)

    def _children(self) -> Iterable[Child]:
        cluster = self._cluster
        workers = (worker.child for worker in self._workers)
        return (cluster.etcd, cluster.s3, cluster.catalog, *cluster.routers, *workers, cluster.ingress)


class VllmFleet(Fleet):
    """`vllm serve` processes behind vllm-router, which learns of every change at once, as with ideal discovery."""

    def __init__(self, http: httpx2.AsyncClient, sink: Sink) -> None:
        self._router_port, self._metrics_port = free_ports(2)
        self.base_url = f"http://127.0.0.1:{self._router_port}/v1"
        self.supervisor = Supervisor(self._log)
        self._http = http
        self._sink = sink
        self._urls: list[str] = []
        self._nodes: list[list[Child]] = []
        self._lmcache_hits = Counter[str]()

    async def start(self, nodes: Mapping[str, Sequence[ChildSpec]]) -> None:
        """Start the processes of each node, which are listed by the URL of its vLLM, and then the router."""
        self._urls = list(nodes)
        self._nodes = await asyncio.gather(*map(self._start_node, nodes.values()))
        await self.supervisor.start(vllm_router(self._http, self._urls, self._router_port, self._metrics_port))

    async def counters(self) -> Counter[str]:
        async def total(name: str, **labels: str) -> int:
            url = f"http://127.0.0.1:{self._metrics_port}/metrics"
            return int(await read_metric(self._http, url, f"vllm_router_{name}_total", **labels))

        counters = self._lmcache_hits.copy()
        counters["routed_by_prefix"] = await total("prefix_routing_decisions", outcome="prefix_hit")
        for node, url in enumerate(self._urls):
            counters[f"requests_on_worker-{node}"] = await total("policy_decisions", worker=url)
        return counters

    async def running_requests(self, node: int) -> int:
        return int(await read_metric(self._http, f"{self._urls[node]}/metrics", "vllm:num_requests_running"))

    async def lose(self, node: int) -> None:
        children = self._nodes[node]
        signal_trees(children, signal.SIGKILL)
        await self._tell_router("remove_worker", node)
        for child in children:
            await self.supervisor.stop(child)
        self._nodes[node] = await self._start_node([child.spec for child in children])
        await self._tell_router("add_worker", node)

    def _children(self) -> Iterable[Child]:
        return self.supervisor.children

    async def _start_node(self, specs: Sequence[ChildSpec]) -> list[Child]:
        return [await self.supervisor.start(spec) for spec in specs]

    async def _tell_router(self, action: str, node: int) -> None:
        url = f"http://127.0.0.1:{self._router_port}/{action}"
        (await self._http.post(url, params={"url": self._urls[node]})).raise_for_status()

    def _log(self, child: str, line: str) -> None:
        """Count LMCache's hits in its log, because its metrics would cost it CPU time."""
        self._sink(child, line)
        match = _LMCACHE_LOOKUP.search(line)
        if match:
            ram, store = (int(chunks) * VLLM_BLOCK_SIZE for chunks in match.groups())
            self._lmcache_hits.update(tokens_from_ram=ram, tokens_from_object=store)


@asynccontextmanager
async def segue_fleet(model: str, settings: Mapping[str, str], sink: Sink) -> AsyncIterator[Fleet]:
    async with (
        segue_cluster(model, NODES, settings, sink) as cluster,
        aclosing(AdminClient(cluster, served_name(model))) as admin,
    ):
        yield SegueFleet(cluster, admin)


@asynccontextmanager
async def vllm_fleet(
    http: httpx2.AsyncClient, folder: Path, model: str, settings: Mapping[str, str], sink: Sink, *, lmcache: bool
) -> AsyncIterator[Fleet]:
    """Run vLLM with a worker's settings. With `lmcache`, each node has a cache of `ram_bytes`, and they share MinIO."""
    worker = WorkerSettings.model_validate({**settings, "vllm_python": LMCACHE_PYTHON} if lmcache else settings)
    fleet = VllmFleet(http, sink)
    nodes = {}
    with tempfile.TemporaryDirectory(prefix="segue-bench-") as state:
        async with fleet.supervisor:
            if lmcache:
                await ensure(MINIO, lambda *_: None)
                minio, store = lmcache_store(Path(state))
                await fleet.supervisor.start(minio)
            ports = free_ports(2 * NODES)
            for port, lmcache_port in zip(ports[:NODES], ports[NODES:], strict=True):
                specs = []
                # The router has the workers tokenize each prompt. Without that endpoint, it routes by load alone.
                arguments = ["--enable-scale-out"]
                if lmcache:
                    server, connector = lmcache_server(lmcache_port, worker.ram_bytes or 0, store)
                    specs = [server]
                    arguments = [*arguments, *connector]
                vllm = plain_vllm(http, folder, served_name(model), worker, port, arguments)
                nodes[f"http://127.0.0.1:{port}"] = [*specs, vllm]
            await fleet.start(nodes)
            yield fleet
