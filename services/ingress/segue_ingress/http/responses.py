"""Write an HTTP response, either one JSON document or a stream of server-sent events (SSE).

A stream adds the events of a batch of tokens and then calls `flush`, which passes them straight to the connection.
Those steps run for every token, so none of them is a coroutine.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping

from pydantic_core import to_json
from starlette.requests import Request
from starlette.types import Message, Send

from segue_ingress.errors import ClientDisconnectedError
from segue_ingress.http.connection import connection_of
from segue_ingress.http.request_body import discard_body

_BODY_PIECE_BYTES = 16 << 10
_EVENT_STREAM_HEADERS = {
    "content-type": "text/event-stream; charset=utf-8",
    "cache-control": "no-cache",
    "x-accel-buffering": "no",  # Stops nginx from buffering events.
}


class EventTemplate:
    """An event that is sent for every token, and encoded only once. `TEXT` marks each place of the token's text."""

    TEXT = secrets.token_hex(16)  # Random, so that no other field can contain it.

    def __init__(self, data: Mapping[str, object]) -> None:
        # `add_text` joins these parts with the token's text as a JSON string.
        self.parts = _encode_event(data, name=None).split(to_json(self.TEXT))


class ResponseWriter:
    """The response to one request: either `send_json`, or `open_stream`, events and `end_stream`.

    Adding and flushing events never waits, so their producer must wait while `connection.write_paused` is set.
    Every coroutine raises `ClientDisconnectedError` if the connection is lost or evicted while it waits for the client.

    Attributes:
        connection: The connection on which the request arrived.
        headers: Sent with the response, whether it is a success or an error.
        streaming: Whether the stream is open. Until then, an error can still have its own status.
        flushed_at: When events were last written, or else when the request arrived, by `time.monotonic`.
    """

    def __init__(self, request: Request, send: Send, request_id: str) -> None:
        self._request = request
        self._asgi_send = send
        self._events: list[bytes] = []
        self.connection = connection_of(request.scope)
        self.headers = {"x-request-id": request_id}
        self.streaming = False
        self.flushed_at = time.monotonic()

    async def send_json(self, content: object, status: int = 200, headers: Mapping[str, str] | None = None) -> None:
        """Send a complete JSON response. Bytes are taken to be encoded already."""
        body = content if isinstance(content, bytes) else _encode_json(content)
        # Closing a socket with unread data resets it, and the client would not see the response. In that case, the
        # response stays open until the rest of the upload has been read.
        lingers = self.connection.closes_in_mid_upload()
        await self._send_head(
            status, {"content-type": "application/json", "content-length": str(len(body)), **(headers or {})}
        )
        await self._send_body(body, more_body=lingers)
        if lingers:
            await discard_body(self._request)
            await self._send_body(b"", more_body=False)

    async def open_stream(self) -> None:
        """Send status 200 and the headers of an event stream. Idempotent."""
        await self.drain()
        if not self.streaming:
            self.streaming = True
            await self._send_head(200, _EVENT_STREAM_HEADERS)

    def add_event(self, data: Mapping[str, object] | str, name: str | None = None) -> None:
        """Add an event to the next write. A mapping is encoded as JSON, and a string is sent verbatim."""
        self._events.append(_encode_event(data, name))

    def add_comment(self, text: str) -> None:
        """Add a line that clients skip, but that keeps proxies from closing an idle connection."""
        self._events.append(b": %b\n\n" % text.encode())

    def add_text(self, template: EventTemplate, text: str) -> None:
        """Add the template's event with this text to the next write."""
        self._events.append(to_json(text).join(template.parts))

    def flush(self) -> None:
        """Write the added events to the open stream."""
        if self._events:
            data = b"".join(self._events)
            self.connection.write_body(data if data.isascii() else _escape_line_breaks(data))
            self._events.clear()
            self.flushed_at = time.monotonic()

    async def drain(self) -> None:
        """Wait while the client is behind with reading. The connection's stall timer bounds the wait."""
        while self.connection.write_paused:
            await self.connection.drain()
            if self.connection.lost:
                raise ClientDisconnectedError

    async def end_stream(self) -> None:
        """Write the last events and finish the response."""
        self.flush()
        await self._send_body(b"", more_body=False)

    async def _send_head(self, status: int, headers: Mapping[str, str]) -> None:
        headers = {**self.headers, **headers}
        encoded = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers.items()]
        await self._send({"type": "http.response.start", "status": status, "headers": encoded})

    async def _send_body(self, body: bytes, *, more_body: bool) -> None:
        # Small pieces keep an unread response from outliving its request in the connection's write buffer.
        for start in range(0, len(body) or 1, _BODY_PIECE_BYTES):  # An empty body still needs one message.
            end = start + _BODY_PIECE_BYTES
            more = more_body or end < len(body)
            await self._send({"type": "http.response.body", "body": body[start:end], "more_body": more})

    async def _send(self, message: Message) -> None:
        await self.drain()
        try:
            await self._asgi_send(message)
        except OSError:
            raise ClientDisconnectedError from None


def _encode_event(data: Mapping[str, object] | str, name: str | None) -> bytes:
    encoded = data.encode() if isinstance(data, str) else _encode_json(data)
    return b"event: %b\ndata: %b\n\n" % (name.encode(), encoded) if name else b"data: %b\n\n" % encoded


def _escape_line_breaks(events: bytes) -> bytes:
    """Escape the characters in JSON strings at which clients that use `str.splitlines`, such as httpx, cut an event."""
    escaped = events.replace(b"\xc2\x85", rb"\u0085")
    return escaped.replace(b"\xe2\x80\xa8", rb"\u2028").replace(b"\xe2\x80\xa9", rb"\u2029")


def _encode_json(content: object) -> bytes:
    # With many log probabilities, json.dumps would block the event loop five times as long.
    return to_json(content, inf_nan_mode="null")
