"""Run a generation request on a router, and fail over to another router without breaking the token stream.

Each request is one route (a logical stream) on a multiplexed tunnel to a router. If the route or tunnel breaks, the
request is resubmitted together with the tokens received so far.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import grpc
from google.protobuf.message import DecodeError

from libs.contracts.segue.v1.common_pb2 import GenerationRequest, Usage
from libs.contracts.segue.v1.router_pb2 import AttachMessage, AttemptReport, CancelRequest, ErrorDelivery
from libs.counters import counter, gauge
from libs.service.logs import get_logger
from libs.tunnel import (
    ChannelFullError,
    CloseReason,
    PayloadTooLargeError,
    Route,
    RouteClosedError,
    TooManyRoutesError,
    Tunnel,
    TunnelClosedError,
)
from services.ingress import errors
from services.ingress.upstream.progress import DeliveryGapError, Progress
from services.ingress.upstream.router_tunnels import NoRouterError, RouterTunnels

TokenCallback = Callable[[Sequence[int]], Awaitable[bool]]
"""Receives new tokens in order. Returning False stops the generation."""

# The router enforces the deadline too. The slack lets its more specific error arrive first.
_DEADLINE_SLACK_S = 0.5
_FULL_RETRY_RANGE_S = (0.05, 0.45)
_STATUS_CODES = {code.value[0]: code for code in grpc.StatusCode}

log = get_logger(__name__)


@dataclass(frozen=True)
class GenerationResult:
    """How a successful generation was served."""

    usage: Usage | None
    attempts: Sequence[AttemptReport]
    """The runs on workers that delivered tokens, in order, across all routers."""
    routers_used: int
    """One plus the number of failovers."""


@dataclass
class RouterClientCounters:
    """Exported as `segue_ingress_upstream_*`."""

    submissions: int = counter("Requests submitted to a router, including resubmissions")
    resubmissions: int = counter("Requests resubmitted after the loss of a router")
    cancels: int = counter("Cancellations sent to a router")
    duplicate_tokens: int = counter("Tokens dropped because they had already been delivered")
    slow_clients: int = counter("Streams dropped because the client read too slowly")
    active: int = gauge("Generations in progress")


class _RouterLostError(Exception):
    """The route ended before the request did, or the router violated the protocol."""


class _RouterFullError(Exception):
    """The router or its tunnel has no capacity for another request."""


class RouterClient:
    """Submit generation requests to the connected routers.

    Args:
        tunnels: The connections to the routers.
        router_wait_s: Maximum wait for a connection when no router is connected.
        max_router_losses: Maximum number of failovers per request.
    """

    def __init__(self, tunnels: RouterTunnels, *, router_wait_s: float, max_router_losses: int) -> None:
        self.counters = RouterClientCounters()
        self._tunnels = tunnels
        self._router_wait_s = router_wait_s
        self._max_router_losses = max_router_losses

    async def generate(self, request: GenerationRequest, on_tokens: TokenCallback) -> GenerationResult:
        """Run `request` and pass each token to `on_tokens` exactly once.

        Cancelling this coroutine cancels the request at the router and its worker.

        Raises:
            ApiError: If the request is rejected, fails, misses its deadline or loses too many routers.
        """
        deadline = asyncio.get_running_loop().time() + request.deadline_ms / 1_000
        progress = Progress(request)
        self.counters.active += 1
        try:
            async with asyncio.timeout_at(deadline + _DEADLINE_SLACK_S) as timeout:
                routers_used = await self._run_with_failover(progress, on_tokens, deadline)
        except TimeoutError:
            if timeout.expired():
                raise errors.deadline_exceeded(request.deadline_ms / 1_000) from None
            raise
        finally:
            self.counters.active -= 1
            self.counters.duplicate_tokens += progress.duplicate_tokens
        return GenerationResult(progress.usage, progress.attempts, routers_used)

    async def _run_with_failover(self, progress: Progress, on_tokens: TokenCallback, deadline: float) -> int:
        """Submit the request until it finishes, and return the number of routers used."""
        tunnel: Tunnel | None = None
        losses = 0
        while progress.finish_reason is None:
            if losses > self._max_router_losses:
                raise errors.unavailable(f"The request lost its router {losses} times; it may be tried again.")
            try:
                tunnel = await self._tunnels.pick(self._router_wait_s, avoid=tunnel)
            except NoRouterError as error:
                raise errors.unavailable(f"No router is connected: {error}.") from None
            self.counters.submissions += 1
            if losses:
                self.counters.resubmissions += 1
            try:
                route = await self._submit(tunnel, progress, deadline)
                await self._receive_deliveries(route, progress, on_tokens)
                return losses + 1
            except (_RouterLostError, TunnelClosedError) as error:
                log.warning(
                    "request lost its router",
                    request_id=progress.request.request_id,
                    delivered=len(progress.delivered),
                    reason=str(error),
                )
                progress.router_lost()
                losses += 1
            except _RouterFullError as error:
                if not progress.delivered:
                    raise errors.overloaded(str(error), 1.0) from None
                # All streams of a lost router reach the others at once. They retry, with jitter, until their deadline.
                await asyncio.sleep(random.uniform(*_FULL_RETRY_RANGE_S))  # noqa: S311
        return losses  # The last router was lost after it delivered the final token.

    async def _submit(self, tunnel: Tunnel, progress: Progress, deadline: float) -> Route:
        remaining_ms = int(1_000 * (deadline - asyncio.get_running_loop().time()))
        message = AttachMessage(submit=progress.submission(remaining_ms))
        try:
            return await tunnel.open(message.SerializeToString())
        except PayloadTooLargeError as error:
            raise errors.bad_request(f"The prompt is too large: {error}.", code="context_length_exceeded") from None
        except (ChannelFullError, TooManyRoutesError) as error:
            raise _RouterFullError(f"The router's tunnel is full: {error}.") from None

    async def _receive_deliveries(self, route: Route, progress: Progress, on_tokens: TokenCallback) -> None:
        """Read the route until the request ends or `on_tokens` stops it, then close the route."""
        ended_at_router = False
        delivered_before = len(progress.delivered)
        try:
            while True:
                delivery = AttachMessage.FromString(await route.receive()).delivery
                match delivery.WhichOneof("event"):  # Unknown message types from a newer router are ignored.
                    case "tokens":
                        new_tokens = progress.add_delivery(delivery.tokens)
                        if new_tokens and not await on_tokens(new_tokens):
                            return
                    case "completed":
                        ended_at_router = True
                        progress.update_usage(delivery.completed.usage)
                        return
                    case "error":
                        ended_at_router = True
                        raise _to_api_error(delivery.error, progress.request)
                    case "cancelled":
                        ended_at_router = True
                        raise errors.cancelled_by_operator()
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
        self.counters.cancels += 1
        message = AttachMessage(cancel=CancelRequest(request_id=request_id))
        with suppress(RouteClosedError, ChannelFullError):  # Closing the route also cancels the request.
            route.try_send(message.SerializeToString())


def _to_api_error(error: ErrorDelivery, request: GenerationRequest) -> errors.ApiError:
    """Map a router's gRPC status code to an HTTP error."""
    retry_after_s = error.retry_after_ms / 1_000 or 1.0
    match _STATUS_CODES.get(error.code):
        case grpc.StatusCode.INVALID_ARGUMENT | grpc.StatusCode.FAILED_PRECONDITION:
            return errors.bad_request(error.message)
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
