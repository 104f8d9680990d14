"""Helpers for blocking TCP sockets."""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

T = TypeVar("T")


def try_each_address(target: str, use: Callable[[socket.AddressFamily, Any], T]) -> T:
    """Resolve HOST:PORT, and call `use` with each family and socket address until a call succeeds.

    Raises:
        OSError: If the host cannot be resolved, or the call for its last address fails too.
    """
    host, _, port = target.rpartition(":")
    try:
        *earlier, last = socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM)
    except UnicodeError:
        raise socket.gaierror(socket.EAI_NONAME, f"{host!r} is not a valid host name") from None
    for family, *_, address in earlier:
        with suppress(OSError):
            return use(family, address)
    family, *_, address = last
    return use(family, address)


def interrupt(sock: socket.socket) -> None:
    """End another thread's running and later calls on a socket. That thread must still close it."""
    with suppress(OSError):
        # `SSLSocket.shutdown` would discard the TLS state while the other thread uses it.
        socket.socket.shutdown(sock, socket.SHUT_RDWR)
