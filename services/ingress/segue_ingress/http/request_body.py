"""Read an HTTP request body within limits on size, time and memory."""

from __future__ import annotations

import asyncio

from starlette.requests import Request

from segue_ingress.errors import ApiError, ClientDisconnectedError
from segue_ingress.limits import Reservation

_UPLOAD_TIMEOUT_S = 60.0


async def read_body(request: Request, max_bytes: int, memory: Reservation) -> bytes:
    """Read the whole body. Memory is reserved as bytes arrive, so a large Content-Length alone reserves nothing.

    Raises:
        ApiError: 413 if the body is too large, 408 if it is too slow, 429 if there is no memory for it.
        ClientDisconnectedError: If the client disconnects first.
    """
    content_length = request.headers.get("content-length", "")
    if content_length.isdigit() and int(content_length) > max_bytes:
        raise _too_large(max_bytes)
    body = bytearray()
    more_body = True
    try:
        async with asyncio.timeout(_UPLOAD_TIMEOUT_S):
            while more_body:
                message = await request.receive()
                if message["type"] == "http.disconnect":
                    raise ClientDisconnectedError
                size, more_body = len(message["body"]), message.get("more_body", False)
                body += message.pop("body")
                if len(body) > max_bytes:
                    raise _too_large(max_bytes)
                try:
                    memory.add(size, uploading=more_body)
                except ApiError:
                    body.clear()
                    memory.release()
                    # Discard the rest first, or a client with `Connection: close` sees a reset instead of the status.
                    while more_body:
                        more_body = (await request.receive()).get("more_body", False)
                    raise
    except TimeoutError:
        raise ApiError(408, f"The body did not arrive within {_UPLOAD_TIMEOUT_S:g} s.", code="timeout") from None
    return bytes(body)


def _too_large(max_bytes: int) -> ApiError:
    return ApiError(413, f"The body is larger than {max_bytes} bytes.", code="body_too_large")
