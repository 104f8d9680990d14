"""Run uvicorn as a task on the service's event loop, with bounded socket buffers and connection counts."""

from __future__ import annotations

import asyncio
import contextlib
import resource
import socket
from collections.abc import Callable, Iterator
from functools import partial
from typing import cast

import uvicorn
from starlette.types import ASGIApp

from segue import portability
from segue.service.errors import StartError
from segue.sockets import create_listener
from segue.supervision import wait_until_set
from segue_ingress.http.connection import BoundedProtocol, ConnectionTable
from segue_ingress.http.write_batch import WriteBatch

_BACKLOG = 2_048
_SEND_BUFFER_BYTES = 256 << 10
_UNSENT_BYTES = 32 << 10
_SPARE_CONNECTIONS = 2_048  # Allowed on top of max_requests, for uploads, keep-alive connections and probes.
_START_TIMEOUT_S = 10.0
_MIN_OTHER_DESCRIPTORS = 128  # For routers, the catalog, child processes, the metrics port and files.


def descriptors_for_connections() -> int:
    """Return how many file descriptors clients may take. The process keeps a quarter of its limit for itself."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    reserved = max(limit // 4, min(_MIN_OTHER_DESCRIPTORS, limit // 2))
    return limit - reserved


class _Server(uvicorn.Server):
    """A uvicorn server that reports when it has started and installs no signal handlers."""

    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self.accepting = asyncio.Event()
        self.stopping = asyncio.Event()

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        self.accepting.set()

    async def main_loop(self) -> None:
        """Renew the `Date` header each second until the server stops. uvicorn's loop would wake ten times as often."""
        while not await self.on_tick(counter=0):
            await wait_until_set(self.stopping, timeout_s=1.0)

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave SIGTERM and SIGINT to `segue.service.lifecycle`."""
        yield


class HttpServer:
    """Serve an ASGI application on one listening socket."""

    def __init__(
        self,
        app: ASGIApp,
        listen: str,
        max_requests: int,
        idle_timeout_s: int,
        *,
        reuse_port: bool = False,
        is_stopping: Callable[[], bool] = lambda: False,
    ) -> None:
        """Bind to `listen` (HOST:PORT) now, so that a port conflict fails the start.

        While `is_stopping` returns True, the server still serves requests, but keeps no connection for another one.

        Raises:
            StartError: If the address cannot be bound.
        """
        try:
            self._socket = create_listener(listen, backlog=_BACKLOG, reuse_port=reuse_port)
        except OSError as error:
            raise StartError(
                f"cannot listen on {listen} ({error.strerror})",
                remedy="stop the process that uses the port, or choose another with the setting `listen`",
            ) from None

        # Connections inherit these sizes. By default the kernel would buffer megabytes for each slow reader.
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
        # The rest of the send buffer is for bytes on their way, which a client that does not read cannot fill.
        portability.limit_unsent_bytes(self._socket, _UNSENT_BYTES)

        self.port = int(self._socket.getsockname()[1])
        self.target = f"{listen.rpartition(':')[0]}:{self.port}"
        max_connections = min(max_requests + _SPARE_CONNECTIONS, descriptors_for_connections())
        protocol = partial(
            BoundedProtocol, table=ConnectionTable(max_connections), writes=WriteBatch(), is_stopping=is_stopping
        )
        self._server = _Server(
            uvicorn.Config(
                app,
                http=cast("type[asyncio.Protocol]", protocol),
                ws="none",
                loop="none",
                lifespan="off",
                log_config=None,
                log_level="error",  # uvicorn warns of each malformed request, with which anyone could flood the log.
                access_log=False,
                server_header=False,
                proxy_headers=False,
                timeout_keep_alive=idle_timeout_s,
                backlog=_BACKLOG,
            )
        )
        self._stopped = asyncio.Event()

    async def run(self) -> None:
        """Serve requests until `stop` is called."""
        try:
            await self._server.serve(sockets=[self._socket])
        finally:
            self._stopped.set()

    async def wait_started(self) -> None:
        """Wait until the server accepts connections."""
        async with asyncio.timeout(_START_TIMEOUT_S):
            await self._server.accepting.wait()

    def stop(self) -> None:
        """Stop accepting connections. `run` returns once the running requests have finished."""
        self._server.should_exit = True
        self._server.stopping.set()

    async def wait_stopped(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` for `run` to return, and report whether it did."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._stopped.wait()
        except TimeoutError:
            return False
        return True
