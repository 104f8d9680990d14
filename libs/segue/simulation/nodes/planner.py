"""The planner of a simulated router: production routing over the simulated catalog.

Like the real planner, it skips the catalog lookup when a worker has the prefix on its device, and falls back to
cached chunk facts when the lookup times out.
"""

from __future__ import annotations

from dataclasses import replace
from enum import IntEnum

from segue.controller.protocol import GenerationRequest, RankedCandidate, Tier
from segue.controller.router.effects import PlanRequested
from segue.controller.routing.fact_cache import FactCache
from segue.controller.routing.fast_path import device_prefix, plan_on_device, rest_is_new
from segue.controller.routing.fleet import Fleet
from segue.controller.routing.knobs import FactKnobs
from segue.controller.routing.match import Variant
from segue.controller.routing.plan import Obstacle, ObstacleKind, Plan
from segue.controller.routing.planner import plan_request
from segue.simulation.core import workload
from segue.simulation.nodes.environment import Environment

_LOOKUP_TIMEOUT_MS = 50.0
_FACT_KNOBS = FactKnobs(ttl_ms=500.0)


class PlanDefect(IntEnum):
    """The ways in which fault injection can corrupt a plan."""

    REVERSED = 0  # The worst candidate comes first.
    OTHER_MODEL = 1  # Candidates name a model that is not loaded.
    OLD_EPOCH = 2  # Candidates name a previous process.
    FALSE_CACHE_HIT = 3  # Candidates assume that the whole prompt is on the GPU.
    NO_CAPACITY = 4  # The plan wrongly reports a lack of capacity.
    NO_QUEUE = 5  # The busiest worker comes first, with a predicted queue time of 0.


class Planner:
    """Answers the `PlanRequested` effects of one router process. Each entry of `defects` corrupts one plan."""

    def __init__(self, env: Environment, fleet: Fleet) -> None:
        self.env, self.fleet = env, fleet
        self.facts = FactCache(_FACT_KNOBS)
        self.defects: list[PlanDefect] = []
        self._model = workload.model(max(spec.advertised_context or spec.context for spec in env.settings.workers))
        self._model_resolved = False

    def latency_ms(self, effect: PlanRequested) -> float:
        """Return how long planning takes, which depends on whether it waits for the catalog."""
        if not effect.query_catalog or (self._model_resolved and self._device_tokens(effect)):
            return 0.1
        catalog_ms = 2 * self.env.settings.catalog_ms
        unavailable = self.env.storage.catalog.unavailable_until > self.env.queue.now + catalog_ms
        return _LOOKUP_TIMEOUT_MS if unavailable else catalog_ms

    def plan(self, effect: PlanRequested) -> Plan:
        """Rank the workers with the information that is available now."""
        request = effect.request
        catalog_available = self.env.storage.catalog.unavailable_until <= self.env.queue.now
        self._model_resolved = self._model_resolved or catalog_available
        if not self._model_resolved:
            # A real router refuses, and its ingress tries again. Waiting for a heartbeat stands in for that.
            return Plan(obstacle=Obstacle(ObstacleKind.NO_CAPACITY, "no catalog has answered yet"))
        if request.model != workload.MODEL_NAME:
            return plan_request(request, (), self.fleet, self.env.queue.now, effect.avoid)
        variant = self._variant(request)
        on_device = self._device_tokens(effect) if effect.query_catalog else 0
        if on_device and (
            plan := plan_on_device(request, [variant], [on_device], self.fleet, self.env.queue.now, effect.avoid)
        ):
            return self._apply_defect(plan)
        if effect.query_catalog and not on_device and catalog_available:
            variant = self._with_catalog_entries(variant)
        else:
            variant = self._with_cached_entries(variant)
        plan = plan_request(request, (variant,), self.fleet, self.env.queue.now, effect.avoid, held=effect.held)
        return self._apply_defect(plan)

    def _with_catalog_entries(self, variant: Variant) -> Variant:
        """Look up the prompt's chunks in the catalog, and cache the result."""
        entries, tail = self.env.storage.catalog.look_up(variant.chain)
        self.facts.put(workload.FINGERPRINT, entries if tail is None else (*entries, tail), self.env.queue.now)
        return replace(variant, entries=entries, tail=tail)

    def _with_cached_entries(self, variant: Variant) -> Variant:
        """Look up the prompt's chunks in the results of earlier lookups."""
        hashes = [chunk.hash for chunk in variant.chain.chunks]
        entries = self.facts.known(workload.FINGERPRINT, hashes, self.env.queue.now).entries
        if len(entries) < len(hashes):
            return replace(variant, entries=entries)
        tails = (self.facts.entry(workload.FINGERPRINT, link.hash) for link in reversed(variant.chain.tails()))
        return replace(variant, entries=entries, tail=next((tail for tail in tails if tail is not None), None))

    def _device_tokens(self, effect: PlanRequested) -> int:
        """Return the prefix for the fast path, or 0. A held request has none, because it waits to fetch from a peer."""
        request = effect.request
        if effect.skip_fast_path or effect.held is not None or request.model != workload.MODEL_NAME:
            return 0
        variant = self._variant(request)
        tokens = device_prefix(request, variant, self.fleet, self.env.queue.now, effect.avoid)
        return tokens if tokens and rest_is_new(request, variant, self.fleet, tokens) else 0

    def _variant(self, request: GenerationRequest) -> Variant:
        return Variant(self._model, workload.hash_chain(request.tokens[: request.processed]))

    def _apply_defect(self, plan: Plan) -> Plan:
        if not self.defects:
            return plan
        defect = self.defects.pop(0)
        if defect is PlanDefect.NO_CAPACITY:
            return Plan(obstacle=Obstacle(ObstacleKind.NO_CAPACITY, "injected"))
        ranked = plan.ranked
        if not ranked:
            return plan
        if defect is PlanDefect.REVERSED:
            return replace(plan, ranked=ranked[::-1])
        if defect is PlanDefect.NO_QUEUE:
            by_queue = sorted(ranked, key=lambda option: -option.candidate.queue_ms)
            return replace(
                plan,
                ranked=tuple(replace(option, candidate=replace(option.candidate, queue_ms=0.0)) for option in by_queue),
            )
        return replace(plan, ranked=tuple(_corrupt_candidate(option, defect) for option in ranked))


def _corrupt_candidate(option: RankedCandidate, defect: PlanDefect) -> RankedCandidate:
    candidate = option.candidate
    if defect is PlanDefect.OTHER_MODEL:
        return replace(option, candidate=replace(candidate, fingerprint="0" * 64))
    if defect is PlanDefect.OLD_EPOCH:
        return replace(option, candidate=replace(candidate, epoch=max(0, candidate.epoch - 1)))
    length = candidate.cached_tokens + candidate.compute_tokens
    return replace(option, chain=(), candidate=replace(candidate, tier=Tier.GPU, cached_tokens=max(1, length - 1)))
