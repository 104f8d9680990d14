"""Count the requests for each model, from which an autoscaler sizes its workers, and limit those that are held.

A request for a model without workers keeps its slot and memory for the minutes that a worker needs to start. If several
models are served, such requests may therefore take only half of either.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from segue.counters import counter_by, gauge
from segue_ingress.errors import unavailable
from segue_ingress.settings import IngressSettings
from segue_ingress.upstream.model_directory import ModelDirectory

_RETRY_AFTER_S = 10.0


@dataclass
class DemandCounters:
    """Exported as `segue_ingress_model_*`, with the label `model_name`."""

    requests_in_flight: int = gauge("Generation requests that are held, queued or running")
    requests: dict[str, int] = counter_by(
        "outcome", ("admitted", "shed"), "Generation requests that ended; shed ones were refused for lack of workers"
    )


class ModelDemand:
    """The generation requests of one ingress. Every `model` is a served name, never an alias."""

    def __init__(self, directory: ModelDirectory, settings: IngressSettings) -> None:
        self._directory = directory
        self._max_held_requests = settings.max_requests / 2
        self._max_held_bytes = settings.request_memory_bytes / 2
        self._counters: defaultdict[str, DemandCounters] = defaultdict(DemandCounters)
        self._bytes: Counter[str] = Counter()

    def read(self) -> list[tuple[Sequence[str], DemandCounters]]:
        """Return the counters of exactly the models that are listed now."""
        return [((model.name,), self._counters[model.name]) for model in self._directory.list_models()]

    def check_room(self, model: str) -> None:
        """Shed a new request with `ApiError` (503) if it would be held, and held requests have their half."""
        listed = self._directory.list_models()
        without_workers = [other.name for other in listed if not other.has_workers]
        # A model's first request is always held, because it makes the autoscaler start a worker.
        if len(listed) == 1 or model not in without_workers or not self._counters[model].requests_in_flight:
            return
        held = sum(self._counters[name].requests_in_flight for name in without_workers)
        held_bytes = sum(self._bytes[name] for name in without_workers)
        if held >= self._max_held_requests or held_bytes >= self._max_held_bytes:
            self.count_ended(model, shed=True)
            raise unavailable(
                f"The model `{model}` has no worker yet, and the ingress has no room to hold another request: "
                "retry later, or raise the settings `max_requests` and `request_memory_bytes`.",
                _RETRY_AFTER_S,
            )

    @contextmanager
    def in_flight(self, model: str, memory_bytes: int) -> Iterator[None]:
        """Count a request and its reserved memory during the block."""
        self._counters[model].requests_in_flight += 1
        self._bytes[model] += memory_bytes
        try:
            yield
        finally:
            self._counters[model].requests_in_flight -= 1
            self._bytes[model] -= memory_bytes

    def count_ended(self, model: str, *, shed: bool) -> None:
        self._counters[model].requests["shed" if shed else "admitted"] += 1
