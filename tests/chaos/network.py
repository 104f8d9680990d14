"""Partitions, connections that drop silently, and the replacement of writers.

These faults could easily miss: a catalog may use another etcd member, or a lease may outlast the partition. Each one
therefore aims at what is in use, and lasts until the services have shown the expected reaction. Its scheduled duration
begins only then.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from segue.contracts.v1 import catalog_pb2_grpc, cleanup_pb2, pool_pb2, router_pb2, router_pb2_grpc
from segue.service.access import Role
from segue_cli.embedded.polling import WaitTimeoutError, poll
from segue_router.tunnel_pool.core.policy import PoolPolicy
from tests.chaos import writer_rotation
from tests.chaos.cluster import ChaosCluster, Replica
from tests.chaos.log import Log
from tests.chaos.schedule import (
    CATALOG_FROM_ETCD,
    DROPS,
    ETCD_FROM_PEERS,
    WORKER_FROM_CATALOG,
    WORKER_FROM_ROUTER,
    WRITER_REPLACEMENT,
    Fault,
)
from tests.chaos.sockets import has_connection

# Outages of other components delay a reaction, and several can follow each other.
_REACTION_TIMEOUT_S = 150.0
_POLL_INTERVAL_S = 0.25
_CALL_TIMEOUT_S = 30.0
# Clients probe their server every two seconds. gRPC can leave the connection to an earlier one open for minutes.
_IN_USE_S = 3.0
_MIN_REPLACEMENTS = 3
# After this time without a lease, only a worker's heartbeats can have kept its tunnels open.
_PAST_GRACE_MS = 1_000 * (PoolPolicy().endpoint_grace_s + 3)
_MOVED = "left a server that does not work"
_CLIENTS = {"etcd": ("catalog",), "catalog": ("worker", "router", "ingress")}


class NetworkFaults:
    """Injects the faults of `schedule.NETWORK_KINDS`, and adds missing or wrong reactions to `problems`."""

    def __init__(self, cluster: ChaosCluster, log: Log, problems: list[str]) -> None:
        self._cluster = cluster
        self._log = log
        self._problems = problems

    async def choose_replica(self, fault: Fault) -> Replica:
        """Return the fault's target, or else the catalog or the etcd member that has the most clients now."""
        if fault.target in self._cluster.replicas:
            return self._cluster.replicas[fault.target]
        if fault.kind in (ETCD_FROM_PEERS, CATALOG_FROM_ETCD):
            await self._wait_until_catalogs_work()
        replicas = self._cluster.named(fault.target)
        async for _ in until(f"{fault.target} has a client"):
            clients = {replica: len(self._clients_of(replica)) for replica in replicas}
            if any(clients.values()):
                break
        return max(replicas, key=clients.__getitem__)

    async def inject(self, fault: Fault, replica: Replica) -> None:
        """Inject a fault, and heal it."""
        begin = {
            ETCD_FROM_PEERS: self._cut_member_from_peers,
            CATALOG_FROM_ETCD: self._cut_catalog_from_etcd,
            WORKER_FROM_ROUTER: self._cut_worker_from_router,
            WORKER_FROM_CATALOG: self._cut_worker_from_catalog,
            WRITER_REPLACEMENT: self._replace_writers,
            **dict.fromkeys(DROPS, self._drop_connections),
        }[fault.kind]
        started = time.monotonic()
        try:
            async with begin(replica) as reaction:
                self._log.announce(f"{replica.name}: after {time.monotonic() - started:.1f} s, {reaction}")
                await asyncio.sleep(fault.duration_s)
        except WaitTimeoutError as error:
            self._problems.append(f"{fault.kind}: {error}")

    # Each of the following context managers yields a description of the reaction, once that has been seen.

    @asynccontextmanager
    async def _cut_member_from_peers(self, replica: Replica) -> AsyncIterator[str]:
        etcd = self._cluster.etcd_cluster
        (member,) = (member for member in etcd.members if member.name == replica.name)
        role = "leader" if await etcd.leader() is member else "follower"
        catalogs = self._clients_of(replica)
        etcd.isolate(member)
        try:
            moved = await self._wait_until_left(replica, catalogs)
            async for _ in until(f"{member.name} has lost its leader"):
                if not await member.has_leader():
                    break
            yield f"{moved} had left this {role}"
        finally:
            etcd.heal()

    @asynccontextmanager
    async def _cut_catalog_from_etcd(self, catalog: Replica) -> AsyncIterator[str]:
        clients = self._clients_of(catalog)
        with self._partition(catalog, self._cluster.named("etcd")):
            moved = await self._wait_until_left(catalog, clients)
            yield f"{moved} had left it"

    @asynccontextmanager
    async def _cut_worker_from_router(self, worker: Replica) -> AsyncIterator[str]:
        routes = {router: _routes_to(worker, await self._pool(router)) for router in self._cluster.named("router")}
        other, router = sorted(routes, key=routes.__getitem__)
        loss = ("worker unavailable", f"worker={worker.worker_id} ", "reason=silence")
        with self._log.watch(*loss) as reports, self._partition(router, [worker]):
            async for _ in until(f"{router.name} has lost {worker.name}, and {other.name} has not"):
                if reports[router.name] and await self._cluster.can_route(other, worker):
                    break
            yield f"only {router.name} had lost it, with {routes[router]} routes"

    @asynccontextmanager
    async def _cut_worker_from_catalog(self, worker: Replica) -> AsyncIterator[str]:
        with self._partition(worker, self._cluster.named("catalog")):
            for router in self._cluster.named("router"):
                async for _ in until(f"{router.name} keeps {worker.name} although its lease has lapsed"):
                    pool = await self._pool(router)
                    endpoints = [endpoint for endpoint in pool.endpoints if endpoint.worker == worker.worker_id]
                    if any(endpoint.vanished_ms > _PAST_GRACE_MS and endpoint.active for endpoint in endpoints):
                        break
            yield "its lease had lapsed, and both routers had kept it beyond the grace period"

    @asynccontextmanager
    async def _drop_connections(self, server: Replica) -> AsyncIterator[str]:
        proxy = self._cluster.proxies[server.name]
        async for _ in until(f"{server.name} has a connection"):
            if proxy.connections:
                break
        dropped = proxy.connections
        # These clients have an alternative. Once they have moved, it does not matter when they close the connection.
        clients = self._clients_of(server) if server.component in _CLIENTS else []
        with self._watch_moves_from(server) as moves, proxy.drop_connections():
            async for _ in until(f"the clients of {server.name} have given up their silent connections"):
                if _have_moved(clients, moves) or not proxy.unnoticed_drops:
                    break
            yield f"its clients had given up {dropped} silent connections"

    @asynccontextmanager
    async def _replace_writers(self, router: Replica) -> AsyncIterator[str]:
        """Give the router spare writers, and drain all workers but its busiest, which becomes its cell's only one."""
        pool = await self._pool(router)
        busiest = max(self._cluster.named("worker"), key=lambda worker: _routes_to(worker, pool))
        async with self._admin(router) as admin:
            await _set_shadow_writers(admin, 1)
            try:
                with (
                    self._log.watch(writer_rotation.REPLACED) as replacements,
                    self._log.watch("worker disconnected", f"worker={busiest.worker_id} ") as losses,
                ):
                    async for _ in until(f"{router.name} has replaced {_MIN_REPLACEMENTS} writers"):
                        # A drain ends when its worker's lease lapses, as it does in an overlapping outage of etcd.
                        await _set_other_workers_drained(admin, busiest.worker_id, drained=True)
                        if replacements[router.name] >= _MIN_REPLACEMENTS:
                            break
                    yield f"it had replaced {replacements[router.name]} writers to {busiest.name}"
                if losses[router.name]:
                    self._problems.append(f"{router.name} lost a tunnel to {busiest.name} while it replaced writers")
            finally:
                await _set_shadow_writers(admin, 0)
                await _set_other_workers_drained(admin, busiest.worker_id, drained=False)

    @contextmanager
    def _partition(self, client: Replica, servers: Sequence[Replica]) -> Iterator[None]:
        with ExitStack() as stack:
            for server in servers:
                proxy = self._cluster.proxies[server.name]
                stack.enter_context(proxy.partition(partial(has_connection, client.child.pid, remote_port=proxy.port)))
            yield

    def _clients_of(self, server: Replica) -> list[Replica]:
        """Return the healthy replicas that use this catalog or etcd member, and no other."""
        servers = self._cluster.named(server.component)
        clients = [client for component in _CLIENTS[server.component] for client in self._cluster.healthy(component)]
        return [client for client in clients if [other for other in servers if self._uses(client, other)] == [server]]

    def _uses(self, client: Replica, server: Replica) -> bool:
        proxy = self._cluster.proxies[server.name]
        return any(has_connection(client.child.pid, port, proxy.port) for port in proxy.active_client_ports(_IN_USE_S))

    async def _wait_until_left(self, server: Replica, clients: list[Replica]) -> str:
        """Wait until the clients have moved to another server by themselves, and return their names."""
        with self._watch_moves_from(server) as moves:
            async for _ in until(f"{_names(clients)} have left {server.name}"):
                if _have_moved(clients, moves):
                    break
        return ", ".join(sorted(moves))

    async def _wait_until_catalogs_work(self) -> None:
        """Wait until the catalogs are over any earlier outage of etcd, which would also cause moves."""
        for catalog in self._cluster.named("catalog"):
            async with self._cluster.open_channel(catalog.address.target, Role.CATALOG) as channel:
                async for _ in until(f"{catalog.name} can use etcd"):
                    with suppress(grpc.aio.AioRpcError):
                        if await _serves_from_etcd(channel):
                            break

    def _watch_moves_from(self, server: Replica) -> AbstractContextManager[Counter[str]]:
        return self._log.watch(_MOVED, f"previous={self._cluster.proxies[server.name].address} ")

    async def _pool(self, router: Replica) -> pool_pb2.PoolStatus:
        async with self._admin(router) as admin:
            return await _get_pool(admin)

    @asynccontextmanager
    async def _admin(self, router: Replica) -> AsyncIterator[Any]:
        async with self._cluster.open_channel(router.address.target, Role.ROUTER) as channel:
            yield router_pb2_grpc.RouterStub(channel)


async def _get_pool(admin: Any) -> pool_pb2.PoolStatus:
    return (await admin.GetPool(router_pb2.GetPoolRequest(), timeout=_CALL_TIMEOUT_S)).pool


async def _set_other_workers_drained(admin: Any, worker_id: str, *, drained: bool) -> None:
    """Drain or resume a router's workers, except one.

    Workers that are already in the wanted state are skipped, so the call can be repeated.

    Args:
        admin: The router's gRPC stub.
        worker_id: The worker to leave alone.
        drained: Whether to drain the others or to resume them.
    """
    pool = await _get_pool(admin)
    others = {endpoint.worker for endpoint in pool.endpoints if endpoint.drained != drained} - {worker_id}
    for worker in others:
        request = router_pb2.DrainEndpointRequest(worker=worker, resume=not drained)
        try:
            await admin.DrainEndpoint(request, timeout=_CALL_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            has_left_meanwhile = error.code() is grpc.StatusCode.NOT_FOUND
            if not has_left_meanwhile:
                raise


async def _set_shadow_writers(admin: Any, count: int) -> None:
    request = router_pb2.SetPoolPolicyRequest(config={"shadow_writers": str(count)})
    await admin.SetPoolPolicy(request, timeout=_CALL_TIMEOUT_S)


async def _serves_from_etcd(catalog: grpc.aio.Channel) -> bool:
    """Return whether a catalog reads from etcd and reports itself as healthy, which it does with a delay."""
    request = cleanup_pb2.GetCleanupRulesRequest()
    await catalog_pb2_grpc.CatalogStub(catalog).GetCleanupRules(request, timeout=_CALL_TIMEOUT_S)
    health = await health_pb2_grpc.HealthStub(catalog).Check(health_pb2.HealthCheckRequest(), timeout=_CALL_TIMEOUT_S)
    return health.status == health_pb2.HealthCheckResponse.SERVING


def until(condition: str) -> AsyncIterator[None]:
    """Poll for as long as the services may take to react to a fault."""
    return poll(condition, _REACTION_TIMEOUT_S, _POLL_INTERVAL_S)


def _have_moved(clients: list[Replica], moves: Counter[str]) -> bool:
    """Return whether at least one client has moved, and all of `clients` have.

    A client that another fault has hit is removed from `clients`, because it may come back with another server.
    """
    clients[:] = [client for client in clients if client.healthy]
    return bool(moves) and all(moves[client.name] for client in clients)


def _routes_to(worker: Replica, pool: pool_pb2.PoolStatus) -> int:
    return sum(writer.routes for writer in pool.writers if writer.worker == worker.worker_id)


def _names(replicas: Sequence[Replica]) -> str:
    return ", ".join(replica.name for replica in replicas)
