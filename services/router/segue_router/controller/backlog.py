"""Predict how long a new request would wait, so that the router can shed overload before the client has waited.

`RouterMachine` keeps its backlog here: the requests that wait to start or resume, whether in the router's queue or in a
worker's. A new request waits for the device time of the requests that are ahead of it, divided by this router's part of
the workers. Both come from the `Demand` in each request's plan:

    prefill_ms, decode_ms   The device time that the request's input and its expected output need.
    workers, free_lanes     This router's share of the model's workers and of their free lanes. They may be fractions.

Tenants are served side by side. So another tenant is ahead only with as much work as the new request's own tenant has
waiting, plus one request. With equal tenant weights, requests of 1 s each and one worker:

    backlog                 tenant a has 10 requests, and tenant b has 2
    a new request of a      waits for a's 10 and b's 2           12 s
    a new request of b      waits for b's 2 and 2 + 1 of a's      5 s

The tenant with the largest backlog therefore has the longest wait, and is shed first.

The prediction leaves out the request's own prefill and the rest of the answers that are running.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import NamedTuple

from cachetools import LRUCache

from segue.protocol.messages import GenerationRequest
from segue_router.routing.plan import Demand

MIN_REQUESTS_AHEAD = 16
"""A shorter backlog is a burst, such as one agent's parallel requests on a slow device, and is never shed."""

_MAX_TENANTS = 4_096
_SMOOTHING = 0.1  # The factor of the newest sample in a moving average.


@dataclass(frozen=True, slots=True)
class Wait:
    """The predicted wait of a request, and the number of requests that cause it."""

    ms: float
    requests_ahead: float

    def is_too_long(self, limit_ms: float) -> bool:
        """Return whether a new request with this wait should be shed."""
        return self.ms > limit_ms and self.requests_ahead >= MIN_REQUESTS_AHEAD


class _Work(NamedTuple):
    """The device time that some requests are expected to need."""

    prefill_ms: float
    decode_ms: float

    @property
    def total_ms(self) -> float:
        return self.prefill_ms + self.decode_ms


@dataclass(frozen=True, slots=True)
class _Entry:
    order: tuple[int, int]  # Priority and arrival, by which a tenant's requests are served.
    prefill_ms: float
    decode_ms: float


class Backlog:
    """The waiting work by model and tenant. A tenant that is missing from `tenant_weights` has 1."""

    def __init__(self, tenant_weights: dict[str, float]) -> None:
        self._tenant_weights = tenant_weights
        self._entries: dict[str, dict[str, dict[str, _Entry]]] = {}  # By model, tenant and request id.
        # By tenant, the average of real output over expected output. The expected output (`predicted_tokens`) is
        # derived from the token limit, and most answers are far shorter. The fraction corrects `decode_ms` for that.
        self._output_fractions: LRUCache[str, float] = LRUCache(_MAX_TENANTS)

    def __len__(self) -> int:
        return sum(len(entries) for tenants in self._entries.values() for entries in tenants.values())

    def put(self, request: GenerationRequest, arrival: int, demand: Demand) -> None:
        """Add a waiting request, or update it from a newer plan."""
        entry = _Entry((request.priority, arrival), demand.prefill_ms, demand.decode_ms)
        self._entries.setdefault(request.model, {}).setdefault(request.tenant, {})[request.request_id] = entry

    def discard(self, request: GenerationRequest) -> None:
        """Remove a request that has started or ended, if it is listed."""
        tenants = self._entries.get(request.model, {})
        entries = tenants.get(request.tenant, {})
        if entries.pop(request.request_id, None) is None:
            return
        if not entries:
            del tenants[request.tenant]
        if not tenants:
            del self._entries[request.model]

    def record_output(self, request: GenerationRequest, generated_tokens: int) -> None:
        """Record how many of its `predicted_tokens` a request has used, once it has ended."""
        sample = min(1.0, generated_tokens / request.predicted_tokens())
        average = self._output_fractions.get(request.tenant, sample)
        self._output_fractions[request.tenant] = average + _SMOOTHING * (sample - average)

    def wait(self, request: GenerationRequest, arrival: int, demand: Demand) -> Wait:
        """Predict the wait of a request.

        Args:
            arrival: The request's sequence number.
            demand: From the request's plan. It gives this router's part of the workers and of their free lanes.
        """
        tenants = self._entries.get(request.model, {})

        # The request waits for its own tenant's requests that sort before it.
        order = (request.priority, arrival)
        own_entries = [entry for entry in tenants.get(request.tenant, {}).values() if entry.order < order]
        own_work = self._work(request.tenant, own_entries)
        prefill_ms, decode_ms = own_work
        requests_ahead = float(len(own_entries))

        # Meanwhile each other tenant is served in proportion to its tenant weight, plus one request.
        ms_per_tenant_weight = own_work.total_ms / self._tenant_weights.get(request.tenant, 1.0)
        for tenant, entries in tenants.items():
            if tenant == request.tenant:
                continue
            work = self._work(tenant, entries.values())
            served_ms = ms_per_tenant_weight * self._tenant_weights.get(tenant, 1.0)
            served_fraction = served_ms / (work.total_ms or 1.0)  # The `or` avoids a division by zero.
            fraction_ahead = min(1.0, served_fraction + 1 / len(entries))
            prefill_ms += fraction_ahead * work.prefill_ms
            decode_ms += fraction_ahead * work.decode_ms
            requests_ahead += fraction_ahead * len(entries)

        # Every prefill that is ahead delays the new request. A decode delays it only if that request finds no free
        # lane. With 10 requests ahead and 4 free lanes, 60% of their decode time counts.
        fraction_without_lane = max(0.0, 1 - demand.free_lanes / requests_ahead) if requests_ahead else 0.0
        device_ms = prefill_ms + fraction_without_lane * decode_ms
        return Wait(ms=device_ms / demand.workers, requests_ahead=requests_ahead)

    def _work(self, tenant: str, entries: Collection[_Entry]) -> _Work:
        """Add up some of a tenant's entries."""
        return _Work(
            prefill_ms=sum(entry.prefill_ms for entry in entries),
            decode_ms=sum(entry.decode_ms for entry in entries) * self._output_fractions.get(tenant, 1.0),
        )
