"""Watch a vLLM server's `/health`, and stop the worker if the server is down.

`RemoteEngine` has the server checked every second, and also whenever a job fails with a `ServerError`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from segue.supervision import report_crash, spawn
from segue_worker.engines.remote.client import Client
from segue_worker.engines.remote.completions import ServerError

_INTERVAL_S = 1.0
_RETRY_S = 0.1
_ATTEMPTS = 3


class HealthMonitor:
    """Checks one server. If it is down, this calls `on_down` and then reports a crash, which stops the worker."""

    def __init__(self, client: Client, on_down: Callable[[], None]) -> None:
        self._client = client
        self._on_down = on_down
        self._periodic_task: asyncio.Task[None] | None = None
        self._latest_check: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._periodic_task = spawn(self._check_periodically(), "vLLM server's health")

    def cancel(self) -> list[asyncio.Task[object]]:
        """Cancel the monitor's tasks, and return them so that the caller can wait for their end."""
        tasks: list[asyncio.Task[object]] = [
            task for task in (self._periodic_task, self._latest_check) if task is not None
        ]
        for task in tasks:
            task.cancel()
        return tasks

    async def check(self) -> None:
        """Check the server now. Hundreds of streams fail at once, so concurrent callers share one check."""
        if self._latest_check is None or self._latest_check.done():
            self._latest_check = spawn(self._run_check(), "health check")
        await asyncio.wait({self._latest_check})

    async def _check_periodically(self) -> None:
        while True:
            await asyncio.sleep(_INTERVAL_S)
            await self.check()

    async def _run_check(self) -> None:
        """Request /health until it succeeds. The server is down if all attempts fail."""
        for attempt in range(_ATTEMPTS):
            await asyncio.sleep(attempt * _RETRY_S)
            try:
                response = await self._client.get("/health")
                if response.is_success:
                    return
                problem = f"/health answers with status {response.status_code}"
            except ServerError as error:
                problem = str(error)

        message = f"the vLLM server at {self._client.url} is down: {problem}; a restarted worker waits for it"
        self._on_down()
        report_crash("the engine failed", ServerError(message))
