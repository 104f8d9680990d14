"""Serve the dashboard's page and its API on loopback, for `segue dashboard` and `segue up`.

The server calls the cluster with the user's certificate and API key, so it must answer only that user's own page:

- Other users of the machine lack the secret token, which is in the link and which every API call must present.
- A web page that points its own DNS name at 127.0.0.1 sends that name as `Host`, and is refused.
- Any other web page sends its `Origin`, and is refused.

Anyone can listen on the port once the server has left it, and so obtain the token from an open page. A token is
therefore valid only for as long as one socket listens.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

import httpx2
from starlette.applications import Starlette
from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from segue.service.errors import StartError
from segue.supervision import spawn
from segue_cli.connection import NO_API_KEY, Target
from segue_cli.dashboard.explanation import explain
from segue_cli.dashboard.recovery import Recovery
from segue_cli.decisions.records import to_json
from segue_cli.decisions.requests import group_by_answer, summarize_request
from segue_cli.overview import RPC_TIMEOUT_S, ClusterReader, open_reader
from segue_ingress.http.server import HttpServer

_LOOPBACK_HOST = re.compile(r"(127\.0\.0\.1|localhost)(:\d+)?")  # An SSH tunnel may change the port.
_CONTENT_POLICY = (
    "default-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
_RESPONSE_HEADERS = {"x-content-type-options": "nosniff", "cache-control": "no-store"}
_MAX_REQUESTS = 64
_IDLE_TIMEOUT_S = 75
_STOP_TIMEOUT_S = 3 * RPC_TIMEOUT_S
_API_TIMEOUT = httpx2.Timeout(600.0, connect=RPC_TIMEOUT_S)  # A long prefill on a CPU takes minutes.


@dataclass(frozen=True)
class Dashboard:
    """A running dashboard. `connect(router, catalog, api_url, api_key)` switches it to another cluster."""

    link: str = field(repr=False)
    connect: Callable[[Target, Target | None, str | None, str], Awaitable[None]]


@asynccontextmanager
async def serve_dashboard(
    router: Target,
    catalog: Target | None,
    api_url: str | None,
    *,
    api_key: str = NO_API_KEY,
    port: int = 0,
    state: Path | None = None,
) -> AsyncIterator[Dashboard]:
    """Serve the dashboard with a new token for the duration of the context.

    Args:
        router: The router that reports the workers and queues.
        catalog: Without a catalog, the page shows no requests.
        api_url: Base URL of the HTTP API, ending in `/v1`. Without it, the page has no chat.
        api_key: Used unless the user enters another key in the page.
        port: The page's port on 127.0.0.1, or 0 for any free one.
        state: The state folder of `segue up`. Open pages of its earlier starts move to this dashboard.

    Raises:
        StartError: If the port is in use or the TLS files cannot be used.
    """
    recovery = Recovery(state) if state else None
    token = recovery.token if recovery else secrets.token_hex(16)
    # Reusing an idle connection would race with the ingress's keep-alive timeout.
    limits = httpx2.Limits(max_keepalive_connections=0)
    # Passing a transport makes the client ignore the proxy variables. Unlike `trust_env=False`, it keeps SSL_CERT_FILE.
    transport = httpx2.AsyncHTTPTransport(limits=limits)
    async with AsyncExitStack() as stack:
        http = await stack.enter_async_context(aclosing(httpx2.AsyncClient(timeout=_API_TIMEOUT, transport=transport)))
        api = await stack.enter_async_context(aclosing(_Api(http, recovery)))
        await api.connect(router, catalog, api_url, api_key)

        server = await stack.enter_async_context(_serve(_guard(api.application(), token, recovery), port))
        stack.push_async_callback(http.aclose)  # This ends running chats, which the server would wait for.
        if recovery:
            with suppress(StartError):  # If another program has the recovery port, the user opens the new link.
                await stack.enter_async_context(_serve(_recovery_application(recovery, server.port), recovery.port))

        # Browsers do not send a URL's fragment. The page reads the token from it.
        yield Dashboard(link=f"http://{server.target}/#{token}", connect=api.connect)


@asynccontextmanager
async def _serve(app: ASGIApp, port: int) -> AsyncIterator[HttpServer]:
    server = HttpServer(app, f"127.0.0.1:{port}", _MAX_REQUESTS, idle_timeout_s=_IDLE_TIMEOUT_S)
    serving = spawn(server.run(), f"dashboard on port {server.port}")
    try:
        await server.wait_started()
        yield server
    finally:
        server.stop()
        await server.wait_stopped(_STOP_TIMEOUT_S)
        serving.cancel()
        await asyncio.wait([serving])


class _Api:
    """The page's API. It reads the cluster's state, and relays the page's chat to the ingress.

    Errors have the same JSON form as the ingress's, so the page handles both alike.
    """

    _reader: ClusterReader
    _api_url: str | None
    _api_key: str

    def __init__(self, http: httpx2.AsyncClient, recovery: Recovery | None) -> None:
        self._http = http
        self._recovery = recovery
        self._channels = AsyncExitStack()
        self._previous_channels = AsyncExitStack()  # Running reads may use them, so they close at the next switch.

    async def connect(self, router: Target, catalog: Target | None, api_url: str | None, api_key: str) -> None:
        """Send all further calls to this cluster."""
        await self._previous_channels.aclose()
        self._previous_channels = self._channels.pop_all()
        self._reader = await self._channels.enter_async_context(open_reader(router, catalog))
        self._api_url = api_url
        self._api_key = api_key

    async def aclose(self) -> None:
        await self._previous_channels.aclose()
        await self._channels.aclose()

    def application(self) -> Starlette:
        return Starlette(
            routes=[
                Route("/api/overview", self._overview),
                Route("/api/decisions", self._decisions),
                Route("/api/recovery", self._recovery_key),
                Route("/api/models", self._relay),
                Route("/api/chat/completions", self._relay, methods=["POST"]),
                Mount("/", StaticFiles(directory=Path(__file__).with_name("static"), html=True)),
            ]
        )

    async def _overview(self, request: Request) -> Response:
        return JSONResponse(asdict(await self._reader.overview()))

    async def _recovery_key(self, request: Request) -> Response:
        if self._recovery is None:
            return JSONResponse(None)
        return JSONResponse({"url": self._recovery.url, "key": self._recovery.key})

    async def _decisions(self, request: Request) -> Response:
        request_id = request.query_params.get("request")
        if not request_id:
            return _error(400, "the request id is missing: add ?request=ID")
        try:
            records = await self._reader.decisions(request_id)
        except ConnectionError as error:
            return _error(502, str(error))
        answers = []
        for answer in group_by_answer(records):
            plans = [to_json(record) | {"explanation": explain(record)} for record in answer]
            answers.append({"request": asdict(summarize_request(answer)), "records": plans})
        return JSONResponse({"answers": answers})

    async def _relay(self, request: Request) -> ASGIApp:
        """Pass a call on to the ingress, and stream its answer back. If the browser leaves, the call is cancelled."""
        if self._api_url is None:
            return _error(503, "no API address was given: pass --url http://HOST:PORT/v1 to chat")

        key = request.headers.get("x-api-key") or self._api_key
        call = self._http.build_request(
            request.method,
            self._api_url.rstrip("/") + request.url.path.removeprefix("/api"),
            content=await request.body(),
            headers={b"authorization": f"Bearer {key}".encode(), b"content-type": b"application/json"},
        )
        try:
            answer = await self._http.send(call, stream=True)
        except httpx2.HTTPError as error:
            return _error(502, f"API at {self._api_url}: {str(error) or type(error).__name__}")

        async def body() -> AsyncIterator[bytes]:
            with suppress(httpx2.HTTPError):  # The page reports a stream that ends early.
                async for data in answer.aiter_bytes():
                    yield data

        async def respond(scope: Scope, receive: Receive, send: Send) -> None:
            async with aclosing(answer):
                await StreamingResponse(body(), answer.status_code, media_type="text/plain")(scope, receive, send)

        return respond


def _recovery_application(recovery: Recovery, page_port: int) -> ASGIApp:
    """Answer the polls of open pages. Their origin is the port of any start, so every page on loopback may read."""

    async def answer(request: Request) -> Response:
        origin = request.headers.get("origin", "")
        if not _LOOPBACK_HOST.fullmatch(origin.removeprefix("http://")):
            return _error(403, "this port is for open dashboard pages: open the link that `segue up` printed")
        body = recovery.answer(request.query_params.get("challenge", ""), page_port)
        return JSONResponse(body, headers=_RESPONSE_HEADERS | {"access-control-allow-origin": origin})

    return Starlette(routes=[Route("/", answer)])


def _guard(app: ASGIApp, token: str, recovery: Recovery | None) -> ASGIApp:
    """Refuse requests that do not come from the user's own page, and add the security headers to every response."""
    policy = f"{_CONTENT_POLICY}; connect-src 'self' {recovery.url}" if recovery else _CONTENT_POLICY

    async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(_RESPONSE_HEADERS | {"content-security-policy": policy})
            await send(message)

        refusal = _refusal(scope["path"], Headers(scope=scope), token)
        handler = _error(403, refusal) if refusal else app
        await handler(scope, receive, send_with_headers)

    return guarded


def _refusal(path: str, headers: Headers, token: str) -> str | None:
    """Return why a request is refused, or None if it is allowed. The static files need no token."""
    host = headers.get("host", "")
    origin = headers.get("origin")
    if not _LOOPBACK_HOST.fullmatch(host):
        return f"host {host!r} is not allowed: open the dashboard at 127.0.0.1 or localhost"
    if origin not in (None, f"http://{host}"):
        return f"origin {origin!r} is not allowed: only the dashboard's own page may call it"
    has_token = secrets.compare_digest(headers.get("x-token", "").encode(), token.encode())
    if path.startswith("/api/") and not has_token:
        return "this link is incomplete or out of date: open the one that `segue up` or `segue dashboard` printed"
    return None


def _error(status: int, message: str) -> Response:
    return JSONResponse({"error": {"message": message}}, status)
