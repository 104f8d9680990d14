"""Start real routers and workers as simulated processes, and connect them in memory."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, asynccontextmanager
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock, patch

from cachetools import LRUCache, cached
from pydantic import ByteSize

from benchmarks.support.busy_fleet.catalog import Catalog, CatalogChannel
from benchmarks.support.busy_fleet.engine import BufferingEngine
from benchmarks.support.busy_fleet.process import Process, run_unless_killed
from benchmarks.support.busy_fleet.remote import body_with_request, connect_engine
from benchmarks.support.busy_fleet.transfers import NETWORK, Bucket, MemoryS3Client, ask_peer, read_from_peer
from benchmarks.support.busy_fleet.vllm_server import VllmServer
from benchmarks.support.busy_fleet.workloads import Workload
from benchmarks.support.gpu_speed.hardware import SHAPES
from benchmarks.support.gpu_speed.network import Link
from benchmarks.support.gpu_speed.scaling import scale_storage
from segue.protocol.catalog_facts import Model
from segue.protocol.common import GenerationRequest
from segue.service.lifecycle import Service
from segue.tunnel import Carrier
from segue_router.routing.match import HashedPrompt, hash_prompt
from segue_router.server import Router
from segue_router.settings import RouterSettings
from segue_router.tunnel_pool.core.model import Endpoint
from segue_router.workers.tunnels import ROUTER_KEY, WorkerTunnels
from segue_worker import server
from segue_worker.engines.base import Engine
from segue_worker.kv_transfer.base import StandbyTokens
from segue_worker.kv_transfer.storage import Storage
from segue_worker.kv_transfer.tiers.base import Transfer
from segue_worker.kv_transfer.tiers.local.ram import BorrowedObject
from segue_worker.kv_transfer.tiers.peer.connections import Request
from segue_worker.kv_transfer.tiers.verification import read_into_ram
from segue_worker.settings import WorkerSettings
from segue_worker.worker import Worker
from tests.libs.tunnel.support.carriers import pair

_PORT = 1  # For routers and for peers.
_EXIT_S = 0.05  # After its drain, a worker has this long to close its tunnels.
_ROUTER_SETTINGS: dict[str, Any] = {"catalog": "catalog:1"}
_WORKER_SETTINGS: dict[str, Any] = {
    "lanes": 256,
    "max_requests": 512,
    "max_num_batched_tokens": 8_192,
    "max_context": 131_072,
    "page_size": 64,
}


@dataclass(frozen=True)
class WorkerNode:
    """A worker with its process, its network and, on the remote engine, its server."""

    name: str
    address: str
    process: Process
    to_peers: Link
    vllm: VllmServer | None

    @property
    def worker(self) -> Worker:
        return next(resource for resource in self.process.resources if isinstance(resource, Worker))

    @property
    def storage(self) -> Storage:
        return cast(Storage, self.worker.storage)

    @property
    def is_serving(self) -> bool:
        """Whether the worker has started and is still alive."""
        return self.process.is_alive and any(isinstance(resource, Worker) for resource in self.process.resources)

    def kv_cache_usage(self) -> float:
        """Return the share of the device's KV cache that running requests hold."""
        if self.vllm is not None:
            return self.vllm.kv_cache_usage
        pages = self.worker.engine.stats().largest_group
        return 1 - (pages.free + pages.evictable) / pages.total


async def _start_without_purges(worker: Worker, service: Service, client: object, storage: Storage) -> None:
    """Stand in for the worker's cleaner. Standby copies need all workers to have the same cleanup version."""
    storage.cleanup_version = lambda owner: ""


def _prompt_key(model: Model, request: GenerationRequest) -> tuple[str, str, str, int]:
    """Identify an attempt's input. A later attempt may have more tokens, or another cache salt."""
    return model.fingerprint, request.request_id, request.cache_salt, len(request.tokens)


@cached(LRUCache(256), key=_prompt_key)
def _hash_prompt_once(model: Model, request: GenerationRequest) -> HashedPrompt:
    """Save the CPU time of hashing a waiting request for each of its plans."""
    return hash_prompt(model, request)


class Cluster:
    """The routers and workers of one model. It patches Segue's modules, so a Python process can have only one.

    Attributes:
        workers: All workers in the order of their starts, including those that have exited.
        is_preparing: While this is True, steps and uploads take no time. A remote server ignores it.
        cut_requests: The requests that workers have cancelled at the deadlines of their drains.
        crashes: The name of each killed worker, and the time of its crash.
    """

    def __init__(self, workload: Workload) -> None:
        self.routers: list[Router] = []
        self.workers: list[WorkerNode] = []
        self.catalog = Catalog()
        self.is_preparing = True
        self.cut_requests = 0
        self.crashes: dict[str, float] = {}
        self._workload = workload
        self._shape = SHAPES[workload.shape]
        self._bucket: Bucket = {}
        self._copied_bytes = 0

        scale_storage(self._shape)
        open_catalog_channel = Mock(return_value=CatalogChannel(self.catalog))
        replacements = {
            "asyncio.Handle._run": run_unless_killed,
            "segue.portability.prefer_huge_pages": Mock(),  # They would be slow to copy after a fork.
            "segue.portability.set_thread_niceness": Mock(),
            "segue.service.version.check_server": AsyncMock(),
            "segue_router.planner.hash_prompt": _hash_prompt_once,
            "segue_router.server.open_catalog_channel": open_catalog_channel,
            "segue_router.workers.tunnels.WorkerTunnels._connect": lambda *args: self._open_tunnel(*args),
            "segue_worker.engines.remote.answer.request_body": body_with_request,
            "segue_worker.engines.remote.engine.request_body": body_with_request,
            "segue_worker.kv_transfer.standby.copies.read_into_ram": self._read_for_copy,
            "segue_worker.kv_transfer.storage.PeerListener": lambda _, chunks, *args: Mock(chunks=chunks, port=_PORT),
            "segue_worker.kv_transfer.tiers.object_store.S3Client": self._open_s3_client,
            "segue_worker.kv_transfer.tiers.peer.connections.PeerConnections.send": self._send_to_peer,
            "segue_worker.server._start_cleaner": _start_without_purges,
            "segue_worker.server.check_advertised_address": AsyncMock(),
            "segue_worker.server.open_catalog_channel": open_catalog_channel,
        }
        for name, replacement in replacements.items():
            patch(name, replacement).start()

    async def start_router(self) -> None:
        router = Router(RouterSettings(**_ROUTER_SETTINGS), cast(Service, Process("router")))
        await router.start()
        self.routers.append(router)

    async def start_worker(self, *, new_fingerprint: bool = False) -> None:
        """Start a worker with empty caches, and return once it has registered."""
        name = f"worker-{len(self.workers)}"
        address = f"{name}:{_PORT}"
        is_stored = self._workload.engine == "stored"
        settings = WorkerSettings(
            worker_id=name,
            advertise=address,
            engine="native" if is_stored else "remote",
            engine_url="" if is_stored else f"http://127.0.0.1:{_PORT}",  # It is never connected to.
            ram_bytes=ByteSize(self._workload.ram_gib << 30),
            standby_min_tokens=self._workload.standby_min_tokens,
            **_WORKER_SETTINGS,
        )
        process = Process("worker")
        vllm = None
        engine: Engine
        if is_stored:
            engine = BufferingEngine(settings, self._shape, lambda: self.is_preparing)
            if new_fingerprint:
                engine.change_fingerprint()
        else:
            offload_bytes = self._workload.ram_gib << 30 if self._workload.engine == "offloading" else 0
            vllm = VllmServer(self._shape, offload_bytes)
            process.spawn(vllm.run(), "vLLM")  # As a sidecar, it ends with its worker.
            engine = await connect_engine(settings, vllm)
        to_peers = Link(NETWORK.peer_bytes_per_s / self._shape.scale)
        self.workers.append(WorkerNode(name, address, process, to_peers, vllm))
        await process.spawn(server.build(settings, cast(Service, process), engine), "start")

    async def drain(self, node: WorkerNode, grace_s: float) -> None:
        """Shut a worker down as SIGTERM does, and return once it has exited."""

        async def shut_down() -> None:
            await node.process.drain(grace_s)
            result = await node.worker.drainer.drain()  # This only returns the finished drain's result.
            self.cut_requests += result.cancelled

        await asyncio.wait([node.process.spawn(shut_down(), "shutdown")], timeout=grace_s)
        await asyncio.sleep(_EXIT_S)
        node.process.kill()

    async def crash(self, node: WorkerNode) -> None:
        """Kill a worker as SIGKILL does, and return once it has left the endpoint map."""
        self.crashes[node.name] = time.monotonic()
        node.process.kill()
        await self.catalog.expire_lease(node.name)

    def restored_gb(self, tier: str) -> float:
        """Return the KV cache that all workers have restored from a tier since their starts, at its full size."""
        return self._full_size_gb(sum(node.storage.counts.restore.bytes[tier] for node in self.workers))

    def captured_gb(self) -> float:
        """Return the new KV cache that all workers have copied from their devices since their starts."""
        return self._full_size_gb(sum(node.storage.counts.checkpoint.captured_bytes for node in self.workers))

    def copied_gb(self) -> float:
        """Return what all workers have read for standby copies since their starts, from peers and from S3."""
        return self._full_size_gb(self._copied_bytes)

    def standby_tokens(self) -> StandbyTokens:
        """Return the sum of the live workers' counts, as their heartbeats have them."""
        counts = [node.storage.standby.running_tokens() for node in self.workers if node.is_serving]
        return StandbyTokens(eligible=sum(each.eligible for each in counts), copied=sum(each.copied for each in counts))

    def _full_size_gb(self, scaled_bytes: int) -> float:
        return scaled_bytes * self._shape.scale / 1e9

    def _node_at(self, address: str) -> WorkerNode:
        return next(node for node in self.workers if node.address == address)

    @asynccontextmanager
    async def _open_tunnel(self, tunnels: WorkerTunnels, endpoint: Endpoint) -> AsyncIterator[Carrier]:
        node = self._node_at(endpoint.address)
        router_end, worker_end = pair()
        if node.process.is_alive:
            context = SimpleNamespace(invocation_metadata=lambda: [(ROUTER_KEY, tunnels._router_id)])
            node.process.connections.append(worker_end.cancel)
            node.process.spawn(node.worker.attach.serve(worker_end, context), "Attach")
        else:
            worker_end.cancel()
        yield router_end

    def _send_to_peer(self, request: Request, timeout_s: float, transfer: Transfer) -> AbstractContextManager[Any]:
        node = self._node_at(request.address)
        storage = node.storage

        def answer_copy_request() -> int:
            assert request.body is not None
            storage.peer_server.check_epoch(request.epoch)
            return storage.standby_copies.handle(request.body)

        if request.key is None:
            return ask_peer(node.process, answer_copy_request)
        blocks = storage.peer_server.stream(request.key, request.epoch, background=transfer.background)
        return read_from_peer(node.process, blocks, node.to_peers, transfer)

    def _read_for_copy(self, *args: Any, **options: Any) -> BorrowedObject:
        cached = read_into_ram(*args, **options)
        self._copied_bytes += cached.size
        return cached

    def _open_s3_client(self, config: object, **options: object) -> MemoryS3Client:
        return MemoryS3Client(self._bucket, self._shape.scale, lambda: self.is_preparing)
