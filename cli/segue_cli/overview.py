"""Gather the state of a cluster for `segue top` and `segue dashboard`, using only calls that a viewer may make.

Workers and queues come from one router. Cache hits and TTFT are computed from the catalog's latest decision records,
which cover every router but are written only after a request has ended (docs/routing.md, "Inspecting decisions").
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Any

import grpc

from segue.contracts.v1 import (
    catalog_pb2_grpc,
    common_pb2,
    decisions_pb2,
    registration_pb2,
    router_pb2,
    router_pb2_grpc,
)
from segue.service.access import Role
from segue.service.failover import FailoverChannel
from segue_cli.connection import Target, describe_error
from segue_cli.decisions.records import outcome_name, tier_name
from segue_cli.output import tier_label

RPC_TIMEOUT_S = 5.0
SOURCES = ("device", "ram", "ssd", "peer", "object", "computed")
"""Where the KV cache of a prompt token can come from, nearest first."""
NO_CATALOG = "no catalog address was given: pass --catalog HOST:PORT to see cache hits, TTFT and routing decisions"

_MAX_RECORDS = 200
_MAX_RECORD_AGE_S = 3_600
_CATALOG_INTERVAL_S = 3.0  # Listing decisions makes the catalog read from the bucket, so the answer is reused.


@dataclass(frozen=True)
class Worker:
    """A worker's latest heartbeat.

    Attributes:
        state: `ready`, `draining`, `suspended`, `unreachable` (no tunnel) or `unlisted` (not in the catalog).
        models: Served names, or shortened fingerprints while the names are unknown.
        running: Accepted requests that are not waiting for a lane.
        queue_ms: The predicted wait before a new request's prefill starts.
        kv_used_tokens: KV cache that requests hold or have reserved.
        kv_cached_tokens: KV cache that is kept for reuse and can be evicted.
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


@dataclass(frozen=True)
class Fleet:
    """One router's view of the workers. `queued` counts the requests that wait in that router."""

    readiness: str
    queued: int
    workers: list[Worker]


@dataclass(frozen=True)
class Request:
    """How a request got its first token. Without one, `tokens` is empty and `measured_ttft_ms` is None.

    Attributes:
        outcome: How its latest recorded attempt ended.
        tokens: Prompt tokens by their entry in `SOURCES`.
        measured_ttft_ms: Time from the router's offer to the first token, so without the wait in the router.
    """

    request_id: str
    decided_ms: int
    worker: str
    outcome: str
    prompt_tokens: int
    tokens: dict[str, int]
    predicted_ttft_ms: float
    measured_ttft_ms: float | None


@dataclass(frozen=True)
class Traffic:
    """The latest requests, newest first, and their statistics, which are None until a request has had a token.

    Attributes:
        tokens: Prompt tokens for every entry in `SOURCES`.
        hit_rate: The fraction of prompt tokens that was not computed.
        prediction_error: The median of |predicted - measured| / measured TTFT.
    """

    requests: list[Request]
    tokens: dict[str, int]
    hit_rate: float | None
    ttft_p50_ms: float | None
    ttft_p95_ms: float | None
    prediction_error: float | None


@dataclass(frozen=True)
class Overview:
    """The state of a cluster. A part that could not be read is None, and its error says why."""

    router: str
    fleet: Fleet | None = None
    fleet_error: str | None = None
    traffic: Traffic | None = None
    traffic_error: str | None = None


class ClusterReader:
    """Reads overviews and decisions. Create it with `open_reader`."""

    def __init__(self, router: Target, catalog: Target | None, channels: Mapping[Role, grpc.aio.Channel]) -> None:
        self._router_target = router
        self._catalog_target = catalog
        self._router: Any = router_pb2_grpc.RouterStub(channels[Role.ROUTER])
        self._catalog: Any = catalog_pb2_grpc.CatalogStub(channels[Role.CATALOG]) if catalog else None
        self._model_names: dict[str, str] = {}
        self._traffic: tuple[Traffic | None, str | None] = None, NO_CATALOG
        self._traffic_expires_s = -math.inf
        self._traffic_lock = asyncio.Lock()

    async def overview(self) -> Overview:
        """Return the current state. A failed call becomes an error message in the result."""
        traffic = await self._read_traffic()  # This also refreshes the model names.
        return Overview(self._router_target.place, *await self._read_fleet(), *traffic)

    async def decisions(self, request_id: str) -> Sequence[decisions_pb2.DecisionRecord]:
        """Return a request's decision records, oldest first. There are none until its router has written them.

        Raises:
            ConnectionError: If the catalog cannot be asked.
        """
        if self._catalog_target is None:
            raise ConnectionError(NO_CATALOG)
        request = decisions_pb2.GetDecisionRequest(request_id=request_id)
        try:
            return list((await self._catalog.GetDecision(request, timeout=RPC_TIMEOUT_S)).records)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.NOT_FOUND:
                return []
            raise ConnectionError(describe_error(error, Role.CATALOG, self._catalog_target)) from None

    async def _read_fleet(self) -> tuple[Fleet | None, str | None]:
        try:
            listed = await self._router.ListWorkers(router_pb2.ListWorkersRequest(), timeout=RPC_TIMEOUT_S)
            pool = (await self._router.GetPool(router_pb2.GetPoolRequest(), timeout=RPC_TIMEOUT_S)).pool
        except grpc.aio.AioRpcError as error:
            return None, describe_error(error, Role.ROUTER, self._router_target)
        undrained = {endpoint.worker for endpoint in pool.endpoints if not endpoint.drained}
        drained = {endpoint.worker for endpoint in pool.endpoints} - undrained
        workers = [summarize_worker(status, drained, self._model_names) for status in listed.workers]
        return Fleet(pool.readiness, listed.waiting, workers), None

    async def _read_traffic(self) -> tuple[Traffic | None, str | None]:
        async with self._traffic_lock:
            if self._catalog_target is not None and time.monotonic() >= self._traffic_expires_s:
                from_ms = round((time.time() - _MAX_RECORD_AGE_S) * 1_000)
                query = decisions_pb2.ListDecisionsRequest(from_ms=from_ms, page_size=_MAX_RECORDS)
                try:
                    models = await self._catalog.ListModels(registration_pb2.ListModelsRequest(), timeout=RPC_TIMEOUT_S)
                    self._model_names = {key: served.name for served in models.names for key in served.fingerprints}
                    page = await self._catalog.ListDecisions(query, timeout=RPC_TIMEOUT_S)
                    self._traffic = summarize_traffic(page.records), None
                except grpc.aio.AioRpcError as error:
                    self._traffic = None, describe_error(error, Role.CATALOG, self._catalog_target)
                self._traffic_expires_s = time.monotonic() + _CATALOG_INTERVAL_S
            return self._traffic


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
        if isinstance(catalog_channel, FailoverChannel):
            await catalog_channel.choose_server()
        yield ClusterReader(router, catalog, channels)


def summarize_worker(status: router_pb2.WorkerStatus, drained: set[str], model_names: Mapping[str, str]) -> Worker:
    """Describe a worker, given the workers that are drained at the router and the served name of each fingerprint."""
    heartbeat = status.heartbeat
    load = status.heartbeat.load
    pages = status.heartbeat.load.pages
    name = status.endpoint.worker or heartbeat.worker
    if heartbeat.draining or name in drained:
        state = "draining"
    elif not status.tunnels or not status.HasField("heartbeat"):
        state = "unreachable"
    elif status.suspended:
        state = "suspended"
    else:
        state = "ready" if status.listed else "unlisted"
    return Worker(
        name=name,
        state=state,
        models=[model_names.get(model, model[:8]) for model in heartbeat.models or status.endpoint.models],
        running=load.active - load.waiting,
        lanes=heartbeat.lanes,
        waiting=load.waiting,
        queue_ms=load.queue_ms,
        kv_used_tokens=(pages.total - pages.free - pages.evictable) * heartbeat.page_tokens,
        kv_cached_tokens=pages.evictable * heartbeat.page_tokens,
        kv_total_tokens=pages.total * heartbeat.page_tokens,
    )


def summarize_traffic(records: Iterable[decisions_pb2.DecisionRecord]) -> Traffic:
    """Count each request once. Later slices and resumed streams give only its outcome: they would inflate the hits."""
    plans = sorted(records, key=lambda record: record.decided_ms)
    outcomes = {plan.request_id: outcome_name(plan.attempts[-1]) for plan in plans}
    first_plans = {plan.request_id: plan for plan in plans if not plan.resumed_at}
    requests = [_summarize_request(plan, outcomes[plan.request_id]) for plan in reversed(first_plans.values())]
    tokens = sum((Counter(request.tokens) for request in requests), Counter[str]())
    ttfts_ms = [(each.predicted_ttft_ms, each.measured_ttft_ms) for each in requests if each.measured_ttft_ms]
    measured_ms = [measured for _, measured in ttfts_ms]
    return Traffic(
        requests=requests,
        tokens={source: tokens[source] for source in SOURCES},
        hit_rate=1 - tokens["computed"] / tokens.total() if tokens else None,
        ttft_p50_ms=_percentile(measured_ms, 0.5),
        ttft_p95_ms=_percentile(measured_ms, 0.95),
        prediction_error=_percentile([abs(predicted / measured - 1) for predicted, measured in ttfts_ms], 0.5),
    )


def _summarize_request(record: decisions_pb2.DecisionRecord, outcome: str) -> Request:
    answered = next((attempt for attempt in record.attempts if attempt.HasField("measured_ttft_ms")), None)
    attempt = answered or record.attempts[-1]
    return Request(
        request_id=record.request_id,
        decided_ms=record.decided_ms,
        worker=record.ranked[attempt.choice].worker,
        outcome=outcome,
        prompt_tokens=record.prompt_tokens,
        tokens=_tokens_by_source(answered.usage) if answered else {},
        predicted_ttft_ms=attempt.predicted_ttft_ms,
        measured_ttft_ms=answered.measured_ttft_ms if answered else None,
    )


def _tokens_by_source(usage: common_pb2.Usage) -> dict[str, int]:
    tokens = Counter(device=usage.cached_tokens - usage.restored_tokens, computed=usage.computed_tokens)
    for part in usage.restored_by_tier:
        tokens[tier_label(tier_name(part))] += part.tokens
    return {source: tokens[source] for source in SOURCES if tokens[source] > 0}


def _percentile(values: Sequence[float], fraction: float) -> float | None:
    """Return the nearest-rank percentile."""
    return sorted(values)[math.ceil(fraction * len(values)) - 1] if values else None
