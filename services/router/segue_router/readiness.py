"""Report the router's readiness to `/readyz` and the gRPC health service.

    The tunnel pool is closing.    The router is not ready.
    The catalog lists no worker.   It is ready, because there is nothing to wait for.
    The router is starting.        It is ready once the pool is ready and most reachable workers have sent a heartbeat.
    The router has started.        It is ready, unless `pool.serve_partial` is off and the pool is not ready.

The first row that applies decides. The router counts as starting until it is first ready, for at most `_MAX_START_S`.
`tunnel_pool.core.readiness` decides when the pool is ready.

A starting router waits, because it would otherwise crowd its requests onto a few workers and miss their cached
prefixes. Later it stays ready even without workers, because it must queue the requests that wait for one.
"""

from __future__ import annotations

import asyncio

from segue.service.lifecycle import Service
from segue.supervision import wait_until_set
from segue_router.catalog.endpoint_map import EndpointMap
from segue_router.tunnel_pool.core.readiness import Readiness, ReadinessState
from segue_router.tunnel_pool.pool import TunnelPool
from segue_router.workers.monitor import WorkerMonitor

_KNOWN_FRACTION = 0.9  # Of the reachable workers, whose heartbeats a new router waits for.
_MAX_START_S = 30.0  # After this time, a new router no longer waits for workers.
_START_POLL_S = 0.05

_NOT_READY_REASONS = {
    ReadinessState.NO_MAP: "no endpoint map was received",
    ReadinessState.EMPTY_MAP: "no tunnel to the workers yet",
    ReadinessState.STARTING: "no tunnel to the workers of every cell yet",
    ReadinessState.LOST: "the tunnels to the workers are lost",
    ReadinessState.CLOSING: "stopping",
}


class ReadinessReporter:
    """Forward changes of the pool and the endpoint map to `/readyz` and the asynchronous gRPC health service."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._changed = asyncio.Event()
        self._reported = asyncio.Event()  # Set once `run` has made its first report.
        self._started = asyncio.Event()  # Set once the router has been ready.

    def update(self) -> None:
        """Report again, because the pool's readiness or the endpoint map has changed."""
        self._changed.set()

    async def wait_started(self, timeout_s: float) -> None:
        """Wait for the first report of `run`, and then up to `timeout_s` for the router to become ready."""
        await self._reported.wait()
        await wait_until_set(self._started, timeout_s)

    async def run(self, pool: TunnelPool, endpoints: EndpointMap, monitor: WorkerMonitor) -> None:
        """Report each change until cancelled. The first endpoint map must have arrived."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _MAX_START_S
        while True:
            self._changed.clear()
            is_starting = not self._started.is_set() and loop.time() < deadline
            reason = _why_not_ready(pool, endpoints, monitor, is_starting=is_starting)
            await self._service.set_readiness(reason)
            self._reported.set()
            if reason is None:
                self._started.set()

            # Heartbeats do not call `update`, so a starting router polls for them.
            await wait_until_set(self._changed, _START_POLL_S if is_starting else None)


def _why_not_ready(
    pool: TunnelPool, endpoints: EndpointMap, monitor: WorkerMonitor, *, is_starting: bool
) -> str | None:
    """Return the text that `/readyz` shows, or None if the router is ready."""
    readiness = pool.readiness
    if readiness.state is ReadinessState.CLOSING:
        return _describe_pool(readiness)
    if not endpoints.endpoints:  # There is no worker to wait for.
        return None

    needs_tunnels = is_starting or not pool.policy.serve_partial
    if needs_tunnels and not readiness.ready:
        return _describe_pool(readiness)
    return _too_few_workers(pool, monitor) if is_starting else None


def _too_few_workers(pool: TunnelPool, monitor: WorkerMonitor) -> str | None:
    """Return the text that `/readyz` shows while too many reachable workers have not sent a heartbeat."""
    # A worker whose heartbeats have timed out does not count as reachable, even if it has a tunnel.
    silent = {record.worker for record in monitor.tracker.records() if record.is_lost}
    known = monitor.fleet.views().keys()  # The workers with a current heartbeat.
    expected = pool.expected_workers()  # The listed workers, except those that are drained or could not be dialed.
    reachable = len((expected - silent) | known)
    if len(known) >= _KNOWN_FRACTION * reachable:
        return None
    return f"only {len(known)} of {reachable} reachable workers have sent a heartbeat"


def _describe_pool(readiness: Readiness) -> str:
    """Return the text that `/readyz` shows while the tunnel pool is not ready."""
    missing = f": {', '.join(readiness.missing)}" if readiness.missing else ""
    return f"{_NOT_READY_REASONS[readiness.state]}{missing}"
