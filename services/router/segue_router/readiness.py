"""Report the router as ready exactly while its tunnel pool can reach workers."""

from __future__ import annotations

import asyncio

from segue.pool.readiness import Readiness, ReadinessState
from segue.service.lifecycle import Service

_NOT_READY_REASONS = {
    ReadinessState.NO_MAP: "no endpoint map was received",
    ReadinessState.EMPTY_MAP: "no worker is in the endpoint map",
    ReadinessState.STARTING: "no tunnel to the workers of every cell yet",
    ReadinessState.LOST: "the tunnels to the workers are lost",
    ReadinessState.CLOSING: "stopping",
}


class ReadinessReporter:
    """Forward the pool's synchronous readiness callbacks to `/readyz` and the asynchronous gRPC health service."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._readiness = Readiness(ReadinessState.NO_MAP)
        self._changed = asyncio.Event()
        self._reported = asyncio.Event()

    def update(self, readiness: Readiness) -> None:
        """Record the pool's new readiness."""
        self._readiness = readiness
        self._changed.set()

    async def wait_reported(self) -> None:
        """Wait until `run` has made its first report."""
        await self._reported.wait()

    async def run(self) -> None:
        """Report each change until cancelled."""
        while True:
            self._changed.clear()
            await self._service.set_ready(_not_ready_reason(self._readiness))
            self._reported.set()
            await self._changed.wait()


def _not_ready_reason(readiness: Readiness) -> str | None:
    """Return the text that `/readyz` shows, or None if the pool is ready."""
    if readiness.ready:
        return None
    missing = f": {', '.join(readiness.missing)}" if readiness.missing else ""
    return f"{_NOT_READY_REASONS[readiness.state]}{missing}"
