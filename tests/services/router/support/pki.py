"""A test certificate authority for mutual TLS between the router and its fake peers."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import grpc

from libs.service.transport import Transport
from tests.support import certificates

Identity = Callable[[str], Transport]
"""Returns the TLS configuration of the service or worker with the given name."""


def plain(_name: str) -> Transport:
    """An `Identity` without TLS."""
    return Transport()


class Authority:
    """An `Identity` that issues certificates in `folder`: for loopback to `hosts`, and for their name to workers."""

    def __init__(self, folder: Path, hosts: frozenset[str] = frozenset({"router", "catalog"})) -> None:
        self._folder, self._hosts = folder, hosts
        certificates.create_authority(folder, "ca")

    def __call__(self, name: str) -> Transport:
        certificate, key = self._folder / f"{name}.pem", self._folder / f"{name}.key"
        if not certificate.exists():
            names = "DNS:localhost,IP:127.0.0.1" if name in self._hosts else f"DNS:{name}"
            certificates.create_certificate(self._folder, name, names)
        return Transport(cert_file=certificate, key_file=key, ca_file=self._folder / "ca.pem")


def bind(server: grpc.aio.Server, address: str, transport: Transport) -> int:
    """Bind the server, with TLS if `transport` has credentials, and return the port."""
    credentials = transport.server_credentials()
    if credentials is None:
        return server.add_insecure_port(address)
    return server.add_secure_port(address, credentials)
