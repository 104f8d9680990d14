"""The event loop of every service: uvloop, with a workaround for a stall in grpc.aio.

grpc.aio has a poller thread that queues each completed operation and then writes one byte to a socket pair. The event
loop's handler for that socket empties the whole queue, but reads only one byte (`PollerCompletionQueue` in gRPC's
completion_queue.pyx.pxi). A loop that sees more than one event per iteration therefore falls behind. On Linux the
socket is full at about 280 bytes, and the poller then blocks until three quarters of them have been read. For those 200
iterations the process receives nothing over gRPC, and all its peers appear dead.

The workaround discards the surplus bytes before it calls the handler. No event is lost, because an event is queued
before its byte is written. `check_grpc_poller` verifies at startup what this relies on.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from functools import partial
from typing import Any

import grpc
import uvloop

from segue.service.errors import StartError
from segue.silence import silence_timeout

_POLLER_HANDLER = "PollerCompletionQueue._handle_events"
_MAX_WAKEUP_BYTES = 4096
_CHECK_CALLS = 32
_CHECK_TIMEOUT_S = 10.0


class EventLoop(uvloop.Loop):  # type: ignore[misc, unused-ignore]
    """An event loop that recognizes grpc.aio's poller socket when gRPC registers it, and keeps it empty."""

    found_grpc_poller = False

    def add_reader(self, fd: Any, callback: Callable[..., Any], *args: Any) -> None:  # type: ignore[override, unused-ignore]
        """Watch a file descriptor, as in asyncio."""
        handler = callback.func if isinstance(callback, partial) else callback
        if isinstance(fd, socket.socket) and getattr(handler, "__qualname__", "") == _POLLER_HANDLER:
            self.found_grpc_poller = True
            callback = partial(_handle_grpc_events, fd, callback)
        super().add_reader(fd, callback, *args)


def _handle_grpc_events(wakeups: socket.socket, handler: Callable[..., Any], *args: Any) -> None:
    # The handler raises unless one byte is left for it.
    surplus = len(wakeups.recv(_MAX_WAKEUP_BYTES, socket.MSG_PEEK)) - 1
    if surplus > 0:
        wakeups.recv(surplus)
    handler(*args)


async def check_grpc_poller(loop: EventLoop) -> None:
    """Check that the running loop has found gRPC's poller, and that a burst of events survives the workaround.

    Raises:
        StartError: If the installed grpcio works differently.
    """
    problem = None
    # Nothing can listen at this address, so every call completes at once with an error.
    async with grpc.aio.insecure_channel("unix:/dev/null") as channel:
        method: Any = channel.unary_unary("/segue.Check/Poller", None, None)
        try:
            async with silence_timeout(_CHECK_TIMEOUT_S):
                await asyncio.gather(*(method(b"").code() for _ in range(_CHECK_CALLS)))
        except TimeoutError:
            problem = "loses events if its wake-up bytes are discarded"
    if not loop.found_grpc_poller:
        problem = f"does not register {_POLLER_HANDLER} with the event loop"
    if problem is not None:
        raise StartError(
            f"grpcio {grpc.__version__} {problem}",  # type: ignore[attr-defined, unused-ignore]
            remedy=f"install the version in requirements.lock, or adapt {__name__}",
        )
