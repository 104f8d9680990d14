"""Serve the dashboard's page and its API on loopback, for `segue dashboard` and `segue up`.

The server calls the cluster with the user's certificate and API key, so it must answer only that user's own page:

- Other users of the machine lack the secret token, which is in the link and which every API call must present.
- A web page that points its own DNS name at 127.0.0.1 sends that name as `Host`, and is refused.
- Any other web page sends its `Origin`, and is refused.

An open page goes on calling while the server is down, when anyone can listen on its port. It therefore never sends the
token itself, but an HMAC of the header `x-nonce`, which is new at each start.
"""

from __future__ import annotations

import asyncio
import hmac
import re
import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import asdict
from pathlib import Path

import httpx2
from starlette.applications import Starlette
from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from segue.supervision import spawn
from segue_cli.connection import NO_API_KEY, Target
from segue_cli.dashboard.explanation import explain
from segue_cli.dashboard.link import Link
from segue_cli.decisions.records import to_json
from segue_cli.decisions.requests import group_by_answer, summarize_request
from segue_cli.overview import RPC_TIMEOUT_S, ClusterReader, open_reader
from segue_ingress.http.server import HttpServer

_LOOPBACK_HOST = re.compile(r"(127\.0\.0\.1|localhost)(:\d+)?")  # An SSH tunnel may change the port.
_RESPONSE_HEADERS = {
    "content-security-policy": (
        "default-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "x-content-type-options": "nosniff",
    "cache-control": "no-store",
}
_MAX_REQUESTS = 64
_IDLE_TIMEOUT_S = 75
_STOP_TIMEOUT_S = 3 * RPC_TIMEOUT_S
_API_TIMEOUT = httpx2.Timeout(600.0, connect=RPC_TIMEOUT_S)  # A long prefill on a CPU takes minutes.


@asynccontextmanager
async def serve_dashboard(
    router: Target, catalog: Target | None, api_url: str | None, *, api_key: str = NO_API_KEY, link: Link | None = None
) -> AsyncIterator[str]:
    """Serve the dashboard for the duration of the context, and yield its link as a URL.

    Args:
        router: The router that reports the workers and queues.
        catalog: Without a catalog, the page shows no requests.
        api_url: Base URL of the HTTP API, ending in `/v1`. Without it, the page has no chat.
        api_key: Used unless the user enters another key in the page.
        link: By default, a free port and a new token.

    Raises:
        StartError: If the port is in use or the TLS files cannot be used.
    """
    link = link or Link()
    # Reusing an idle connection would race with the ingress's keep-alive timeout.
    limits = httpx2.Limits(max_keepalive_connections=0)
    # Passing a transport makes the client ignore the proxy variables. Unlike `trust_env=False`, it keeps SSL_CERT_FILE.
    transport = httpx2.AsyncHTTPTransport(limits=limits)
    async with (
        open_reader(router, catalog) as reader,
        aclosing(httpx2.AsyncClient(timeout=_API_TIMEOUT, transport=transport)) as http,
    ):
        app = _guard(_Api(reader, http, api_url, api_key).application(), link.token)
        server = HttpServer(app, f"127.0.0.1:{link.port}", _MAX_REQUESTS, idle_timeout_s=_IDLE_TIMEOUT_S)
        serving = spawn(server.run(), "dashboard")
        try:
            await server.wait_started()
            # Browsers do not send a URL's fragment. The page reads the token from it.
            yield f"http://{server.target}/#{link.token}"
        finally:
            server.stop()
            await http.aclose()  # This ends running chats, which the server would wait for.
            await server.wait_stopped(_STOP_TIMEOUT_S)
            serving.cancel()
            await asyncio.wait([serving])


class _Api:
    """The page's API. It reads the cluster's state through `reader`, and relays the page's chat to the ingress.

    Errors have the same JSON form as the ingress's, so the page handles both alike.
    """

    def __init__(self, reader: ClusterReader, http: httpx2.AsyncClient, api_url: str | None, api_key: str) -> None:
        self._reader = reader
        self._http = http
        self._api_url = api_url
        self._api_key = api_key

    def application(self) -> Starlette:
        return Starlette(
            routes=[
                Route("/api/overview", self._overview),
                Route("/api/decisions", self._decisions),
                Route("/api/models", self._relay),
                Route("/api/chat/completions", self._relay, methods=["POST"]),
                Mount("/", StaticFiles(directory=Path(__file__).with_name("static"), html=True)),
            ]
        )

    async def _overview(self, request: Request) -> Response:
        return JSONResponse(asdict(await self._reader.overview()))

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


def _guard(app: ASGIApp, token: str) -> ASGIApp:
    """Refuse requests that do not come from the user's own page, and add the security headers to every response."""
    nonce = secrets.token_hex(16)
    valid_tokens = (token, hmac.digest(token.encode(), nonce.encode(), "sha256").hex())

    async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(_RESPONSE_HEADERS | {"x-nonce": nonce})
            await send(message)

        refusal = _refusal(scope["path"], Headers(scope=scope), valid_tokens)
        handler = _error(403, refusal) if refusal else app
        await handler(scope, receive, send_with_headers)

    return guarded


def _refusal(path: str, headers: Headers, valid_tokens: Sequence[str]) -> str | None:
    """Return why a request is refused, or None if it is allowed. The static files need no token."""
    host = headers.get("host", "")
    origin = headers.get("origin")
    if not _LOOPBACK_HOST.fullmatch(host):
        return f"host {host!r} is not allowed: open the dashboard at 127.0.0.1 or localhost"
    if origin not in (None, f"http://{host}"):
        return f"origin {origin!r} is not allowed: only the dashboard's own page may call it"
    given = headers.get("x-token", "").encode()
    has_token = any(secrets.compare_digest(given, token.encode()) for token in valid_tokens)
    if path.startswith("/api/") and not has_token:
        return "this link is incomplete or out of date: open the one that `segue up` or `segue dashboard` printed"
    return None


def _error(status: int, message: str) -> Response:
    return JSONResponse({"error": {"message": message}}, status)
