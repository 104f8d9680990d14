"""Suspension: stop routing to a worker that is alive but fails its requests. Times are ms on the router's clock.

A failed attempt may be the request's fault. It therefore counts against the worker only once the same request has
completed on another worker, and only until the worker itself completes an attempt. After `MIN_FAILURES` of them the
worker is *faulty*. Faulty workers are suspended as far as their model can spare them, the earliest first.

After a backoff, a suspended worker may get one ordinary request as a *probe*. A request does not return to a worker
that failed it while its model has another, so a failed probe costs its client only a retry.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field

from cachetools import LRUCache

from segue.protocol.messages import GenerationRequest

MIN_FAILURES = 3
FIRST_BACKOFF_MS = 5_000.0
MAX_BACKOFF_MS = 60_000.0
SHARED_MS = 60_000.0
"""For this long after a worker has served one tenant, another tenant's failures alone cannot suspend it."""
PROBE_DEADLINE_FACTOR = 1.5
"""A probe's deadline should be this multiple of the engine's timeout: it may stall that long, then run elsewhere."""
PROBE_FALLBACK_MS = 300_000.0
"""If no better probe has come for this long, any request may be one."""

_UNREPORTED_ENGINE_TIMEOUT_MS = 120_000
_MAX_FAILED_REQUESTS = 4_096


@dataclass(slots=True, eq=False)
class _Record:
    """What one worker process has done since it last completed an attempt. It is replaced at each completion."""

    served_ms: dict[str, float] = field(default_factory=dict)  # The latest completions of the last two tenants.
    failures: int = 0
    tenants: set[str] = field(default_factory=set)  # The tenants of those failures.
    backoff_ms: float = FIRST_BACKOFF_MS
    probed_ms: float = math.inf
    probe_at_ms: float = 0.0


class Suspensions:
    """Decides which workers are suspended, by worker id.

    Args:
        ready_models: Returns the model fingerprints of each worker that is not draining.
        engine_timeout_ms: Returns the engine's timeout from a worker's heartbeat.
        on_change: Called with a worker and whether it is now suspended.
    """

    def __init__(
        self,
        ready_models: Callable[[], Mapping[str, Collection[str]]],
        engine_timeout_ms: Callable[[str], int],
        on_change: Callable[[str, bool], None],
    ) -> None:
        self.suspended: list[str] = []
        self._ready_models = ready_models
        self._engine_timeout_ms = engine_timeout_ms
        self._on_change = on_change
        self._records: dict[str, _Record] = {}
        self._faulty: dict[str, _Record] = {}  # Earliest first.
        # By request id, the workers that failed it, with their record and the time.
        self._failed: LRUCache[str, dict[str, tuple[_Record, float]]] = LRUCache(_MAX_FAILED_REQUESTS)

    def failed_workers(self, request: GenerationRequest) -> Collection[str]:
        """Return the workers that have failed this request."""
        return self._failed.get(request.request_id, {}).keys()

    def closed_workers(self, request: GenerationRequest, now_ms: float) -> Collection[str]:
        """Return the suspended workers, except those that this request may probe now."""
        return {
            worker
            for worker in self.suspended
            if now_ms < self._faulty[worker].probe_at_ms + self._probe_delay_ms(worker, request)
        }

    def offered(self, worker: str, now_ms: float) -> None:
        """Record an offer. If the worker is suspended, this is its probe, and the next one waits for a backoff."""
        if worker in self.suspended:
            record = self._faulty[worker]
            record.probed_ms, record.probe_at_ms = now_ms, now_ms + record.backoff_ms

    def failed(self, worker: str, request_id: str, now_ms: float) -> None:
        """Record that the worker reported an attempt as failed."""
        self._failed.setdefault(request_id, {})[worker] = (self._records.setdefault(worker, _Record()), now_ms)

    def completed(self, worker: str, request_id: str, tenant: str, now_ms: float) -> None:
        """Clear the worker that completed an attempt, and blame those that failed the same request."""
        previous = self._records.get(worker)
        others = [item for item in previous.served_ms.items() if item[0] != tenant] if previous else []
        self._records[worker] = _Record(dict([*others[-1:], (tenant, now_ms)]))
        if self._faulty.pop(worker, None):
            self.update()
        for other, (record, failed_ms) in self._failed.pop(request_id, {}).items():
            if self._records.get(other) is record:
                self._blame(other, record, tenant, failed_ms, now_ms)

    def forget(self, worker: str) -> None:
        """Forget a worker process that is gone."""
        self._records.pop(worker, None)
        self._faulty.pop(worker, None)
        self.suspended = [other for other in self.suspended if other != worker]
        self.update()

    def update(self) -> None:
        """Choose the faulty workers to suspend. Call this whenever `ready_models` changes."""
        if not (self._faulty or self.suspended):
            return
        ready = self._ready_models()
        sizes = Counter(model for models in ready.values() for model in models)
        spare = Counter({model: 1 if size == 2 else size // 3 for model, size in sizes.items()})
        before = self.suspended
        self.suspended = []
        for worker in self._faulty:
            if worker in ready and all(spare[model] for model in ready[worker]):
                spare.subtract(ready[worker])
                self.suspended.append(worker)
        for worker in sorted(set(before) ^ set(self.suspended)):
            self._on_change(worker, worker in self.suspended)

    def _probe_delay_ms(self, worker: str, request: GenerationRequest) -> float:
        """Return how long a due probe waits for a request that is likelier than this one to survive a failure."""
        if self.failed_workers(request):
            return PROBE_FALLBACK_MS
        timeout_ms = self._engine_timeout_ms(worker) or _UNREPORTED_ENGINE_TIMEOUT_MS
        if request.deadline_ms < PROBE_DEADLINE_FACTOR * timeout_ms:
            # Only a stall would fail this request, so one such request is risked per timeout.
            return min(timeout_ms, PROBE_FALLBACK_MS)
        return 0.0

    def _blame(self, worker: str, record: _Record, tenant: str, failed_ms: float, now_ms: float) -> None:
        if worker in self._faulty:
            if failed_ms >= record.probed_ms:
                record.backoff_ms = min(2 * record.backoff_ms, MAX_BACKOFF_MS)
                record.probe_at_ms = failed_ms + record.backoff_ms
            return
        record.failures += 1
        record.tenants.add(tenant)
        serves_others = any(other != tenant and now_ms < at_ms + SHARED_MS for other, at_ms in record.served_ms.items())
        if record.failures >= MIN_FAILURES and (len(record.tenants) > 1 or not serves_others):
            record.probe_at_ms = now_ms + record.backoff_ms
            self._faulty[worker] = record
            self.update()
