"""The HTTP connections of an `S3Client`, with per-call deadlines and a way to interrupt them. minio has neither.

minio passes no timeout from its caller to urllib3, so `S3Client` leaves a deadline or a timeout in thread-local state.
Two limits follow from it:

- Sending, and waiting for the response to a PUT or POST, may take all of `remaining_s()`.
- Connecting, and waiting for the next bytes of any other response, also end after the pool's own `timeout_s`.
"""

from __future__ import annotations

import socket
import ssl
import threading
import time
import weakref
from functools import partial
from pathlib import Path
from typing import Any

import urllib3
from urllib3.connection import HTTPConnection, HTTPSConnection

from segue.bulk_read.response import BulkResponse
from segue.sockets import interrupt

_SEND_BLOCK_BYTES = 1 << 20


class DeadlineConnections(urllib3.PoolManager):
    """A connection pool that derives timeouts from the calling thread's deadline."""

    def __init__(self, connections: int, timeout_s: float, ca_file: str | None) -> None:
        super().__init__(maxsize=connections, retries=False, cert_reqs="CERT_REQUIRED")
        self.tls = _SharedTlsContext(ca_file)
        self.thread_state = threading.local()  # `S3Client` sets `deadline` or `timeout_s` here around a request.
        self._timeout_s = timeout_s
        self._lock = threading.Lock()
        self._sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
        self._aborted = False

    def remaining_s(self) -> float:
        """Return the time until the calling thread's deadline, or its timeout if it has none."""
        deadline: float | None = getattr(self.thread_state, "deadline", None)
        timeout_s: float = getattr(self.thread_state, "timeout_s", None) or self._timeout_s
        return timeout_s if deadline is None else max(0.001, deadline - time.monotonic())

    def urlopen(  # type: ignore[override]  # PoolManager's own signature also differs from its base class's.
        self, method: str, url: str, redirect: bool = True, **options: Any
    ) -> urllib3.BaseHTTPResponse:
        """Send a request with the calling thread's timeouts, and once more if its connection turns out to be closed."""
        try:
            return super().urlopen(method, url, redirect, **options | {"timeout": self._timeout(method)})
        except urllib3.exceptions.ProtocolError as error:
            if self._aborted:
                raise
            cause = error.args[-1]
            if isinstance(cause, TimeoutError):  # This is how urllib3 reports a stalled send.
                raise cause from None
            # A store may close a kept-alive connection at any moment (RFC 9112, section 9.3.1), and MinIO often does
            # so after a refusal. So drop the idle connections, and send the request once more on a new one.
            # A duplicate does little harm. At worst, it starts a second multipart upload, which the catalog removes
            # later, or it fails because the first request has already completed the upload.
            self.clear()
            return super().urlopen(method, url, redirect, **options | {"timeout": self._timeout(method)})

    def abort(self) -> None:
        """Make running and later requests fail. One that is still connecting fails when that step ends."""
        with self._lock:
            self._aborted = True
            sockets = list(self._sockets)
        for sock in sockets:
            interrupt(sock)

    def track(self, sock: socket.socket) -> None:
        """Put a new connection within reach of `abort`."""
        with self._lock:
            if self._aborted:
                raise ConnectionAbortedError("the client is closed")
            self._sockets.add(sock)

    def _new_pool(self, scheme: str, *args: Any, **options: Any) -> urllib3.HTTPConnectionPool:
        """Override urllib3's factory, so that each host's pool creates the connection classes below."""
        pool: Any = super()._new_pool(scheme, *args, **options)
        pool.ConnectionCls = partial(_SecureConnection if scheme == "https" else _Connection, weakref.proxy(self))
        return pool  # type: ignore[no-any-return]

    def _timeout(self, method: str) -> urllib3.Timeout:
        remaining_s = self.remaining_s()
        idle_s = min(self._timeout_s, remaining_s)
        # The store acknowledges a write only once it is durable, so a long wait does not indicate a dead connection.
        return urllib3.Timeout(connect=idle_s, read=remaining_s if method in ("PUT", "POST") else idle_s)


class _Connection(HTTPConnection):
    """A connection that its `owner` can abort, and that sends within the calling thread's deadline."""

    response_class = BulkResponse

    def __init__(self, owner: DeadlineConnections, **options: Any) -> None:
        super().__init__(**options)
        self._owner = owner

    def connect(self) -> None:
        super().connect()
        self._owner.track(self.sock)

    def send(self, data: Any) -> None:
        """Send by the caller's deadline. urllib3 would allow the whole body only as much time as connecting."""
        if self.sock is None:
            self.connect()
        view = memoryview(data)
        try:
            for start in range(0, len(view), _SEND_BLOCK_BYTES):
                self.sock.settimeout(self._owner.remaining_s())
                self.sock.sendall(view[start : start + _SEND_BLOCK_BYTES])
        except ssl.SSLEOFError as error:
            # A store that refuses an upload responds early and closes. urllib3 reads the response after a broken pipe.
            raise BrokenPipeError(str(error)) from error


class _SecureConnection(_Connection, HTTPSConnection):
    def connect(self) -> None:
        self.ssl_context = self._owner.tls.current()
        super().connect()


class _SharedTlsContext:
    """One TLS context for all connections of a pool, which is replaced when the CA file changes.

    urllib3 would build a context for each connection, and parsing the system's CAs takes tens of milliseconds.

    Args:
        ca_file: The trusted CAs, or None for the system's.
    """

    def __init__(self, ca_file: str | None) -> None:
        self._ca_file = ca_file
        self._lock = threading.Lock()
        self._context: ssl.SSLContext | None = None
        self._loaded_pem = b""  # The contents of the CA file when `_context` was built.

    def current(self) -> ssl.SSLContext:
        """Return the context for a new connection, or raise urllib3's `SSLError` if the CA file is unusable."""
        path = self._ca_file or ssl.get_default_verify_paths().cafile
        try:
            with self._lock:
                pem = Path(path).read_bytes() if path else b""
                if self._context is None or pem != self._loaded_pem:
                    self._context = self._build()
                    self._loaded_pem = pem
                return self._context
        except OSError as error:
            raise urllib3.exceptions.SSLError(error) from error

    def _build(self) -> ssl.SSLContext:
        context = urllib3.util.create_urllib3_context()
        if self._ca_file:
            context.load_verify_locations(self._ca_file)
        else:
            context.load_default_certs()
        # urllib3 sets the protocols before every handshake, and OpenSSL then frees the list that another thread may be
        # copying. So set them once, and ignore the later calls.
        context.set_alpn_protocols(["http/1.1"])
        context.set_alpn_protocols = lambda alpn_protocols: None  # type: ignore[method-assign]
        return context
