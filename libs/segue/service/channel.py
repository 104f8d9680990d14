"""Open gRPC client channels with the cluster's TLS, keepalive and tracing options and its protocol version.

With TLS, the channel is a `ReloadingChannel`. The catalog's is a `RepeatingChannel`.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, cast

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from segue.backoff import Backoff
from segue.service import telemetry, version
from segue.service.access import Role
from segue.service.auth.reloading_channel import ReloadingChannel
from segue.service.failover import SHUFFLE_ADDRESSES
from segue.service.repeating_channel import RepeatingChannel
from segue.service.transport import Transport
from segue.supervision import shield

_CATALOG_PROBE_TIMEOUT_S = 2.0
# The delays between searches for a working catalog. While etcd is down, there is none, and every client keeps
# searching. With this limit, 200 workers together open about 27 connections per second to each address.
_CATALOG_SEARCH_BACKOFF = Backoff(initial_s=0.5, max_s=10.0)


def open_channel(
    target: str, transport: Transport, server: Role | None = None, *, one_call: bool = False
) -> grpc.aio.Channel:
    """Open a channel that connects on first use and has its own TCP connection. The caller must close it.

    Args:
        target: HOST:PORT, or any other gRPC target.
        transport: TLS and keepalive options.
        server: The role that the server must prove. It is required with TLS.
        one_call: Whether the channel serves a single call, so that it may stop dialing right after that.

    Raises:
        TlsFileError: If the TLS files cannot be used.
    """
    options = transport.client_options()
    interceptors = telemetry.client_interceptors()
    options.append(("grpc.primary_user_agent", version.user_agent()))
    if server is Role.CATALOG:  # One DNS name may stand for several replicas, and a failover must reach another.
        options.append(SHUFFLE_ADDRESSES)
    # A failed call keeps its channel redialing every second, even after `close`, until Python collects the call object.
    # Reference cycles in its traceback can delay that by hours. The idle timeout stops the redialing. It also stops an
    # unused channel from dialing a server that has left.
    options.append(("grpc.client_idle_timeout_ms", 1_000 if one_call else 60_000))
    if transport.tls is None:
        return grpc.aio.insecure_channel(target, options=options, interceptors=interceptors)
    if server is None:
        raise ValueError(f"a TLS channel to {target} needs the server's role")
    options.append(("grpc.ssl_target_name_override", server.server_name))
    connect = partial(grpc.aio.secure_channel, target, options=options, interceptors=interceptors)
    return cast(grpc.aio.Channel, ReloadingChannel(transport.tls, connect))


def open_catalog_channel(addresses: str, transport: Transport) -> grpc.aio.Channel:
    """Open a `RepeatingChannel` to the catalogs at `addresses`, which commas separate. The caller must close it.

    Raises:
        TlsFileError: If the TLS files cannot be used.
    """
    connect = partial(open_channel, transport=transport, server=Role.CATALOG)
    channel = RepeatingChannel(
        addresses, connect, _is_serving, probe_timeout_s=_CATALOG_PROBE_TIMEOUT_S, backoff=_CATALOG_SEARCH_BACKOFF
    )
    return cast(grpc.aio.Channel, channel)


async def _is_serving(channel: grpc.aio.Channel) -> bool:
    call: Any = health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest())
    try:
        # Awaiting a failed call would raise, and the traceback would keep a closed channel dialing.
        # With tracing, `code` swallows the cancellation of the task that awaits it (grpcio 1.86), so it gets its own.
        code = await shield(asyncio.ensure_future(call.code()))
        if code is not grpc.StatusCode.OK:
            return False
        return bool((await call).status == health_pb2.HealthCheckResponse.SERVING)
    finally:
        call.cancel()
