"""An HTTP response that takes the GIL a few times for each large block of its body, and not for each TLS record."""

from __future__ import annotations

import http.client
import select
import socket
import ssl
from contextlib import suppress
from typing import Any

from segue.bulk_read.openssl import MIN_READ_BYTES, record_reader

# These limit one read, because callers notice a cancellation and report progress only between reads.
_MAX_BLOCK_BYTES = 4 << 20
_MAX_WAIT_MS = 20

_RECORD_BYTES = 16 << 10  # RFC 8446, section 5.1.
_MAX_AWAITED_BYTES = 2 << 20  # Linux enlarges the socket's receive buffer to fit them.


class BulkResponse(http.client.HTTPResponse):
    """A `response_class` for an `HTTPConnection` that has a timeout. It differs only in `readinto`."""

    def __init__(self, sock: socket.socket, *args: Any, **options: Any) -> None:
        super().__init__(sock, *args, **options)
        self._sock = sock

    def readinto(self, buffer: Any) -> int:
        """Receive the next bytes of the body, and return their number. They may be fewer than the buffer holds.

        The number is 0 at the end of the body, and also if the server has closed the connection early. Only the calling
        thread writes to the buffer.

        Raises:
            OSError: If the connection fails, or nothing arrives within the socket's timeout.
        """
        block = memoryview(buffer).cast("B")[:_MAX_BLOCK_BYTES]
        if self.isclosed() or not self.length:  # A chunked body has no length.
            return super().readinto(block)
        block = block[: self.length]

        # The base class waits for the first bytes and reports errors. Once all that it has buffered is taken, the rest
        # can come straight from the socket.
        count = super().readinto(block[: len(self.peek())])
        rest = block[count:]
        if not count or len(rest) < MIN_READ_BYTES:
            return count

        # OpenSSL may already hold the first record of the rest, which the kernel then no longer counts.
        self._wait_for(min(len(rest) - _RECORD_BYTES, _MAX_AWAITED_BYTES))
        reader = record_reader(self._sock) if isinstance(self._sock, ssl.SSLSocket) else None
        arrived = self._receive_arrived(rest) if reader is None else reader.read_into(rest)
        self.length -= arrived
        if not self.length:
            self.close()  # This frees the connection for its next request.
        return count + arrived

    def _receive_arrived(self, buffer: memoryview) -> int:
        """Read the bytes that have arrived with the socket's own method, and return their number, which may be 0."""
        timeout_s = self._sock.gettimeout()
        self._sock.setblocking(False)
        offset = 0
        try:
            with suppress(BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
                while offset < len(buffer):
                    count = self._sock.recv_into(buffer[offset:])
                    if not count:
                        break
                    offset += count
        finally:
            self._sock.settimeout(timeout_s)
        return offset

    def _wait_for(self, size: int) -> None:
        """Sleep until the kernel has `size` bytes, the connection has ended, or `_MAX_WAIT_MS` have passed.

        A connection is usually slower than its reader, which would otherwise wake up for every few packets.
        """
        if size <= 0:
            return
        poller = select.poll()
        poller.register(self._sock, select.POLLIN)
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size)
        try:
            poller.poll(_MAX_WAIT_MS)
        finally:
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
