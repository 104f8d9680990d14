"""Prometheus metrics of the ingress's HTTP requests."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from prometheus_client import CollectorRegistry, Counter, Histogram

from segue.counters import counter, counter_by, gauge

_TTFT_BUCKETS = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)
_INTER_TOKEN_BUCKETS = (0.005, 0.01, 0.02, 0.03, 0.05, 0.075, 0.1, 0.2, 0.5, 1, 5)


@dataclass
class RequestCounters:
    """Plain numbers that are read at scrape time and exported as `segue_ingress_*`."""

    requests_in_flight: int = gauge("Requests that hold one of the max_requests slots")
    errors_after_start: int = counter("Streams that ended with an error event")
    prompt_tokens: int = counter("Prompt tokens of finished requests")
    prompt_tokens_cached: dict[str, int] = counter_by(
        "tier", ("gpu", "ram", "ssd", "peer", "object"), "Prompt tokens whose KV cache was reused"
    )
    generation_tokens: int = counter("Generated tokens of finished requests")
    tool_calls_refused: int = counter("Doubtful tool calls, which were returned so that no client runs them")
    request_memory_bytes: int = gauge("Memory reserved by requests in flight")
    token_cache_lookups: dict[str, int] = counter_by(
        "result", ("hit", "miss"), "Multi-turn chat prompts, by whether an earlier turn was in the token cache"
    )


class RequestMetrics:
    """The request counters and latency histograms of one ingress process."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.counters = RequestCounters()
        self.requests = Counter(
            "segue_ingress_requests", "Requests by endpoint and status", ["endpoint", "code"], registry=registry
        )
        self.ttft = Histogram(
            "segue_ingress_time_to_first_token_seconds",
            "Time from submission to a router until the first token",
            buckets=_TTFT_BUCKETS,
            registry=registry,
        )
        self.inter_token = Histogram(
            "segue_ingress_inter_token_latency_seconds",
            "Time between tokens of a stream",
            buckets=_INTER_TOKEN_BUCKETS,
            registry=registry,
        )

    def count_cache_hits(self, cached_tokens: int, restored_by_tier: Mapping[str, int]) -> None:
        """Count a request's cached tokens. Those that were not restored were already on the device."""
        by_tier = self.counters.prompt_tokens_cached
        by_tier["gpu"] += max(0, cached_tokens - sum(restored_by_tier.values()))
        for tier, tokens in restored_by_tier.items():
            by_tier[tier] = by_tier.get(tier, 0) + tokens  # A newer worker may report another tier.
