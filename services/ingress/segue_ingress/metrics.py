"""Prometheus metrics of the ingress's HTTP requests."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from prometheus_client import CollectorRegistry, Counter, Histogram

from segue.counters import counter, gauge

_TTFT_BUCKETS = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)
_INTER_TOKEN_BUCKETS = (0.005, 0.01, 0.02, 0.03, 0.05, 0.075, 0.1, 0.2, 0.5, 1, 5)


@dataclass
class RequestCounters:
    """Plain numbers that are read at scrape time and exported as `segue_ingress_*`."""

    running: int = gauge("Requests that hold one of the max_requests slots")
    disconnects: int = counter("Requests whose client disconnected before the response was complete")
    errors_after_start: int = counter("Streams that ended with an error event")
    prompt_tokens: int = counter("Prompt tokens of finished requests")
    cached_tokens: int = counter("Prompt tokens whose KV cache was reused")
    completion_tokens: int = counter("Generated tokens of finished requests")
    request_memory_bytes: int = gauge("Memory reserved by requests in flight")
    token_cache_hits: int = counter("Chat prompts that reused the token ids of an earlier turn")
    token_cache_misses: int = counter("Multi-turn chat prompts with no earlier turn in the token cache")
    token_cache_spliced_tokens: int = counter("Prompt tokens taken from the token cache")
    token_cache_bytes: int = gauge("Size of the token cache")


class RequestMetrics:
    """The request counters and latency histograms of one ingress process."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.counters = RequestCounters()
        self.requests = Counter(
            "segue_ingress_requests", "Requests by endpoint and status", ["endpoint", "code"], registry=registry
        )
        self.ttft = Histogram(
            "segue_ingress_ttft_seconds",
            "Time from submission to a router until the first token",
            buckets=_TTFT_BUCKETS,
            registry=registry,
        )
        self.inter_token = Histogram(
            "segue_ingress_inter_token_seconds",
            "Time between tokens of a stream",
            buckets=_INTER_TOKEN_BUCKETS,
            registry=registry,
        )
        self._cache_hit_tokens = Counter(
            "segue_ingress_cache_hit_tokens",
            "Prompt tokens whose KV cache was reused, by the tier that held it",
            ["tier"],
            registry=registry,
        )
        # Create the series at zero, or Prometheus's rate() would miss their first increment.
        for tier in ("gpu", "ram", "ssd", "peer", "object"):
            self._cache_hit_tokens.labels(tier)

    def count_cache_hits(self, cached_tokens: int, restored_by_tier: Mapping[str, int]) -> None:
        """Count a request's cached tokens. Those that were not restored were already on the device."""
        self._cache_hit_tokens.labels("gpu").inc(max(0, cached_tokens - sum(restored_by_tier.values())))
        for tier, tokens in restored_by_tier.items():
            self._cache_hit_tokens.labels(tier).inc(tokens)
