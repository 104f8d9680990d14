"""OpenTelemetry tracing, exported over OTLP if a collector is configured.

There are three ways to create a span: `span` wraps a block, `begin` and `finish` serve a phase that crosses tasks, and
`record` adds a phase that was timed elsewhere.

A unary gRPC call gets a span only if its caller is already in a trace, so periodic calls start no traces of their own.
A streaming call gets none, because Segue's streams are long-lived and carry many requests. Those requests pass their
trace context in message fields, through `inject` and `extract`. A service with tracing disabled still forwards the
context, so it does not break the trace. It creates no spans: its callers get the parent's, which records nothing.
"""

from __future__ import annotations

import asyncio
import platform
import threading
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Any, NamedTuple

import grpc
from opentelemetry import trace
from opentelemetry.context import Context, get_current
from opentelemetry.trace import INVALID_SPAN, Link, Span, SpanKind, Status, StatusCode, Tracer
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from segue.service.errors import StartError
from segue.service.transport import IGNORE_PROXY

if TYPE_CHECKING:
    from opentelemetry.sdk.trace import TracerProvider

Attributes = Mapping[str, str | bool | int | float]

_PROPAGATOR = TraceContextTextMapPropagator()
_EXPORT_INTERVAL_MS = 1_000
_EXPORT_TIMEOUT_S = 3.0
_NO_TRACE = Context()  # A context is immutable.
NO_SPAN = nullcontext(INVALID_SPAN)
"""Stands in for `span` while tracing is disabled."""


class TraceHeaders(NamedTuple):
    """A W3C trace context as message fields. Both are empty outside a trace."""

    traceparent: str = ""
    tracestate: str = ""


class _State:
    """Holds the process's tracer in class attributes, which `configure` sets and `shutdown` resets.

    OpenTelemetry's global provider is not used, because tests could not reset it.
    """

    provider: TracerProvider | None = None
    tracer: Tracer | None = None


def configure(service: str, endpoint: str | None) -> bool:
    """Enable tracing if `endpoint` is set, and return whether it is enabled.

    Args:
        service: The service's name, such as "router".
        endpoint: The collector, as http://HOST:PORT or https://HOST:PORT.

    Raises:
        StartError: If the endpoint is malformed.
    """
    if not endpoint:
        return False
    scheme, separator, address = endpoint.partition("://")
    if not separator:
        scheme = "http"
        address = endpoint
    port = address.rpartition(":")[2].rstrip("/")
    if scheme not in ("http", "https") or not port.isdigit():
        raise StartError(f"otlp_endpoint is {endpoint!r}", remedy="give http://HOST:PORT or https://HOST:PORT")
    # Import lazily, so that a service without tracing does not load the SDK.
    from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

    resource = Resource.create(
        {
            "service.name": f"segue-{service}",
            "service.namespace": "segue",
            "service.instance.id": platform.node(),
        }
    )
    exporter = OTLPSpanExporter(
        endpoint=f"{scheme}://{address}",
        insecure=scheme == "http",
        timeout=_EXPORT_TIMEOUT_S,
        channel_options=(IGNORE_PROXY,),  # type: ignore[arg-type]  # gRPC also takes integers.
    )
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(exporter, schedule_delay_millis=_EXPORT_INTERVAL_MS))
    _State.provider = provider
    _State.tracer = provider.get_tracer("segue")
    return True


async def shutdown(timeout_s: float = 5.0) -> None:
    """Disable tracing and wait up to `timeout_s` for buffered spans to be exported."""
    provider = _State.provider
    _State.provider = None
    _State.tracer = None
    if provider is None:
        return
    loop = asyncio.get_running_loop()
    flushed = asyncio.Event()

    def flush() -> None:
        provider.force_flush(int(timeout_s * 1_000))
        provider.shutdown()
        with suppress(RuntimeError):  # The loop may have closed after the timeout.
            loop.call_soon_threadsafe(flushed.set)

    # With asyncio.to_thread, closing the loop would wait for an unreachable collector.
    threading.Thread(target=flush, name="trace flush", daemon=True).start()
    with suppress(TimeoutError):
        await asyncio.wait_for(flushed.wait(), timeout_s)


def is_enabled() -> bool:
    """Return whether spans are exported. If not, a caller need not collect their attributes."""
    return _State.tracer is not None


def span(
    name: str,
    attributes: Attributes | None = None,
    *,
    parent: Context | None = None,
    links: Sequence[Span] = (),
    kind: SpanKind = SpanKind.INTERNAL,
) -> AbstractContextManager[Span]:
    """Run a block in a new current span. An exception or cancellation marks the span as failed and propagates.

    In an async generator, use `begin` instead, because the generator may be closed from another context.
    """
    if _State.tracer is None:
        keeps_context = parent is None or parent == get_current()
        if keeps_context:
            return NO_SPAN
    return _as_current(begin(name, attributes, parent=parent, links=links, kind=kind))


@contextmanager
def _as_current(current: Span) -> Iterator[Span]:
    try:
        with trace.use_span(current, end_on_exit=False, record_exception=False, set_status_on_exception=False):
            yield current
    except BaseException as error:
        finish(current, error)
        raise
    else:
        finish(current)


def begin(
    name: str,
    attributes: Attributes | None = None,
    *,
    parent: Context | None = None,
    links: Sequence[Span] = (),
    kind: SpanKind = SpanKind.INTERNAL,
    started_ns: int | None = None,
) -> Span:
    """Start a span without making it current. End it with `finish`. The default parent is the current span."""
    if _State.tracer is None:
        return trace.get_current_span(parent)
    return _State.tracer.start_span(
        name,
        context=parent,
        kind=kind,
        attributes=dict(attributes or {}),
        links=[Link(linked.get_span_context()) for linked in links],
        start_time=started_ns,
    )


def finish(span: Span, error: BaseException | None = None) -> None:
    """End a span. Any error marks it as failed, including cancellation, which OpenTelemetry would ignore."""
    if not span.is_recording():
        return
    if isinstance(error, asyncio.CancelledError | GeneratorExit):
        span.set_attribute("segue.cancelled", True)
        span.set_status(Status(StatusCode.ERROR, "cancelled"))
    elif error is not None:
        span.record_exception(error)
        span.set_status(Status(StatusCode.ERROR, f"{type(error).__name__}: {error}"))
    span.end()


def record(
    name: str, started_ns: int, ended_ns: int, attributes: Attributes | None = None, *, parent: Context | None = None
) -> None:
    """Add a completed span that was timed elsewhere, such as on the device thread. Times are Unix nanoseconds."""
    begin(name, attributes, parent=parent, started_ns=started_ns).end(ended_ns)


def record_error(error: BaseException, error_id: str) -> None:
    """Attach an exception to the current span, with the error id that the client received."""
    current = trace.get_current_span()
    current.set_attribute("segue.error_id", error_id)
    current.record_exception(error)


def context_of(span: Span) -> Context:
    """Return a context in which `span` is the parent of new spans."""
    return _NO_TRACE if span is INVALID_SPAN else trace.set_span_in_context(span, _NO_TRACE)


def inject(context: Context | None = None) -> TraceHeaders:
    """Serialize a context, by default the current one, for a message."""
    if context is None:
        context = get_current()
    if not context:
        return TraceHeaders()
    headers: dict[str, str] = {}
    _PROPAGATOR.inject(headers, context)
    return TraceHeaders(headers.get("traceparent", ""), headers.get("tracestate", ""))


def extract(traceparent: str, tracestate: str = "") -> Context:
    """Parse a message's trace context. A missing or malformed one starts a new trace."""
    if not traceparent:
        return _NO_TRACE
    return _PROPAGATOR.extract({"traceparent": traceparent, "tracestate": tracestate}, _NO_TRACE)


def client_interceptors() -> list[Any]:
    """Return the channel interceptors that trace unary calls, or none if tracing is disabled."""
    if _State.provider is None:
        return []
    from opentelemetry.instrumentation.grpc import aio_client_interceptors

    def in_trace(_call: object) -> bool:
        return trace.get_current_span().is_recording()

    interceptors = aio_client_interceptors(_State.provider, in_trace)  # type: ignore[no-untyped-call, unused-ignore]
    return [interceptors[0]]  # The other three are for streaming calls.


def server_interceptors() -> list[Any]:
    """Return the server interceptors that trace unary calls, or none if tracing is disabled."""
    if _State.provider is None:
        return []
    from opentelemetry.instrumentation.grpc import aio_server_interceptor

    inner = aio_server_interceptor(_State.provider)  # type: ignore[no-untyped-call, unused-ignore]
    return [_UnaryOnly(inner)]


class _UnaryOnly(grpc.aio.ServerInterceptor):  # type: ignore[misc, type-arg, unused-ignore]
    """Applies another interceptor only to unary calls whose caller sent a trace context."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner

    async def intercept_service(
        self, continuation: Callable[[Any], Awaitable[Any]], handler_call_details: grpc.HandlerCallDetails
    ) -> Any:
        handler = await continuation(handler_call_details)  # In gRPC's terms, this looks up the method's handler.
        traced = any(key == "traceparent" for key, _ in handler_call_details.invocation_metadata or ())
        is_unary = handler is not None and not (handler.request_streaming or handler.response_streaming)
        if not (is_unary and traced):
            return handler

        # The inner interceptor expects to look the handler up too, so give it the one that was found.
        async def resolved_handler(_details: Any) -> Any:
            return handler

        return await self._inner.intercept_service(resolved_handler, handler_call_details)
