"""Write an HTTP response, either one JSON document or a stream of server-sent events (SSE)."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping

from pydantic_core import to_json
from starlette.requests import Request
from starlette.types import Message, Send

from segue_ingress.errors import ClientDisconnectedError
from segue_ingress.http.connection import connection_of
from segue_ingress.http.request_body import discard_body

_SLICE_BYTES = 16 << 10
_EVENT_STREAM_HEADERS = {
    "content-type": "text/event-stream; charset=utf-8",
    "cache-control": "no-cache",
    "x-accel-buffering": "no",  # Stops nginx from buffering events.
}


class ResponseWriter:
    """The response to one request. Call `send_json` once, or `send_event` repeatedly and then `end_stream`.

    Every method raises `ClientDisconnectedError` if the connection is lost or evicted while it waits for the client.

    Attributes:
        headers: Sent with the response, whether it is a success or an error.
        streaming: Whether an event was sent. Status 200 goes out with the first event, so an error before that can
            still have its own status.
        last_event_at: When the latest event was sent, by `time.monotonic`.
    """

    def __init__(self, request: Request, send: Send, request_id: str) -> None:
        self._request = request
        self._asgi_send = send
        self._connection = connection_of(request.scope)
        self.headers = {"x-request-id": request_id}
        self.streaming = False
        self.last_event_at = -math.inf

    async def send_json(self, content: object, status: int = 200, headers: Mapping[str, str] | None = None) -> None:
        """Send a complete JSON response. Bytes are taken to be encoded already."""
        body = content if isinstance(content, bytes) else _encode_json(content)
        lingers = self._connection.closes_in_mid_upload()
        await self._send_head(
            status, {"content-type": "application/json", "content-length": str(len(body)), **(headers or {})}
        )
        await self._send_body(body, more_body=lingers)
        if lingers:  # Closing a socket with unread data resets it, and the client would not see the response.
            await discard_body(self._request)
            await self._send_body(b"", more_body=False)

    async def send_event(self, data: Mapping[str, object] | str, name: str | None = None) -> None:
        """Send one event, optionally named. A mapping is encoded as JSON; a string is sent verbatim."""
        if not self.streaming:
            self.streaming = True
            await self._send_head(200, _EVENT_STREAM_HEADERS)
        encoded = data.encode() if isinstance(data, str) else _encode_json(data)
        head = f"event: {name}\n".encode() if name else b""
        await self._send_body(head + b"data: " + encoded + b"\n\n", more_body=True)
        self.last_event_at = time.monotonic()

    async def end_stream(self) -> None:
        """Finish the response after its last event."""
        await self._send_body(b"", more_body=False)

    async def _send_head(self, status: int, headers: Mapping[str, str]) -> None:
        headers = {**self.headers, **headers}
        encoded = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers.items()]
        await self._send({"type": "http.response.start", "status": status, "headers": encoded})

    async def _send_body(self, body: bytes, *, more_body: bool) -> None:
        # Slices keep an unread response from outliving its request in the connection's write buffer.
        for start in range(0, len(body) or 1, _SLICE_BYTES):
            end = start + _SLICE_BYTES
            more = more_body or end < len(body)
            await self._send({"type": "http.response.body", "body": body[start:end], "more_body": more})

    async def _send(self, message: Message) -> None:
        if self._connection.write_paused:
            await self._connection.drain()  # The connection's stall timer bounds this wait.
            if self._connection.lost:
                raise ClientDisconnectedError
        try:
            await self._asgi_send(message)
        except OSError:
            raise ClientDisconnectedError from None


def _encode_json(content: object) -> bytes:
    # With many log probabilities, json.dumps would block the event loop five times as long.
    return to_json(content, inf_nan_mode="null")
