"""HTTP requests to a remote server, on aiohttp.

Every token is a read from a socket, so the HTTP library sets how many a worker can relay. aiohttp parses responses in
C, and takes a fraction of httpx's time for a read.
"""

from __future__ import annotations

import asyncio
import math
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import closing
from http import HTTPStatus
from typing import NamedTuple, Protocol, Self

import aiohttp
from aiohttp.http import HttpProcessingError

CONNECTION_ERRORS = (aiohttp.ClientError, HttpProcessingError, OSError)
"""Raised if a connection fails or times out, or if a response is not valid HTTP."""


class Response(NamedTuple):
    """A response that has been read completely."""

    status_code: int
    content: bytes

    @property
    def is_success(self) -> bool:
        return HTTPStatus.OK <= self.status_code < HTTPStatus.MULTIPLE_CHOICES

    @property
    def text(self) -> str:
        return self.content.decode(errors="replace")


class Content(Protocol):
    """A request's JSON, in pieces. Each transmission iterates over it anew."""

    @property
    def size(self) -> int:
        """The length in bytes."""
        ...

    def __aiter__(self) -> AsyncIterator[bytes]: ...


class Stream:
    """A response whose body is still arriving. Its methods raise `CONNECTION_ERRORS`.

    If a body's framing is invalid, aiohttp closes the connection without telling the body's reader. That would then
    wait forever, or raise `RuntimeError`. This class turns both into an error of the connection.
    """

    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self.status_code = response.status
        self._response = response
        self._body = response.content
        protocol = response.connection.protocol if response.connection else None
        self._closed = None if protocol is None else protocol.closed
        if self._closed is not None:
            self._closed.add_done_callback(self._on_closed)
            self._closed.remove_done_callback(_retrieve_error)  # An earlier response may have added it.
            self._closed.add_done_callback(_retrieve_error)

    async def read_some(self) -> bytes:
        """Wait for bytes, and return all that have arrived. The result is empty at the end of the body."""
        try:
            return await self._body.readany()
        except RuntimeError as error:
            raise aiohttp.ClientPayloadError from error

    async def read_all(self) -> bytes:
        pieces = []
        while piece := await self.read_some():
            pieces.append(piece)
        return b"".join(pieces)

    def close(self) -> None:
        """Close the connection, unless the whole body has arrived."""
        self._response.close()
        if self._closed is not None:  # The connection of the health checks stays open for as long as the worker runs.
            self._closed.remove_done_callback(self._on_closed)

    def _on_closed(self, _closed: asyncio.Future[None]) -> None:
        if not self._body.is_eof() and self._body.exception() is None:
            self._body.set_exception(aiohttp.ClientPayloadError())


class Connection:
    """Sends one request at a time, and connects when it must. Use it as an async context manager, which closes it.

    It follows no redirects, and ignores the environment's proxies: one that is meant for downloads must not see
    prompts. Its methods raise `CONNECTION_ERRORS`.
    """

    def __init__(self, url: str, headers: Mapping[str, str], tls: ssl.SSLContext, connect_timeout_s: float) -> None:
        self._url = url
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=tls, use_dns_cache=False),
            headers=headers,
            cookie_jar=aiohttp.DummyCookieJar(),
            trust_env=False,
            timeout=_timeouts(connect_timeout_s, read_s=None),  # The worker's watchdog times the streams.
        )

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self._session.close()

    async def request(self, method: str, path: str, *, timeout_s: float) -> Response:
        """Send a request without a body. `timeout_s` limits the time to connect, and each wait for the response."""
        timeout = _timeouts(timeout_s, read_s=timeout_s)
        response = await self._session.request(method, self._url + path, allow_redirects=False, timeout=timeout)
        with closing(Stream(response)) as stream:
            return Response(stream.status_code, await stream.read_all())

    async def post(self, path: str, content: Content, headers: Mapping[str, str]) -> Stream:
        """Send a request, and return once its response begins. The caller must close that."""
        headers = {**headers, "Content-Type": "application/json", "Content-Length": str(content.size)}
        return Stream(await self._session.post(self._url + path, data=content, headers=headers, allow_redirects=False))


def describe_failure(error: Exception) -> str:
    """Describe one of `CONNECTION_ERRORS` for logs. The messages of the others can quote the response."""
    return (str(error) if isinstance(error, OSError) else "") or type(error).__name__


def _retrieve_error(closed: asyncio.Future[None]) -> None:
    """Keep asyncio from logging a lost connection's error as never retrieved."""
    if not closed.cancelled():
        closed.exception()


def _timeouts(connect_s: float, read_s: float | None) -> aiohttp.ClientTimeout:
    # By default, aiohttp rounds longer timeouts up to whole seconds.
    return aiohttp.ClientTimeout(total=None, connect=connect_s, sock_read=read_s, ceil_threshold=math.inf)
