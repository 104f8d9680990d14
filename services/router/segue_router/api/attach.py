"""Serve the `Router.Attach` RPC, through which ingresses submit requests and receive tokens.

Each Attach call is a tunnel, with one route per request. A route starts with a submission. If it closes before the
request finishes, that request is cancelled. The router answers on the route with deliveries and token runs, and closes
it after the final delivery.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, cast

from segue.protocol.common import StatusCode
from segue.protocol.errors import UnknownFieldError, WireError
from segue.protocol.router_messages import CancelRequest, Delivery, ErrorDelivery, Submission, TokensDelivery
from segue.protocol.wire.codec import AttachCodec
from segue.protocol.wire.merging import merge_runs
from segue.service.logs import get_logger
from segue.service.version import client_build
from segue.tunnel import (
    Carrier,
    Closed,
    CloseReason,
    Handlers,
    Registry,
    Route,
    Side,
    Tunnel,
)
from segue.tunnel.grpc_carrier import serve_tunnel
from segue_router.api.requests import ActiveRequests

log = get_logger(__name__)


class _RouteSink:
    """A `DeliverySink` that writes to the request's route."""

    def __init__(self, route: Route, codec: AttachCodec) -> None:
        self._route = route
        self._codec = codec

    def deliver(self, delivery: Delivery) -> None:
        self.forward(self._codec.encode(delivery))
        if not isinstance(delivery, TokensDelivery):
            self._route.close(CloseReason.DONE)

    def forward(self, payload: bytes, /) -> None:
        """Queue a payload. If the queue overflows, the tunnel closes the route, which cancels the request."""
        self._route.post(payload)


class AttachServer:
    """Accept tunnels from ingresses and submit their requests.

    Attributes:
        codec: Encodes the messages of all routes, and counts the invalid ones for the metrics.
        builds: The build of the ingress at the other end of each tunnel, by the tunnel's id.
    """

    def __init__(self, registry: Registry, requests: ActiveRequests) -> None:
        self.codec = AttachCodec()
        self.builds: dict[int, str] = {}
        self._registry = registry
        self._requests = requests
        self._tunnels: dict[int, Tunnel] = {}
        self._draining = False

    async def serve(self, carrier: Carrier, context: Any) -> None:
        """Run one Attach call until its tunnel closes."""
        handlers = Handlers(merge=merge_runs, accept=self._on_route_opened, on_tunnel_lost=self._on_tunnel_lost)
        tunnel = Tunnel(carrier, self._registry, Side.ACCEPTING, handlers)
        self._tunnels[tunnel.tunnel_id] = tunnel
        self.builds[tunnel.tunnel_id] = client_build(context)
        log.info("ingress connected", peer=tunnel.peer)
        if self._draining:
            tunnel.close(CloseReason.SHUTDOWN, "the router is shutting down")
        try:
            await serve_tunnel(tunnel, context)
        finally:
            self._tunnels.pop(tunnel.tunnel_id, None)
            del self.builds[tunnel.tunnel_id]

    def drain(self) -> None:
        """Refuse new requests, which ingresses then send to another router, and close each tunnel once it is idle."""
        self._draining = True
        for tunnel in tuple(self._tunnels.values()):
            self._close_if_idle(tunnel)

    def close(self) -> None:
        """Close all tunnels and cancel their requests, which the ingresses resume on another router."""
        for tunnel in tuple(self._tunnels.values()):
            tunnel.close(CloseReason.SHUTDOWN, "the router is shutting down")
        # A closing tunnel sends nothing more, but ends its routes only when the ingress has answered. Cancel the
        # requests now, or they would be retried in vain as the workers' tunnels close.
        self._requests.cancel_attached()

    def _close_if_idle(self, tunnel: Tunnel) -> None:
        if self._draining and not tunnel.routes:
            tunnel.close(CloseReason.SHUTDOWN, "the router is shutting down")

    def _on_tunnel_lost(self, tunnel: Tunnel, closed: Closed) -> None:
        log.info("ingress disconnected", peer=tunnel.peer, reason=closed.reason.label, detail=closed.detail)

    def _on_route_opened(self, route: Route, payload: bytes) -> None:
        """Submit the request in a new route's first message, unless it must be refused."""
        try:
            message = self.codec.decode(payload)
        except UnknownFieldError as error:  # The ingress is newer than this router.
            self._refuse(route, cast(Submission, error.request), f"{error.detail}; upgrade the router")
            return
        except WireError as error:
            route.close(CloseReason.PROTOCOL, str(error))
            return
        if not isinstance(message, Submission):
            self.codec.counts["out-of-place"] += 1
            route.close(CloseReason.PROTOCOL, "the first message on a route must be a submission")
            return
        if self._draining:
            self._refuse(route, message, "the router is shutting down")
            return

        submission_id = self._requests.submit(message, _RouteSink(route, self.codec), route.tunnel_id)
        route.on_payload = partial(self._on_payload, submission_id)
        route.on_closed = partial(self._on_route_closed, submission_id)

    def _refuse(self, route: Route, submission: Submission, reason: str) -> None:
        """Hand a request back, so that the ingress tries another router."""
        request_id = submission.request.request_id
        refusal = ErrorDelivery(request_id, StatusCode.UNAVAILABLE, f"request {request_id}: {reason}", refused=True)
        _RouteSink(route, self.codec).deliver(refusal)

    def _on_payload(self, submission_id: int, route: Route, payload: bytes) -> None:
        """Handle a message that follows a submission, which should be a cancellation."""
        try:
            message = self.codec.decode(payload)
        except WireError as error:
            route.close(CloseReason.PROTOCOL, str(error))
            return
        if isinstance(message, CancelRequest):
            # The same frame usually closes the route. Cancelling now would answer an ingress that has stopped reading.
            asyncio.get_running_loop().call_soon(self._requests.cancel, submission_id)
        else:
            self.codec.counts["out-of-place"] += 1

    def _on_route_closed(self, submission_id: int, route: Route, _closed: Closed) -> None:
        self._requests.cancel(submission_id)  # This does nothing if the request has finished.
        tunnel = self._tunnels.get(route.tunnel_id)
        if tunnel:
            self._close_if_idle(tunnel)
