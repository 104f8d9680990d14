"""Prometheus metrics of the ingress's HTTP requests."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from segue.counters import counter, counter_by, gauge

_MODEL_LABEL = "model_name"
_TIERS = ("gpu", "ram", "ssd", "peer", "object")
# Any token, not only the first, can wait for a new worker until the request's deadline, which is 2,700 s in the chart.
_STALL_BUCKETS = (1, 2.5, 5, 10, 30, 60, 120, 300, 600, 1_200, 1_800, 3_600)
_TTFT_BUCKETS = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, *_STALL_BUCKETS)
_INTER_TOKEN_BUCKETS = (0.005, 0.01, 0.02, 0.03, 0.05, 0.075, 0.1, 0.2, 0.5, *_STALL_BUCKETS)


@dataclass
class RequestCounters:
    """Plain numbers that are read at scrape time and exported as `segue_ingress_*`.

    `gauge`, `counter` and `counter_by` declare a field that starts at 0, with its help text. A `counter_by` field is a
    dictionary with a count for each value of its label.
    """

    requests_in_flight: int = gauge("Requests that hold one of the max_requests slots")
    errors_after_start: int = counter("Streams that ended with an error event")
    tool_calls_refused: int = counter("Doubtful tool calls, which were returned so that no client runs them")
    request_memory_bytes: int = gauge("Memory reserved by requests in flight")
    token_cache_lookups: dict[str, int] = counter_by(
        "result", ("hit", "miss"), "Multi-turn chat prompts, by whether an earlier turn was in the token cache"
    )


class Latencies:
    """A histogram of seconds. That of `prometheus_client` takes locks, and is too slow to update for every token."""

    def __init__(self, bounds: Sequence[float]) -> None:
        self.total_s = 0.0
        self._bounds = (*bounds, math.inf)
        self._counts = [0] * len(self._bounds)

    def observe(self, seconds: float, samples: int = 1) -> None:
        self._counts[bisect_left(self._bounds, seconds)] += samples
        self.total_s += seconds * samples

    def buckets(self) -> list[tuple[str, float]]:
        """Return each bound as Prometheus writes it, with the number of samples up to it."""
        return list(zip(map(floatToGoString, self._bounds), accumulate(self._counts), strict=True))


@dataclass
class _ModelSeries:
    """The series with one value of `model_name`."""

    requests: Counter[tuple[str, int]] = field(default_factory=Counter)  # By endpoint and status.
    prompt_tokens: int = 0
    cached_tokens: Counter[str] = field(default_factory=lambda: Counter(dict.fromkeys(_TIERS, 0)))  # By tier.
    generation_tokens: int = 0
    ttft: Latencies = field(default_factory=lambda: Latencies(_TTFT_BUCKETS))
    inter_token: Latencies = field(default_factory=lambda: Latencies(_INTER_TOKEN_BUCKETS))


class RequestMetrics(Collector):
    """The request counters and latency histograms of one ingress process. Use it from the event loop only.

    The label `model_name` is the name of a model that is served now, or else empty. Clients can therefore not create
    series, and those of a removed model disappear with it.
    """

    def __init__(self, registry: CollectorRegistry) -> None:
        self.counters = RequestCounters()
        self._served: dict[str, _ModelSeries] = {}
        self._unnamed = _ModelSeries()
        registry.register(self)

    def set_models(self, names: Collection[str]) -> None:
        """Delete the series of models that are no longer served, and start those of new models at 0.

        Prometheus misses the first increase of a series that did not start at 0.
        """
        self._served = {name: self._served.get(name) or _ModelSeries() for name in names}

    def ttft(self, model: str) -> Latencies:
        return self._series(model).ttft

    def inter_token(self, model: str) -> Latencies:
        return self._series(model).inter_token

    def count_request(self, endpoint: str, status: int, model: str | None) -> None:
        self._series(model or "").requests[endpoint, status] += 1

    def count_tokens(self, model: str, *, prompt: int, generated: int) -> None:
        series = self._series(model)
        series.prompt_tokens += prompt
        series.generation_tokens += generated

    def count_cache_hits(self, model: str, cached_tokens: int, restored_by_tier: Mapping[str, int]) -> None:
        """Count a request's cached tokens by tier. Tokens that were not restored were already on the device."""
        by_tier = self._series(model).cached_tokens
        by_tier["gpu"] += max(0, cached_tokens - sum(restored_by_tier.values()))
        for tier, tokens in restored_by_tier.items():
            by_tier[tier] += tokens

    def collect(self) -> list[Metric]:
        """Return the metrics for a scrape."""
        by_model = [_MODEL_LABEL]
        requests = CounterMetricFamily(
            "segue_ingress_requests", "Requests by endpoint and status", labels=[*by_model, "endpoint", "code"]
        )
        prompt_tokens = CounterMetricFamily(
            "segue_ingress_prompt_tokens", "Prompt tokens of finished requests", labels=by_model
        )
        cached_tokens = CounterMetricFamily(
            "segue_ingress_prompt_tokens_cached", "Prompt tokens whose KV cache was reused", labels=[*by_model, "tier"]
        )
        generation_tokens = CounterMetricFamily(
            "segue_ingress_generation_tokens", "Generated tokens of finished requests", labels=by_model
        )
        ttft = HistogramMetricFamily(
            "segue_ingress_time_to_first_token_seconds",
            "Time from submission to a router until the first token",
            labels=by_model,
        )
        inter_token = HistogramMetricFamily(
            "segue_ingress_inter_token_latency_seconds", "Time between tokens of a stream", labels=by_model
        )

        for name, series in {**self._served, "": self._unnamed}.items():
            for (endpoint, status), count in series.requests.items():
                requests.add_metric([name, endpoint, str(status)], count)
            # Tokens lack a name only if a request has outlasted its model. Until then, a dashboard shows no such row.
            if name or series.prompt_tokens or series.ttft.total_s:
                prompt_tokens.add_metric([name], series.prompt_tokens)
                for tier, tokens in series.cached_tokens.items():
                    cached_tokens.add_metric([name, tier], tokens)
                generation_tokens.add_metric([name], series.generation_tokens)
                ttft.add_metric([name], series.ttft.buckets(), series.ttft.total_s)
                inter_token.add_metric([name], series.inter_token.buckets(), series.inter_token.total_s)
        return [requests, prompt_tokens, cached_tokens, generation_tokens, ttft, inter_token]

    def _series(self, model: str) -> _ModelSeries:
        return self._served.get(model, self._unnamed)
