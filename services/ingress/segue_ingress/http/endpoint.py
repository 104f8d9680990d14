"""The life cycle that every HTTP request shares: request id, tracing, admission, cancellation and error responses."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any, TypeVar

from opentelemetry.trace import Span, SpanKind, Status, StatusCode, format_trace_id
from starlette.requests import Request
from starlette.types import Receive, Scope, Send

from segue.service import telemetry
from segue.service.logs import get_logger
from segue_ingress.errors import ApiError, ClientDisconnectedError, internal_error, overloaded, unavailable
from segue_ingress.http.fields import IGNORED_FIELDS_HEADER, BodyT, ignored_fields, parse_body
from segue_ingress.http.json_limits import estimate_memory
from segue_ingress.http.request_body import read_body
from segue_ingress.http.responses import ResponseWriter
from segue_ingress.limits import MemoryBudget, Reservation, offload
from segue_ingress.metrics import RequestMetrics
from segue_ingress.settings import IngressSettings

T = TypeVar("T")

_STATUS_CLIENT_DISCONNECTED = 499  # nginx's convention. It appears only in metrics and traces.
_INLINE_BODY_BYTES = 32 << 10  # Larger bodies are parsed off the event loop.

log = get_logger(__name__)


def new_request_id() -> str:
    """Return an id that is unique in the cluster. An id chosen by the client could collide, so none is accepted."""
    return f"req-{uuid.uuid4().hex}"


@dataclass(kw_only=True)
class HttpContext:
    """State shared by all endpoints."""

    settings: IngressSettings
    metrics: RequestMetrics
    memory: MemoryBudget
    abort_requests: asyncio.Event = field(default_factory=asyncio.Event)
    """Set near the end of the shutdown grace period to fail the requests that are still running."""


@dataclass(frozen=True)
class JsonResponse:
    """A handler's result when it does not stream."""

    content: object
    status: int = 200


@dataclass(frozen=True)
class ErrorFormat:
    """How an API reports an error, in a response or as the last event of a stream."""

    body: Callable[[ApiError], Mapping[str, object]]
    event_name: str | None = None


OPENAI_ERRORS = ErrorFormat(ApiError.body)


class Exchange:
    """One HTTP request, its response writer and the resources that it holds.

    Attributes:
        errors: The route's error format. A handler may replace it, if its error event depends on the stream so far.
        resources: Closed when the request ends, however it ends.
    """

    def __init__(self, context: HttpContext, request: Request, send: Send, errors: ErrorFormat = OPENAI_ERRORS) -> None:
        self.request_id = new_request_id()
        self.request = request
        self.response = ResponseWriter(request.scope, send, self.request_id)
        self.memory = Reservation(context.memory)
        self.errors = errors
        self.resources = ExitStack()
        self.resources.callback(self.memory.release)
        self._context = context
        self._small_body = True

    async def admit(self, schema: type[BodyT]) -> BodyT:
        """Read the JSON body, take one of the `max_requests` slots, and return the parsed body.

        The slot is taken after the upload, so stalled uploads cannot lock out other clients. Uploads are bounded by
        the connection limit and the memory budget instead.

        Raises:
            ApiError: 400 or 413 for an unacceptable body, 408 for a slow one, 429 if no slot or memory is free.
            ClientDisconnectedError: If the client disconnects during the upload.
        """
        settings, counters = self._context.settings, self._context.metrics.counters
        raw = await read_body(self.request, int(settings.max_body_bytes), self.memory)
        if counters.requests_in_flight >= settings.max_requests:
            raise overloaded(f"{settings.max_requests} requests are being served already.", 1.0)
        counters.requests_in_flight += 1
        self.resources.callback(self._release_slot)
        self._small_body = len(raw) <= _INLINE_BODY_BYTES
        self.memory.add(await self.offload(lambda: estimate_memory(raw)))
        body = await self.offload(lambda: parse_body(schema, raw))
        if ignored := await self.offload(lambda: ignored_fields(body)):
            self.response.headers[IGNORED_FIELDS_HEADER] = ignored
        return body

    async def offload(self, step: Callable[[], T]) -> T:
        """Run a step whose cost grows with the request body, off the event loop unless the body is small."""
        return await offload(step, inline=self._small_body)

    async def run_while_connected(self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work`, cancelling it on a disconnect or shutdown. The body must have been read already.

        Raises:
            ClientDisconnectedError: If the client disconnects first.
            ApiError: 503 if the shutdown grace period ends first.
        """
        result = asyncio.create_task(work)
        disconnect = asyncio.create_task(self._wait_for_disconnect())
        abort = asyncio.create_task(self._context.abort_requests.wait())
        tasks: set[asyncio.Task[Any]] = {result, disconnect, abort}
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if result.done():
                return result.result()
            if disconnect.done():
                raise ClientDisconnectedError
            raise unavailable("The server is shutting down; the request may be tried again.")
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _release_slot(self) -> None:
        self._context.metrics.counters.requests_in_flight -= 1

    async def _wait_for_disconnect(self) -> None:
        while (await self.request.receive())["type"] != "http.disconnect":
            pass


Handler = Callable[[Exchange], Awaitable[JsonResponse | None]]
"""Serves one request. A handler that streamed its response returns None."""


class Endpoint:
    """An ASGI application that runs one route's handler in a trace span and turns exceptions into API errors."""

    def __init__(self, context: HttpContext, route: str, handler: Handler, errors: ErrorFormat = OPENAI_ERRORS) -> None:
        self._context = context
        self._route = route
        self._handler = handler
        self._errors = errors

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        exchange = Exchange(self._context, request, send, self._errors)
        parent = telemetry.extract(request.headers.get("traceparent", ""), request.headers.get("tracestate", ""))
        attributes = {"http.route": self._route, "segue.request_id": exchange.request_id}
        with telemetry.span(f"{request.method} {self._route}", attributes, parent=parent, kind=SpanKind.SERVER) as span:
            if span.is_recording():
                exchange.response.headers["x-trace-id"] = format_trace_id(span.get_span_context().trace_id)
            status = await self._serve(exchange, span)
            span.set_attribute("http.response.status_code", status)
        self._context.metrics.requests.labels(self._route, str(status)).inc()

    async def _serve(self, exchange: Exchange, span: Span) -> int:
        """Run the handler, send its response or error, and return the HTTP status to record."""
        try:
            response = await self._handler(exchange)
            if response is None:
                return 200
            await exchange.response.send_json(response.content, response.status)
            return response.status
        except ClientDisconnectedError as error:
            _drop_tracebacks(error)
            return _record_disconnect(span)
        except ApiError as error:
            _drop_tracebacks(error)
            return await self._send_error(exchange, error, span)
        except Exception as error:
            log.error("request failed", request_id=exchange.request_id, endpoint=self._route, exc_info=error)
            span.record_exception(error)
            return await self._send_error(exchange, internal_error(exchange.request_id), span)
        finally:
            exchange.resources.close()

    async def _send_error(self, exchange: Exchange, error: ApiError, span: Span) -> int:
        response, body = exchange.response, exchange.errors.body(error)
        if error.status >= 500:
            span.set_status(Status(StatusCode.ERROR, error.message))
        try:
            if response.streaming:
                # Status 200 is already sent. Leaving out `[DONE]` shows the client that the stream is incomplete.
                self._context.metrics.counters.errors_after_start += 1
                await response.send_event(body, exchange.errors.event_name)
                await response.end_stream()
            else:
                await response.send_json(body, error.status, error.headers())
        except ClientDisconnectedError:
            return _record_disconnect(span)
        return error.status


def _record_disconnect(span: Span) -> int:
    span.set_attribute("segue.client_disconnected", True)
    return _STATUS_CLIENT_DISCONNECTED


def _drop_tracebacks(error: BaseException | None) -> None:
    """Free a failed request's body now rather than at some later garbage collection.

    An exception that passed through a task or future is in a reference cycle with the frames that hold the body.
    """
    while error is not None:
        error.__traceback__ = None
        error = error.__context__
