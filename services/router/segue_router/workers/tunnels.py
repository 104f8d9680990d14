"""Connect the generic tunnel pool to the router's catalog, gRPC transport and worker monitor.

The catalog's endpoint map tells the pool which workers to dial. Tunnel connects, losses and heartbeats are forwarded to
the worker monitor. Routing chooses the worker for a request, and the pool only chooses among that worker's tunnels.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

from segue.protocol import catalog_facts
from segue.protocol.wire.merging import merge_runs
from segue.service.access import Role
from segue.service.channel import open_channel
from segue.service.logs import get_logger
from segue.service.transport import Transport
from segue.service.version import check_server
from segue.tunnel import Carrier, Registry, Tunnel
from segue.tunnel.grpc_carrier import dial
from segue_router.tunnel_pool.core.events import Notice, NoticeKind
from segue_router.tunnel_pool.core.model import Cell, Endpoint
from segue_router.tunnel_pool.core.policy import PoolPolicy
from segue_router.tunnel_pool.core.readiness import Readiness
from segue_router.tunnel_pool.pool import Hooks, TunnelPool, Writer, WriterLoss
from segue_router.workers.monitor import WorkerMonitor

SERVICE = "segue.v1.Worker"
ROUTER_KEY = "segue-router"
"""Metadata key for the router's process id, by which a worker groups the tunnels of one router."""

# These notices need an operator's attention. The others occur in every rollout.
_WARNINGS = frozenset(
    {NoticeKind.UNREACHABLE, NoticeKind.ENDPOINT_EXPIRED, NoticeKind.DRAIN_TTL, NoticeKind.COMMIT_LEFT_MISSING}
)

log = get_logger(__name__)


class WorkerTunnels:
    """The router's tunnels to its workers. The owner must enter `pool` as an async context manager.

    Args:
        transport: The TLS settings for dialing workers.
        registry: Tracks the routes on all tunnels.
        monitor: Receives tunnel events and heartbeats.
        policy: The pool's initial settings.
        router_id: Identifies this router process to the workers.
        crashed: Called if the pool's state machine raises, after which the process should exit.
        readiness: Called when the pool's readiness changes.
    """

    def __init__(
        self,
        transport: Transport,
        registry: Registry,
        monitor: WorkerMonitor,
        policy: PoolPolicy,
        *,
        router_id: str,
        crashed: Callable[[BaseException], None],
        readiness: Callable[[Readiness], None],
    ) -> None:
        self._transport = transport
        self._monitor = monitor
        self._router_id = router_id
        hooks = Hooks(
            merge=merge_runs,
            on_control=self._on_control,
            on_writer_up=self._on_writer_up,
            on_writer_lost=self._on_writer_lost,
            on_notice=self._on_notice,
            on_readiness=readiness,
            crashed=crashed,
        )
        self.pool = TunnelPool(registry, self._connect, hooks, policy)
        self._addresses: dict[str, list[str]] = {}

    def observe(self, endpoints: Sequence[catalog_facts.Endpoint], revision: int) -> None:
        """Give the pool the catalog's complete, current endpoint map."""
        self._addresses.clear()
        for endpoint in endpoints:
            self._addresses.setdefault(endpoint.worker, []).append(endpoint.address)
        self.pool.observe([_to_pool_endpoint(endpoint) for endpoint in endpoints], revision)

    def addresses(self, worker: str) -> Sequence[str]:
        """Return the worker's addresses in the endpoint map, except those that an operator has drained."""
        drained = self.pool.drained(worker)
        return [address for address in self._addresses.get(worker, ()) if address not in drained]

    @asynccontextmanager
    async def _connect(self, endpoint: Endpoint) -> AsyncIterator[Carrier]:
        # A worker sends one stream of heartbeats for each value of `ROUTER_KEY`. The value includes the intended
        # worker, because a dead worker's address may now belong to another worker. That worker's heartbeats must not
        # move to a tunnel that the router believes leads to the dead one.
        metadata = ((ROUTER_KEY, f"{self._router_id}/{endpoint.worker}"),)
        channel = open_channel(endpoint.address, self._transport, Role.WORKER, one_call=True)
        try:
            yield dial(channel, endpoint.address, SERVICE, metadata=metadata, check_server=check_server)
        finally:
            await channel.close(None)

    def _on_control(self, tunnel: Tunnel, payload: bytes) -> None:
        self._monitor.control_received(self.pool, tunnel, payload)

    def _on_writer_up(self, writer: Writer) -> None:
        endpoint = writer.endpoint
        log.info("worker connected", worker=endpoint.worker, address=endpoint.address, writer=writer.id)
        self._monitor.tunnel_opened(self.pool, writer.tunnel, endpoint.worker, endpoint.address, endpoint.epoch)

    def _on_writer_lost(self, writer: Writer, loss: WriterLoss) -> None:
        emit = log.info if loss.orderly else log.warning
        emit(
            "tunnel retired" if loss.orderly else "worker disconnected",
            worker=writer.endpoint.worker,
            writer=writer.id,
            reason=loss.closed.reason.label,
            detail=loss.closed.detail,
        )
        self._monitor.tunnel_closed(writer.tunnel, loss.orderly)

    def _on_notice(self, notice: Notice) -> None:
        emit = log.warning if notice.kind in _WARNINGS else log.info
        emit("tunnel pool", notice=notice.kind.value, detail=notice.detail)
        # The pool is still applying the change, so check afterwards which workers can take requests.
        asyncio.get_running_loop().call_soon(self._monitor.update_routable, self.pool)


def _to_pool_endpoint(endpoint: catalog_facts.Endpoint) -> Endpoint:
    """Convert a catalog endpoint, with one cell for each model that the worker serves."""
    cells = tuple(_cell_name(fingerprint, endpoint.zone) for fingerprint in endpoint.models)
    return Endpoint(endpoint.worker, endpoint.address, cells, endpoint.epoch, endpoint.family)


def _cell_name(fingerprint: str, zone: str) -> Cell:
    """Return the name of a model in a zone, as GetPool and `/readyz` show it."""
    return f"{fingerprint}@{zone}"
