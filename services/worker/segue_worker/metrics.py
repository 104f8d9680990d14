"""Prometheus metrics for the worker's load and KV cache, read at scrape time. Storage exports its own counters."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from prometheus_client.core import CounterMetricFamily, Metric
from prometheus_client.registry import Collector

from segue.counters import gauge
from segue.service.metrics import Metrics
from segue_worker.worker import Worker


@dataclass
class PageGauges:
    """KV cache pages of one layer group, by state."""

    capacity: int = gauge("Total KV cache pages on the device")
    free: int = gauge("Unused pages")
    reserved: int = gauge("Pages reserved for a request and not yet filled")
    loading: int = gauge("Pages being filled by a restore")
    resident: int = gauge("Pages that hold computed KV cache")
    evicting: int = gauge("Evicted pages that a copy is still reading")
    evictable: int = gauge("Resident pages that no request is using")


@dataclass
class LoadGauges:
    """The worker's current requests and connections."""

    active: int = gauge("Accepted requests that have not ended")
    decoding: int = gauge("Requests in the decode phase")
    waiting: int = gauge("Requests waiting for a lane")
    coalesced: int = gauge("Waiting requests whose prefix another request is computing")
    queue_seconds: float = gauge("Predicted wait before a new request's prefill starts")
    tunnels: int = gauge("Open tunnels from routers")
    registered: int = gauge("1 while the worker holds an unexpired catalog lease")


def export_metrics(metrics: Metrics, worker: Worker) -> None:
    """Add the worker's metrics to the service's registry."""
    collector = _WorkerCollector(worker)
    metrics.export_each("pages", PageGauges, collector.page_gauges, labels=("group",))
    metrics.export_each("", LoadGauges, collector.load_gauges)
    metrics.registry.register(collector)


class _WorkerCollector(Collector):
    def __init__(self, worker: Worker) -> None:
        self._worker = worker

    def page_gauges(self) -> Iterator[tuple[Sequence[str], PageGauges]]:
        for group, pages in self._worker.engine.stats().pages.items():
            gauges = PageGauges(
                pages.total, pages.free, pages.reserved, pages.loading, pages.resident, pages.evicting, pages.evictable
            )
            yield (group,), gauges

    def load_gauges(self) -> Iterator[tuple[Sequence[str], LoadGauges]]:
        load = self._worker.observer.load()
        gauges = LoadGauges(
            active=load.active,
            decoding=load.decoding,
            waiting=load.waiting,
            coalesced=self._worker.engine.stats().coalesced_jobs,
            queue_seconds=load.queue_ms / 1e3,
            tunnels=self._worker.attach.registry.snapshot().tunnels,
            registered=int(self._worker.registration.registered),
        )
        yield (), gauges

    def collect(self) -> Iterator[Metric]:
        machine, interpreter, stats = self._worker.machine, self._worker.interpreter, self._worker.engine.stats()
        declines = {reason.name.lower(): count for reason, count in machine.declines.items()}
        fenced = {f"{event}:{fence.value}": count for (event, fence), count in machine.fence.counts.items()}
        yield CounterMetricFamily("segue_worker_accepted", "Offers accepted", interpreter.accepted)
        yield _labelled_counter("declines", "Offers declined", "reason", declines)
        yield _labelled_counter("results", "Requests ended", "status", interpreter.results)
        yield _labelled_counter("evicted_pages", "KV cache pages evicted", "reason", stats.evicted_pages)
        yield _labelled_counter("fenced", "Stale or duplicate events that were ignored", "event", fenced)
        yield CounterMetricFamily(
            "segue_worker_late_events",
            "Loads and steps that finished after their pages were released",
            stats.late_events,
        )
        yield CounterMetricFamily(
            "segue_worker_preemptions", "Requests that the engine preempted; this should stay 0", stats.preemptions
        )
        if stats.prefilled_tokens is not None:
            yield CounterMetricFamily(
                "segue_worker_prefilled_tokens", "Prompt tokens that vLLM's scheduler has run", stats.prefilled_tokens
            )


def _labelled_counter(name: str, help_text: str, label: str, counts: Mapping[str, int]) -> CounterMetricFamily:
    family = CounterMetricFamily(f"segue_worker_{name}", help_text, labels=[label])
    for value, count in sorted(counts.items()):
        family.add_metric([value], count)
    return family
