"""Run asyncio code on a background thread, so that tests can call the blocking tier methods directly."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any

from tests.support.fault_proxy import FaultProxy

TIMEOUT_S = 60.0
"""The time limit for calls that are expected to finish."""

NEVER_S = 3_600.0
"""A timeout above pytest's own, for showing that something else ends a call."""


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "the condition did not become true"
        time.sleep(0.002)


class BackgroundLoop:
    """An event loop running in its own thread."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(TIMEOUT_S)

    def close(self) -> None:
        async def cancel_remaining_tasks() -> None:
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

        self.run(cancel_remaining_tasks())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(TIMEOUT_S)
        self._loop.close()


class FaultyLink:
    """A `FaultProxy` in front of the server at `endpoint`. Clients connect to `proxy.address`."""

    def __init__(self, endpoint: str) -> None:
        host, _, port = endpoint.rpartition(":")
        self._loop = BackgroundLoop()
        self.proxy = FaultProxy(host, int(port))
        self._loop.run(self.proxy.__aenter__())

    def apply(self, change: Callable[[FaultProxy], object]) -> None:
        """Reconfigure the proxy on its own event loop."""

        async def run() -> None:
            change(self.proxy)

        self._loop.run(run())

    def close(self) -> None:
        self._loop.run(self.proxy.__aexit__(None, None, None))
        self._loop.close()
