"""Report the router's readiness.

A new router is ready once it reaches the catalog's workers, or if the catalog lists none. It then stays ready without
workers, because it must hold the requests that wait for one. Only with `serve_partial` off does it turn unready again,
while listed workers are out of reach.
"""

from __future__ import annotations

import asyncio

from segue.pool.pool import TunnelPool
from segue.pool.readiness import Readiness, ReadinessState
from segue.service.lifecycle import Service
from segue_router.catalog.endpoint_map import EndpointMap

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
        self._reported = asyncio.Event()

    def update(self) -> None:
        """Report again, because the pool's readiness or the endpoint map has changed."""
        self._changed.set()

    async def wait_reported(self) -> None:
        """Wait until `run` has made its first report."""
        await self._reported.wait()

    async def run(self, pool: TunnelPool, endpoints: EndpointMap) -> None:
        """Report each change until cancelled. The first endpoint map must have arrived."""
        ready = False
        while True:
            self._changed.clear()
            readiness = pool.readiness
            needs_no_tunnel = not endpoints.endpoints or (ready and pool.policy.serve_partial)
            ready = readiness.ready or (needs_no_tunnel and readiness.state is not ReadinessState.CLOSING)
            await self._service.set_ready(None if ready else _not_ready_reason(readiness))
            self._reported.set()
            await self._changed.wait()


def _not_ready_reason(readiness: Readiness) -> str:
    """Return the text that `/readyz` shows."""
    missing = f": {', '.join(readiness.missing)}" if readiness.missing else ""
    return f"{_NOT_READY_REASONS[readiness.state]}{missing}"
