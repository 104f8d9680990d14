"""Two nodes with one worker each, behind one API: Segue, vLLM behind vllm-router, or vLLM under Dynamo."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import tempfile
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

import httpx2

from benchmarks.support.cpu import cpu_seconds
from benchmarks.support.dynamo import DYNAMO_VLLM_PYTHON, dynamo_front_end, dynamo_worker
from benchmarks.support.servers import (
    LMCACHE_PYTHON,
    lmcache_server,
    lmcache_store,
    plain_vllm,
    remove_lmcache_memory,
    segue_cluster,
    signal_trees,
    vllm_router,
)
from segue_cli.admin_client import AdminClient, client_assignments, read_metric, wait_until_idle
from segue_cli.embedded.binaries import ensure
from segue_cli.embedded.children import Child, ChildSpec, Sink, Supervisor
from segue_cli.embedded.cluster import Cluster
from segue_cli.embedded.minio import MINIO
from segue_cli.embedded.models import served_name
from segue_cli.embedded.ports import free_ports
from segue_worker.settings import WorkerSettings
from tests.support.processes import descendants

NODES = 2
_SEGUE_WAKE_S = 3.0
_DYNAMO_DISCOVERY_S = 0.5
"""Time for Dynamo's front end to notice a change in its discovery folder."""
_LMCACHE_LOOKUP = re.compile(r"retained keys \((\d+) L1, (\d+) L2\)")

DescribeEngine = Callable[[int, Sequence[str]], ChildSpec]
"""Describes the process that runs a node's vLLM, given its HTTP port and further arguments for vLLM."""


class Fleet(ABC):
    """A running system. Its nodes are numbered from 0, and a process that exits is not restarted."""

    base_url: str

    def signal_all(self, signum: int) -> None:
        signal_trees(self._children(), signum)

    def signal_node(self, node: int, signum: int) -> None:
        """Signal every process of a node."""
        signal_trees(self._node_children(node), signum)

    def terminate(self, node: int) -> None:
        """Send SIGTERM to the main process of a node's worker, as Kubernetes does. A cache beside it keeps running."""
        pid = self._node_children(node)[-1].pid
        assert pid is not None
        os.kill(pid, signal.SIGTERM)

    def cpu_ms(self) -> Counter[str]:
        """Return the CPU time so far of each kind of process. `model` is vLLM, in one process or in two.

        A worker with the native engine runs the model itself, so its time includes the model's.
        """
        used = Counter[str]()
        for child in self._children():
            assert child.pid is not None
            kind = re.sub(r"-\d+$", "", child.spec.name)
            own_kind = "model" if kind == "vllm" else kind
            used[own_kind] += round(1_000 * cpu_seconds(child.pid))
            children_kind = "model" if kind == "worker" else own_kind
            used[children_kind] += round(1_000 * sum(map(cpu_seconds, descendants(child.pid))))
        return used

    async def wake(self) -> None:
        """Resume the system after SIGSTOP, and wait until every worker can receive requests."""
        self.signal_all(signal.SIGCONT)

    async def settle(self) -> None:
        """Let uploads end, which would time out while the system is stopped."""
        await asyncio.sleep(0.5)

    async def report_loss(self, node: int) -> None:  # noqa: B027 - most systems find out by themselves
        """Tell a router that has no discovery of its own that a node is leaving."""

    @abstractmethod
    async def node_counters(self, node: int) -> Counter[str]:
        """Like `counters`, but also with one node's `prefilled_tokens` and other work that no response reports."""

    @abstractmethod
    async def hide(self, node: int) -> None:
        """Keep new requests away from an idle node, until `show` is called."""

    @abstractmethod
    async def show(self, node: int) -> None:
        """Let the router send requests to a hidden node again."""

    @abstractmethod
    async def counters(self) -> Counter[str]:
        """Return the totals that show which paths the requests took, unless the responses report them."""

    @abstractmethod
    async def running_requests(self, node: int) -> int: ...

    @abstractmethod
    def _children(self) -> Iterable[Child]: ...

    @abstractmethod
    def _node_children(self, node: int) -> Sequence[Child]:
        """Return a node's processes, of which the worker is the last."""


class SegueFleet(Fleet):
    """A local cluster, as `segue up` runs it."""

    def __init__(self, cluster: Cluster, admin: AdminClient) -> None:
        self.base_url = cluster.base_url
        self._cluster = cluster
        self._admin = admin
        self._workers = list(cluster.workers.values())

    async def wake(self) -> None:
        await super().wake()
        await asyncio.sleep(_SEGUE_WAKE_S)  # The workers' leases have expired, which the router has yet to learn.
        for worker in self._workers:
            await self._admin.wait_for_worker(worker.name)

    async def settle(self) -> None:
        for worker in self._workers:
            await wait_until_idle(worker)

    async def hide(self, node: int) -> None:
        await wait_until_idle(self._workers[node])
        self.signal_node(node, signal.SIGSTOP)
        await self._admin.wait_until_worker_gone(self._workers[node].name)

    async def show(self, node: int) -> None:
        self.signal_node(node, signal.SIGCONT)
        await self._admin.wait_for_worker(self._workers[node].name)

    async def counters(self) -> Counter[str]:
        return Counter()

    async def node_counters(self, node: int) -> Counter[str]:
        """Return what a worker has prefilled and restored, which includes the prefetches of a handover."""
        url = self._workers[node].metrics_url
        counters = Counter[str]()
        async with httpx2.AsyncClient() as http:
            counters["prefilled_tokens"] = int(await read_metric(http, url, "segue_worker_prefilled_tokens_total"))
            for tier in ("peer", "object"):
                restored = await read_metric(http, url, "segue_worker_restore_bytes_total", tier=tier)
                counters[f"bytes_from_{tier}"] = int(restored)
        return counters

    async def running_requests(self, node: int) -> int:
        return len(await client_assignments(self._workers[node]))

    def _children(self) -> Iterable[Child]:
        return self._cluster.children

    def _node_children(self, node: int) -> Sequence[Child]:
        return [self._workers[node].child]


class PeerFleet(Fleet):
    """Another system's router in front of vLLM.

    Unless `lmcache_chunk_tokens` is None, each node has an LMCache server with such chunks, and these share a MinIO.
    """

    def __init__(self, http: httpx2.AsyncClient, sink: Sink, lmcache_chunk_tokens: int | None) -> None:
        self.port, self._metrics_port = free_ports(2)
        self.base_url = f"http://127.0.0.1:{self.port}/v1"
        self.supervisor = Supervisor(self._log)
        self._http = http
        self._sink = sink
        self._urls: list[str] = []
        self._nodes: list[list[Child]] = []
        self._lmcache_chunk_tokens = lmcache_chunk_tokens
        self._lmcache_hits = Counter[str]()

    @asynccontextmanager
    async def run_nodes(self, state: Path, engine: DescribeEngine, lmcache_bytes: int) -> AsyncIterator[None]:
        """Start the nodes, and stop all processes at the end."""
        ports = free_ports(2 * NODES)
        engine_ports = ports[:NODES]
        lmcache_ports = ports[NODES:]
        self._urls = [f"http://127.0.0.1:{port}" for port in engine_ports]
        try:
            async with self.supervisor:
                if self._lmcache_chunk_tokens is None:
                    nodes = [[engine(port, ())] for port in engine_ports]
                else:
                    await ensure(MINIO, lambda *_: None)
                    minio, store = lmcache_store(state)
                    await self.supervisor.start(minio)
                    nodes = []
                    for port, lmcache_port in zip(engine_ports, lmcache_ports, strict=True):
                        server, connector = lmcache_server(
                            lmcache_port, lmcache_bytes, self._lmcache_chunk_tokens, store
                        )
                        nodes.append([server, engine(port, connector)])
                self._nodes = await asyncio.gather(*map(self._start_node, nodes))
                yield
        finally:
            for port in lmcache_ports:
                remove_lmcache_memory(port)

    async def node_counters(self, node: int) -> Counter[str]:
        url = f"{self._urls[node]}/metrics"
        prefilled = await read_metric(self._http, url, "vllm:prompt_tokens_by_source_total", source="local_compute")
        return await self.counters() + Counter(prefilled_tokens=int(prefilled))

    async def running_requests(self, node: int) -> int:
        return int(await read_metric(self._http, f"{self._urls[node]}/metrics", "vllm:num_requests_running"))

    def _children(self) -> Iterable[Child]:
        return self.supervisor.children

    def _node_children(self, node: int) -> Sequence[Child]:
        return self._nodes[node]

    async def _start_node(self, specs: Sequence[ChildSpec]) -> list[Child]:
        return [await self.supervisor.start(spec) for spec in specs]

    def _log(self, child: str, line: str) -> None:
        """Count LMCache's hits in its log, because its metrics would cost it CPU time."""
        self._sink(child, line)
        match = _LMCACHE_LOOKUP.search(line)
        if match and self._lmcache_chunk_tokens:
            ram, store = (int(chunks) * self._lmcache_chunk_tokens for chunks in match.groups())
            self._lmcache_hits.update(tokens_from_ram=ram, tokens_from_object=store)


class VllmFleet(PeerFleet):
    """`vllm serve` processes behind vllm-router, which learns of every change at once, as with ideal discovery."""

    async def start_router(self, arguments: Sequence[str]) -> None:
        await self.supervisor.start(vllm_router(self._http, self._urls, self.port, self._metrics_port, arguments))

    async def report_loss(self, node: int) -> None:
        await self.hide(node)

    async def hide(self, node: int) -> None:
        await self._tell_router("remove_worker", node)

    async def show(self, node: int) -> None:
        await self._tell_router("add_worker", node)

    async def counters(self) -> Counter[str]:
        async def total(name: str, **labels: str) -> int:
            url = f"http://127.0.0.1:{self._metrics_port}/metrics"
            return int(await read_metric(self._http, url, f"vllm_router_{name}_total", **labels))

        counters = self._lmcache_hits.copy()
        counters["routed_by_prefix"] = await total("prefix_routing_decisions", outcome="prefix_hit")
        for node, url in enumerate(self._urls):
            counters[f"requests_on_worker-{node}"] = await total("policy_decisions", worker=url)
        return counters

    async def _tell_router(self, action: str, node: int) -> None:
        url = f"http://127.0.0.1:{self.port}/{action}"
        (await self._http.post(url, params={"url": self._urls[node]})).raise_for_status()


class DynamoFleet(PeerFleet):
    """Dynamo's front end and vLLM workers, which find each other through files in `state`."""

    def __init__(self, http: httpx2.AsyncClient, sink: Sink, lmcache_chunk_tokens: int, state: Path) -> None:
        super().__init__(http, sink, lmcache_chunk_tokens)
        self._state = state
        self._hidden: dict[int, tuple[Path, bytes]] = {}

    async def hide(self, node: int) -> None:
        """Remove the discovery file through which the front end knows where the node accepts requests."""
        metrics = (await self._http.get(f"{self._urls[node]}/metrics")).text
        worker_id = re.findall(r'worker_id="(\w+)"', metrics)[0]
        (path,) = (self._state / "discovery/v1/instances").glob(f"*generate*{worker_id}")
        self._hidden[node] = (path, path.read_bytes())
        path.unlink()
        await asyncio.sleep(_DYNAMO_DISCOVERY_S)

    async def show(self, node: int) -> None:
        path, content = self._hidden.pop(node)
        complete = self._state / path.name  # The front end must never read a part of the file.
        complete.write_bytes(content)
        complete.rename(path)
        await asyncio.sleep(_DYNAMO_DISCOVERY_S)

    async def counters(self) -> Counter[str]:
        url = f"http://127.0.0.1:{self.port}/metrics"
        counters = self._lmcache_hits.copy()
        counters["migrations"] = int(await read_metric(self._http, url, "dynamo_frontend_model_migration_total"))
        return counters


@asynccontextmanager
async def segue_fleet(model: str, settings: Mapping[str, str], sink: Sink) -> AsyncIterator[Fleet]:
    async with (
        segue_cluster(model, NODES, settings, sink, restart=False) as cluster,
        aclosing(AdminClient(cluster, served_name(model))) as admin,
    ):
        yield SegueFleet(cluster, admin)


@asynccontextmanager
async def vllm_fleet(
    http: httpx2.AsyncClient,
    folder: Path,
    model: str,
    settings: Mapping[str, str],
    sink: Sink,
    *,
    lmcache_chunk_tokens: int | None,
    router_arguments: Sequence[str] = (),
) -> AsyncIterator[Fleet]:
    """Run vLLM with a worker's settings. With `lmcache_chunk_tokens`, each node has an LMCache of `ram_bytes`."""
    if lmcache_chunk_tokens:
        settings = {**settings, "vllm_python": LMCACHE_PYTHON}
    worker = WorkerSettings.model_validate(settings)

    def engine(port: int, connector: Sequence[str]) -> ChildSpec:
        # The router has the workers tokenize each prompt. Without that endpoint, it routes by load alone.
        arguments = ("--enable-scale-out", *connector)
        return plain_vllm(http, folder, served_name(model), worker, port, arguments)

    fleet = VllmFleet(http, sink, lmcache_chunk_tokens)
    with tempfile.TemporaryDirectory(prefix="segue-bench-") as state:
        async with fleet.run_nodes(Path(state), engine, worker.ram_bytes or 0):
            await fleet.start_router(router_arguments)
            yield fleet


@asynccontextmanager
async def dynamo_fleet(
    http: httpx2.AsyncClient,
    folder: Path,
    model: str,
    settings: Mapping[str, str],
    sink: Sink,
    *,
    lmcache_chunk_tokens: int,
    stream_timeout_s: int,
) -> AsyncIterator[Fleet]:
    """Run Dynamo with a worker's settings and grace, and with an LMCache of `ram_bytes` on each node."""
    worker = WorkerSettings.model_validate({**settings, "vllm_python": DYNAMO_VLLM_PYTHON})
    with tempfile.TemporaryDirectory(prefix="segue-bench-") as name:
        state = Path(name)

        def engine(port: int, connector: Sequence[str]) -> ChildSpec:
            return dynamo_worker(http, folder, served_name(model), worker, state, port, connector)

        fleet = DynamoFleet(http, sink, lmcache_chunk_tokens, state)
        async with fleet.run_nodes(state, engine, worker.ram_bytes or 0):
            await fleet.supervisor.start(dynamo_front_end(http, state, fleet.port, stream_timeout_s))
            yield fleet
