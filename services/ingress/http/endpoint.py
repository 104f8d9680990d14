"""What every endpoint works with, and how a request is carried from its first byte to its last.

An `Endpoint` is an ASGI application around one handler: it gives the request an id (`x-request-id` on every answer),
a root span (a child of the caller's `traceparent`, if there is one), a place among the bounded number of requests,
and turns what goes wrong into an OpenAI-shaped error: a status and a body as long as nothing was sent, an error event
and the stream's end without `[DONE]` after that.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from opentelemetry.trace import Span, SpanKind, Status, StatusCode
from starlette.requests import Request
from starlette.types import Receive, Scope, Send

from libs.service import telemetry
from libs.service.logs import get_logger
from services.ingress.errors import ApiError, internal, overloaded
from services.ingress.http.json_limits import estimate_memory
from services.ingress.http.responses import ClientGoneError, EventStream, JsonAnswer, read_body
from services.ingress.limits import MemoryBudget, Reservation, offload
from services.ingress.metrics import RequestMetrics
from services.ingress.openai.schemas import R, parse
from services.ingress.settings import IngressSettings
from services.ingress.tenants import Tenant, Tenants
from services.ingress.text.token_cache import TurnMemo
from services.ingress.upstream.model_directory import ModelDirectory
from services.ingress.upstream.router_client import Upstream

_CLIENT_GONE = 499
_INLINE_BODY_BYTES = 32 << 10

log = get_logger(__name__)


def new_request_id() -> str:
    """Never a client's word: it must be unique in the cluster."""
    return f"req-{uuid.uuid4().hex}"


@dataclass
class Api:
    """The parts. `closing` is set when what is running must end now; `why_not_ready` is empty when all is well."""

    settings: IngressSettings
    directory: ModelDirectory
    upstream: Upstream
    memo: TurnMemo
    tenants: Tenants
    metrics: RequestMetrics
    memory: MemoryBudget
    closing: asyncio.Event = field(default_factory=asyncio.Event)
    why_not_ready: str = "starting"


@dataclass
class Exchange:
    """One request and the way back to its client."""

    id: str
    request: Request
    receive: Receive
    send: Send
    memory: Reservation
    stream: EventStream | None = None

    @property
    def headers(self) -> dict[str, str]:
        return {"x-request-id": self.id}

    @property
    def wants_token_ids(self) -> bool:
        """Whether the `segue` object shall hold the exact ids of prompt and answer."""
        return self.request.headers.get("x-segue-token-ids", "") == "1"

    def tenant(self, tenants: Tenants) -> Tenant:
        """Raises ApiError (401)."""
        return tenants.of(self.request.headers.get("authorization"))

    async def body(self, shape: type[R], max_bytes: int) -> R:
        """Read, measure and parse the body, reserving memory before each step.

        Raises:
            ApiError: 400, 408, 413 or 429.
            ClientGoneError: If the client disconnects first.
        """
        raw = await read_body(self.request, max_bytes, self.memory)
        small = len(raw) <= _INLINE_BODY_BYTES
        self.memory.add(await offload(lambda: estimate_memory(raw), inline=small))
        return await offload(lambda: parse(shape, raw), inline=small)

    def open_stream(self, stall_s: float) -> EventStream:
        self.stream = EventStream(self.send, self.headers, stall_s)
        return self.stream


Handler = Callable[[Api, Exchange], Awaitable[JsonAnswer | None]]
"""Answers, or has streamed its answer and returns None."""


class Endpoint:
    """One handler as an ASGI application."""

    def __init__(self, api: Api, name: str, handler: Handler, *, counts: bool = True) -> None:
        """`counts`: whether it takes a place among `max_requests`."""
        self._api, self._name, self._handler, self._counts = api, name, handler, counts

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        exchange = Exchange(new_request_id(), request, receive, send, Reservation(self._api.memory))
        parent = telemetry.extract(request.headers.get("traceparent", ""), request.headers.get("tracestate", ""))
        attributes = {"http.route": self._name, "segue.request_id": exchange.id}
        with telemetry.span(f"{request.method} {self._name}", attributes, parent=parent, kind=SpanKind.SERVER) as span:
            code = await self._answer(exchange, span)
            span.set_attribute("http.response.status_code", code)
        self._api.metrics.requests.labels(self._name, str(code)).inc()

    async def _answer(self, exchange: Exchange, span: Span) -> int:
        counters = self._api.metrics.counters
        counters.running += self._counts
        try:
            if self._counts and counters.running > self._api.settings.max_requests:
                raise overloaded(f"{self._api.settings.max_requests} requests are being served already.", 1.0)
            answer = await self._handler(self._api, exchange)
            if answer is None:
                return 200
            await answer.send(exchange.send, self._api.settings.client_stall_timeout_s)
            return answer.status
        except ClientGoneError as error:
            _drop_tracebacks(error)
            counters.disconnects += 1
            span.set_attribute("segue.client_gone", True)
            return _CLIENT_GONE
        except ApiError as error:
            _drop_tracebacks(error)
            return await self._refuse(exchange, error, span)
        except Exception as error:
            log.error("request failed", request_id=exchange.id, endpoint=self._name, exc_info=error)
            span.record_exception(error)
            return await self._refuse(exchange, internal(exchange.id), span)
        finally:
            exchange.memory.release()
            counters.running -= self._counts

    async def _refuse(self, exchange: Exchange, error: ApiError, span: Span) -> int:
        if error.status >= 500:
            span.set_status(Status(StatusCode.ERROR, error.message))
        stream = exchange.stream
        try:
            if stream is not None and stream.started:
                self._api.metrics.counters.errors_after_start += 1
                await stream.data(error.body())
                await stream.close()
            else:
                answer = JsonAnswer(error.body(), error.status, exchange.headers | error.headers())
                await answer.send(exchange.send, self._api.settings.client_stall_timeout_s)
        except ClientGoneError:
            self._api.metrics.counters.disconnects += 1
            return _CLIENT_GONE
        return error.status


def _drop_tracebacks(error: BaseException | None) -> None:
    """Free a failed request's body now rather than at some later garbage collection.

    An exception that passed through a task or future is in a reference cycle with the frames that hold the body.
    """
    while error is not None:
        error.__traceback__ = None
        error = error.__context__
