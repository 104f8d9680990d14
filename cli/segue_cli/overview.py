"""Gather the state of a cluster for `segue top` and `segue dashboard`, using only read-only calls.

Workers and queues come from one router. Cache hits and TTFT are computed from the catalog's latest decision records,
which cover every router but are written only after a request has ended (docs/routing.md, "Inspecting decisions").
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any

import grpc
from cachetools import TTLCache

from segue.contracts.v1 import (
    catalog_pb2_grpc,
    decisions_pb2,
    registration_pb2,
    router_pb2,
    router_pb2_grpc,
)
from segue.protocol.worker_messages import Pace
from segue.request_ids import answer_id_of, to_request_id
from segue.service.access import Role
from segue.service.failover import FailoverChannel
from segue_cli.connection import Target, describe_error
from segue_cli.decisions.requests import SOURCES, Request, group_by_answer, summarize_request

RPC_TIMEOUT_S = 5.0
NO_CATALOG = "no catalog address was given: pass --catalog HOST:PORT to see cache hits, TTFT and routing decisions"

_FINGERPRINT_DIGITS = 8
_MAX_RECORDS = 200
_MAX_PAGES = 8  # A page ends after 32 batches, and a quiet cluster has a batch for each record.
_MAX_FAILOVER_RECORDS = 40  # A failover has about two.
_MAX_RECORD_AGE_S = 3_600
_CATALOG_INTERVAL_S = 3.0  # Listing decisions makes the catalog read from the bucket, so the answer is reused.
_SEARCH_INTERVAL_S = 30.0  # A search beyond the first page can read a batch for each record.
_DEPARTURE_SHOWN_S = 300  # As long as a router reports a lost worker.
_MAX_REMEMBERED_WORKERS = 10_000


@dataclass(frozen=True)
class Worker:
    """A summary of a worker's latest heartbeat.

    Attributes:
        state: `ready`, `draining`, `unreachable` (no tunnel), `unlisted` (not in the catalog), `suspended` (it
            failed requests that then succeeded elsewhere, or has become slow), or `lost` (it has crashed or fallen
            silent in the last few minutes, and is not back).
        models: Served names, or shortened fingerprints while the names are unknown.
        running: Accepted requests of clients that are not waiting for a lane.
        lanes: The most requests that it can run at once.
        waiting: Accepted requests that are waiting for a lane.
        queue_ms: The predicted wait before a new request's prefill starts.
        kv_used_tokens: KV cache that requests hold or have reserved.
        kv_cached_tokens: KV cache that is kept for reuse and can be evicted.
        standby_eligible_tokens: The tokens of its running requests that are long enough for a standby copy.
        standby_copied_tokens: The part of those tokens that has a copy.
        step_ms: The time of its latest decode steps, or 0 if it had none in the last minute.
        slowdown: How many times slower its decode or its prefill has become, whichever is more.
        lost_s_ago: The time since it was last lost, if that was in the last few minutes.
        build: Its version and commit. That is empty if it reports none, and None while it is not in the catalog.
    """

    name: str
    state: str
    models: list[str]
    running: int
    lanes: int
    waiting: int
    queue_ms: float
    kv_used_tokens: int
    kv_cached_tokens: int
    kv_total_tokens: int
    standby_eligible_tokens: int = 0
    standby_copied_tokens: int = 0
    step_ms: float = 0.0
    slowdown: float = 0.0
    lost_s_ago: int | None = None
    build: str | None = None


@dataclass(frozen=True)
class Fleet:
    """One router's view of the workers.

    Attributes:
        readiness: The state of the router's tunnel pool, such as `ready` or `degraded`.
        queued: The requests that wait in this router.
        departed: The workers that were listed in the last few minutes, and have left without being lost.
        builds: The builds of the router and its ingresses, each with `router` or `ingress`.
    """

    readiness: str
    queued: int
    workers: list[Worker]
    departed: list[str] = field(default_factory=list)
    builds: Sequence[tuple[str, str]] = ()


@dataclass(frozen=True)
class Traffic:
    """The latest requests, newest first, and their statistics, which are None until a request has had a token.

    Attributes:
        failovers: The latest requests with a failover. In a busy cluster, they are older than `requests`.
        tokens: The sum of the `tokens` of `requests` and of prefetches, with an entry for each of `SOURCES`.
        hit_rate: The fraction of those tokens that was not computed.
        prediction_error: The median of |predicted - measured| / measured TTFT.
    """

    requests: list[Request]
    failovers: list[Request]
    tokens: dict[str, int]
    hit_rate: float | None
    ttft_p50_ms: float | None
    ttft_p95_ms: float | None
    prediction_error: float | None


@dataclass(frozen=True)
class Overview:
    """The state of a cluster. A part that could not be read is None, and its error says why.

    Attributes:
        router: The address or label of the router whose view `fleet` is.
        catalog_build: The build of the catalog that answered.
    """

    router: str
    fleet: Fleet | None = None
    fleet_error: str | None = None
    traffic: Traffic | None = None
    traffic_error: str | None = None
    catalog_build: str | None = None


class ClusterReader:
    """Reads overviews and decisions from one router and, optionally, the catalog. Create it with `open_reader`."""

    def __init__(self, router: Target, catalog: Target | None, channels: Mapping[Role, grpc.aio.Channel]) -> None:
        self._router_target = router
        self._catalog_target = catalog
        self._router: Any = router_pb2_grpc.RouterStub(channels[Role.ROUTER])
        self._catalog: Any = catalog_pb2_grpc.CatalogStub(channels[Role.CATALOG]) if catalog else None

        # The result of the latest read of the catalog, which is reused until it expires.
        self._model_names: dict[str, str] = {}  # By fingerprint.
        self._catalog_build: str | None = None
        self._traffic: Traffic | None = None
        self._traffic_error: str | None = NO_CATALOG
        self._catalog_read_expires_s = -math.inf  # By `time.monotonic`.
        self._records: list[decisions_pb2.DecisionRecord] = []
        self._failover_records: list[decisions_pb2.DecisionRecord] = []
        self._next_search_s = -math.inf
        self._catalog_lock = asyncio.Lock()  # Several browser tabs share one read.

        self._seen_workers: TTLCache[str, Worker] = TTLCache(_MAX_REMEMBERED_WORKERS, _DEPARTURE_SHOWN_S)

    async def overview(self) -> Overview:
        """Return the current state. A failed call becomes an error message in the result."""
        # The catalog comes first, because the workers' rows need the model names.
        async with self._catalog_lock:
            if self._catalog_target is not None and time.monotonic() >= self._catalog_read_expires_s:
                await self._read_catalog(self._catalog_target)
        overview = Overview(
            self._router_target.display_name,
            traffic=self._traffic,
            traffic_error=self._traffic_error,
            catalog_build=self._catalog_build,
        )

        try:
            return replace(overview, fleet=await self._read_fleet())
        except grpc.aio.AioRpcError as error:
            return replace(overview, fleet_error=describe_error(error, Role.ROUTER, self._router_target))

    async def decisions(self, any_id: str) -> Sequence[decisions_pb2.DecisionRecord]:
        """Return the decision records of a request or a response, oldest first, or none if none is written yet.

        Raises:
            ConnectionError: If the catalog cannot be asked.
        """
        if self._catalog_target is None:
            raise ConnectionError(NO_CATALOG)
        request = decisions_pb2.GetDecisionRequest(request_id=to_request_id(any_id))
        try:
            return list((await self._catalog.GetDecision(request, timeout=RPC_TIMEOUT_S)).records)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.NOT_FOUND:
                return []
            raise ConnectionError(describe_error(error, Role.CATALOG, self._catalog_target)) from None

    async def _read_fleet(self) -> Fleet:
        listing = await self._router.ListWorkers(router_pb2.ListWorkersRequest(), timeout=RPC_TIMEOUT_S)
        pool = (await self._router.GetPool(router_pb2.GetPoolRequest(), timeout=RPC_TIMEOUT_S)).pool

        # A worker can have several endpoints. It is drained only if an operator has taken all of them out of use.
        in_use = {endpoint.worker for endpoint in pool.endpoints if not endpoint.drained}
        drained = {endpoint.worker for endpoint in pool.endpoints} - in_use
        workers = summarize_workers(listing, drained, self._model_names)
        # A router that has just started has no endpoint map, and lists no worker.
        departed = self._find_departed(workers) if listing.revision else []
        builds = [(listing.build, "router"), *((build, "ingress") for build in listing.ingress_builds)]
        return Fleet(pool.readiness, queued=listing.waiting, workers=workers, departed=departed, builds=builds)

    def _find_departed(self, workers: Sequence[Worker]) -> list[str]:
        """Remember the present workers, and return the value of `Fleet.departed`."""
        present = {worker.name: worker for worker in workers}
        with self._seen_workers.timer:  # This keeps entries from expiring during the loop.
            self._seen_workers.update(present)
            seen = self._seen_workers.values()
            return sorted(worker.name for worker in seen if worker.name not in present and worker.state != "lost")

    async def _list_records(
        self, query: decisions_pb2.ListDecisionsRequest, max_pages: int
    ) -> list[decisions_pb2.DecisionRecord]:
        """Return up to about `query.page_size` records. A page can be short although further records match."""
        records: list[decisions_pb2.DecisionRecord] = []
        for _ in range(max_pages):
            page = await self._catalog.ListDecisions(query, timeout=RPC_TIMEOUT_S)
            records += page.records
            if len(records) >= query.page_size or not page.next_page_token:
                break
            query.page_token = page.next_page_token
        return records

    async def _read_records(self, from_ms: int) -> None:
        """Add the first page of records to the known ones. If a search is due, add further pages and the failovers."""
        is_search = time.monotonic() >= self._next_search_s
        query = decisions_pb2.ListDecisionsRequest(from_ms=from_ms, shed=False, page_size=_MAX_RECORDS)
        found = await self._list_records(query, max_pages=_MAX_PAGES if is_search else 1)
        self._records = _latest([*self._records, *found], from_ms, _MAX_RECORDS)
        if is_search:
            self._next_search_s = time.monotonic() + _SEARCH_INTERVAL_S
            query = decisions_pb2.ListDecisionsRequest(from_ms=from_ms, failover=True, page_size=_MAX_FAILOVER_RECORDS)
            with suppress(grpc.aio.AioRpcError):  # The next search finds them.
                found += await self._list_records(query, _MAX_PAGES)
        self._failover_records = keep_failovers([*self._failover_records, *self._records, *found], from_ms)

    async def _read_catalog(self, catalog: Target) -> None:
        """Read the model names and the latest decision records. An error is kept for as long as a result would be."""
        from_ms = round((time.time() - _MAX_RECORD_AGE_S) * 1_000)
        try:
            models = await self._catalog.ListModels(registration_pb2.ListModelsRequest(), timeout=RPC_TIMEOUT_S)
            self._catalog_build = models.build
            self._model_names = {
                fingerprint: served.name for served in models.names for fingerprint in served.fingerprints
            }
            await self._read_records(from_ms)
            self._traffic = summarize_traffic(self._records, self._failover_records)
            self._traffic_error = None
        except grpc.aio.AioRpcError as error:
            self._catalog_build = None
            self._traffic = None
            self._traffic_error = describe_error(error, Role.CATALOG, catalog)
        self._catalog_read_expires_s = time.monotonic() + _CATALOG_INTERVAL_S


@asynccontextmanager
async def open_reader(router: Target, catalog: Target | None) -> AsyncIterator[ClusterReader]:
    """Open channels to a router and, if one is given, to the catalog.

    Raises:
        TlsFileError: If the TLS files cannot be used.
    """
    async with AsyncExitStack() as stack:
        channels = {}
        for role, target in ((Role.ROUTER, router), (Role.CATALOG, catalog)):
            if target is not None:
                channels[role] = target.open_channel(role)
                stack.push_async_callback(channels[role].close, None)
        catalog_channel = channels.get(Role.CATALOG)
        if isinstance(catalog_channel, FailoverChannel):  # The address may list several catalogs.
            await catalog_channel.choose_server()
        yield ClusterReader(router, catalog, channels)


def summarize_workers(
    listing: router_pb2.ListWorkersResponse, drained: set[str], model_names: Mapping[str, str]
) -> list[Worker]:
    """Describe the listed workers and the recently lost ones, sorted by name."""
    statuses = [router_pb2.WorkerStatus(endpoint={"worker": name}) for name in listing.lost_ms_ago]
    statuses += listing.workers  # These replace the empty statuses of the workers that are still listed.
    workers = {}
    for status in statuses:
        worker = summarize_worker(status, drained, model_names)
        if worker.name in listing.lost_ms_ago:
            state = "lost" if worker.state == "unreachable" else worker.state
            worker = replace(worker, state=state, lost_s_ago=listing.lost_ms_ago[worker.name] // 1_000)
        workers[worker.name] = worker
    return [workers[name] for name in sorted(workers)]


def summarize_worker(status: router_pb2.WorkerStatus, drained: set[str], model_names: Mapping[str, str]) -> Worker:
    """Describe a worker, given the workers that are drained at the router and the served name of each fingerprint."""
    heartbeat = status.heartbeat
    load = heartbeat.load
    pages = load.pages
    name = status.endpoint.worker or heartbeat.worker

    # `Worker.state` explains each of these states.
    if heartbeat.draining or name in drained:
        state = "draining"
    elif not status.tunnels or not status.HasField("heartbeat"):
        state = "unreachable"
    elif status.suspended:
        state = "suspended"
    elif not status.listed:
        state = "unlisted"
    else:
        state = "ready"

    fingerprints = heartbeat.models or status.endpoint.models
    paces = heartbeat.pace, heartbeat.prefill_pace
    pace, prefill_pace = (Pace(each.step_ms, each.slowdown, each.age_ms).if_current() for each in paces)
    return Worker(
        name=name,
        state=state,
        models=[model_names.get(fingerprint, fingerprint[:_FINGERPRINT_DIGITS]) for fingerprint in fingerprints],
        running=load.active - load.prefetches - load.waiting,
        lanes=heartbeat.lanes,
        waiting=load.waiting,
        queue_ms=load.queue_ms,
        kv_used_tokens=(pages.total - pages.free - pages.evictable) * heartbeat.page_tokens,
        kv_cached_tokens=pages.evictable * heartbeat.page_tokens,
        kv_total_tokens=pages.total * heartbeat.page_tokens,
        standby_eligible_tokens=heartbeat.standby_eligible_tokens,
        standby_copied_tokens=heartbeat.standby_copied_tokens,
        step_ms=pace.step_ms,
        slowdown=max(pace.slowdown, prefill_pace.slowdown),
        build=status.endpoint.build if status.listed else None,
    )


def keep_failovers(records: Sequence[decisions_pb2.DecisionRecord], from_ms: int) -> list[decisions_pb2.DecisionRecord]:
    """Return the latest records of the requests that have a failover, each once."""
    moved = {answer_id_of(record.request_id) for record in records if record.failovers and not record.prefetch}
    of_moved = (record for record in records if answer_id_of(record.request_id) in moved)
    return _latest(of_moved, from_ms, _MAX_FAILOVER_RECORDS)


def _latest(
    records: Iterable[decisions_pb2.DecisionRecord], from_ms: int, limit: int
) -> list[decisions_pb2.DecisionRecord]:
    """Return the latest `limit` distinct records since `from_ms`, oldest first."""
    kept = {
        (record.decided_ms, record.router, record.plan_id, record.elapsed_ms, record.request_id): record
        for record in records
        if record.decided_ms >= from_ms
    }
    return [kept[key] for key in sorted(kept)[-limit:]]


def summarize_traffic(
    records: Sequence[decisions_pb2.DecisionRecord], with_failovers: Sequence[decisions_pb2.DecisionRecord] = ()
) -> Traffic:
    """Summarize the latest decision records, and the records from `keep_failovers`, which can be older."""
    requests = _summarize_requests(record for record in records if not record.prefetch)
    # A handover restores its KV cache in a prefetch, which is no request of a client.
    prefetches = _summarize_requests(record for record in records if record.prefetch)

    tokens: Counter[str] = Counter()
    ttfts_ms = []
    prediction_errors = []
    for request in requests + prefetches:
        tokens.update(request.tokens)
        if request.measured_ttft_ms:
            ttfts_ms.append(request.measured_ttft_ms)
            prediction_errors.append(abs(request.predicted_ttft_ms / request.measured_ttft_ms - 1))

    return Traffic(
        requests=requests,
        failovers=[request for request in _summarize_requests(with_failovers) if request.failovers],
        tokens={source: tokens[source] for source in SOURCES},
        hit_rate=1 - tokens["computed"] / tokens.total() if tokens else None,
        ttft_p50_ms=_percentile(ttfts_ms, 0.5),
        ttft_p95_ms=_percentile(ttfts_ms, 0.95),
        prediction_error=_percentile(prediction_errors, 0.5),
    )


def _summarize_requests(records: Iterable[decisions_pb2.DecisionRecord]) -> list[Request]:
    """Summarize each request of these records, newest first."""
    requests = map(summarize_request, group_by_answer(records))
    return sorted(requests, key=lambda request: request.decided_ms, reverse=True)


def _percentile(values: Sequence[float], fraction: float) -> float | None:
    """Return the nearest-rank percentile, or None without values. The 0.5 percentile of 10, 20, 30 and 40 is 20."""
    return sorted(values)[math.ceil(fraction * len(values)) - 1] if values else None
