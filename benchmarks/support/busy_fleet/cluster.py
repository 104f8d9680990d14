"""Start real routers and workers as simulated processes, and connect them in memory."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, asynccontextmanager
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock, patch

from benchmarks.support.busy_fleet.catalog import Catalog, CatalogChannel
from benchmarks.support.busy_fleet.engine import BufferingEngine
from benchmarks.support.busy_fleet.process import Process, run_unless_killed
from benchmarks.support.busy_fleet.transfers import NETWORK, Bucket, MemoryS3Client, read_from_peer
from benchmarks.support.gpu_speed.hardware import Shape
from benchmarks.support.gpu_speed.network import Link
from benchmarks.support.gpu_speed.scaling import scale_storage
from segue.service.lifecycle import Service
from segue.tunnel import Carrier
from segue_router.server import Router
from segue_router.settings import RouterSettings
from segue_router.tunnel_pool.core.model import Endpoint
from segue_router.workers.tunnels import ROUTER_KEY, WorkerTunnels
from segue_worker import server
from segue_worker.kv_transfer.storage import Storage
from segue_worker.kv_transfer.tiers.base import Transfer
from segue_worker.kv_transfer.tiers.peer.connections import Request
from segue_worker.settings import WorkerSettings
from segue_worker.worker import Worker
from tests.libs.tunnel.support.carriers import pair

_PORT = 1  # For routers and for peers.
_EXIT_S = 0.05  # After its drain, a worker has this long to close its tunnels.
_ROUTER_SETTINGS: dict[str, Any] = {"catalog": "catalog:1"}
_WORKER_SETTINGS: dict[str, Any] = {
    "engine": "native",  # An echo worker opens no storage.
    "lanes": 256,
    "max_requests": 512,
    "max_num_batched_tokens": 8_192,
    "max_context": 131_072,
    "page_size": 64,
    "ram_bytes": "64GiB",
}


@dataclass(frozen=True)
class WorkerNode:
    """A worker with its process and its network."""

    address: str
    process: Process
    to_peers: Link

    @property
    def worker(self) -> Worker:
        return next(resource for resource in self.process.resources if isinstance(resource, Worker))

    def kv_cache_usage(self) -> float:
        """Return the share of the device's KV cache that running requests hold."""
        pages = self.worker.engine.stats().largest_group
        return 1 - (pages.free + pages.evictable) / pages.total


class Cluster:
    """The routers and workers of one model. It patches Segue's modules, so a Python process can have only one.

    Attributes:
        workers: All workers in the order of their starts, including those that have exited.
        is_preparing: While this is True, steps and uploads take no time.
        cut_requests: The requests that workers have cancelled at the deadlines of their drains.
    """

    def __init__(self, shape: Shape) -> None:
        self.routers: list[Router] = []
        self.workers: list[WorkerNode] = []
        self.catalog = Catalog()
        self.is_preparing = True
        self.cut_requests = 0
        self._shape = shape
        self._bucket: Bucket = {}

        scale_storage(shape)
        open_catalog_channel = Mock(return_value=CatalogChannel(self.catalog))
        replacements = {
            "asyncio.Handle._run": run_unless_killed,
            "segue.portability.prefer_huge_pages": Mock(),  # They would be slow to copy after a fork.
            "segue.portability.set_thread_niceness": Mock(),
            "segue.service.version.check_server": AsyncMock(),
            "segue_router.server.open_catalog_channel": open_catalog_channel,
            "segue_router.workers.tunnels.WorkerTunnels._connect": lambda *args: self._open_tunnel(*args),
            "segue_worker.kv_transfer.storage.PeerListener": lambda _, chunks, *args: Mock(chunks=chunks, port=_PORT),
            "segue_worker.kv_transfer.tiers.object_store.S3Client": self._open_s3_client,
            "segue_worker.kv_transfer.tiers.peer.connections.PeerConnections.send": self._read_from_peer,
            "segue_worker.server._start_cleaner": AsyncMock(),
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
        settings = WorkerSettings(worker_id=name, advertise=address, **_WORKER_SETTINGS)
        engine = BufferingEngine(settings, self._shape, lambda: self.is_preparing)
        if new_fingerprint:
            engine.change_fingerprint()
        process = Process("worker")
        to_peers = Link(NETWORK.peer_bytes_per_s / self._shape.scale)
        self.workers.append(WorkerNode(address, process, to_peers))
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

    def restored_gb(self, tier: str) -> float:
        """Return the KV cache that all workers have restored from a tier since their starts, at its full size."""
        storages = [cast(Storage, node.worker.storage) for node in self.workers]
        return sum(storage.counts.restore.bytes[tier] for storage in storages) * self._shape.scale / 1e9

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

    def _read_from_peer(self, request: Request, timeout_s: float, transfer: Transfer) -> AbstractContextManager[Any]:
        node = self._node_at(request.address)
        blocks = cast(Storage, node.worker.storage).peer_server.stream(request.key, request.epoch)
        return read_from_peer(node.process, blocks, node.to_peers, transfer)

    def _open_s3_client(self, config: object, **options: object) -> MemoryS3Client:
        return MemoryS3Client(self._bucket, self._shape.scale, lambda: self.is_preparing)
