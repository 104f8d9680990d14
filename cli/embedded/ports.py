"""Free loopback ports for servers that must be told theirs.

A server that can listen on port 0 should: its port can then not be taken between the look and the bind. Ports for those
whose peers must know the number beforehand are drawn at random from below every range that outgoing connections are
given by chance (Linux: from 32768, gVisor: from 16000), each is bound once to see that it is free, and none is drawn
twice in one process. Two processes can still draw the same one; the loser's server then fails to bind and says so.
"""

from __future__ import annotations

import random
import socket
from contextlib import suppress

LOWEST_PORT = 2_000
EPHEMERAL_START = 16_000
"""The first port never drawn."""
_ATTEMPTS = 4_000
_drawn: set[int] = set()
"""By this process: whoever drew one may not have bound it yet."""


class NoFreePortError(RuntimeError):
    """Fewer than `wanted` free loopback ports were found."""

    def __init__(self, wanted: int) -> None:
        self.wanted = wanted
        super().__init__(
            f"no {wanted} free loopback ports between {LOWEST_PORT} and {EPHEMERAL_START - 1}: "
            "stop other servers on this machine"
        )


def free_ports(count: int) -> list[int]:
    """Return `count` distinct TCP ports that are free on 127.0.0.1. Raises NoFreePortError."""
    found: list[int] = []
    for _ in range(_ATTEMPTS):
        if len(found) == count:
            return found
        port = random.randrange(LOWEST_PORT, EPHEMERAL_START)  # noqa: S311 - spread, not secrecy
        if port in _drawn:
            continue
        with suppress(OSError), socket.socket() as probe:
            probe.bind(("127.0.0.1", port))
            found.append(port)
            _drawn.add(port)
    raise NoFreePortError(count)
