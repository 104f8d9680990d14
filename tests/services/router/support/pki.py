"""Optional mutual TLS between the router and its fake peers."""

from __future__ import annotations

from collections.abc import Callable

import grpc

from segue.service.access import Role
from segue.service.transport import Transport

Identity = Callable[[Role], Transport]
"""Returns the TLS configuration of a role."""


def plain(_role: Role) -> Transport:
    """An `Identity` without TLS."""
    return Transport()


def bind(server: grpc.aio.Server, address: str, transport: Transport) -> int:
    """Bind the server, with TLS if `transport` has credentials, and return the port."""
    if transport.tls is None:
        return server.add_insecure_port(address)
    return server.add_secure_port(address, transport.tls.server_credentials())
