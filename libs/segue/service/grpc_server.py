"""A grpc.aio server with health checks, reflection, error translation, mutual TLS, authorization and a version check.

grpc.health.v1 reports the same status for the whole server ("") and for each service name. The status is NOT_SERVING
until `set_serving(True)`, and permanently NOT_SERVING after `begin_shutdown`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, cast

import grpc
from google.protobuf import descriptor_pool
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from segue.service import telemetry
from segue.service.auth.interceptor import AccessInterceptor
from segue.service.errors import StartError
from segue.service.interceptors import ErrorInterceptor
from segue.service.transport import Transport
from segue.service.version import VersionInterceptor

_STATUS = health_pb2.HealthCheckResponse


class BindError(StartError):
    """The server cannot listen on its address."""


class _Health(health.aio.HealthServicer):  # type: ignore[misc, name-defined, unused-ignore]
    """A health servicer that ends its Watch streams at shutdown, so that they do not use up the grace period."""

    def __init__(self) -> None:
        super().__init__()
        self._stopping = asyncio.Event()

    async def Watch(self, request: health_pb2.HealthCheckRequest, context: Any) -> None:  # noqa: N802
        watching = asyncio.ensure_future(super().Watch(request, context))
        stopping = asyncio.ensure_future(self._stopping.wait())
        try:
            await asyncio.wait({watching, stopping}, return_when=asyncio.FIRST_COMPLETED)
            if watching.done():
                watching.result()
                return
            await context.abort(grpc.StatusCode.UNAVAILABLE, "the server is stopping")
        finally:
            watching.cancel()
            stopping.cancel()

    async def List(self, request: Any, context: Any) -> None:  # noqa: N802
        # The inherited stub raises an exception, which would be logged as an internal error.
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "Health/List is not supported: call Health/Check")

    def end_watches(self) -> None:
        self._stopping.set()


class _ReflectionPool:
    """The default descriptor pool, extended to resolve method names as the reflection protocol requires."""

    def __init__(self) -> None:
        self._pool: Any = descriptor_pool.Default()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pool, name)

    def FindFileContainingSymbol(self, symbol: str) -> Any:  # noqa: N802
        try:
            return self._pool.FindFileContainingSymbol(symbol)
        except KeyError:
            return self._pool.FindMethodByName(symbol).containing_service.file


class GrpcServer:
    """A single-use gRPC server: call `add` for each servicer, then `start`, and finally `stop`.

    Args:
        listen: HOST:PORT. Port 0 picks a free port.
        transport: TLS and keepalive options.
    """

    def __init__(self, listen: str, transport: Transport) -> None:
        self._listen = listen
        self._transport = transport
        self.access = AccessInterceptor()
        # Tracing is outermost, so that spans record the status that the error interceptor produces.
        interceptors = [*telemetry.server_interceptors(), ErrorInterceptor()]
        if transport.cert_file:  # Only with TLS does a client have a certificate, and thus a role to authorize.
            interceptors.append(self.access)
        interceptors.append(VersionInterceptor())
        self._server = grpc.aio.server(interceptors=interceptors, options=transport.server_options())
        self._health = _Health()
        health_pb2_grpc.add_HealthServicer_to_server(self._health, self._server)
        self._service_names: list[str] = []
        self.port = 0
        """The bound port, once started."""

    @property
    def target(self) -> str:
        """The bound address as HOST:PORT."""
        return f"{self._listen.rpartition(':')[0]}:{self.port}"

    def add(self, servicer: Any, register: Callable[[Any, Any], None], full_name: str) -> None:
        """Register a servicer, given its generated `add_XServicer_to_server` and a name such as segue.v1.Router."""
        register(servicer, self._server)
        self._service_names.append(full_name)

    @property
    def has_services(self) -> bool:
        return bool(self._service_names)

    async def start(self, listen: str | None = None) -> int:
        """Start accepting calls and return the port. `listen` overrides the constructor's address.

        Raises:
            BindError: If the address cannot be bound.
            TlsFileError: If the TLS files cannot be used.
        """
        self._listen = listen or self._listen
        await self.set_serving(False)
        names = (*self._service_names, health.SERVICE_NAME, reflection.SERVICE_NAME)
        pool = cast(Any, _ReflectionPool())
        reflection.enable_server_reflection(names, self._server, pool)
        tls = self._transport.tls
        try:
            if tls is None:
                self.port = self._server.add_insecure_port(self._listen)
            else:
                self.port = self._server.add_secure_port(self._listen, tls.server_credentials())
        except RuntimeError as error:
            self.port = 0
            cause = str(error)
        else:
            cause = "the address cannot be bound"
        if self.port == 0:  # gRPC reports a failed bind either with an exception or by returning 0.
            raise BindError(
                f"cannot listen on {self._listen} ({cause})",
                remedy="another process may hold the port: stop it, or choose another with the setting `listen`",
            )
        await self._server.start()
        return self.port

    async def set_serving(self, serving: bool) -> None:
        """Set the health status. Calls are accepted regardless of it."""
        for name in ("", *self._service_names):
            await self._health.set(name, _STATUS.SERVING if serving else _STATUS.NOT_SERVING)

    async def begin_shutdown(self) -> None:
        """Report NOT_SERVING permanently, while still accepting calls."""
        await self._health.enter_graceful_shutdown()

    async def stop(self, grace_s: float) -> None:
        """Reject new calls, and cancel those still running after `grace_s` seconds."""
        self._health.end_watches()
        await self._server.stop(grace_s)
