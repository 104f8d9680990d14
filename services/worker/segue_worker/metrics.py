"""Prometheus metrics for the worker's load and KV cache, read at scrape time. Storage exports its own counters."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from segue.counters import counter, counter_by, gauge, gauge_by
from segue.protocol.worker_messages import Pages
from segue.service.metrics import Metrics
from segue_worker.controller.state import Phase
from segue_worker.engines.base import EngineStats
from segue_worker.worker import Worker


@dataclass
class PageGauges:
    """KV cache pages of one layer group. The states add up to its capacity."""

    pages: dict[str, int] = gauge_by("state", (), "KV cache pages on the device")


@dataclass
class QueueGauge:
    """The queue time, labelled with the served name so that an autoscaler can select one model's workers."""

    queue_seconds: float = gauge("Predicted wait before a new request's prefill starts")


@dataclass
class WorkerCounts:
    """The worker's requests, engine and connections."""

    num_requests_running: int = gauge("Requests in prefill or decode")
    num_requests_waiting: int = gauge("Accepted requests that are waiting for a restore or a lane")
    num_requests_coalesced: int = gauge("Waiting requests whose prefix another request is computing")
    results: dict[str, int] = counter_by("status", (), "Requests that ended; preempted counts Segue's own preemptions")
    prefilled_tokens: int = counter("Prompt tokens that were computed, because no cache supplied them")
    fetched_images: int = counter("Images that were read from the bucket, because no cached prefix covered them")
    kv_cache_usage_perc: float = gauge("Fraction of the fullest layer group's pages that new requests cannot use")
    evicted_pages: dict[str, int] = counter_by("reason", (), "KV cache pages evicted; vLLM gives no reason")
    engine_preemptions: int = counter("Requests that vLLM's own scheduler preempted; this should stay 0")
    spec_decode_num_draft_tokens: int = counter("Tokens that speculative decoding proposed")
    spec_decode_num_accepted_tokens: int = counter("Draft tokens that the model confirmed")
    standby_tokens: dict[str, int] = gauge_by("state", (), "Tokens of running requests that may have a standby copy")
    decode_step_seconds: float = gauge("Mean time of the latest decode steps without any prefill")
    slowdown_ratio: float = gauge("How many times slower recent steps are than earlier ones at the same load")
    tunnels: int = gauge("Open tunnels from routers")
    registered: int = gauge("1 while the worker holds an unexpired catalog lease")


def export_metrics(metrics: Metrics, worker: Worker) -> None:
    """Add the worker's metrics to the service's registry. Call this after the warm-up, whose tokens are left out."""
    warmup = worker.engine.stats()

    def page_gauges() -> Iterator[tuple[Sequence[str], PageGauges]]:
        for group, pages in worker.engine.stats().pages.items():
            yield (group,), PageGauges(_pages_by_state(pages))

    def queue_gauge() -> Iterator[tuple[Sequence[str], QueueGauge]]:
        yield (worker.engine.describe().served_model_name,), QueueGauge(worker.observer.load().queue_ms / 1e3)

    # The first argument is a prefix for the metrics' names. At each scrape, the function yields label values and data.
    metrics.export_each("", QueueGauge, queue_gauge, labels=("model_name",))
    metrics.export_each("", PageGauges, page_gauges, labels=("group",))
    metrics.export_each("", WorkerCounts, lambda: [((), _read_counts(worker, warmup))])


def _pages_by_state(pages: Pages) -> dict[str, int]:
    return {
        "free": pages.free,
        "reserved": pages.reserved,
        "loading": pages.loading,
        "in_use": pages.resident - pages.evictable,
        "evictable": pages.evictable,
        "evicting": pages.evicting,
    }


def _read_counts(worker: Worker, warmup: EngineStats) -> WorkerCounts:
    load = worker.observer.load()
    stats = worker.engine.stats()
    phases = worker.machine.request_phases()
    standby = worker.storage.standby.running_tokens()
    groups = [stats.server_pages] if stats.server_pages.total else stats.pages.values()
    pace, prefill_pace = (pace.if_current() for pace in worker.observer.paces())
    return WorkerCounts(
        num_requests_running=phases.count(Phase.PREFILLING) + phases.count(Phase.DECODING),
        num_requests_waiting=load.waiting,
        num_requests_coalesced=stats.coalesced_jobs,
        results=worker.interpreter.results,
        prefilled_tokens=stats.prefilled_tokens - warmup.prefilled_tokens,
        fetched_images=stats.fetched_images,
        kv_cache_usage_perc=max(1 - (pages.free + pages.evictable) / pages.total for pages in groups),
        evicted_pages=dict(stats.evicted_pages),
        engine_preemptions=stats.preemptions,
        spec_decode_num_draft_tokens=stats.draft_tokens - warmup.draft_tokens,
        spec_decode_num_accepted_tokens=stats.accepted_tokens - warmup.accepted_tokens,
        standby_tokens={"copied": standby.copied, "uncopied": standby.eligible - standby.copied},
        decode_step_seconds=pace.step_ms / 1e3,
        slowdown_ratio=max(pace.slowdown, prefill_pace.slowdown),
        tunnels=worker.attach.registry.snapshot().tunnels,
        registered=int(worker.registration.registered),
    )
