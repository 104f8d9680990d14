"""The ingress's URL routing table and health probes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from starlette import responses
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.routing import Route

from services.ingress.errors import ApiError
from services.ingress.http.endpoint import Endpoint, Exchange, JsonResponse, new_request_id
from services.ingress.openai.chat import create_chat_completion
from services.ingress.openai.completions import create_completion
from services.ingress.openai.context import ApiContext
from services.ingress.openai.models import get_model, list_models
from services.ingress.openai.tokenize import tokenize

_ApiHandler = Callable[[ApiContext, Exchange], Awaitable[JsonResponse | None]]


def build_app(api: ApiContext) -> Starlette:
    """Build the ASGI application. It sends no CORS headers, so pages of other origins cannot read its responses."""

    def route(method: str, path: str, handler: _ApiHandler) -> Route:
        label = path.replace(":path", "")
        return Route(path, Endpoint(api, label, partial(handler, api)), methods=[method])

    return Starlette(
        routes=[
            route("POST", "/v1/chat/completions", create_chat_completion),
            route("POST", "/v1/completions", create_completion),
            route("GET", "/v1/models", list_models),
            route("GET", "/v1/models/{name:path}", get_model),
            route("POST", "/tokenize", tokenize),
            route("GET", "/healthz", _healthz),
            route("GET", "/readyz", _readyz),
        ],
        exception_handlers={HTTPException: _unknown_route},
    )


async def _healthz(_api: ApiContext, _exchange: Exchange) -> JsonResponse:
    """Serve the liveness probe, which succeeds as long as the event loop runs."""
    return JsonResponse({"status": "ok"})


async def _readyz(api: ApiContext, _exchange: Exchange) -> JsonResponse:
    if api.not_ready_reason:
        return JsonResponse({"status": "not ready", "reason": api.not_ready_reason}, 503)
    return JsonResponse({"status": "ready"})


async def _unknown_route(request: Request, exception: Exception) -> responses.Response:
    """Give Starlette's 404 and 405 responses the OpenAI error format."""
    assert isinstance(exception, HTTPException)
    message = f"{request.method} {request.url.path} is not served here."
    error = ApiError(exception.status_code, message, code="unknown_url")
    headers = {**(exception.headers or {}), "x-request-id": new_request_id()}
    return responses.JSONResponse(error.body(), error.status, headers)
