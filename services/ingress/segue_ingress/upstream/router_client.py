"""Run a generation request on a router, and fail over to another router without breaking the token stream.

Each request is one route on a tunnel to a router. If the route or tunnel breaks, the
request is resubmitted together with the tokens received so far. Each slice of a long output continues the same way.
A router that cannot serve a request refuses it, and the next one is tried (see `_Refusals`).
Every submission has a `generate` span, which links to the span of the submission before it.

The request's task handles the first tokens of each attempt and the end. The token runs in between go from the tunnel's
reader straight to the `TokenSink`, unless the sink is blocked. They then wait in the route's bounded buffer.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from typing import Protocol

import grpc
from google.protobuf.message import DecodeError
from opentelemetry.trace import Span

from segue.contracts.v1.common_pb2 import GenerationRequest, TokenLogprobs, Usage
from segue.contracts.v1.router_pb2 import AttachMessage, AttemptReport, CancelRequest, ErrorDelivery, TokensDelivery
from segue.counters import counter
from segue.service import telemetry
from segue.service.logs import get_logger
from segue.token_ids import TokenIds
from segue.tunnel import (
    ChannelFullError,
    CloseReason,
    PayloadTooLargeError,
    Route,
    RouteClosedError,
    TooManyRoutesError,
    Tunnel,
    TunnelClosedError,
)
from segue_ingress import errors
from segue_ingress.upstream.progress import DeliveryGapError, Progress, TokenBatch
from segue_ingress.upstream.router_tunnels import NoRouterError, RouterTunnels

SliceGate = Callable[[int], AbstractAsyncContextManager[object]]
"""Encloses each slice, given its most tokens. Entering may wait, and the slice's deadline starts afterwards."""

# The router enforces the deadline too. The slack lets its more specific error arrive first.
_DEADLINE_SLACK_S = 0.5
_MAX_DEADLINE_S = 86_400.0
_MAX_ROUTER_LOSSES = 5  # Per request, so that one which crashes routers cannot keep doing so.
_FULL_RETRY_RANGE_S = (0.05, 0.45)
_REFUSED_RETRY_RANGE_S = (0.5, 1.5)
_STATUS_CODES = {code.value[0]: code for code in grpc.StatusCode}

log = get_logger(__name__)


class TokenSink(Protocol):
    """Receives the tokens of one request in order, each exactly once."""

    @property
    def blocked(self) -> bool:
        """Whether further tokens must wait for `drain`."""

    async def drain(self) -> None:
        """Wait until the sink is not blocked."""

    async def start(self, first: TokenBatch) -> None:
        """Learn the usage and the prompt's log probabilities. The batch's tokens are passed to `add` afterwards."""

    def add(self, tokens: Sequence[int], logprobs: Sequence[TokenLogprobs]) -> bool:
        """Take new tokens without waiting. Returning False stops the generation."""


@dataclass(frozen=True)
class GenerationResult:
    """How a successful generation was served."""

    usage: Usage | None
    attempts: Sequence[AttemptReport]
    """The runs on workers that delivered tokens, in order, across all routers."""
    routers_used: int
    """One plus the number of failovers."""


@dataclass
class SharedPrompt:
    """Lets the choices of one prompt share its KV cache pages. Pass the same instance to `generate` for each.

    The first choice computes the prompt. The others wait for its first token, and then ask for the same worker.
    All use one router, which can then limit how many workers they reach if the prompt crashes them.
    """

    claimed: bool = False
    computed: asyncio.Event = field(default_factory=asyncio.Event)
    worker: str = ""
    tunnel: Tunnel | None = None
    logprobs: Sequence[TokenLogprobs] = ()


@dataclass
class RouterClientCounters:
    """Exported as `segue_ingress_upstream_*`."""

    resubmissions: int = counter("Requests resubmitted after the loss of a router")
    slow_clients: int = counter("Streams dropped because the client read too slowly")


class _RouterLostError(Exception):
    """The route ended before the request did, or the router violated the protocol."""


class _RouterFullError(Exception):
    """The router or its tunnel has no capacity for another request."""


class _RouterRefusedError(Exception):
    """This router cannot serve the request, but another one may."""


@dataclass
class _Refusals:
    """The routers that have refused one slice.

    The routers are asked in up to two rounds. In the first, a router also refuses if it reaches no worker of the model.
    If none reaches one, the second round finds a router that holds the request until a worker is ready.
    """

    tunnels: set[Tunnel] = field(default_factory=set)
    second_round: bool = False


class _SliceTooLongError(Exception):
    """No worker can hold the slice, which must be submitted again with fewer tokens."""


class _StoppedError(Exception):
    """The sink wants no more tokens."""


@dataclass
class _Call:
    """One request on its way through slices and routers."""

    progress: Progress
    sink: TokenSink
    shared: SharedPrompt
    on_tokens: Callable[[int], None] | None = None
    """Receives the number of new tokens, if the current slice's deadline depends on them."""
    previous_span: tuple[Span, ...] = ()

    @contextmanager
    def submitting(self) -> Iterator[None]:
        attributes: telemetry.Attributes = {
            "segue.request_id": self.progress.request.request_id,
            "segue.resumed_at": len(self.progress.delivered),
        }
        with telemetry.span("generate", attributes, links=self.previous_span) as span:
            self.previous_span = (span,)
            yield

    async def take_delivery(self, delivery: TokensDelivery) -> None:
        progress, shared = self.progress, self.shared
        batch = progress.add_delivery(delivery)
        if not batch.tokens:
            return
        if len(progress.delivered) == len(batch.tokens):
            if not shared.computed.is_set():
                shared.worker = progress.attempts[-1].worker if progress.attempts else ""
                shared.logprobs = batch.prompt_logprobs
                shared.computed.set()
            await self.sink.start(replace(batch, prompt_logprobs=shared.logprobs or batch.prompt_logprobs))
        self._pass_on(batch.tokens, batch.logprobs)

    def take_run(self, payload: bytes) -> bool:
        """Pass the payload's tokens on if it is a token run and the sink is not blocked. Return whether it did."""
        run = AttachMessage.FromString(payload).run
        if not run.tokens or self.sink.blocked:
            return False
        self._pass_on(self.progress.add_run(run), run.logprobs)
        return True

    def _pass_on(self, tokens: Sequence[int], logprobs: Sequence[TokenLogprobs]) -> None:
        if self.on_tokens is not None:
            self.on_tokens(len(tokens))
        if not self.sink.add(tokens, logprobs):
            raise _StoppedError


class RouterClient:
    """Submit generation requests to the connected routers.

    Args:
        tunnels: The connections to the routers.
        router_wait_s: Maximum wait for a connection when no router is connected.
        slice_tokens: Maximum output tokens of one submission.
    """

    def __init__(self, tunnels: RouterTunnels, *, router_wait_s: float, slice_tokens: int) -> None:
        self.counters = RouterClientCounters()
        self._tunnels = tunnels
        self._router_wait_s = router_wait_s
        self._slice_tokens = slice_tokens

    async def generate(
        self,
        request: GenerationRequest,
        prompt: TokenIds,
        sink: TokenSink,
        shared_prompt: SharedPrompt | None = None,
        *,
        gate: SliceGate = nullcontext,
        max_slice_tokens: int | None = None,
        admitted: bool = False,
    ) -> GenerationResult:
        """Run `request`, whose own `tokens` must be empty, on `prompt` and pass the output to `sink`.

        The request's deadline applies to each slice, so a long answer that keeps advancing does not time out. A sliced
        output ends early if it outgrows every worker's KV cache. Cancelling this coroutine cancels the request at the
        router and its worker. `max_slice_tokens` can make this request's slices shorter than the configured ones.
        `admitted` marks a later choice of a client's request, which the router must not shed.

        Raises:
            ApiError: If the request is rejected, fails, misses its deadline or loses too many routers.
        """
        shared = shared_prompt or SharedPrompt()
        if shared.claimed:
            await shared.computed.wait()  # The first choice's deadline bounds this wait.
            request = _following(request, shared)
        shared.claimed = True
        slice_tokens = min(self._slice_tokens, max_slice_tokens or self._slice_tokens)
        progress = Progress(request, prompt, slice_tokens, admitted=admitted)
        call = _Call(progress, sink, shared)
        try:
            more = True
            while more:
                async with gate(progress.slice_remaining):
                    more = await self._run_slice(call) and progress.next_slice()
        finally:
            shared.computed.set()
        return GenerationResult(progress.usage, progress.attempts, progress.routers_used)

    async def _run_slice(self, call: _Call) -> bool:
        """Run the current slice within the deadline. Return False if the sink stopped the generation.

        The single slice of an unresumable answer gets a new deadline wherever another slice would have begun.
        """
        progress = call.progress
        timeout_s, now = progress.request.deadline_ms / 1_000, asyncio.get_running_loop().time
        deadlines = math.ceil(progress.slice_remaining / self._slice_tokens)
        last_deadline = now() + min(deadlines * timeout_s, _MAX_DEADLINE_S)

        def renew_deadline(new_tokens: int) -> None:
            if len(progress.delivered) % self._slice_tokens < new_tokens and not timeout.expired():
                timeout.reschedule(now() + timeout_s + _DEADLINE_SLACK_S)

        call.on_tokens = renew_deadline if deadlines > 1 else None
        try:
            async with asyncio.timeout(timeout_s + _DEADLINE_SLACK_S) as timeout:
                return await self._run_with_failover(call, last_deadline)
        except TimeoutError:
            if timeout.expired():
                raise errors.deadline_exceeded(timeout_s) from None
            raise

    async def _run_with_failover(self, call: _Call, deadline: float) -> bool:
        progress, shared = call.progress, call.shared
        tunnel: Tunnel | None = None
        lost_router = False
        refusals, refused_for_s = _Refusals(), 0.0
        while not progress.slice_finished:
            if (losses := progress.routers_used - 1) > _MAX_ROUTER_LOSSES:
                raise errors.unavailable(f"The request lost its router {losses} times; it may be tried again.")
            try:
                tunnel = await self._tunnels.pick(self._router_wait_s, tunnel, refusals.tunnels, prefer=shared.tunnel)
                shared.tunnel = tunnel
            except NoRouterError as error:
                raise errors.unavailable(f"No router is connected: {error}.") from None
            if lost_router:
                self.counters.resubmissions += 1
            has_alternative = not refusals.second_round and self._tunnels.has_other({tunnel})
            try:
                with call.submitting():
                    route = await self._submit(tunnel, progress, deadline, has_alternative=has_alternative)
                    return await self._receive_deliveries(route, call)
            except _SliceTooLongError:
                continue
            except (_RouterLostError, TunnelClosedError) as error:
                log.warning(
                    "request lost its router",
                    request_id=progress.request.request_id,
                    delivered=len(progress.delivered),
                    reason=str(error),
                )
                progress.router_lost()
                lost_router = True
            except _RouterRefusedError as error:
                log.debug("router refused a request", router=tunnel.peer, reason=str(error))
                progress.router_refused()
                refusals.tunnels.add(tunnel)
                if self._tunnels.has_other(refusals.tunnels):
                    continue
                refusals = _Refusals(second_round=has_alternative)
                if refusals.second_round:
                    continue
                # A stream that has begun waits for a usable router as long as it would for a connected one.
                if not progress.delivered or refused_for_s >= self._router_wait_s:
                    raise errors.unavailable(f"No router can serve the request: {error}.") from None
                delay_s = random.uniform(*_REFUSED_RETRY_RANGE_S)  # noqa: S311
                refused_for_s += delay_s
                await asyncio.sleep(delay_s)
            except _RouterFullError as error:
                if not progress.delivered:
                    raise errors.overloaded(str(error), 1.0) from None
                # All streams of a lost router reach the others at once. They retry, with jitter, until their deadline.
                await asyncio.sleep(random.uniform(*_FULL_RETRY_RANGE_S))  # noqa: S311
        return True

    async def _submit(self, tunnel: Tunnel, progress: Progress, deadline: float, *, has_alternative: bool) -> Route:
        remaining_ms = int(1_000 * (deadline - asyncio.get_running_loop().time()))
        message = progress.submission(remaining_ms)
        message.submit.has_alternative = has_alternative
        trace = message.submit.request.trace
        trace.traceparent, trace.tracestate = telemetry.inject()
        try:
            return await self._open_route(tunnel, message.SerializeToString())
        except PayloadTooLargeError as error:
            raise errors.bad_request(f"The prompt is too large: {error}.", code="context_length_exceeded") from None
        except (ChannelFullError, TooManyRoutesError) as error:
            raise _RouterFullError(f"The router's tunnel is full: {error}.") from None

    async def _open_route(self, tunnel: Tunnel, payload: bytes) -> Route:
        """Open a route, waiting briefly for room in the send queue, which one tenant's burst of prompts can fill."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._router_wait_s
        while loop.time() < deadline:
            with suppress(ChannelFullError):
                return await tunnel.open(payload)
            await asyncio.sleep(random.uniform(*_FULL_RETRY_RANGE_S))  # noqa: S311
        return await tunnel.open(payload)

    async def _receive_deliveries(self, route: Route, call: _Call) -> bool:
        """Read the route until the slice ends (True) or the sink stops it (False), then close the route."""
        progress, ended_at_router = call.progress, False
        delivered_before = len(progress.delivered)
        try:
            while True:
                payload = await route.receive(intercept=call.take_run)
                await call.sink.drain()
                if call.take_run(payload):
                    continue
                delivery = AttachMessage.FromString(payload).delivery
                match delivery.WhichOneof("event"):  # Unknown message types from a newer router are ignored.
                    case "tokens":
                        await call.take_delivery(delivery.tokens)
                    case "completed":
                        ended_at_router = True
                        progress.update_usage(delivery.completed.usage)
                        return True
                    case "error":
                        ended_at_router = True
                        if delivery.error.served.attempts:
                            progress.update_lost_workers(delivery.error.served.lost_workers)
                        if delivery.error.refused:
                            raise _RouterRefusedError(delivery.error.message)
                        too_long = _STATUS_CODES.get(delivery.error.code) is grpc.StatusCode.OUT_OF_RANGE
                        if too_long and progress.shorten_slices():
                            raise _SliceTooLongError
                        raise _to_api_error(delivery.error, progress.request)
                    case "cancelled":
                        ended_at_router = True
                        raise errors.cancelled_by_operator()
        except _StoppedError as stop:
            stop.__traceback__ = None  # Its cycle with the route's future would keep the prompt alive.
            return False
        except RouteClosedError as error:
            ended_at_router = True
            raise self._classify_close(error, received_tokens=len(progress.delivered) > delivered_before) from None
        except (DecodeError, DeliveryGapError) as error:
            raise _RouterLostError(str(error)) from None
        finally:
            if not ended_at_router:
                self._send_cancel(route, progress.request.request_id)
            route.close(CloseReason.DONE if ended_at_router else CloseReason.CANCELLED)

    def _classify_close(self, error: RouteClosedError, *, received_tokens: bool) -> Exception:
        if error.closed.reason is not CloseReason.RESOURCE_EXHAUSTED:
            return _RouterLostError(str(error))
        if not received_tokens and error.closed.by_peer:
            return _RouterFullError("The router has no room for another request.")
        # The route's buffer overflowed because the HTTP client did not keep up.
        self.counters.slow_clients += 1
        return errors.slow_client()

    def _send_cancel(self, route: Route, request_id: str) -> None:
        message = AttachMessage(cancel=CancelRequest(request_id=request_id))
        with suppress(RouteClosedError, ChannelFullError):  # Closing the route also cancels the request.
            route.try_send(message.SerializeToString())


def _following(request: GenerationRequest, shared: SharedPrompt) -> GenerationRequest:
    """Return a copy of a later choice's request that reuses the work of the first choice."""
    follower = GenerationRequest()
    follower.CopyFrom(request)
    follower.preferred_worker = shared.worker
    if shared.logprobs:
        follower.sampling.prompt_logprobs = 0
    return follower


def _to_api_error(error: ErrorDelivery, request: GenerationRequest) -> errors.ApiError:
    """Map a router's gRPC status code to an HTTP error."""
    retry_after_s = error.retry_after_ms / 1_000 or 1.0
    match _STATUS_CODES.get(error.code):
        case grpc.StatusCode.INVALID_ARGUMENT:
            return errors.bad_request(error.message)
        case grpc.StatusCode.FAILED_PRECONDITION:
            # The prompt may be innocent, and clients never retry a 400. A retry that comes too early costs no worker.
            return errors.unavailable(error.message, retry_after_s, code="prompt_quarantined")
        case grpc.StatusCode.OUT_OF_RANGE:
            return errors.bad_request(error.message, code="context_length_exceeded")
        case grpc.StatusCode.NOT_FOUND:
            return errors.model_not_found(request.model, "is not served now")
        case grpc.StatusCode.RESOURCE_EXHAUSTED:
            return errors.overloaded(error.message, retry_after_s)
        case grpc.StatusCode.UNAVAILABLE:
            return errors.unavailable(error.message, retry_after_s)
        case grpc.StatusCode.DEADLINE_EXCEEDED:
            return errors.ApiError(504, error.message, "timeout_error", code="deadline_exceeded")
        case _:
            return errors.internal_error(request.request_id, error.message)
