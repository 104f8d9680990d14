"""Plan a request whose model has no ready worker at this router.

The pool's `no_coverage` policy applies:

- `hold`: the request may wait for `no_coverage_wait_s`.
- `fail`: it may not wait.
- `direct`: it is offered to the workers in the endpoint map over direct gRPC calls. If there are none, it is held.

A stream that has already delivered tokens needs a variant with the same weights. It waits until its deadline, unless
other weights have taken over. Every request also needs the tokenizer that made its ids, so even a new one ends early if
another tokenizer has taken over. The router machine keeps the request in its queue, and measures the wait.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from itertools import product

from cachetools import LRUCache

from segue.protocol.catalog_facts import Endpoint
from segue.protocol.messages import Candidate, GenerationRequest, RankedCandidate, Tier
from segue_router.routing.fleet import Fleet
from segue_router.routing.plan import Obstacle, ObstacleKind, Plan
from segue_router.tunnel_pool.core.policy import NoCoverage, PoolPolicy

REPLACED_WAIT_S = 5.0
"""How long a request waits for weights that seem replaced. This bridges a short gap in the endpoint map."""
_VARIANTS_REMEMBERED = 1024


class Coverage:
    """What the endpoint map says about the workers that are not ready.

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
        self._newest_epochs: LRUCache[tuple[str, str], int] = LRUCache(_VARIANTS_REMEMBERED)

    def set_endpoints(self, endpoints: Sequence[Endpoint]) -> None:
        """Record the catalog's endpoint map."""
        self._listed = endpoints
        for endpoint in endpoints:
            for key in product(endpoint.models, (endpoint.tokenizer, "")):  # A request may accept any tokenizer.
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
            pinned: The variant that generated the stream's latest token, or empty.
            fingerprints: The variants of the request's model name.
            avoid: Workers that recently failed the request. They rank last.
            same_weights: The variants that may continue the stream in place of `pinned`.
        """
        if plan.obstacle is None or plan.obstacle.kind is not ObstacleKind.NO_WORKER:
            return plan
        policy = self._policy()
        acceptable = (pinned, *same_weights) if pinned else fingerprints
        staying = [endpoint for endpoint in self._listed if not self._is_draining(endpoint)]
        suitable = [
            (endpoint, fingerprint)
            for fingerprint, endpoint in product(acceptable, staying)
            if fingerprint in endpoint.models and request.suits_tokenizer(endpoint.tokenizer)
        ]
        if policy.no_coverage is NoCoverage.DIRECT:
            ranked = self._direct_candidates(request, suitable, pinned, avoid)
            if ranked:
                return Plan(ranked)
        if policy.no_coverage is NoCoverage.FAIL and not pinned:
            return Plan(obstacle=Obstacle(ObstacleKind.NO_WORKER, plan.obstacle.detail, max_wait_ms=0.0))
        wait_s = math.inf if suitable else self._replaced_wait_s(request, acceptable, fingerprints, staying)
        kind = ObstacleKind.REPLACED if wait_s < math.inf else ObstacleKind.NO_WORKER
        if not pinned:
            wait_s = min(wait_s, policy.no_coverage_wait_s)
        return Plan(obstacle=Obstacle(kind, plan.obstacle.detail, 1_000 * wait_s))

    def _replaced_wait_s(
        self,
        request: GenerationRequest,
        acceptable: Sequence[str],
        fingerprints: Sequence[str],
        staying: Sequence[Endpoint],
    ) -> float:
        """Return how long a request may wait if no listed worker has an `acceptable` variant and its tokenizer.

        Nothing announces whether a stopped worker will return, but a rollout, also a rollback, starts its workers later
        than those it replaces. An epoch is the Unix time at which a worker registered.
        """
        others = [endpoint.epoch for endpoint in staying if set(endpoint.models).intersection(fingerprints)]
        newest = max((self._newest_epochs.get((variant, request.tokenizer), 0) for variant in acceptable), default=0)
        if set(acceptable).isdisjoint(fingerprints) or max(others, default=0) > newest:
            return REPLACED_WAIT_S
        return self._policy().no_coverage_wait_s if others else math.inf

    def _is_draining(self, endpoint: Endpoint) -> bool:
        view = self._fleet.view(endpoint.worker)
        return view is not None and view.heartbeat.draining and view.heartbeat.epoch == endpoint.epoch

    def _direct_candidates(
        self, request: GenerationRequest, suitable: Sequence[tuple[Endpoint, str]], pinned: str, avoid: Collection[str]
    ) -> tuple[RankedCandidate, ...]:
        """Return an unscored candidate per worker: without heartbeats, its load and cache are unknown."""
        # A worker with several addresses appears in the map several times.
        epochs = {(each.worker, fingerprint): each.epoch for each, fingerprint in suitable if self._may_call(each)}
        candidates = [
            Candidate(worker, epoch, fingerprint, Tier.NONE, compute_tokens=len(request.tokens))
            for (worker, fingerprint), epoch in epochs.items()
        ]
        candidates.sort(key=lambda each: (each.worker in avoid, each.fingerprint != pinned, each.worker))
        return tuple(map(RankedCandidate, candidates))
