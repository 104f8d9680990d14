"""Connection limits that uvicorn lacks. They cover what a client can consume outside a request handler."""

from __future__ import annotations

import asyncio
from typing import Any

import h11
from uvicorn.protocols.http.h11_impl import H11Protocol

FLOW_CONTROL = "flow_control"
"""The key of the connection's `FlowControl` in the `state` of each request's ASGI scope."""

_MAX_HEADERS = 128
_MAX_HEAD_BYTES = 32 << 10
_MAX_BODY_CHUNKS = 1 << 14


class _BoundedParser(h11.Connection):
    """Refuse floods of headers or transfer-encoding chunks, each of which costs far more than its bytes."""

    _chunks = 0

    def next_event(self) -> h11.Event | type[h11.NEED_DATA] | type[h11.PAUSED]:
        event = super().next_event()
        if isinstance(event, h11.Request):
            self._chunks = 0
            if len(event.headers) > _MAX_HEADERS:
                raise h11.RemoteProtocolError("too many headers")
            if len(event.target) + sum(len(name) + len(value) for name, value in event.headers) > _MAX_HEAD_BYTES:
                raise h11.RemoteProtocolError("request head too large")
        elif isinstance(event, h11.Data):
            self._chunks += event.chunk_end
            if self._chunks > _MAX_BODY_CHUNKS:
                raise h11.RemoteProtocolError("too many chunks")
        return event


class BoundedProtocol(H11Protocol):
    """An HTTP/1.1 connection with an idle timeout and a limit on the number of connections.

    At the limit, a new connection evicts the one that has waited longest for a request or for the rest of an upload.
    The idle timer is needed because uvicorn's starts only after a response, and any received byte cancels it.
    """

    def __init__(self, *, max_connections: int, **options: Any) -> None:
        super().__init__(**options)
        self.conn = _BoundedParser(h11.SERVER, _MAX_HEAD_BYTES)
        self._max_connections = max_connections

    @property
    def _idle(self) -> bool:
        return self.cycle is None or self.cycle.response_complete or self.transport.is_closing()

    @property
    def _evictable(self) -> bool:
        """Whether the connection is waiting for its client to send a request or the rest of a body."""
        return self._idle or self.cycle.more_body

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self.app_state = {FLOW_CONTROL: self.flow}
        self._start_idle_timer()
        if len(self.connections) > self._max_connections:
            evictable = (other for other in self.connections if isinstance(other, BoundedProtocol) and other._evictable)
            victim = min(evictable, key=lambda other: (other is self, other._idle_timer.when()))
            self.connections.discard(victim)
            victim.transport.abort()

    def data_received(self, data: bytes) -> None:
        previous_request = self.cycle
        super().data_received(data)
        if self.cycle is not previous_request:
            # The timer also orders evictions, and a new upload on an old connection should not go first.
            self._idle_timer.cancel()
            self._start_idle_timer()

    def connection_lost(self, exc: Exception | None) -> None:
        self._idle_timer.cancel()
        self._unset_keepalive_if_required()  # after a reset, uvicorn's timer would keep the buffers alive
        super().connection_lost(exc)

    def on_response_complete(self) -> None:
        self.cycle.body = bytearray()  # Free the unread part of a rejected body.
        self._idle_timer.cancel()
        self._start_idle_timer()
        super().on_response_complete()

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
        self._idle_timer: asyncio.TimerHandle = self.loop.call_later(self.timeout_keep_alive, self._drop_if_idle)

    def _drop_if_idle(self) -> None:
        if self._idle:
            self.transport.abort()
        else:
            self._start_idle_timer()
