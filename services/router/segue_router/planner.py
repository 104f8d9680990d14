"""Make the plans that the router's state machine asks for. This is the I/O around the `routing` package.

For each `PlanRequested` effect, a background task takes these steps:

1. It resolves the model name to its variants.
2. It hashes the prompt for each variant, unless a deferred request brings the hashes of its previous plan.
3. It runs `routing.steps.plan_steps`, which ranks the workers and may ask which of the prompt's chunks are in S3. The
   task looks that up in the catalog, and waits for the answer no longer than the lookup's budget.
4. If the model has no ready worker, `routing.coverage` decides how long the request may wait for one.
5. It returns the plan as a `Planned` event.

Every effect is answered. A slow or unavailable catalog only makes the plan worse, because it is then based on cached
entries. A router that has no endpoint map, or cannot resolve the model name, refuses the request.

A stream that has begun stays on its variant while a worker of that variant has capacity for it, because only those
workers can restore its KV cache. Otherwise it moves to any variant with the same weights hash, and is prefilled there.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from segue.continuation.errors import IdentityError
from segue.protocol.catalog_facts import Model
from segue.protocol.common import GenerationRequest
from segue.service.logs import get_logger
from segue_router.catalog.chunk_lookup import ChunkLookup
from segue_router.catalog.endpoint_map import EndpointMap
from segue_router.catalog.model_resolver import ModelResolver, ModelUnresolvedError
from segue_router.clock import Spawn, now_ms
from segue_router.controller.effects import PlanRequested
from segue_router.controller.events import Planned, RouterEvent
from segue_router.controller.fair_queue import WaitReason
from segue_router.metrics import RouterMetrics
from segue_router.routing.coverage import Coverage
from segue_router.routing.fleet import Fleet
from segue_router.routing.match import HashedPrompt, hash_prompt
from segue_router.routing.plan import Obstacle, ObstacleKind, Plan
from segue_router.routing.planner import no_worker, plan_request
from segue_router.routing.steps import LookUp, plan_steps
from segue_router.tracing import RequestSpans

_LONG_LOOKUP_BUDGET_S = 2.0
"""Replaces the usual budget for `Explain`, for a resumed stream, and for a request that has waited for a worker."""
_LOOKUP_S_PER_TOKEN = 1e-5
"""Added to the budget for each token when a whole prompt is looked up.

A long prompt is worth a longer wait, since giving up means prefilling it, which takes a GPU about ten times as long.
"""
_MAX_LOOKUPS_AFTER_WAIT = 8
"""A model's first ready worker wakes all requests that have waited for it. Only this many hash and look up at once.

A request's budget starts when it gets one of these places. A hung catalog still does not cost one budget per group of
requests: `ChunkLookup` notices the hang within two budgets, and skips the remaining lookups.
"""

log = get_logger(__name__)


@dataclass(frozen=True)
class Explanation:
    """A plan and its inputs, for the `Explain` RPC."""

    plan: Plan
    prompts: tuple[HashedPrompt, ...]  # One for each variant of the model.
    revision: int  # The etcd revision at which the catalog answered, or 0 if it did not.


class _LookedUp(NamedTuple):
    """The result of looking a prompt up for each variant."""

    prompts: list[HashedPrompt]  # With the catalog's entries filled in.
    revision: int  # The etcd revision at which the catalog answered, or 0 if only cached entries were used.


class Planner:
    """Makes plans in background tasks.

    Args:
        feed: Passes an event to the state machine.
        lookup_budget_s: How long a new request's plan waits for the catalog.
        coverage: Decides what happens to a request whose model has no ready worker.
    """

    def __init__(
        self,
        endpoints: EndpointMap,
        models: ModelResolver,
        lookups: ChunkLookup,
        fleet: Fleet,
        feed: Callable[[RouterEvent], None],
        spawn: Spawn,
        spans: RequestSpans,
        metrics: RouterMetrics,
        lookup_budget_s: float,
        coverage: Coverage,
    ) -> None:
        self._endpoints = endpoints
        self._models = models
        self._lookups = lookups
        self._fleet = fleet
        self._feed = feed
        self._spawn = spawn
        self._spans = spans
        self._metrics = metrics
        self._lookup_budget_s = lookup_budget_s
        self._coverage = coverage
        self._lookups_after_wait = asyncio.Semaphore(_MAX_LOOKUPS_AFTER_WAIT)

    def plan(self, effect: PlanRequested) -> None:
        """Start planning. The result arrives as a `Planned` event."""
        self._spawn(self._plan_and_feed(effect), "plan")

    async def explain(self, request: GenerationRequest) -> Explanation:
        """Return the plan that a request would get now, from a fresh catalog lookup.

        Raises:
            ModelUnresolvedError: If the model name is not cached and the catalog is unavailable.
            IdentityError: If the tenant salt is malformed.
        """
        hashed = [hash_prompt(model, request) for model in await self._models.resolve(request.model)]
        lookups = (
            self._lookups.lookup(prompt, request, _LONG_LOOKUP_BUDGET_S, force_refresh=True) for prompt in hashed
        )
        results = await asyncio.gather(*lookups)
        prompts = tuple(result.prompt for result in results)
        plan = plan_request(request, prompts, self._fleet, now_ms())
        return Explanation(plan, prompts, min((result.revision for result in results), default=0))

    async def _plan_and_feed(self, effect: PlanRequested) -> None:
        with self._spans.planning(effect.request_id, effect.plan_id) as span:
            plan = await self._make_plan(effect)
            span.set_attribute("segue.ranked", len(plan.ranked))
            if plan.obstacle is not None:
                span.set_attribute("segue.obstacle", plan.obstacle.kind.value)
        self._feed(Planned(effect.request_id, effect.plan_id, plan))

    async def _make_plan(self, effect: PlanRequested) -> Plan:
        request = effect.request
        if not self._endpoints.received:
            return _refusal("the router has not reached the catalog since it started")

        # The model name refers to the `listed` variants, and the request may run on the `allowed` ones.
        while True:
            try:
                listed = await self._models.resolve(request.model)
            except ModelUnresolvedError as error:
                return _refusal(str(error))

            if effect.fingerprint:  # The stream has begun.
                allowed = self._variants_for_stream(effect, listed)
                plan = await self._plan_stream(effect, allowed)
            else:
                allowed = listed
                plan = await self._plan_for_variants(effect, allowed)

            # If the name's variants change, the queued requests are woken. This request was not queued yet, so after a
            # change during planning it must try again now, or it would wait in vain. A change of the workers cannot be
            # missed in this way, because they were read after the last `await`.
            if plan.obstacle is None or listed == self._models.cached(request.model):
                break

        return self._coverage.apply(
            plan,
            request,
            pinned=effect.fingerprint,
            fingerprints=[model.fingerprint for model in listed],
            avoid=effect.avoid,
            same_weights=[model.fingerprint for model in allowed],
        )

    def _variants_for_stream(self, effect: PlanRequested, listed: Sequence[Model]) -> tuple[Model, ...]:
        """Return the variants that may continue a stream. Its own variant may, even if the name no longer lists it."""
        request = effect.request
        weights_hash = request.weights_hash or self._models.weights_hash(effect.fingerprint)
        others = tuple(
            model
            for model in listed
            if model.fingerprint != effect.fingerprint and _can_continue(model, request, weights_hash)
        )
        own = self._models.model(effect.fingerprint)
        return others if own is None else (own, *others)

    async def _plan_stream(self, effect: PlanRequested, models: Sequence[Model]) -> Plan:
        """Plan a stream on its own variant if a worker there has capacity, and otherwise on all of `models`."""
        if not models:
            detail = f"no known variant of model {effect.request.model!r} can continue this stream"
            return Plan(obstacle=Obstacle(ObstacleKind.NO_WORKER, detail))

        own = [model for model in models if model.fingerprint == effect.fingerprint]
        # A starved stream has no preference, and takes the first capacity that any worker reserves for it.
        prefers_own = len(models) > 1 and not effect.reserve_if_declined
        if prefers_own and self._has_ready_worker(effect.request, own):
            plan = await self._plan_for_variants(effect, own)
            if _has_free_capacity(plan, effect.avoid):
                return plan
        return await self._plan_for_variants(effect, models)

    async def _plan_for_variants(self, effect: PlanRequested, models: Sequence[Model]) -> Plan:
        """Plan a request on these variants, with the lookup budget that suits its history."""
        request = effect.request
        long_budget_s = max(self._lookup_budget_s, _LONG_LOOKUP_BUDGET_S)
        waited_for_worker = effect.waited_for is WaitReason.NO_WORKER
        if not models or not waited_for_worker:  # The usual case.
            # A resumed stream's history is probably stored, and the catalog is busiest just after a node is lost.
            budget_s = long_budget_s if effect.fingerprint else self._lookup_budget_s
            return await self._hash_and_rank(effect, models, budget_s)

        # Hundreds of long prompts may be waiting for a worker, so do not hash them while there is still none.
        if not self._has_ready_worker(request, models):
            return Plan(obstacle=no_worker(request))
        # Ask the catalog again. The model's last worker may have stored this conversation in its drain, after the
        # request's first lookup.
        async with self._lookups_after_wait:
            return await self._hash_and_rank(replace(effect, query_catalog=True), models, long_budget_s)

    async def _hash_and_rank(self, effect: PlanRequested, models: Sequence[Model], budget_s: float) -> Plan:
        """Plan the request, waiting at most `budget_s` in total for the catalog, plus an allowance for each token."""
        request = effect.request
        deadline_ms = now_ms() + budget_s * 1_000
        prompts = _hash_for_variants(models, request, effect.hashed)
        revision = 0
        steps = plan_steps(
            request,
            prompts,
            self._fleet,
            now_ms,
            effect.avoid,
            skip_fast_path=effect.skip_fast_path,
            reserve_if_declined=effect.reserve_if_declined,
            suspect=effect.suspect,
            may_use_slow_worker=effect.may_use_slow_worker,
        )
        step = next(steps)
        if isinstance(step, Plan):  # The prompt is short or on a device, so the catalog is not needed.
            self._metrics.record_lookup("covered")

        # Each step before the plan is a question for the catalog. `plan_steps` reads the answer from the step object:
        # - `LookUp` asks for the entries of the whole prompt. Its answer replaces `step.prompts`.
        # - `HasMore` asks whether more than `step.tokens` of the prompt are stored. Its answer defaults to True.
        while not isinstance(step, Plan):
            if isinstance(step, LookUp):
                budget_s += _LOOKUP_S_PER_TOKEN * request.max_cached_tokens
                step.prompts, revision = await self._look_up_chunks(step.prompts, effect, budget_s)
            elif effect.query_catalog:
                step.answer = await self._lookups.has_more(step.prompt, request, step.tokens, budget_s)
            step = next(steps)
            budget_s = max(0.0, deadline_ms - now_ms()) / 1_000
        return replace(step, revision=revision, hashed=tuple(prompts))

    def _has_ready_worker(self, request: GenerationRequest, models: Sequence[Model]) -> bool:
        """Return whether a live worker that is not draining has one of these variants and the request's tokenizer."""
        return any(
            model.fingerprint in view.heartbeat.models and request.suits_tokenizer(view.heartbeat.tokenizer)
            for view in self._fleet.views().values()
            if not view.draining
            for model in models
        )

    async def _look_up_chunks(
        self, prompts: Sequence[HashedPrompt], effect: PlanRequested, budget_s: float
    ) -> _LookedUp:
        """Fill in the catalog's entries for each variant, from the cache alone if the effect says so."""
        if not effect.query_catalog:
            return _LookedUp([self._lookups.from_cache(prompt, effect.request) for prompt in prompts], revision=0)
        lookups = (self._lookups.lookup(prompt, effect.request, budget_s) for prompt in prompts)
        results = await asyncio.gather(*lookups)
        revision = max((result.revision for result in results), default=0)
        return _LookedUp([result.prompt for result in results], revision)


def _refusal(detail: str) -> Plan:
    """Return a plan that makes the ingress try another router."""
    return Plan(obstacle=Obstacle(ObstacleKind.REFUSED, detail))


def _can_continue(model: Model, request: GenerationRequest, weights_hash: str) -> bool:
    """Return whether a variant has a stream's weights hash and enough context. Tokenizers are compared per worker."""
    if not weights_hash or model.weights_hash != weights_hash:
        return False
    is_context_unknown = not model.max_context
    return is_context_unknown or len(request.tokens) < model.max_context


def _has_free_capacity(plan: Plan, avoid: Collection[str]) -> bool:
    """Return whether the plan's best worker is not to be avoided, and need not preempt another request."""
    if not plan.ranked:
        return False
    needs_preemption = plan.prompt.preempting_tenant is not None  # It is set only if all workers are full.
    return plan.ranked[0].candidate.worker not in avoid and not needs_preemption


def _hash_for_variants(
    models: Sequence[Model], request: GenerationRequest, known: Sequence[HashedPrompt]
) -> list[HashedPrompt]:
    """Return the prompt's chain of chunk hashes for each variant, leaving out any for which hashing fails."""
    prompts = []
    for model in models:
        earlier = next((prompt for prompt in known if prompt.model == model), None)
        try:
            prompts.append(earlier or hash_prompt(model, request))
        except IdentityError as error:
            log.error("cannot hash the prompt for a model variant", fingerprint=model.fingerprint, reason=str(error))
    return prompts
