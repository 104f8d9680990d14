"""The life cycle that every HTTP request shares: request id, tracing, limits, cancellation, errors and logging.

`app` wraps each route's handler in an `Endpoint`. For each request, the endpoint creates an `Exchange` and calls the
handler with it. The handler authenticates, reads the body, and then returns a `JsonResponse` or streams through
`Exchange.response`.

If the handler raises, the endpoint reports the error in the API's format. In any case it releases what the request
holds:

- A request slot, which is one of the ingress's `max_requests`. The request holds it from authentication on, except
  while it uploads its body.
- A tenant slot, which is one of its tenant's `concurrent_requests`.
- A `MemoryReservation`.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass, field
from typing import Any

from opentelemetry.trace import Span, SpanKind, Status, StatusCode, format_trace_id
from starlette.requests import Request
from starlette.types import Receive, Scope, Send

from segue.request_ids import new_response_id, request_id_of_response
from segue.service import telemetry
from segue.service.logs import get_logger
from segue_ingress.errors import ApiError, ClientDisconnectedError, internal_error, overloaded, unavailable
from segue_ingress.http.connection import connection_of
from segue_ingress.http.fields import IGNORED_FIELDS_HEADER, Body, ImagePart, parse_object, validate_body
from segue_ingress.http.ignored_fields import IgnoredFields, collect_ignored
from segue_ingress.http.json_limits import JsonSize, count_characters, measure_json
from segue_ingress.http.request_body import read_body
from segue_ingress.http.request_log import RequestLog, RequestRecord
from segue_ingress.http.responses import ResponseWriter
from segue_ingress.limits import CURRENT_TENANT, MemoryReservation, offload
from segue_ingress.metrics import RequestMetrics
from segue_ingress.settings import IngressSettings
from segue_ingress.sharing import Budget, FairSemaphore, Pacer
from segue_ingress.tenants import Tenant

_INLINE_BODY_BYTES = 32 << 10  # Larger bodies are parsed off the event loop.
_SCRATCH_COPIES = 2

log = get_logger(__name__)


@dataclass(kw_only=True)
class HttpContext(ABC):
    """State shared by all endpoints. `inference.context.ApiContext` adds the components that handlers need."""

    settings: IngressSettings
    metrics: RequestMetrics
    memory: Budget
    """The setting `request_memory_bytes`, divided among tenants."""
    request_slots: Budget
    """The setting `max_requests`, divided among tenants."""
    request_log: RequestLog = field(default_factory=RequestLog)
    pacer: Pacer = field(default_factory=Pacer)
    """Delays a tenant's requests if many of them start in one iteration of the event loop."""
    parsing: FairSemaphore = field(default_factory=FairSemaphore)
    """Lets one large body be parsed at a time, because a body needs twice its size in memory meanwhile."""
    interrupts: set[Callable[[], None]] = field(default_factory=set)
    """One function for each running call of `Exchange.run_while_connected`, which cancels it."""
    aborted: bool = False
    """Whether `abort_requests` has been called."""

    def abort_requests(self) -> None:
        """Fail the requests that are still running near the end of the shutdown grace period, and any later ones."""
        self.aborted = True
        for interrupt in self.interrupts:
            interrupt()

    @abstractmethod
    def find_tenant(self, request: Request) -> Tenant | None:
        """Return the tenant that owns the request's API key, or None if it has no valid key."""


@dataclass(frozen=True)
class JsonResponse:
    """A handler's result when it does not stream. `content` is sent as it is if it is bytes."""

    content: object
    status: int = 200


@dataclass(frozen=True)
class ErrorFormat:
    """How an API reports an error.

    Attributes:
        body: Returns the body of an error response.
        events: Returns the events that end a stream, each named after its `type`. By default, the body is sent.
        last_data: The data of one more event after them, if the API closes even a failed stream with a fixed text.
    """

    body: Callable[[ApiError], Mapping[str, object]]
    events: Callable[[ApiError], Sequence[Mapping[str, Any]]] | None = None
    last_data: str | None = None


OPENAI_ERRORS = ErrorFormat(ApiError.body)


class Exchange:
    """One HTTP request, its response writer and the resources that it holds.

    Attributes:
        response_id: The id of the response that it creates in the Responses API. `request_id` is derived from it.
        record: The facts for the request's log line.
        memory: The request's part of the ingress's memory budget.
        errors: The route's error format. A handler may replace it, if its error event depends on the stream so far.
        resources: Closed when the request ends, however it ends.
        tenant_slot: One of those resources. `ApiContext.authenticate` puts the tenant slot on this stack, so a handler
            can release that slot early by closing the stack.
        images: The images in the body. Their data counts towards `memory` until `drop_images`.
    """

    def __init__(
        self,
        context: HttpContext,
        request: Request,
        send: Send,
        record: RequestRecord,
        errors: ErrorFormat,
        response_id: str,
    ) -> None:
        self.response_id = response_id
        self.request_id = record.request_id
        self.record = record
        self.request = request
        self.response = ResponseWriter(request, send, self.request_id)
        self.memory = MemoryReservation(context.memory)
        self.errors = errors
        self.images: list[ImagePart] = []
        self.resources = ExitStack()
        self.resources.callback(self.memory.release)
        self.resources.callback(self.release_request_slot)
        self.tenant_slot = self.resources.enter_context(ExitStack())
        self._context = context
        self._connection = connection_of(request.scope)
        self._tenant = ""
        self._has_request_slot = False
        self._is_body_small = True

    def assign_to(self, tenant: str) -> None:
        """Count the request's slot, memory, connection and time on the prompt thread as this tenant's."""
        self._tenant = tenant
        self.memory.tenant = tenant
        self._connection.set_request_state(tenant, has_slot=False)
        CURRENT_TENANT.set(tenant)

    def take_request_slot(self) -> None:
        """Take one of the `max_requests` slots, or raise `ApiError` (429) if the tenant holds its share of them."""
        slots = self._context.request_slots
        if not slots.try_take(self._tenant):
            raise overloaded(
                f"This tenant has {slots.held_by(self._tenant)} requests in flight, which is its share of the ingress "
                "now: retry later, or raise the setting `max_requests`.",
                retry_after_s=1.0,
            )
        self._has_request_slot = True
        self._connection.set_request_state(self._tenant, has_slot=True)
        self._context.metrics.counters.requests_in_flight = slots.reserved

    async def read_json[BodyT: Body](self, schema: type[BodyT]) -> BodyT:
        """Read and parse the JSON body of an authenticated request.

        The request gives up its `max_requests` slot during the upload, so stalled uploads cannot lock out other clients
        of the same tenant. They still count against the tenant's concurrency limit, memory and connections.

        Raises:
            ApiError: 400 or 413 for an unacceptable body, 408 for a slow one, 429 if no slot or memory is free.
            ClientDisconnectedError: If the client disconnects during the upload.
        """
        self.release_request_slot()
        # `read_body` adds each byte that arrives to `self.memory`.
        raw = await read_body(self.request, int(self._context.settings.max_body_bytes), self.memory)
        self.take_request_slot()

        # Parsing can multiply a body's size, so that memory is estimated and reserved first.
        self._is_body_small = len(raw) <= _INLINE_BODY_BYTES
        size = await self.offload_if_large(lambda: measure_json(raw))
        parsing_permit = nullcontext() if self.memory.is_small else self._context.parsing.hold(self._tenant)
        async with parsing_permit:
            self.memory.add(size.parsed)
            body, ignored = await self.offload_if_large(lambda: _parse_body(schema, raw, size))
        self.images = ignored.images

        # Replace all that is reserved so far with the most that the body takes until it is tokenized. Text counts as
        # `size.kept`, and once more as the UTF-8 that the tokenizer is sent. Media, which can be most of a request, is
        # not copied: an image is kept once, and other media is dropped. `omitted_characters` includes the images.
        text_bytes = len(raw) - ignored.omitted_characters + size.kept(ignored.omitted_characters)
        image_bytes = sum(len(image.data) for image in self.images)
        # A step on the prompt thread makes further copies. They must fit, but only one request has them at a time.
        scratch_bytes = _SCRATCH_COPIES * size.joined(ignored.omitted_characters)
        self.memory.release()
        self.memory.add(text_bytes + image_bytes + scratch_bytes)
        self.memory.shrink_to(text_bytes + image_bytes)

        if ignored.header:
            self.response.headers[IGNORED_FIELDS_HEADER] = ignored.header
        return body

    def drop_images(self) -> None:
        """Free the data of the body's images, and give back its memory."""
        self.memory.shrink_to(self.memory.size - sum(len(image.data) for image in self.images))
        for image in self.images:
            image.data = ""

    def report_ignored_fields(self, *paths: str) -> None:
        """Add fields to the header of ignored fields, if they turn out to be ignored only after parsing."""
        if not paths:
            return
        named = self.response.headers.get(IGNORED_FIELDS_HEADER, "").split(", ")
        distinct = dict.fromkeys(path for path in (*named, *paths) if path)
        self.response.headers[IGNORED_FIELDS_HEADER] = ", ".join(distinct)

    async def offload_if_large[T](self, step: Callable[[], T]) -> T:
        """Run a step whose cost grows with the request body, off the event loop unless the body is small."""
        return await offload(step, inline=self._is_body_small)

    async def run_while_connected[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Await `work`, cancelling it on a disconnect or shutdown. The body must have been read already.

        Raises:
            ClientDisconnectedError: If the client disconnects first.
            ApiError: 503 if the shutdown grace period ends first.
        """
        connection = self._connection
        context = self._context

        # A timeout without a deadline serves as a cancel scope, which needs no second task. `interrupt` expires it.
        def interrupt() -> None:
            if cancel_scope.when() is None:
                cancel_scope.reschedule(0)

        try:
            async with asyncio.timeout(None) as cancel_scope:
                connection.on_lost = interrupt
                context.interrupts.add(interrupt)
                if connection.lost or context.aborted:
                    interrupt()
                else:
                    connection.resume_reading()  # A large body pauses reading, and only a read detects a disconnect.
                return await work
        except TimeoutError:
            if not cancel_scope.expired():
                raise
            if connection.lost:
                raise ClientDisconnectedError from None
            raise unavailable("The server is shutting down; the request may be tried again.") from None
        finally:
            connection.on_lost = None
            context.interrupts.discard(interrupt)

    def release_request_slot(self) -> None:
        """Give back the `max_requests` slot. At the limit on connections, this connection may then be evicted."""
        if self._has_request_slot:
            self._has_request_slot = False
            self._connection.set_request_state(self._tenant, has_slot=False)
            self._context.request_slots.add(self._tenant, -1)
            self._context.metrics.counters.requests_in_flight = self._context.request_slots.reserved


Handler = Callable[[Exchange], Awaitable[JsonResponse | None]]
"""Serves one request. A handler that streamed its response returns None."""


class Endpoint:
    """An ASGI application that runs one route's handler in a trace span, reports its errors and logs its end.

    `logged` is False for routes such as health checks, whose requests get no log line.
    """

    def __init__(
        self, context: HttpContext, route: str, handler: Handler, errors: ErrorFormat, *, logged: bool
    ) -> None:
        self._context = context
        self._route = route
        self._handler = handler
        self._errors = errors
        self._logged = logged

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        endpoint = f"{request.method} {self._route}"
        tenant = self._context.find_tenant(request)
        response_id = new_response_id()
        record = RequestRecord(request_id=request_id_of_response(response_id), tenant=tenant, endpoint=endpoint)
        await self._context.pacer.wait(tenant.id if tenant else "")

        exchange = Exchange(self._context, request, send, record, self._errors, response_id)
        parent = telemetry.extract(request.headers.get("traceparent", ""), request.headers.get("tracestate", ""))
        attributes = {"http.route": self._route, "segue.request_id": exchange.request_id}
        with telemetry.span(endpoint, attributes, parent=parent, kind=SpanKind.SERVER) as span:
            if span.is_recording():
                exchange.response.headers["x-trace-id"] = format_trace_id(span.get_span_context().trace_id)
            await self._serve(exchange, span)
            span.set_attribute("http.response.status_code", record.status)
            if self._logged:
                self._context.request_log.write(record)  # Inside the span, so that the line has the trace's id.
        self._context.metrics.count_request(self._route, record.status, record.model)

    async def _serve(self, exchange: Exchange, span: Span) -> None:
        """Run the handler, send its response or error, and put the outcome in the exchange's record."""
        try:
            response = await self._handler(exchange)
            if response is not None:
                exchange.record.status = response.status
                await exchange.response.send_json(response.content, response.status)
        except ClientDisconnectedError as error:
            _drop_tracebacks(error)
            _record_disconnect(exchange, span)
        except ApiError as error:
            _drop_tracebacks(error)
            await self._send_error(exchange, error, span)
        except Exception as error:
            log.error("request failed", request_id=exchange.request_id, endpoint=self._route, exc_info=error)
            span.record_exception(error)
            await self._send_error(exchange, internal_error(exchange.request_id), span)
        finally:
            exchange.resources.close()

    async def _send_error(self, exchange: Exchange, error: ApiError, span: Span) -> None:
        response = exchange.response
        errors = exchange.errors
        exchange.record.set_error(error)
        if error.status >= 500:
            span.set_status(Status(StatusCode.ERROR, error.message))
        try:
            if response.streaming:
                # Status 200 is already sent. The error therefore becomes the stream's last event.
                self._context.metrics.counters.errors_after_start += 1
                _add_error_events(response, errors, error.with_retry_hint())
                await response.end_stream()
            else:
                exchange.resources.close()  # The response may have to wait for the rest of a refused upload.
                await response.send_json(errors.body(error), error.status, error.headers())
        except ClientDisconnectedError:
            _record_disconnect(exchange, span)


def _parse_body[BodyT: Body](schema: type[BodyT], raw: bytes, size: JsonSize) -> tuple[BodyT, IgnoredFields]:
    """Return the validated body, and the parts of it that do not reach the model as text."""
    content = parse_object(raw)
    body = validate_body(schema, content)
    ignored = collect_ignored(body)
    if ignored.omitted_characters > len(raw) // 2:
        # The body is mostly media. Some encoders escape characters of base64, such as "\/" for "/". The extra bytes
        # are added to the media, or they would count as megabytes of text that the request keeps.
        escape_bytes = size.text - count_characters(content)  # All strings as they were sent, less as they were parsed.
        ignored = ignored._replace(omitted_characters=ignored.omitted_characters + escape_bytes)
    return body, ignored


def _add_error_events(response: ResponseWriter, errors: ErrorFormat, error: ApiError) -> None:
    if errors.events:
        for event in errors.events(error):
            response.add_event(event, name=str(event["type"]))
    else:
        response.add_event(errors.body(error))
    if errors.last_data:
        response.add_event(errors.last_data)


def _record_disconnect(exchange: Exchange, span: Span) -> None:
    span.set_attribute("segue.client_disconnected", True)
    exchange.record.set_closed_by_client("client_disconnected")


def _drop_tracebacks(error: BaseException | None) -> None:
    """Free a failed request's body now rather than at some later garbage collection.

    An exception that passed through a task or future is in a reference cycle with the frames that hold the body.
    """
    while error is not None:
        error.__traceback__ = None
        error = error.__context__
