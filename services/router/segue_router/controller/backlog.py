"""Predict how long a new request would wait, so that the router can shed overload before the client has waited.

The *backlog* is this router's requests that wait for their next token, whether here or in a worker's queue. The wait is
the device time of those that are ahead in fair order, divided by this router's part of the workers. Tenants are served
side by side, so another tenant is ahead with no more work than the request's own tenant has waiting, plus one request.
The tenant with the largest backlog therefore has the longest wait, and is shed first.

The prediction leaves out the request's own prefill and the rest of the answers that are running.
"""

from __future__ import annotations

from dataclasses import dataclass

from cachetools import LRUCache

from segue.protocol.messages import GenerationRequest
from segue_router.routing.plan import Demand

_MAX_TENANTS = 4_096
_SMOOTHING = 0.1


@dataclass(frozen=True, slots=True)
class Wait:
    """The predicted wait of a request, and the number of requests that cause it."""

    ms: float
    requests_ahead: float


@dataclass(frozen=True, slots=True)
class _Entry:
    order: tuple[int, int]  # Priority and arrival.
    prefill_ms: float
    decode_ms: float


class Backlog:
    """The waiting work by model and tenant. A tenant that is missing from `weights` has weight 1."""

    def __init__(self, weights: dict[str, float]) -> None:
        self._weights = weights
        self._entries: dict[str, dict[str, dict[str, _Entry]]] = {}  # By model, tenant and request id.
        # Most answers are far shorter than their limit. This is the average fraction of it that each tenant uses.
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
        if tenants.get(request.tenant, {}).pop(request.request_id, None) and not tenants[request.tenant]:
            del tenants[request.tenant]
            if not tenants:
                del self._entries[request.model]

    def learn(self, request: GenerationRequest, generated_tokens: int) -> None:
        """Record how many of its `predicted_tokens` a request has used."""
        sample = min(1.0, generated_tokens / request.predicted_tokens())
        average = self._output_fractions.get(request.tenant, sample)
        self._output_fractions[request.tenant] = average + _SMOOTHING * (sample - average)

    def wait(self, request: GenerationRequest, arrival: int, demand: Demand) -> Wait:
        """Predict the wait of a request whose plan has this demand."""
        tenants = self._entries.get(request.model, {})
        order = (request.priority, arrival)
        own = [entry for entry in tenants.get(request.tenant, {}).values() if entry.order < order]
        prefill_ms, decode_ms = self._work_ms(request.tenant, own)
        own_share_ms = (prefill_ms + decode_ms) / self._weights.get(request.tenant, 1.0)
        ahead = float(len(own))
        for tenant, entries in tenants.items():
            if tenant == request.tenant:
                continue
            other_prefill_ms, other_decode_ms = self._work_ms(tenant, list(entries.values()))
            allowed_ms = own_share_ms * self._weights.get(tenant, 1.0)
            part = min(1.0, allowed_ms / ((other_prefill_ms + other_decode_ms) or 1.0) + 1 / len(entries))
            prefill_ms += part * other_prefill_ms
            decode_ms += part * other_decode_ms
            ahead += part * len(entries)
        # The requests that get a free lane decode beside this one, not before it.
        without_lane = max(0.0, 1 - demand.free_lanes / ahead) if ahead else 0.0
        return Wait((prefill_ms + without_lane * decode_ms) / demand.workers, ahead)

    def _work_ms(self, tenant: str, entries: list[_Entry]) -> tuple[float, float]:
        """Return the prefill time and the expected decode time of a tenant's entries."""
        decode_ms = sum(entry.decode_ms for entry in entries) * self._output_fractions.get(tenant, 1.0)
        return sum(entry.prefill_ms for entry in entries), decode_ms
