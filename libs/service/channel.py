"""Open gRPC client channels with the cluster's TLS, keepalive and tracing options."""

from __future__ import annotations

import grpc

from libs.service import telemetry
from libs.service.transport import Transport


def open_channel(target: str, transport: Transport, *, server_name: str = "") -> grpc.aio.Channel:
    """Open a channel that connects on first use and has its own TCP connection. The caller must close it.

    Args:
        target: HOST:PORT, or any other gRPC target.
        transport: TLS and keepalive options.
        server_name: The name to verify the server's certificate against, if `target` is an already resolved address.

    Raises:
        TlsFileError: If a TLS file cannot be read.
    """
    options, interceptors = transport.client_options(), telemetry.client_interceptors()
    credentials = transport.channel_credentials()
    if credentials is None:
        return grpc.aio.insecure_channel(target, options=options, interceptors=interceptors)
    if server_name:
        options = [*options, ("grpc.ssl_target_name_override", server_name)]
    return grpc.aio.secure_channel(target, credentials, options=options, interceptors=interceptors)
