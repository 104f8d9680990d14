"""Write an HTTP response, either one JSON document or a stream of server-sent events (SSE)."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from pydantic_core import to_json
from starlette.types import Message, Scope, Send
from uvicorn.protocols.http.flow_control import FlowControl

from segue_ingress.errors import ClientDisconnectedError
from segue_ingress.http.connection import FLOW_CONTROL

_SLICE_BYTES = 16 << 10
_STALL_TIMEOUT_S = 30.0
_EVENT_STREAM_HEADERS = {
    "content-type": "text/event-stream; charset=utf-8",
    "cache-control": "no-cache",
    "x-accel-buffering": "no",  # Stops nginx from buffering events.
}


class ResponseWriter:
    """The response to one request. Call `send_json` once, or `send_event` repeatedly and then `end_stream`.

    Every method raises `ClientDisconnectedError` if the client reads nothing for `_STALL_TIMEOUT_S`.

    Attributes:
        headers: Sent with the response, whether it is a success or an error.
        streaming: Whether an event was sent. Status 200 goes out with the first event, so an error before that can
            still have its own status.
    """

    def __init__(self, scope: Scope, send: Send, request_id: str) -> None:
        self._asgi_send = send
        self._flow: FlowControl = scope["state"][FLOW_CONTROL]
        self.headers = {"x-request-id": request_id}
        self.streaming = False

    async def send_json(self, content: object, status: int = 200, headers: Mapping[str, str] | None = None) -> None:
        """Send a complete JSON response."""
        body = _encode_json(content)
        await self._send_head(
            status, {"content-type": "application/json", "content-length": str(len(body)), **(headers or {})}
        )
        # Slices keep an unread response from outliving its request in the connection's write buffer.
        for start in range(0, len(body), _SLICE_BYTES):
            end = start + _SLICE_BYTES
            await self._send_body(body[start:end], more_body=end < len(body))

    async def send_event(self, data: Mapping[str, object] | str, name: str | None = None) -> None:
        """Send one event, optionally named. A mapping is encoded as JSON; a string is sent verbatim."""
        if not self.streaming:
            self.streaming = True
            await self._send_head(200, _EVENT_STREAM_HEADERS)
        encoded = data.encode() if isinstance(data, str) else _encode_json(data)
        head = f"event: {name}\n".encode() if name else b""
        await self._send_body(head + b"data: " + encoded + b"\n\n", more_body=True)

    async def end_stream(self) -> None:
        """Finish the response after its last event."""
        await self._send_body(b"", more_body=False)

    async def _send_head(self, status: int, headers: Mapping[str, str]) -> None:
        headers = {**self.headers, **headers}
        encoded = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers.items()]
        await self._send({"type": "http.response.start", "status": status, "headers": encoded})

    async def _send_body(self, body: bytes, *, more_body: bool) -> None:
        await self._send({"type": "http.response.body", "body": body, "more_body": more_body})

    async def _send(self, message: Message) -> None:
        try:
            if self._flow.write_paused:
                async with asyncio.timeout(_STALL_TIMEOUT_S):
                    await self._asgi_send(message)
            else:  # This cannot block, and a timer would cost half as much as the write.
                await self._asgi_send(message)
        except (TimeoutError, OSError):
            raise ClientDisconnectedError from None


def _encode_json(content: object) -> bytes:
    # With many log probabilities, json.dumps would block the event loop five times as long.
    return to_json(content, inf_nan_mode="null")
