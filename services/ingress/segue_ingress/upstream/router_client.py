"""Run a generation request on a router, and fail over to another router without breaking the token stream.

Each request is one route on a tunnel to a router. If the route or tunnel breaks, the
request is resubmitted together with the tokens received so far. A later slice (see `progress`) continues the same way.
A router that cannot serve a request refuses it, and the next one is tried (see `_run_with_failover`).
Every submission has a `generate` span, which links to the span of the submission before it.

The request's task handles the first tokens of each attempt and the end. The token runs in between go from the tunnel's
reader straight to the `TokenSink`, unless the sink is blocked. They then wait in the route's bounded buffer.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, field
from typing import Protocol

import grpc
from google.protobuf.message import DecodeError
from opentelemetry.trace import Span

from segue.contracts.v1.common_pb2 import GenerationRequest, PromptLogprobs, TokenLogprobs
from segue.contracts.v1.router_pb2 import AttachMessage, Delivery, ErrorDelivery, TokensDelivery
from segue.counters import counter
from segue.protocol.messages import CRASH_RESET_TOKENS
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
from segue_ingress.upstream.progress import DeliveryGapError, Progress
from segue_ingress.upstream.router_tunnels import NoRouterError, RouterTunnels

# The router enforces the deadline too. The slack lets its more specific error arrive first.
_DEADLINE_SLACK_S = 0.5
_MAX_ROUTER_LOSSES = 5  # Stops a request that crashes routers. Output resets the count, so rollouts do not add up.
_MAX_CLOSINGS = 8  # Each costs a submission, so a model that keeps reopening its reasoning is stopped.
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
        """Wait until the sink is not blocked. Returning while it is blocked would lose the next token run."""

    def slice(self, max_tokens: int) -> AbstractAsyncContextManager[None]:
        """Enclose a slice. Entering may wait, and the slice's deadline starts afterwards."""

    def allowed_tokens(self) -> int:
        """Return how many more tokens `add` may receive now. 0 ends the slice, but never at its start."""

    async def start(self, prompt_logprobs: PromptLogprobs) -> None:
        """Prepare for the first tokens. The prompt's log probabilities are empty unless they were requested."""

    def add(self, tokens: Sequence[int], logprobs: Sequence[TokenLogprobs]) -> bool:
        """Take new tokens without waiting. Returning False stops the generation."""

    async def recover_images(self, prompt: TokenIds, digests: set[str]) -> TokenIds:
        """Return the prompt to submit after a worker has found these images lost, or raise `ApiError`."""


class Thinking(Protocol):
    """A thinking budget, as it stands after the tokens that the sink has received."""

    @property
    def tokens_left(self) -> int:
        """The tokens after which `closing` is expected, or 0 if that is unknown."""

    @property
    def closing(self) -> Sequence[int]:
        """The tokens that must come next in place of the model's, if any."""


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
    logprobs: PromptLogprobs | None = None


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


class _ImagesLostError(Exception):
    """A worker needs images that the bucket has lost. The arguments are their digests."""


class _StoppedError(Exception):
    """The rest of the submission's tokens are not wanted."""


@dataclass
class _Call:
    """One request on its way through slices and routers."""

    progress: Progress
    sink: TokenSink
    shared: SharedPrompt
    thinking: Thinking | None
    closings: int = 0
    router_losses: int = 0
    lost_images: set[str] = field(default_factory=set)
    timeout: asyncio.Timeout = field(init=False)
    renewed_at: float = 0.0
    previous_span: tuple[Span, ...] = ()

    async def take_delivery(self, delivery: TokensDelivery) -> None:
        """Pass on the first tokens of an attempt. The request's very first ones also start the sink."""
        progress = self.progress
        shared = self.shared
        tokens, logprobs = progress.add(delivery)
        if 0 < len(tokens) == len(progress.delivered):
            if not shared.computed.is_set():
                shared.worker = progress.attempts[-1].worker if progress.attempts else ""
                shared.logprobs = delivery.prompt_logprobs
                shared.computed.set()
            await self.sink.start(shared.logprobs or delivery.prompt_logprobs)
        self._pass_on(tokens, logprobs)

    def take_run(self, payload: bytes) -> bool:
        """Pass the payload's tokens on if it is a token run and the sink is not blocked. Return whether it did."""
        run = AttachMessage.FromString(payload).run
        if not run.tokens or self.sink.blocked:
            return False
        self._pass_on(*self.progress.add(run))
        return True

    def apply_budget(self) -> None:
        """Before a slice, close reasoning that is over its budget, and end the slice where that is next expected."""
        progress = self.progress
        if self.thinking is None or progress.finished:
            return
        # Even with a budget of 0, the first delivery must have started the sink and chosen the model variant.
        if (progress.delivered or progress.submitted) and (closing := self.thinking.closing):
            self.closings += 1
            tokens = progress.insert(closing)
            width = progress.request.sampling.logprobs
            certain = [TokenLogprobs(top_ids=[token][: width - 1], top_logprobs=[0][: width - 1]) for token in tokens]
            progress.stopped = not self.sink.add(tokens, certain if width else ()) or self.closings >= _MAX_CLOSINGS
        progress.limit_slice(self.thinking.tokens_left)

    def renew_deadline(self) -> None:
        """Give the next token the request's whole deadline. The slack spares most tokens the cost of a new timer."""
        now = asyncio.get_running_loop().time()
        if now - self.renewed_at >= _DEADLINE_SLACK_S / 2 and not self.timeout.expired():
            self.timeout.reschedule(now + self.progress.request.deadline_ms / 1_000 + _DEADLINE_SLACK_S)
            self.renewed_at = now

    def _pass_on(self, tokens: Sequence[int], logprobs: Sequence[TokenLogprobs]) -> None:
        """Give the sink new tokens, and end the slice where the allowance or a thinking budget runs out."""
        while tokens:
            count = self.sink.allowed_tokens()
            if self.thinking is not None:
                # A closing can be due before the slice's end, for example because the model has begun another thought.
                count = 0 if self.thinking.closing else min(count, 1)
            if not count:
                self.progress.take_back(len(tokens))
                raise _StoppedError
            self.renew_deadline()
            self._add(tokens[:count], logprobs[:count])
            tokens = tokens[count:]
            logprobs = logprobs[count:]

    def _add(self, tokens: Sequence[int], logprobs: Sequence[TokenLogprobs]) -> None:
        if not self.sink.add(tokens, logprobs):
            self.progress.stopped = True
            raise _StoppedError


@dataclass
class RouterClient:
    """Submit generation requests to the connected routers.

    Attributes:
        tunnels: The connections to the routers.
        router_wait_s: Maximum wait for a connection when no router is connected.
    """

    tunnels: RouterTunnels
    router_wait_s: float
    counters: RouterClientCounters = field(default_factory=RouterClientCounters)

    async def generate(
        self, progress: Progress, sink: TokenSink, shared: SharedPrompt, thinking: Thinking | None = None
    ) -> None:
        """Generate the tokens that `progress` still lacks, and pass them to `sink`.

        The request's deadline applies to each token, so a long answer that keeps advancing does not time out. An
        output ends early if it outgrows every worker's KV cache. Cancelling this coroutine cancels the request at the
        router and its worker.

        Raises:
            ApiError: If the request is rejected, fails, misses its deadline or loses too many routers.
        """
        if shared.claimed:
            await shared.computed.wait()  # The first choice's deadline bounds this wait.
            progress.request.preferred_worker = shared.worker
            if shared.logprobs is not None:
                progress.request.sampling.prompt_logprobs = 0
        shared.claimed = True
        call = _Call(progress, sink, shared, thinking)
        try:
            call.apply_budget()
            while not progress.finished:
                async with sink.slice(progress.slice_remaining):
                    await self._run_slice(call)
                progress.next_slice()
                call.apply_budget()
        finally:
            shared.computed.set()

    async def _run_slice(self, call: _Call) -> None:
        timeout_s = call.progress.request.deadline_ms / 1_000
        try:
            async with asyncio.timeout(timeout_s + _DEADLINE_SLACK_S) as call.timeout:
                await self._run_with_failover(call)
        except TimeoutError:
            if call.timeout.expired():
                raise errors.deadline_exceeded(timeout_s) from None
            raise

    async def _run_with_failover(self, call: _Call) -> None:
        """Submit the slice until a router has finished it.

        The routers are asked in up to two rounds. In the first, a router also refuses if it reaches no worker of the
        model. If none reaches one, the second round finds a router that holds the request until a worker is ready.
        """
        progress = call.progress
        shared = call.shared
        tunnel: Tunnel | None = None
        refused: set[Tunnel] = set()
        lost_router = False
        second_round = False
        refused_for_s = 0.0
        while not progress.slice_finished:
            losses = call.router_losses
            if losses > _MAX_ROUTER_LOSSES:
                raise errors.unavailable(f"The request lost its router {losses} times; it may be tried again.")
            try:
                tunnel = await self.tunnels.pick(self.router_wait_s, tunnel, refused, prefer=shared.tunnel)
                shared.tunnel = tunnel
            except NoRouterError as error:
                raise errors.unavailable(f"No router is connected: {error}.") from None
            if lost_router:
                self.counters.resubmissions += 1
            has_alternative = not second_round and self.tunnels.has_other({tunnel})
            delivered_before = len(progress.delivered)
            try:
                await self._submit(tunnel, call, has_alternative=has_alternative)
            except (_RouterLostError, TunnelClosedError) as error:
                log.warning(
                    "request lost its router",
                    request_id=progress.request.request_id,
                    delivered=len(progress.delivered),
                    reason=str(error),
                )
                progress.router_lost()
                has_advanced = len(progress.delivered) - delivered_before >= CRASH_RESET_TOKENS
                call.router_losses = 1 if has_advanced else call.router_losses + 1
                lost_router = True
            except _RouterRefusedError as error:
                log.debug("router refused a request", router=tunnel.peer, reason=str(error))
                progress.router_refused()
                refused.add(tunnel)
                if self.tunnels.has_other(refused):
                    continue
                refused = set()
                second_round = has_alternative
                if second_round:
                    continue
                # An interrupted request waits for a usable router as long as it would for a connected one.
                if not (progress.delivered or lost_router) or refused_for_s >= self.router_wait_s:
                    raise errors.unavailable(f"No router can serve the request: {error}.") from None
                delay_s = random.uniform(*_REFUSED_RETRY_RANGE_S)  # noqa: S311
                refused_for_s += delay_s
                await asyncio.sleep(delay_s)
            except _ImagesLostError as error:
                digests = set(error.args)
                if digests <= call.lost_images:
                    raise errors.unavailable("Workers cannot read the images that were just stored; retry.") from None
                call.lost_images |= digests
                progress.retry(await call.sink.recover_images(progress.prompt, digests))
            except _RouterFullError as error:
                if not progress.delivered:
                    progress.shed = True
                    raise errors.overloaded(str(error), 1.0) from None
                # All streams of a lost router reach the others at once. They retry, with jitter, until their deadline.
                await asyncio.sleep(random.uniform(*_FULL_RETRY_RANGE_S))  # noqa: S311

    async def _submit(self, tunnel: Tunnel, call: _Call, *, has_alternative: bool) -> None:
        """Submit the rest of the slice to one router, and receive its tokens."""
        progress = call.progress
        attributes: telemetry.Attributes = {
            "segue.request_id": progress.request.request_id,
            "segue.resumed_at": len(progress.delivered),
        }
        with telemetry.span("generate", attributes, links=call.previous_span) as span:
            call.previous_span = (span,)
            route = await self._open_route(tunnel, progress, has_alternative=has_alternative)
            progress.submitted = True
            await self._receive_deliveries(route, call)

    async def _open_route(self, tunnel: Tunnel, progress: Progress, *, has_alternative: bool) -> Route:
        """Send the submission, waiting briefly for room in the send queue, which a burst of prompts can fill."""
        now = asyncio.get_running_loop().time
        message = progress.submission()
        message.submit.has_alternative = has_alternative
        trace = message.submit.request.trace
        trace.traceparent, trace.tracestate = telemetry.inject()
        payload = message.SerializeToString()
        give_up_at = now() + self.router_wait_s
        while True:
            try:
                return await tunnel.open(payload)
            except PayloadTooLargeError as error:
                raise errors.bad_request(f"The prompt is too large: {error}.", code="context_length_exceeded") from None
            except (ChannelFullError, TooManyRoutesError) as error:
                if isinstance(error, TooManyRoutesError) or now() >= give_up_at:
                    raise _RouterFullError(f"The router's tunnel is full: {error}.") from None
            await asyncio.sleep(random.uniform(*_FULL_RETRY_RANGE_S))  # noqa: S311

    async def _receive_deliveries(self, route: Route, call: _Call) -> None:
        """Read the route until the router or the sink ends the submission, then close the route."""
        progress = call.progress
        delivered_before = len(call.progress.delivered)
        try:
            while True:
                payload = await route.receive(intercept=call.take_run)
                await call.sink.drain()
                if call.take_run(payload):
                    continue
                delivery = AttachMessage.FromString(payload).delivery
                if delivery.HasField("tokens"):
                    await call.take_delivery(delivery.tokens)
                elif delivery.WhichOneof("event"):  # Unknown message types from a newer router are ignored.
                    route.close(CloseReason.DONE)
                    return _end_submission(progress, delivery)
        except _StoppedError as stop:
            stop.__traceback__ = None  # Its cycle with the route's future would keep the prompt alive.
        except RouteClosedError as error:
            raise self._classify_close(error, received_tokens=len(progress.delivered) > delivered_before) from None
        except (DecodeError, DeliveryGapError) as error:
            raise _RouterLostError(str(error)) from None
        finally:
            with suppress(RouteClosedError, ChannelFullError):  # Closing an open route also cancels the request.
                route.try_send(AttachMessage(cancel={"request_id": progress.request.request_id}).SerializeToString())
            route.close(CloseReason.CANCELLED)

    def _classify_close(self, error: RouteClosedError, *, received_tokens: bool) -> Exception:
        if error.closed.reason is not CloseReason.RESOURCE_EXHAUSTED:
            return _RouterLostError(str(error))
        if not received_tokens and error.closed.by_peer:
            return _RouterFullError("The router has no room for another request.")
        # The route's buffer overflowed because the HTTP client did not keep up.
        self.counters.slow_clients += 1
        return errors.slow_client()


def _end_submission(progress: Progress, delivery: Delivery) -> None:
    """Record a submission's last delivery, and raise if it is a failure."""
    error = delivery.error
    if delivery.HasField("completed"):
        progress.update_usage(delivery.completed.usage)
        progress.stopped = not progress.slice_finished
    elif delivery.HasField("cancelled"):
        raise errors.cancelled_by_operator()
    elif error.refused:
        raise _RouterRefusedError(error.message)
    elif error.lost_images:
        raise _ImagesLostError(*error.lost_images)
    else:
        progress.shed = _is_shed(error)
        raise _to_api_error(error, progress.request)


def _is_shed(error: ErrorDelivery) -> bool:
    """Return whether a request failed for lack of workers, rather than on a worker."""
    code = _STATUS_CODES.get(error.code)
    no_worker = code is grpc.StatusCode.UNAVAILABLE and not (error.served.attempts or error.usage.generated_tokens)
    return no_worker or code is grpc.StatusCode.RESOURCE_EXHAUSTED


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
