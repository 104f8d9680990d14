"""Connection limits that uvicorn lacks. They cover the resources that a client can consume outside a request handler.

`server` makes uvicorn create a `BoundedProtocol` for each connection. A handler sees only its `Connection`, through
`connection_of`.

A connection has a slot while its request holds one of the `max_requests` slots (`endpoint`). It is evicted, which means
closed at once, in these cases:

- There are too many connections. One without a slot goes first, and then one whose client is behind with reading.
- Too many connections without a slot hold unread output or pipelined requests.
- The client has been behind with reading (uvicorn's `write_paused`) for `_STALL_TIMEOUT_S`.
- The client has filled a large receive buffer with pipelined requests.
- The connection has been idle for the keep-alive timeout.

A client can upload one receive buffer per round trip. The kernel grows that buffer to suit the link, up to megabytes,
as the ingress reads from it. Setting its size ends that for good, so `limit_receive_buffer` does it only for a client
that pipelines requests, or that sends more than a few small requests without a key.
"""

from __future__ import annotations

import asyncio
import fcntl
import socket
import struct
import termios
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, cast

import h11
from starlette.types import Scope
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.h11_impl import H11Protocol

from segue_ingress.http.write_batch import BatchedTransport, WriteBatch

_STATE_KEY = "connection"
_STALL_TIMEOUT_S = 30.0
_LINGER_S = 1.0  # For how long after a response a stopped server still accepts the connection's next request.
_WRITE_BUFFER_BYTES = 16 << 10  # With more unsent output than this, the client counts as behind with reading.
_MAX_BUFFERING_CONNECTIONS = 128  # Without a request slot. Each can hold about 0.5 MiB, most of it in the kernel.
_LIMITED_RECEIVE_BUFFER_BYTES = 64 << 10
_MAX_UNREAD_BYTES = 256 << 10  # More than this fits only into a receive buffer that has grown.
_MAX_BYTES_WITHOUT_KEY = 8 << 10  # Enough for a health check or a CORS preflight, and too little to grow the buffer.
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)  # SO_LINGER, enabled with a timeout of 0 s, makes a close send a reset.
_MAX_HEADERS = 128
_MAX_HEAD_BYTES = 32 << 10  # The head of a request is its URL and its headers.
_MAX_BODY_CHUNKS = 1 << 14  # In this module, a chunk is a part of a body in HTTP's chunked transfer encoding.


class _BoundedParser(h11.Connection):
    """Refuse floods of headers or transfer-encoding chunks, each of which costs far more than its bytes.

    While `is_stopping` returns True, each response gets `Connection: close`, after which uvicorn closes the connection.
    A client's pool would otherwise keep starting streams on this server, and its last request would race the close.
    """

    _body_chunks = 0
    _client_keeps_alive = True
    accepts_chunked = True
    """Whether the client understands chunked responses, which HTTP/1.0 lacks."""
    has_pipelined_requests = False
    """Whether the client has sent further requests, which wait in the buffer until the current one is answered."""

    def __init__(self, is_stopping: Callable[[], bool]) -> None:
        super().__init__(h11.SERVER, _MAX_HEAD_BYTES)
        self._is_stopping = is_stopping

    @property
    def keep_alive(self) -> bool:
        """Whether the connection stays open after a response that begins now."""
        return self._client_keeps_alive and not self._is_stopping()

    def send(self, event: h11.Event) -> Any:
        if isinstance(event, h11.Response) and self._is_stopping():
            headers = [(name, value) for name, value in event.headers if name != b"connection"]
            headers.append((b"connection", b"close"))
            event = h11.Response(status_code=event.status_code, headers=headers, reason=event.reason)
        return super().send(event)

    def next_event(self) -> h11.Event | type[h11.NEED_DATA] | type[h11.PAUSED]:
        event = super().next_event()
        # h11 returns PAUSED until the current request is answered. `trailing_data[0]` has the bytes after that request.
        self.has_pipelined_requests = event is h11.PAUSED and bool(self.trailing_data[0])
        if isinstance(event, h11.Request):
            self._body_chunks = 0
            closes = any(name == b"connection" and b"close" in value.lower() for name, value in event.headers)
            self.accepts_chunked = event.http_version >= b"1.1"
            self._client_keeps_alive = self.accepts_chunked and not closes

            if len(event.headers) > _MAX_HEADERS:
                raise h11.RemoteProtocolError("too many headers")
            header_bytes = sum(len(name) + len(value) for name, value in event.headers)
            if len(event.target) + header_bytes > _MAX_HEAD_BYTES:
                raise h11.RemoteProtocolError("request head too large")
        elif isinstance(event, h11.Data) and event.chunk_end:
            self._body_chunks += 1
            if self._body_chunks > _MAX_BODY_CHUNKS:
                raise h11.RemoteProtocolError("too many chunks")
        return event


class Connection(FlowControl):
    """The state that a connection shares with its request handlers, on top of uvicorn's flow control.

    Attributes:
        tenant: The id of the tenant that last authenticated on it, or "" if none has.
        has_slot: Whether its request holds one of the `max_requests` slots.
        received_bytes: The bytes read from it so far.
        lost: Whether it is closed or evicted.
        on_lost: Called when that happens.
        evict: Closes it at once, so that the client sees an unfinished response as an error.
    """

    def __init__(
        self,
        transport: asyncio.Transport,
        parser: _BoundedParser,
        on_change: Callable[[], None],
        evict: Callable[[], None],
    ) -> None:
        super().__init__(transport)
        self.tenant = ""
        self.has_slot = False
        self.received_bytes = 0
        self.lost = False
        self.on_lost: Callable[[], None] | None = None
        self.evict = evict
        self._parser = parser
        self._on_change = on_change

    def set_request_state(self, tenant: str, *, has_slot: bool) -> None:
        """Record the tenant of the current request, and whether it holds a slot, in the `ConnectionTable` too."""
        self.tenant = tenant
        self.has_slot = has_slot
        self._on_change()

    def mark_lost(self) -> None:
        self.lost = True
        # Both callbacks refer to the protocol, and that reference cycle would keep the connection's buffers alive.
        self._on_change = lambda: None
        self.evict = lambda: None
        if self.on_lost is not None:
            self.on_lost()

    def write_body(self, data: bytes) -> None:
        """Write a non-empty part of a response of unknown length, whose head was sent through ASGI.

        This bypasses uvicorn and h11, whose states it would not change. It does nothing once the connection is closing.
        """
        self._transport.write(b"%x\r\n%b\r\n" % (len(data), data) if self._parser.accepts_chunked else data)

    def closes_in_mid_upload(self) -> bool:
        """Return whether a response would end the connection while the client is still sending its body."""
        parser = self._parser
        uploading = parser.their_state is h11.SEND_BODY and not parser.they_are_waiting_for_100_continue
        return uploading and not parser.keep_alive

    def limit_receive_buffer(self) -> None:
        """Fix the kernel's receive buffer at a small size, if the client pipelines or has sent much without a key.

        Do not call this between a request's arrival and its authentication, when a valid key is not known yet.
        """
        sends_without_key = not self.tenant and self.received_bytes > _MAX_BYTES_WITHOUT_KEY
        if (sends_without_key or self._parser.has_pipelined_requests) and not self._transport.is_closing():
            tcp_socket = self._transport.get_extra_info("socket")
            with suppress(OSError):  # Some kernels refuse this after the client has reset the connection.
                tcp_socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _LIMITED_RECEIVE_BUFFER_BYTES)
                # A smaller buffer keeps the bytes that it already has, for as long as the current response takes.
                (unread_bytes,) = struct.unpack("i", fcntl.ioctl(tcp_socket.fileno(), termios.FIONREAD, bytes(4)))
                if self._parser.has_pipelined_requests and unread_bytes > _MAX_UNREAD_BYTES:
                    asyncio.get_running_loop().call_soon(self.evict)  # uvicorn may be in the middle of a write.

    def resume_reading(self) -> None:
        self.limit_receive_buffer()  # A handler authenticates before it reads or responds, which leads here.
        # uvicorn resumes reading for each pipelined request that it serves. Unless the waiting ones are served first,
        # their buffer could thus grow without bound.
        if not self._parser.has_pipelined_requests:
            super().resume_reading()


def connection_of(scope: Scope) -> Connection:
    """Return the connection on which a request arrived."""
    return cast("Connection", scope["state"][_STATE_KEY])


class _EvictionOrder:
    """A set of connections to evict from, with a queue for each tenant. Clients without a key count as one tenant."""

    def __init__(self) -> None:
        self._tenant_of: dict[BoundedProtocol, str] = {}
        self._by_tenant: dict[str, OrderedDict[BoundedProtocol, None]] = {}

    def __len__(self) -> int:
        return len(self._tenant_of)

    def update(self, protocol: BoundedProtocol, *, member: bool) -> None:
        """Move a connection to the end of its tenant's queue if it is a `member`, and otherwise remove it."""
        previous = self._tenant_of.pop(protocol, None)
        if previous is not None:
            del self._by_tenant[previous][protocol]
            if not self._by_tenant[previous]:
                del self._by_tenant[previous]
        if member:
            tenant = protocol.flow.tenant
            self._tenant_of[protocol] = tenant
            self._by_tenant.setdefault(tenant, OrderedDict())[protocol] = None

    def victim(self) -> BoundedProtocol:
        """Return the connection that has been unchanged for longest, of the tenant with the most connections."""
        longest_queue = max(self._by_tenant.values(), key=len)
        return next(iter(longest_queue))


@dataclass
class ConnectionTable:
    """The connections of one server that may be evicted.

    Attributes:
        max_connections: The most connections of any kind.
        without_slot: Connections that are idle, uploading, or receiving a response that needs no request slot.
        buffering: Connections without a slot that hold unread output or pipelined requests.
        blocked: Connections with a request slot whose client is behind with reading.
    """

    max_connections: int
    without_slot: _EvictionOrder = field(default_factory=_EvictionOrder)
    buffering: _EvictionOrder = field(default_factory=_EvictionOrder)
    blocked: _EvictionOrder = field(default_factory=_EvictionOrder)


class BoundedProtocol(H11Protocol):
    """An HTTP/1.1 connection with timeouts, and limits on the number of connections and on their buffers.

    At the limit, a new connection evicts a connection without a request slot, or else a blocked connection.
    The idle timer is needed because uvicorn's starts only after a response, and any received byte cancels it.

    These attributes have their names from uvicorn's base class:

        conn           The HTTP parser.
        flow           The flow control, which this class replaces with a `Connection`.
        cycle          The current or latest request, or None before the first.
        connections    All protocols of the server.
    """

    conn: _BoundedParser
    flow: Connection

    def __init__(
        self, *, table: ConnectionTable, writes: WriteBatch, is_stopping: Callable[[], bool], **options: Any
    ) -> None:
        super().__init__(**options)
        self.conn = _BoundedParser(is_stopping)
        self._table = table
        self._writes = writes
        self._stall_timer: asyncio.TimerHandle | None = None
        self._linger_until = 0.0
        self._is_shutting_down = False

    @property
    def _idle(self) -> bool:
        return self.cycle is None or self.cycle.response_complete or self.transport.is_closing()

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self._output = BatchedTransport(transport, self._writes, max_bytes=_WRITE_BUFFER_BYTES)
        transport = cast("asyncio.Transport", self._output)
        super().connection_made(transport)
        transport.set_write_buffer_limits(_WRITE_BUFFER_BYTES)
        self.flow = Connection(transport, self.conn, on_change=self._update_table, evict=self._evict)
        self.app_state = {_STATE_KEY: self.flow}
        self._start_idle_timer()
        if len(self.connections) > self._table.max_connections:
            # This connection is not in the table yet, so it is the victim only if there is no other.
            candidates = self._table.without_slot or self._table.blocked
            victim = candidates.victim() if candidates else self
            victim._evict()
        self._update_table()

    def data_received(self, data: bytes) -> None:
        previous_request = self.cycle
        self.flow.received_bytes += len(data)
        super().data_received(data)
        discards_body = self._idle and self.conn.their_state is h11.SEND_BODY
        if discards_body or self.conn.has_pipelined_requests:
            self.flow.limit_receive_buffer()
        # A client that trickles a head or a body must not move to the end of the eviction order.
        if self.cycle is not previous_request or self.conn.has_pipelined_requests:
            self._update_table()

    def eof_received(self) -> None:
        self._output.flush()  # The transport closes itself next.

    def connection_lost(self, exc: Exception | None) -> None:
        self._mark_lost_and_unregister()
        self._unset_keepalive_if_required()  # after a reset, uvicorn's timer would keep the buffers alive
        super().connection_lost(exc)

    def pause_writing(self) -> None:
        super().pause_writing()
        self._stall_timer = self.loop.call_later(_STALL_TIMEOUT_S, self._evict)
        self._update_table()

    def resume_writing(self) -> None:
        super().resume_writing()
        if self._stall_timer is not None:
            self._stall_timer.cancel()
        self._update_table()

    def on_response_complete(self) -> None:
        self._output.flush()
        self.cycle.body = bytearray()  # Free the unread part of a rejected body.
        self._idle_timer.cancel()
        self._start_idle_timer()
        super().on_response_complete()
        if not self.transport.is_closing():
            self.flow.resume_reading()  # The last pipelined request may have begun just now.
        self._update_table()
        self._linger_until = self.loop.time() + _LINGER_S
        if self._is_shutting_down:
            self.shutdown()

    def shutdown(self) -> None:
        """Close the connection once it has been idle for `_LINGER_S`. uvicorn calls this when the server stops.

        A stream that began before SIGTERM lacks `Connection: close`. A busy pool or an agent sends its next request as
        soon as that stream has ended, and uvicorn's immediate close would reset it.
        """
        self._is_shutting_down = True
        if self._idle:
            self.loop.call_at(self._linger_until, self._close_if_idle)

    def send_400_response(self, msg: str) -> None:
        if self.cycle is not None:
            self.cycle.disconnected = True  # the handler must not send a second response
        if self.conn.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            super().send_400_response(
                f"{msg} Send valid HTTP/1.1 with at most {_MAX_HEADERS} headers, {_MAX_HEAD_BYTES} bytes of URL "
                f"and headers, and {_MAX_BODY_CHUNKS} body chunks."
            )
        else:
            self.transport.close()

    def _start_idle_timer(self) -> None:
        self._idle_timer: asyncio.TimerHandle = self.loop.call_later(self.timeout_keep_alive, self._evict_if_idle)

    def _close_if_idle(self) -> None:
        if self._idle and not self.transport.is_closing():
            super().shutdown()

    def _evict_if_idle(self) -> None:
        if self._idle:
            self._evict()
        else:
            self._start_idle_timer()

    def _update_table(self) -> None:
        """Put this connection at the end of each eviction order that it belongs to, and remove it from the others."""
        table = self._table
        connection = self.flow
        without_slot = not connection.lost and not connection.has_slot
        table.without_slot.update(self, member=without_slot)
        is_buffering = connection.write_paused or self.conn.has_pipelined_requests
        table.buffering.update(self, member=without_slot and is_buffering)
        table.blocked.update(self, member=not connection.lost and connection.has_slot and connection.write_paused)
        if not connection.lost and len(table.buffering) > _MAX_BUFFERING_CONNECTIONS:
            # The eviction is deferred, because uvicorn may be in the middle of a write.
            self.loop.call_soon(self._evict_excess_buffering)

    def _evict_excess_buffering(self) -> None:
        while len(self._table.buffering) > _MAX_BUFFERING_CONNECTIONS:
            self._table.buffering.victim()._evict()

    def _evict(self) -> None:
        """Close the connection at once, and discard the output that the kernel does not take."""
        self._output.flush()
        self._mark_lost_and_unregister()
        if self.cycle is not None:
            self.cycle.disconnected = True  # The handler may run before `connection_lost` does.
        if self.transport.get_write_buffer_size():
            with suppress(OSError):  # After a plain close, the kernel would keep the unread output for minutes.
                self.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
        self.transport.abort()

    def _mark_lost_and_unregister(self) -> None:
        self.flow.mark_lost()
        self.connections.discard(self)
        self._update_table()
        self._idle_timer.cancel()
        if self._stall_timer is not None:
            self._stall_timer.cancel()
