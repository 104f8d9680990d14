"""An HTTP response that takes the GIL a few times for each block of its body, however slowly the block arrives."""

from __future__ import annotations

import http.client
import os
import select
import socket
import ssl
from collections.abc import Callable
from typing import Any

from segue.bulk_read.openssl import MIN_READ_BYTES, record_reader

_MAX_WAIT_MS = 20
"""How long a read waits to fill its buffer. Callers notice a cancellation and report progress only between reads."""
_RECORD_BYTES = 16 << 10  # RFC 8446, section 5.1.
_MAX_AWAITED_BYTES = 1 << 20  # Linux enlarges the socket's receive buffer to fit them.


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
        if self.isclosed() or not self.length:  # A chunked body has no length.
            return super().readinto(buffer)
        block = memoryview(buffer).cast("B")[: self.length]

        # The first bytes take the standard path, which waits for them and reports errors. That also empties its buffer.
        count = super().readinto(block[: len(self.peek())])
        rest = block[count:]
        if not count or len(rest) < MIN_READ_BYTES:
            return count

        read_arrived = self._direct_reader()
        if read_arrived is None:
            return count + super().readinto(rest)
        # OpenSSL may have taken one of these records from the kernel already.
        self._wait_for(min(len(rest) - _RECORD_BYTES, _MAX_AWAITED_BYTES))
        arrived = read_arrived(rest)
        self.length -= arrived
        if not self.length:
            self.close()  # This frees the connection for its next request.
        return count + arrived

    def _direct_reader(self) -> Callable[[memoryview], int] | None:
        """Return a function that reads the bytes that have arrived in one native call, or None if there is none."""
        if not isinstance(self._sock, ssl.SSLSocket):
            return self._read_plaintext
        reader = record_reader(self._sock)
        return None if reader is None else reader.read_into

    def _read_plaintext(self, buffer: memoryview) -> int:
        try:
            return os.readv(self._sock.fileno(), [buffer])
        except BlockingIOError:
            return 0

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
