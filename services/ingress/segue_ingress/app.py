"""The ingress's URL routing table, with its health probes and self-description."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache, partial
from importlib.metadata import version

from pydantic_core import to_json
from starlette import responses, routing
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.types import ASGIApp, Receive, Scope, Send

from segue.request_ids import new_response_id, request_id_of_response
from segue_ingress.anthropic.routes import ROUTES as ANTHROPIC_ROUTES
from segue_ingress.errors import ApiError
from segue_ingress.http import web_pages
from segue_ingress.http.endpoint import Endpoint, Exchange, JsonResponse
from segue_ingress.http.request_log import RequestRecord
from segue_ingress.http.routes import HttpRoute, openapi_document
from segue_ingress.inference.context import ApiContext
from segue_ingress.limits import offload
from segue_ingress.openai.routes import ROUTES as OPENAI_ROUTES
from segue_ingress.responses.background.handlers import ResponsesContext
from segue_ingress.responses.routes import ROUTES as RESPONSES_ROUTES

_VERSION = version("segue")
# OpenAI's and vLLM's routes that ask a model for something other than generated text.
_OTHER_TASKS = re.compile(
    r"(/v[12])?/(embeddings|embed|pooling|classify|score|rerank|moderations|audio|images|videos)(/.*)?"
)


def build_app(api: ResponsesContext) -> Starlette:
    """Build the ASGI application."""
    app = Starlette(exception_handlers={HTTPException: partial(_unknown_route, api)})
    for route in _routes():
        endpoint = Endpoint(api, route.template, partial(route.handler, api), route.errors, logged=route.logged)
        app.routes.append(routing.Route(route.path, endpoint, methods=[route.method]))
    # Starlette would redirect to the path without a slash, at an http:// URL even behind a proxy with TLS.
    app.router.redirect_slashes = False
    app.add_middleware(_without_trailing_slash)

    settings = api.settings
    if not settings.keys_file and not settings.insecure:
        app.add_middleware(_refusing_web_pages, api)
    origins = settings.cors_origins
    if origins:
        app.add_middleware(
            CORSMiddleware, allow_origins=origins, allow_methods=["*"], allow_headers=["*"], expose_headers=["*"]
        )
    return app


def _without_trailing_slash(app: ASGIApp) -> ASGIApp:
    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            scope["path"] = scope["path"].rstrip("/") or "/"
        await app(scope, receive, send)

    return serve


def _refusing_web_pages(app: ASGIApp, api: ApiContext) -> ASGIApp:
    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        handler = app
        if scope["type"] == "http":
            request = Request(scope)
            problem = web_pages.refusal(request.method, request.headers, api.settings.cors_origins)
            if problem:
                handler = _refuse(api, request, ApiError(403, problem, code="forbidden_origin"))
        await handler(scope, receive, send)

    return serve


def _routes() -> list[HttpRoute[ResponsesContext]]:
    return [
        *OPENAI_ROUTES,
        *RESPONSES_ROUTES,
        *ANTHROPIC_ROUTES,
        HttpRoute("GET", "/healthz", _healthz, logged=False),
        HttpRoute("GET", "/readyz", _readyz, logged=False),
        HttpRoute("GET", "/health", _readyz, logged=False),  # vLLM's name
        HttpRoute("GET", "/version", _version),
        HttpRoute("GET", "/openapi.json", _openapi),
    ]


async def _version(_api: ApiContext, _exchange: Exchange) -> JsonResponse:
    """Report Segue's version."""
    return JsonResponse({"version": _VERSION})


async def _openapi(_api: ApiContext, _exchange: Exchange) -> JsonResponse:
    """Describe this API."""
    return JsonResponse(await offload(_openapi_document))


@cache
def _openapi_document() -> bytes:
    """Encode the document once, because clients without a key can ask for it on every connection."""
    return to_json(openapi_document(_routes(), _VERSION))


async def _healthz(_api: ApiContext, _exchange: Exchange) -> JsonResponse:
    """Serve the liveness probe, which succeeds as long as the event loop runs."""
    return JsonResponse({"status": "ok"})


async def _readyz(api: ApiContext, _exchange: Exchange) -> JsonResponse:
    """Serve the readiness probe, which succeeds while a router is connected, even without models or workers."""
    if api.not_ready_reason:
        return JsonResponse({"status": "not ready", "reason": api.not_ready_reason}, 503)
    return JsonResponse({"status": "ready"})


async def _unknown_route(api: ApiContext, request: Request, exception: Exception) -> responses.Response:
    """Give Starlette's 404 and 405 responses the OpenAI error format, and log them."""
    assert isinstance(exception, HTTPException)
    status = exception.status_code
    message = f"{request.method} {request.url.path} is not served here. GET /openapi.json lists the routes."
    if _OTHER_TASKS.fullmatch(request.url.path):
        status = 400  # A gateway such as LiteLLM takes a 404 for a missing model, and suspends it for all users.
        message += " Segue only generates text, so use another server for this task."
    elif status == 404:
        message += " The base URL ends in /v1 for OpenAI's clients, but not for Anthropic's."
    return _refuse(api, request, ApiError(status, message, code="unknown_url"), exception.headers)


def _refuse(
    api: ApiContext, request: Request, error: ApiError, headers: Mapping[str, str] | None = None
) -> responses.Response:
    """Log a request that reaches no route, and return its error in OpenAI's format."""
    record = RequestRecord(request_id=request_id_of_response(new_response_id()), tenant=api.find_tenant(request))
    record.set_error(error)
    if request.url.path != "/metrics":  # Scrapers that expect vLLM look for the metrics on this port.
        api.request_log.write(record)
    headers = {**(headers or {}), "x-request-id": record.request_id}
    return responses.JSONResponse(error.body(), error.status, headers)
