"""Build the router from its components, start it and shut it down gracefully.

A request takes this path through the components:

    ingress --tunnel--> AttachServer --> RouterMachine --> Assignments --tunnel--> worker
"""

from __future__ import annotations

import asyncio
import secrets
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from segue.contracts.v1 import router_pb2_grpc
from segue.protocol.catalog_facts import Endpoint
from segue.protocol.wire.codec import TunnelCodec
from segue.service.channel import open_catalog_channel
from segue.service.errors import StartError
from segue.service.lifecycle import Service
from segue.service.logs import get_logger
from segue.service.metrics import Metrics
from segue.tunnel import Registry
from segue.tunnel.grpc_carrier import with_attach
from segue_router.api import views
from segue_router.api.attach import AttachServer
from segue_router.api.pool_admin import PoolAdmin
from segue_router.api.requests import ActiveRequests
from segue_router.api.servicer import RouterServicer
from segue_router.catalog.chunk_lookup import ChunkLookup
from segue_router.catalog.endpoint_map import EndpointMap
from segue_router.catalog.model_resolver import ModelResolver
from segue_router.controller.events import CoverageChanged, RouterEvent
from segue_router.controller.machine import RouterMachine
from segue_router.controller.state import Phase
from segue_router.decisions.recorder import DecisionRecorder
from segue_router.decisions.writer import DecisionWriter
from segue_router.interpreter import Interpreter
from segue_router.metrics import RouterMetrics
from segue_router.outage_log import OutageLog
from segue_router.planner import Planner
from segue_router.readiness import ReadinessReporter
from segue_router.routing.coverage import Coverage
from segue_router.routing.fact_cache import FactCache
from segue_router.routing.fleet import Fleet
from segue_router.settings import RouterSettings
from segue_router.tracing import RequestSpans
from segue_router.tunnel_pool.metrics import export_pool_metrics
from segue_router.workers.assignments import Assignments
from segue_router.workers.direct_calls import DirectCalls
from segue_router.workers.monitor import WorkerMonitor
from segue_router.workers.tunnels import WorkerTunnels

SERVICE = "segue.v1.Router"

_FIRST_MAP_TIMEOUT_S = 2.0
_POOL_START_TIMEOUT_S = 3.0
_CLOSE_MARGIN_S = 1.0  # The end of the shutdown grace period is reserved for closing tunnels cleanly.
_DECISION_FLUSH_TIMEOUT_S = 2.0

log = get_logger(__name__)


class Router:
    """All components of a router, constructed in dependency order."""

    def __init__(self, settings: RouterSettings, service: Service) -> None:
        self._settings = settings
        self._service = service
        router_id = secrets.token_hex(8)
        self.metrics = RouterMetrics(service.metrics.registry)
        self.spans = RequestSpans()
        self.readiness = ReadinessReporter(service)
        self.machine = RouterMachine(settings.router_config())
        feed = self._feed  # Passes an event to the machine.
        spawn = service.spawn

        # Catalog clients.
        catalog = open_catalog_channel(settings.catalog, service.transport)
        service.on_close("catalog", partial(catalog.close, None))
        self.endpoints = EndpointMap(catalog, settings.catalog)
        self.models = ModelResolver(catalog, spawn, on_change=self._replan_waiting)
        self.lookups = ChunkLookup(catalog, FactCache(settings.fact_config()), self.metrics, spawn)

        # Worker connections. `fleet` is routing's view of the live workers, which `monitor` updates from their
        # heartbeats. `workers` owns the pool of tunnels to them, and `worker_routes` indexes the routes on these.
        fleet: Fleet = Fleet(on_suspension=lambda worker, suspended: _log_suspension(fleet, worker, suspended))
        codec = TunnelCodec()
        self.worker_routes = Registry()
        self.monitor = WorkerMonitor(settings.discovery_config(), fleet, codec, self.machine, feed)
        self.workers = WorkerTunnels(
            service.transport,
            self.worker_routes,
            self.monitor,
            settings.pool,
            router_id=router_id,
            crashed=partial(service.stop, "the tunnel pool crashed"),
            readiness=lambda _pool_readiness: self.readiness.update(),
        )
        self.direct_calls = DirectCalls(service.transport, self.workers.addresses)

        # If a model has no ready worker, `coverage` decides whether its requests wait, fail or use a direct call.
        # `outage_log` logs when such requests begin and cease to wait.
        self.coverage = Coverage(
            fleet,
            policy=lambda: self.workers.pool.policy,
            may_call=lambda endpoint: endpoint.address in self.workers.addresses(endpoint.worker),
        )
        self.outage_log = OutageLog(self.machine, self.models, fleet, policy=lambda: self.workers.pool.policy)

        # `assignments` sends offers and receives tokens, over a tunnel or else a direct gRPC call.
        self.assignments = Assignments(
            codec,
            fleet,
            self.spans,
            feed,
            self.workers.pool,
            self.direct_calls,
            spawn,
            heartbeat_order=self.monitor.order,
        )

        # Planning and decision records.
        lookup_budget_s = settings.lookup_budget_ms / 1_000
        planner = Planner(
            self.endpoints,
            self.models,
            self.lookups,
            fleet,
            feed,
            spawn,
            self.spans,
            self.metrics,
            lookup_budget_s,
            self.coverage,
        )
        self.decision_writer = DecisionWriter(catalog, router_id)
        self.decisions = DecisionRecorder(self.metrics, self.decision_writer)

        # The gRPC API. `attach` serves the ingresses' tunnels, and `servicer` the RPCs of operators.
        self.ingress_routes = Registry()
        self.requests = ActiveRequests(feed, self.spans, self.metrics, self.models.weights_hash)
        self.attach = AttachServer(self.ingress_routes, self.requests)
        self.servicer = RouterServicer(
            self.machine,
            feed,
            self.requests,
            planner,
            partial(views.list_workers_response, self.monitor, self.endpoints, self.attach.builds),
            PoolAdmin(self.workers, self.monitor, self._replan_waiting),
        )

        self.interpreter = Interpreter(
            self.machine,
            planner=planner,
            assignments=self.assignments,
            requests=self.requests,
            decisions=self.decisions,
            fleet=fleet,
            metrics=self.metrics,
            on_crash=partial(service.stop, "the router state machine crashed"),
        )

    async def start(self) -> None:
        """Start serving, then wait for the first endpoint map and, briefly, for its workers' heartbeats.

        Raises:
            StartError: If the port is taken or the catalog stays unavailable for `startup_wait_s`.
        """
        service = self._service
        # `enter` opens a context manager, which the service exits at shutdown.
        await service.enter(self.ingress_routes)
        await service.enter(self.worker_routes)
        await service.enter(self.workers.pool)
        _export_metrics(self, service.metrics)

        # The Attach RPC carries the tunnels, so `attach` serves it on raw bytes in place of the servicer.
        register = with_attach(router_pb2_grpc.add_RouterServicer_to_server, SERVICE, self.attach.serve)
        service.add(self.servicer, register, SERVICE)
        service.on_drain(self.drain)

        service.spawn(self.endpoints.watch(self._on_endpoints), "endpoint watch")
        service.spawn(self.models.run(), "model refresh")
        service.spawn(self.monitor.run(), "heartbeat timeouts")
        service.spawn(self.outage_log.run(), "outage log")
        service.spawn(self.decision_writer.run(), "decision records")

        # Requests are refused until the first map arrives, so give a healthy catalog time to send it.
        with suppress(StartError):
            await self.endpoints.wait_first(_FIRST_MAP_TIMEOUT_S)
        await service.start()

        # The server now answers health checks, however long the catalog takes.
        await self.endpoints.wait_first(self._settings.startup_wait_s)
        service.spawn(self.readiness.run(self.workers.pool, self.endpoints, self.monitor), "readiness")
        await self.readiness.wait_started(_POOL_START_TIMEOUT_S)

    async def drain(self, grace_s: float) -> None:
        """Refuse new requests, and let running ones finish within `grace_s`.

        The ingresses resume any unfinished requests on another router.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + grace_s
        try:
            self.servicer.draining = True
            self.attach.drain()  # Closes each ingress's tunnel once it is idle.

            # No request can finish after the interpreter has crashed.
            timeout_s = 0.0 if self.interpreter.stopped else max(0.0, grace_s - _CLOSE_MARGIN_S)
            if not await self.requests.wait_idle(timeout_s):
                log.warning("handing unfinished requests back to their ingresses", requests=len(self.requests))
            self.attach.close()  # Closes the other tunnels, and cancels their requests.

            # Use the rest of the grace period to close the workers' tunnels and to store the last decisions.
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    await self.workers.pool.shutdown(grace_s=0.0)
            remaining_s = max(0.0, deadline - loop.time())
            await self.decision_writer.flush(min(_DECISION_FLUSH_TIMEOUT_S, remaining_s))
        finally:
            self.interpreter.stop()

    def _feed(self, event: RouterEvent) -> None:
        """Pass an event to the interpreter, which is constructed after the components that call this."""
        self.interpreter.feed(event)

    def _on_endpoints(self, endpoints: tuple[Endpoint, ...], revision: int) -> None:
        """Pass on a new endpoint map, which is the catalog's list of the registered workers."""
        self.coverage.set_endpoints(endpoints)
        self.workers.observe(endpoints, revision)
        self.readiness.update()
        # A new worker may have registered a new model or variant.
        self.models.request_refresh(name for endpoint in endpoints for name in endpoint.names)
        if self.machine.uncovered:  # Some requests have no ready worker.
            self._replan_waiting()

    def _replan_waiting(self) -> None:
        """Plan all queued requests again, after a change that may let them run."""
        self._feed(CoverageChanged())


async def build(settings: RouterSettings, service: Service) -> None:
    """Start the router. This is the callback for `segue.service.lifecycle.main`."""
    await Router(settings, service).start()


def _export_metrics(router: Router, exporter: Metrics) -> None:
    """Register the values that Prometheus reads from the components at scrape time."""
    metrics = router.metrics
    machine = router.machine
    monitor = router.monitor
    export_pool_metrics(router.workers.pool, exporter)
    # Each field of these counters becomes a metric. The empty name adds no prefix to the field's name.
    exporter.export("", router.endpoints.counters)
    exporter.export("", router.decision_writer.counters)

    metrics.export_gauge(
        "num_requests_waiting", "Requests in the router's queue", lambda: machine.phases()[Phase.WAITING]
    )
    metrics.export_gauge("uncovered", "Requests waiting because no worker is reachable", lambda: machine.uncovered)
    metrics.export_gauge("workers", "Workers with a current heartbeat", lambda: len(monitor.fleet.views()))
    metrics.export_gauges(
        "active",
        "Active requests by phase",
        ("phase",),
        lambda: {(phase.value,): count for phase, count in machine.phases().items() if phase is not Phase.DONE},
    )
    metrics.export_counters(
        "uncovered_refused",
        "Requests refused because no worker was reachable",
        (),
        lambda: {(): machine.uncovered_refused},
    )
    metrics.export_counters(
        "direct_calls", "Assignments that bypassed the tunnel pool", (), lambda: {(): router.direct_calls.call_count}
    )
    metrics.export_counters(
        "worker_losses",
        "Worker processes that became unavailable",
        ("loss",),
        lambda: {(loss,): count for loss, count in monitor.losses.items()},
    )
    metrics.export_counters(
        "ignored_messages", "Invalid or outdated messages", ("peer", "reason"), partial(_ignored_messages, router)
    )

    def export_by_peer(name: str, help_text: str, **peers: Mapping[str, int]) -> None:
        metrics.export_counters(
            name,
            help_text,
            ("peer", "reason"),
            lambda: {(peer, reason): count for peer, counts in peers.items() for reason, count in counts.items()},
        )

    ingress = router.ingress_routes.counters
    worker = router.worker_routes.counters
    export_by_peer("routes_closed", "Closed routes", ingress=ingress.routes_closed, worker=worker.routes_closed)
    export_by_peer("tunnels_closed", "Closed tunnels", ingress=ingress.tunnels_closed, worker=worker.tunnels_closed)


def _ignored_messages(router: Router) -> dict[tuple[str, ...], float]:
    """Count the messages that could not be used, and the heartbeats that the monitor rejected."""
    rejected = Counter({reason.value: count for reason, count in router.monitor.tracker.rejected.items()})
    by_peer = {"ingress": router.attach.codec.counts, "worker": router.monitor.codec.counts + rejected}
    return {(peer, reason): count for peer, counts in by_peer.items() for reason, count in counts.items()}


def _log_suspension(fleet: Fleet, worker: str, suspended: bool) -> None:
    if suspended and worker in fleet.suspensions.slow:
        view = fleet.views()[worker]
        problem = "worker suspended: it has become slow; check its device and its node"
        log.warning(problem, worker=worker, step_ms=round(view.pace.step_ms), slowdown=round(view.slowdown, 1))
    elif suspended:
        log.warning("worker suspended: it fails requests that succeed elsewhere; check its log", worker=worker)
    else:
        log.info("worker no longer suspended", worker=worker)
