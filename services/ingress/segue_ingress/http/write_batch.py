"""Write to each client's socket at most once in an iteration of the event loop.

A write is a system call that sends a packet, and costs more than all else that a token needs. If the client is a proxy
on the same machine, the write also wakes it, and on a busy machine it then takes the ingress's core and CPU caches.

Output is therefore collected until the callbacks that are ready have run. No timer is involved, so a token never waits
for a later one. A response's head goes out with its first events, and its last events with its end. The tokens of one
decode step are all parsed before the first is written.
"""

from __future__ import annotations

import asyncio
from typing import Any


class WriteBatch:
    """The transports of one server that have collected output."""

    def __init__(self) -> None:
        self._transports: list[BatchedTransport] = []

    def add(self, transport: BatchedTransport) -> None:
        if not self._transports:
            asyncio.get_running_loop().call_soon(self._flush)
        self._transports.append(transport)

    def _flush(self) -> None:
        transports = self._transports
        self._transports = []
        for transport in transports:
            transport.flush()


class BatchedTransport:
    """Wraps a transport, and collects its output until `batch` is written.

    Args:
        max_bytes: More output than this is passed on at once, so that the transport's flow control sees it.
    """

    def __init__(self, transport: asyncio.Transport, batch: WriteBatch, max_bytes: int) -> None:
        self._transport = transport
        self._batch = batch
        self._max_bytes = max_bytes
        self._output = b""
        self.is_closing = transport.is_closing

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def write(self, data: bytes) -> None:
        if not self._output:
            self._batch.add(self)
        self._output += data
        if len(self._output) > self._max_bytes:
            self.flush()

    def flush(self) -> None:
        """Pass the collected output on now, or discard it if the connection is closing."""
        output = self._output
        self._output = b""
        if output and not self._transport.is_closing():
            self._transport.write(output)

    def close(self) -> None:
        self.flush()
        self._transport.close()
