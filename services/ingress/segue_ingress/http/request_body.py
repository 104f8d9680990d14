"""Read an HTTP request body within limits on size, time and memory."""

from __future__ import annotations

import asyncio
import io
from contextlib import suppress

from starlette.requests import Request

from segue_ingress.errors import ApiError, ClientDisconnectedError, abbreviate
from segue_ingress.limits import MemoryReservation

_UPLOAD_TIMEOUT_S = 60.0
# Each such number of bytes extends the timeout by a second, so that 100 screenshots can cross a slow link.
_MIN_BYTES_PER_S = 256 << 10
_LINGER_S = 2.0  # The longest wait for the next part of a body that is being discarded.


async def read_body(request: Request, max_bytes: int, memory: MemoryReservation) -> bytes:
    """Read the whole body. Memory is reserved as bytes arrive, so a large Content-Length alone reserves nothing.

    Raises:
        ApiError: 413 if the body is too large, 415 if it is compressed, 408 if it is too slow, 429 for lack of memory.
        ClientDisconnectedError: If the client disconnects first.
    """
    encoding = request.headers.get("content-encoding", "")
    if encoding.lower() not in ("", "identity"):
        reason = f"The Content-Encoding '{abbreviate(encoding)}' is not supported: send the body uncompressed."
        raise ApiError(415, reason, code="unsupported_content_encoding")
    content_length = request.headers.get("content-length", "")
    if content_length.isdigit() and int(content_length) > max_bytes:
        raise _too_large(max_bytes)

    body = io.BytesIO()  # Unlike a bytearray, it becomes `bytes` without a copy.
    more_body = True
    started = asyncio.get_running_loop().time()
    try:
        async with asyncio.timeout(_UPLOAD_TIMEOUT_S) as timeout:
            while more_body:
                message = await request.receive()
                if message["type"] == "http.disconnect":
                    raise ClientDisconnectedError
                size = body.write(message.pop("body"))
                more_body = message.get("more_body", False)
                if body.tell() > max_bytes:
                    raise _too_large(max_bytes)
                memory.add(size, uploading=more_body)
                if more_body:
                    timeout.reschedule(started + _UPLOAD_TIMEOUT_S + body.tell() / _MIN_BYTES_PER_S)
    except TimeoutError:
        reason = f"The body arrived at less than {_MIN_BYTES_PER_S} bytes a second: send less, or use a faster link."
        raise ApiError(408, reason, code="timeout") from None
    return body.getvalue()


async def discard_body(request: Request) -> None:
    """Read the rest of an unfinished upload without keeping it, until it ends, stalls or takes too long."""
    with suppress(TimeoutError):
        async with asyncio.timeout(_UPLOAD_TIMEOUT_S):
            while (await asyncio.wait_for(request.receive(), _LINGER_S)).get("more_body", False):
                pass


def _too_large(max_bytes: int) -> ApiError:
    return ApiError(413, f"The body is larger than {max_bytes} bytes.", code="body_too_large")
