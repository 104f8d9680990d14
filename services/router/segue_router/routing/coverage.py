"""Plan a request whose model has no ready worker at this router.

The router passes every plan through `Coverage.apply`, which changes only the plans that found no worker. It sets how
long the request may wait, and the router machine then keeps the request in its queue and measures the wait.

For a new request, the tunnel pool's `no_coverage` setting decides:

- `wait`: the request may wait for `no_coverage_wait_s`.
- `fail`: it may not wait.
- `direct`: it is offered to the workers in the endpoint map over direct gRPC calls. If there are none, it waits.

A stream that has already delivered tokens can use direct calls too. Otherwise it waits until its own deadline. So does
the later step of an agent's task, unless the setting is `fail`: clients do not retry an error inside a stream.

Waiting is pointless after a rollout has replaced something that the request needs: the weights that generated a
stream's tokens, or the tokenizer that produced a request's ids. `_replaced_wait_s` detects that and shortens the wait.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from itertools import product
from typing import NamedTuple

from cachetools import LRUCache

from segue.protocol.catalog_facts import Endpoint
from segue.protocol.common import Candidate, GenerationRequest, RankedCandidate, TaskStep, Tier
from segue_router.routing.fleet import Fleet
from segue_router.routing.plan import Obstacle, ObstacleKind, Plan
from segue_router.tunnel_pool.core.policy import NoCoverage, PoolPolicy

REPLACED_WAIT_S = 5.0
"""How long a request waits for weights that seem replaced. This bridges a short gap in the endpoint map."""
_VARIANTS_REMEMBERED = 1024
_CURED_BY_ANOTHER_WORKER = (ObstacleKind.NO_WORKER, ObstacleKind.INVALID, ObstacleKind.MEMORY_ONLY)


class _ListedVariant(NamedTuple):
    """A worker in the endpoint map, and one variant that it serves."""

    endpoint: Endpoint
    fingerprint: str


class Coverage:
    """Uses the catalog's endpoint map to decide the fate of a request for which no worker is ready.

    Args:
        fleet: The live workers.
        policy: Returns the pool's policy, which an operator can change at runtime.
        may_call: Returns whether an endpoint may be called directly.
    """

    def __init__(self, fleet: Fleet, policy: Callable[[], PoolPolicy], may_call: Callable[[Endpoint], bool]) -> None:
        self._fleet = fleet
        self._policy = policy
        self._may_call = may_call
        self._listed: Sequence[Endpoint] = ()
        # By fingerprint and tokenizer, the epoch of the newest worker that any map has listed with them.
        self._newest_epochs: LRUCache[tuple[str, str], int] = LRUCache(_VARIANTS_REMEMBERED)

    def set_endpoints(self, endpoints: Sequence[Endpoint]) -> None:
        """Record the catalog's endpoint map."""
        self._listed = endpoints
        for endpoint in endpoints:
            for key in product(endpoint.models, (endpoint.tokenizer, "")):  # "" stands for any tokenizer.
                self._newest_epochs[key] = max(endpoint.epoch, self._newest_epochs.get(key, 0))

    def apply(
        self,
        plan: Plan,
        request: GenerationRequest,
        pinned: str,
        fingerprints: Sequence[str],
        avoid: Collection[str],
        same_weights: Sequence[str] = (),
    ) -> Plan:
        """Return `plan`, unless it found no worker. Then return direct calls, or an obstacle that limits the wait.

        Args:
            plan: The result of routing.
            pinned: The variant that generated the stream's latest token. It is empty for a new request, which may run
                on any variant of its model name.
            fingerprints: The variants of the request's model name.
            avoid: Workers to rank last.
            same_weights: The variants that may continue the stream in place of `pinned`.
        """
        if plan.obstacle is None or plan.obstacle.kind not in _CURED_BY_ANOTHER_WORKER:
            return plan

        policy = self._policy()
        acceptable = (pinned, *same_weights) if pinned else fingerprints
        staying = [endpoint for endpoint in self._listed if not self._is_draining(endpoint)]
        suitable = [
            _ListedVariant(endpoint, fingerprint)
            for fingerprint, endpoint in product(acceptable, staying)
            if fingerprint in endpoint.models and request.suits_tokenizer(endpoint.tokenizer)
            if endpoint.worker not in request.refused_by
        ]
        # If all unfit workers are draining, their successors may serve a memory-only request.
        unfit_workers_stay = plan.obstacle.kind is ObstacleKind.MEMORY_ONLY and bool(suitable)
        if plan.obstacle.kind is ObstacleKind.INVALID or unfit_workers_stay:
            # No live worker can run the request, but one that is starting or briefly cut off still may.
            suitable = [each for each in suitable if self._fleet.view(each.endpoint.worker) is None]
            if not suitable:
                return plan

        if policy.no_coverage is NoCoverage.DIRECT:
            ranked = self._direct_candidates(request, suitable, pinned, avoid)
            if ranked:
                return Plan(ranked)
        if policy.no_coverage is NoCoverage.FAIL and not pinned:
            return Plan(obstacle=Obstacle(ObstacleKind.NO_WORKER, plan.obstacle.detail, max_wait_ms=0.0))

        # A suitable worker in the map should be ready soon. Without one, a rollout may have replaced the variant.
        wait_s = math.inf if suitable else self._replaced_wait_s(request, acceptable, fingerprints, staying)
        kind = ObstacleKind.REPLACED if wait_s < math.inf else ObstacleKind.NO_WORKER
        if not pinned and request.task_step is not TaskStep.LATER:
            wait_s = min(wait_s, policy.no_coverage_wait_s)
        return Plan(obstacle=Obstacle(kind, plan.obstacle.detail, max_wait_ms=1_000 * wait_s))

    def _replaced_wait_s(
        self,
        request: GenerationRequest,
        acceptable: Sequence[str],
        fingerprints: Sequence[str],
        staying: Sequence[Endpoint],
    ) -> float:
        """Return how long a request may wait if no listed worker has an `acceptable` variant and its tokenizer.

        The catalog does not know whether a stopped worker will return. But a rollout or a rollback starts its workers
        later than the workers that it replaces, and an epoch is the Unix time at which a worker registered. So the
        variant counts as replaced if the model name no longer refers to it, or if the name's listed workers are newer
        than every worker that ever suited the request.

        `fingerprints` are the variants of the request's model name, and `staying` the listed workers that are not
        draining.
        """
        # The listed workers of the model name. None of them suits the request.
        other_epochs = [endpoint.epoch for endpoint in staying if set(endpoint.models).intersection(fingerprints)]
        suitable_epochs = [self._newest_epochs.get((variant, request.tokenizer), 0) for variant in acceptable]

        name_has_moved = set(acceptable).isdisjoint(fingerprints)
        others_are_newer = max(other_epochs, default=0) > max(suitable_epochs, default=0)
        if name_has_moved or others_are_newer:
            return REPLACED_WAIT_S
        if other_epochs:
            return self._policy().no_coverage_wait_s  # Only older workers are left, so the suitable one may return.
        return math.inf  # The whole model is down, which is no sign of a rollout.

    def _is_draining(self, endpoint: Endpoint) -> bool:
        view = self._fleet.view(endpoint.worker)
        return view is not None and view.heartbeat.draining and view.heartbeat.epoch == endpoint.epoch

    def _direct_candidates(
        self, request: GenerationRequest, suitable: Sequence[_ListedVariant], pinned: str, avoid: Collection[str]
    ) -> tuple[RankedCandidate, ...]:
        """Return an unscored candidate per worker: without heartbeats, its load and cache are unknown."""
        # A worker with several addresses appears in the map several times.
        epochs = {
            (endpoint.worker, fingerprint): endpoint.epoch
            for endpoint, fingerprint in suitable
            if self._may_call(endpoint)
        }
        candidates = [
            Candidate(worker, epoch, fingerprint, Tier.NONE, compute_tokens=len(request.tokens))
            for (worker, fingerprint), epoch in epochs.items()
        ]
        # Workers to avoid come last. Among the others, the stream's own variant comes first.
        candidates.sort(key=lambda each: (each.worker in avoid, each.fingerprint != pinned, each.worker))
        return tuple(map(RankedCandidate, candidates))
