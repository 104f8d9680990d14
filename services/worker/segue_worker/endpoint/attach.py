"""Serves `Worker.Attach`: the long-lived tunnels on which routers send requests.

A tunnel multiplexes one route per assignment. The first message on a route is the offer, and a cancel may follow.
Closing a route cancels its assignment, and losing a tunnel cancels all of its assignments. Control messages,
which belong to no route, configure the heartbeats and report a crash of the engine.

The worker also cancels the assignments of a silent router (`segue.tunnel.silent_routers`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial
from types import TracebackType
from typing import Any, Self, cast

from segue.protocol.common import AssignmentId
from segue.protocol.errors import UnknownFieldError, WireError
from segue.protocol.wire.codec import TunnelCodec
from segue.protocol.wire.merging import merge_runs
from segue.protocol.worker_messages import (
    Cancel,
    CrashReport,
    ElectTunnel,
    LateStep,
    MeasureRequest,
    Offer,
    SnapshotRequest,
)
from segue.service.logs import get_logger
from segue.supervision import wait_until_set
from segue.tunnel import (
    Carrier,
    Closed,
    CloseReason,
    Handlers,
    Registry,
    Route,
    Side,
    Tunnel,
    TunnelConfig,
)
from segue.tunnel.grpc_carrier import serve_tunnel
from segue.tunnel.silent_routers import SilentRouters
from segue_worker.endpoint.errors import InvalidRequestError
from segue_worker.endpoint.heartbeats import HeartbeatSender
from segue_worker.endpoint.interpreter import Interpreter
from segue_worker.endpoint.sinks import TunnelSink
from segue_worker.endpoint.validation import validate_request

log = get_logger(__name__)

ROUTER_KEY = "segue-router"
"""The gRPC metadata key that identifies the calling router process."""

_SILENCE_CHECK_S = 0.25
_PING_AFTER_S = 0.6  # A tunnel with a steady flow of tokens gets acknowledgements more often, and needs no pings.


class AttachServer:
    """Owns all tunnels from routers. Use it as an async context manager, which closes them on exit.

    Attributes:
        registry: The open tunnels and routes.
        ignored_messages: Messages that had an unknown type or arrived in the wrong place.
    """

    def __init__(
        self, interpreter: Interpreter, heartbeats: HeartbeatSender, config: TunnelConfig | None = None
    ) -> None:
        self.codec = TunnelCodec()
        self.registry = Registry()
        self.ignored_messages = 0
        self._interpreter = interpreter
        self._heartbeats = heartbeats
        self._config = config or TunnelConfig()
        self._tunnels: dict[Tunnel, str] = {}  # Each with the id of its router.
        self._close_reason: CloseReason | None = None  # Set by the first call of `close`.
        self._needs_watching = asyncio.Event()  # Set while there are assignments, and several routers.
        self._has_no_tunnel = asyncio.Event()
        self._has_no_tunnel.set()

    async def __aenter__(self) -> Self:
        await self.registry.__aenter__()
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()
        await self.registry.__aexit__(exc_type, error, traceback)

    def close(self, *, crashed: bool = False) -> None:
        """Close all tunnels and refuse new ones. It is safe to call this again.

        Args:
            crashed: Make routers count this as a crash, which a request may have caused, and not as a drain.
        """
        if self._close_reason is None:
            self._close_reason = CloseReason.PEER_LOST if crashed else CloseReason.SHUTDOWN
        for tunnel in tuple(self._tunnels):
            tunnel.close(self._close_reason, "the worker is shutting down")

    def report_crash(self, report: CrashReport) -> None:
        """Send the report on every tunnel, and close them all.

        Every tunnel carries it, so that no router sees an assignment end before it has read the report.
        """
        for tunnel in tuple(self._tunnels):
            tunnel.close_with_control(self.codec.encode(report), "the worker's engine has failed")
        self.close(crashed=True)

    async def wait_closed(self, timeout_s: float) -> None:
        """Wait until every tunnel has ended, for at most `timeout_s`."""
        await wait_until_set(self._has_no_tunnel, timeout_s)

    async def serve(self, carrier: Carrier, context: Any) -> None:
        """Handle one Attach call until its tunnel closes."""
        handlers = Handlers(
            merge=merge_runs, accept=self._on_route, on_control=self._on_control, on_tunnel_lost=self._on_tunnel_lost
        )
        tunnel = Tunnel(carrier, self.registry, Side.ACCEPTING, handlers, self._config)
        metadata: Mapping[str, str | bytes] = dict(context.invocation_metadata() or ())
        router = str(metadata.get(ROUTER_KEY, ""))
        self._tunnels[tunnel] = router
        self._has_no_tunnel.clear()
        self._heartbeats.add_tunnel(tunnel, router)
        self._update_needs_watching()
        if self._close_reason is not None:  # The worker is shutting down, so the new tunnel closes at once.
            self.close()

        try:
            await serve_tunnel(tunnel, context)
        finally:
            del self._tunnels[tunnel]
            self._heartbeats.remove_tunnel(tunnel)
            if not self._tunnels:
                self._has_no_tunnel.set()

    async def watch_for_silent_routers(self) -> None:
        """Cancel the assignments of a silent router while another router responds. Runs until cancelled."""
        while True:
            await self._needs_watching.wait()
            silent_routers = SilentRouters(_SILENCE_CHECK_S)
            while self._needs_watching.is_set():
                await asyncio.sleep(_SILENCE_CHECK_S)
                self._update_needs_watching()
                if self._needs_watching.is_set():
                    self._ping_routers()
                for tunnel in silent_routers.check(self._tunnels):
                    if tunnel.routes:
                        self._cancel_assignments(tunnel)

    def _update_needs_watching(self) -> None:
        if len(set(self._tunnels.values())) > 1 and any(tunnel.routes for tunnel in self._tunnels):
            self._needs_watching.set()
        else:
            self._needs_watching.clear()

    def _ping_routers(self) -> None:
        """Ping the quiet tunnels that have assignments. Idle ones matter only while such a ping is unanswered."""
        busy = [tunnel for tunnel in self._tunnels if tunnel.routes]
        watched = self._tunnels if any(tunnel.health.awaiting_pong for tunnel in busy) else busy
        for tunnel in watched:
            if tunnel.now() - tunnel.health.last_frame_at > _PING_AFTER_S:
                tunnel.ping()

    def _cancel_assignments(self, tunnel: Tunnel) -> None:
        """Cancel a tunnel's assignments. It stays open, so that a router that was only stalled need not dial again."""
        log.warning("cancelling the requests of a silent router", router=self._tunnels[tunnel], requests=tunnel.routes)
        for route in tuple(tunnel.entry.routes.values()):
            route.close(CloseReason.RESOURCE_EXHAUSTED, "the router is silent")  # `_on_route_closed` cancels it.

    def _on_tunnel_lost(self, tunnel: Tunnel, closed: Closed) -> None:
        log.info("tunnel closed", peer=tunnel.peer, reason=closed.reason.label, detail=closed.detail)
        self._interpreter.tunnel_lost(tunnel.tunnel_id)

    def _on_control(self, tunnel: Tunnel, payload: bytes) -> None:
        try:
            message = self.codec.decode(payload)
        except WireError as error:
            log.warning("ignoring a malformed control message", peer=tunnel.peer, reason=error.reason)
            return
        match message:
            case ElectTunnel():  # The router wants its heartbeats on this tunnel.
                self._heartbeats.elect(tunnel, message.term, message.sequence)
            case SnapshotRequest():  # The router needs the full set of cached prefixes, instead of changes.
                self._heartbeats.send_snapshot(tunnel)
            case MeasureRequest():
                self._interpreter.run_test_prompt(replaces_costs=message.replaces_costs)
            case LateStep():
                self._heartbeats.relay(tunnel, payload)
            case _:
                self.ignored_messages += 1

    def _on_route(self, route: Route, payload: bytes) -> None:
        """Handle the first message of a new route, which must be an offer."""
        try:
            offer = self.codec.decode(payload)
            if not isinstance(offer, Offer):
                self.ignored_messages += 1
                route.close(CloseReason.PROTOCOL, "the first message on a route must be an offer")
                return
            validate_request(offer.request)
        except UnknownFieldError as error:
            # The offer comes from a newer router, which can try a newer worker. `error.request` is the decoded part.
            sink = TunnelSink(route, self.codec, self._heartbeats)
            self._interpreter.decline_unknown_field(cast(Offer, error.request), error.detail, sink)
            return
        except (WireError, InvalidRequestError) as error:
            route.close(CloseReason.PROTOCOL, str(error))
            return

        sink = TunnelSink(route, self.codec, self._heartbeats)
        route.on_payload = partial(self._on_payload, offer.assignment, sink)
        route.on_closed = partial(self._on_route_closed, offer.assignment, sink)
        self._interpreter.offer(offer, route.tunnel_id, sink)
        if not self._needs_watching.is_set():
            self._update_needs_watching()

    def _on_payload(self, assignment: AssignmentId, sink: TunnelSink, route: Route, payload: bytes) -> None:
        """Handle a message that follows the offer, which should be a cancellation."""
        try:
            message = self.codec.decode(payload)
        except WireError as error:
            log.warning("closing a route after a malformed message", reason=error.reason)
            self._interpreter.caller_disconnected(assignment, sink)
            route.close(CloseReason.PROTOCOL, str(error))
            return
        if isinstance(message, Cancel):
            self._interpreter.cancel(message.assignment, message.epoch)
        else:
            self.ignored_messages += 1

    def _on_route_closed(self, assignment: AssignmentId, sink: TunnelSink, _route: Route, closed: Closed) -> None:
        # Cancel if the router closed the route, or did not read it in time. After any other close, either the
        # assignment has ended, or `_on_tunnel_lost` cancels it.
        if closed.by_peer or closed.reason is CloseReason.RESOURCE_EXHAUSTED:
            self._interpreter.caller_disconnected(assignment, sink)
