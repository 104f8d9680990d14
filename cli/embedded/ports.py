"""Find free loopback ports for servers whose address must be known before they start.

Ports are chosen at random from below the ephemeral range (32768 and up on Linux, 16000 and up on gVisor), so an
outgoing connection cannot take one before its server binds it. Two processes can still choose the same port, and the
second server then fails to start. A server that can listen on port 0 should do that instead.
"""

from __future__ import annotations

import random
import socket
from contextlib import suppress

_PORT_RANGE = range(2_000, 16_000)
_MAX_ATTEMPTS = 4_000
_allocated: set[int] = set()
"""Ports that this process has handed out. They are never reused, because their servers may not have started yet."""


class NoFreePortError(RuntimeError):
    """Too few free loopback ports were found."""

    def __init__(self, count: int) -> None:
        super().__init__(
            f"cannot find {count} free loopback ports between {_PORT_RANGE[0]} and {_PORT_RANGE[-1]}: "
            "stop other servers on this machine"
        )


class PortTakenError(RuntimeError):
    """The port that the user asked for is in use."""

    def __init__(self, port: int) -> None:
        super().__init__(f"port {port} is in use: stop that server, or pass another --port (0 chooses a free one)")


def free_ports(count: int) -> list[int]:
    """Return `count` distinct TCP ports that are free on 127.0.0.1.

    Raises:
        NoFreePortError: If there are not enough.
    """
    ports: list[int] = []
    for _ in range(_MAX_ATTEMPTS):
        if len(ports) == count:
            return ports
        port = random.choice(_PORT_RANGE)  # noqa: S311 - ports are not secret
        if port in _allocated:
            continue
        with suppress(OSError), socket.socket() as probe:
            probe.bind(("127.0.0.1", port))
            ports.append(port)
            _allocated.add(port)
    raise NoFreePortError(count)


def port_is_free(port: int) -> bool:
    """Return whether a server could listen on this loopback port. Connections in TIME_WAIT do not count."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
