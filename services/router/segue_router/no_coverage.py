"""Handle requests for a model that has no ready worker at this router.

If the ingress has another router to try, the request goes back to it. Otherwise the `no_coverage` policy applies:

- `hold`: queue the request. Refuse it after `no_coverage_wait_s`, or at once if `MAX_HELD` wait for its model.
- `fail`: refuse it at once.
- `direct`: offer it to workers in the endpoint map over a direct gRPC call. If there are none, hold it.

A stream that has already delivered tokens needs the model variant that began it. It waits until its deadline, unless
other weights have taken over (see `_stream_wait_s`). Every request also needs the tokenizer that made its ids, so even
a new one ends early if another tokenizer has taken over.

The same policy applies to an offer whose worker has just lost its tunnels. It waits for a tunnel until the offer
times out, is dropped at once, or uses a direct call.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import product

from cachetools import LRUCache

from segue.controller.catalog_facts import Endpoint
from segue.controller.protocol import Candidate, GenerationRequest, RankedCandidate, Tier
from segue.controller.router.effects import PlanRequested
from segue.controller.routing.fleet import Fleet
from segue.controller.routing.plan import Obstacle, ObstacleKind, Plan
from segue.pool.model import WorkerTarget
from segue.pool.policy import NoCoverage
from segue.pool.pool import TunnelPool

MAX_HELD = 1024
REPLACED_WAIT_S = 5.0
"""How long a stream waits for weights that seem replaced. This bridges a short gap in the endpoint map."""
_VARIANTS_REMEMBERED = 1024


@dataclass(frozen=True, slots=True)
class _Wait:
    model: str
    started_s: float
    timer: asyncio.TimerHandle


class NoCoverageHandler:
    """Rewrites plans that found no worker.

    Args:
        pool: The tunnel pool, whose policy an operator can change at runtime.
        fleet: The live workers.
        endpoints: Returns the endpoints that may be called directly.
        replan_waiting: Makes the router plan its queued requests again.
        replan: Makes the router plan one held request again, given its id.
        is_active: Returns whether a request id is still in progress.
    """

    def __init__(
        self,
        pool: TunnelPool,
        fleet: Fleet,
        endpoints: Callable[[], Sequence[Endpoint]],
        replan_waiting: Callable[[], None],
        replan: Callable[[str], None],
        is_active: Callable[[str], bool],
    ) -> None:
        self.refused = 0
        self._pool = pool
        self._fleet = fleet
        self._endpoints = endpoints
        self._replan_waiting = replan_waiting
        self._replan = replan
        self._is_active = is_active
        self._waits: dict[str, _Wait] = {}
        self._listed: Sequence[Endpoint] = ()
        self._newest_epochs: LRUCache[tuple[str, str], int] = LRUCache(_VARIANTS_REMEMBERED)

    def __len__(self) -> int:
        """Return the number of held requests."""
        return len(self._waits)

    def __contains__(self, request_id: str) -> bool:
        return request_id in self._waits

    def release(self, request_id: str) -> None:
        """Forget a request, if it is held."""
        if wait := self._waits.pop(request_id, None):
            wait.timer.cancel()

    def set_endpoints(self, endpoints: Sequence[Endpoint]) -> None:
        """Record the catalog's endpoint map."""
        self._listed = endpoints
        for endpoint in endpoints:
            for key in product(endpoint.models, (endpoint.tokenizer, "")):  # A request may accept any tokenizer.
                self._newest_epochs[key] = max(endpoint.epoch, self._newest_epochs.get(key, 0))

    def apply(self, effect: PlanRequested, plan: Plan, fingerprints: Sequence[str]) -> Plan:
        """Return `plan`, a refusal or a plan of direct calls. `fingerprints` are the variants of the model name."""
        previous = self._waits.get(effect.request_id)
        self.release(effect.request_id)
        if not self._is_active(effect.request_id):  # It ended while it was being planned.
            return plan
        if plan.obstacle is None or plan.obstacle.kind is not ObstacleKind.NO_WORKER:
            return plan
        policy, model = self._pool.policy, effect.request.model
        pinned = effect.fingerprint  # Only a stream that has delivered tokens is pinned to a variant.
        acceptable = (pinned,) if pinned else fingerprints
        if policy.no_coverage is NoCoverage.DIRECT and (ranked := self._direct_candidates(effect, acceptable)):
            return Plan(ranked)
        if effect.has_alternative:
            return Plan(obstacle=Obstacle(ObstacleKind.REFUSED, plan.obstacle.detail))
        if not pinned and (policy.no_coverage is NoCoverage.FAIL or (previous is None and self._is_full(model))):
            return self._refuse(waited_s=0.0)

        loop = asyncio.get_running_loop()
        started_s = loop.time() if previous is None else previous.started_s
        wait_s = self._stream_wait_s(effect.request, acceptable, fingerprints)
        is_replaced = wait_s < math.inf
        if not pinned:
            wait_s = min(wait_s, policy.no_coverage_wait_s)
        remaining_s = started_s + wait_s - loop.time()
        if remaining_s <= 0:
            return _replaced(model) if is_replaced else self._refuse(wait_s)
        # A stream's limit depends on other workers, so it is checked again from time to time.
        delay_s = min(remaining_s, REPLACED_WAIT_S) if pinned else remaining_s
        timer = loop.call_later(delay_s, self._replan, effect.request_id)
        self._waits[effect.request_id] = _Wait(model, started_s, timer)
        return plan

    def action_for_offer(self, target: WorkerTarget) -> NoCoverage:
        """Return how to send an offer to this worker. `HOLD` leaves it to the pool, which waits for a tunnel."""
        action = self._pool.policy.no_coverage
        return NoCoverage.HOLD if action is NoCoverage.HOLD or self._pool.can_bind(target) else action

    def reevaluate(self) -> None:
        """Plan the held requests again after the policy or the endpoint map has changed."""
        if self._waits:
            self._replan_waiting()

    def _stream_wait_s(
        self, request: GenerationRequest, acceptable: Sequence[str], fingerprints: Sequence[str]
    ) -> float:
        """Return how long a request may wait for an `acceptable` variant with its tokenizer, given its name's variants.

        Nothing announces whether a stopped worker will return, but a rollout, also a rollback, starts its workers later
        than those it replaces. An epoch is the Unix time at which a worker registered.
        """
        staying = [endpoint for endpoint in self._listed if not self._is_draining(endpoint)]
        if any(request.suits_tokenizer(e.tokenizer) and set(e.models).intersection(acceptable) for e in staying):
            return math.inf
        others = [endpoint.epoch for endpoint in staying if set(endpoint.models).intersection(fingerprints)]
        newest = max((self._newest_epochs.get((variant, request.tokenizer), 0) for variant in acceptable), default=0)
        if set(acceptable).isdisjoint(fingerprints) or max(others, default=0) > newest:
            return REPLACED_WAIT_S
        return self._pool.policy.no_coverage_wait_s if others else math.inf

    def _is_draining(self, endpoint: Endpoint) -> bool:
        view = self._fleet.view(endpoint.worker)
        return view is not None and view.heartbeat.draining and view.heartbeat.epoch == endpoint.epoch

    def _is_full(self, model: str) -> bool:
        return sum(wait.model == model for wait in self._waits.values()) >= MAX_HELD

    def _refuse(self, waited_s: float) -> Plan:
        self.refused += 1
        detail = f"no worker can be reached that serves its model (waited {waited_s:g} s); try again later"
        return Plan(obstacle=Obstacle(ObstacleKind.NO_COVERAGE, detail))

    def _direct_candidates(self, effect: PlanRequested, fingerprints: Sequence[str]) -> tuple[RankedCandidate, ...]:
        """Return an unscored candidate per listed worker: without heartbeats, its load and cache are unknown."""
        # A worker with several addresses appears in the map several times.
        epochs = {
            (endpoint.worker, fingerprint): endpoint.epoch
            for fingerprint in fingerprints
            for endpoint in self._endpoints()
            if fingerprint in endpoint.models and not self._is_draining(endpoint)
            if effect.request.suits_tokenizer(endpoint.tokenizer)
        }
        candidates = [
            Candidate(worker, epoch, fingerprint, Tier.NONE, compute_tokens=len(effect.request.tokens))
            for (worker, fingerprint), epoch in epochs.items()
        ]
        candidates.sort(key=lambda candidate: (candidate.worker in effect.avoid, candidate.worker))
        return tuple(map(RankedCandidate, candidates))


def _replaced(model: str) -> Plan:
    detail = f"the weights or the tokenizer of model {model!r} have been replaced; send the request again"
    return Plan(obstacle=Obstacle(ObstacleKind.REPLACED, detail))
