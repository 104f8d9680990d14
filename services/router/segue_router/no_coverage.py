"""Handle requests for a model that no connected worker serves, according to the pool's `no_coverage` policy.

- `hold`: queue the request. Refuse it after `no_coverage_wait_s`, or at once if `MAX_HELD` requests are waiting.
- `fail`: refuse it at once.
- `direct`: offer it to workers in the endpoint map over a direct gRPC call. If there are none, hold it.

A stream that has already delivered tokens is never refused here. It waits for a worker until its deadline.

The same policy applies to an offer whose worker has just lost its tunnels. It waits for a tunnel until the offer
times out, is dropped at once, or uses a direct call.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from segue.controller.catalog_facts import Endpoint
from segue.controller.protocol import Candidate, RankedCandidate, Tier
from segue.controller.router.effects import PlanRequested
from segue.controller.routing.plan import Obstacle, ObstacleKind, Plan
from segue.pool.model import WorkerTarget
from segue.pool.policy import NoCoverage
from segue.pool.pool import TunnelPool

MAX_HELD = 1024


@dataclass(frozen=True, slots=True)
class _Wait:
    started_s: float
    timer: asyncio.TimerHandle


class NoCoverageHandler:
    """Rewrites plans that found no worker.

    Args:
        pool: The tunnel pool, whose policy an operator can change at runtime.
        endpoints: Returns the endpoints that may be called directly.
        replan_waiting: Makes the router plan its queued requests again.
        is_active: Returns whether a request id is still in progress.
    """

    def __init__(
        self,
        pool: TunnelPool,
        endpoints: Callable[[], Sequence[Endpoint]],
        replan_waiting: Callable[[], None],
        is_active: Callable[[str], bool],
    ) -> None:
        self.refused = 0
        self._pool = pool
        self._endpoints = endpoints
        self._replan_waiting = replan_waiting
        self._is_active = is_active
        self._waits: dict[str, _Wait] = {}

    def __len__(self) -> int:
        """Return the number of held requests."""
        return len(self._waits)

    def apply(self, effect: PlanRequested, plan: Plan, fingerprints: Sequence[str]) -> Plan:
        """Return `plan`, a refusal or a plan of direct calls. `fingerprints` are the acceptable model variants."""
        previous = self._waits.pop(effect.request_id, None)
        if previous is not None:
            previous.timer.cancel()
        if plan.obstacle is None or plan.obstacle.kind is not ObstacleKind.NO_WORKER:
            return plan
        policy = self._pool.policy
        if policy.no_coverage is NoCoverage.DIRECT and (ranked := self._direct_candidates(effect, fingerprints)):
            return Plan(ranked)
        if effect.fingerprint:  # Only a stream that has delivered tokens is pinned to a variant.
            return plan
        if policy.no_coverage is NoCoverage.FAIL or (previous is None and len(self._waits) >= MAX_HELD):
            return self._refuse(waited_s=0.0)

        loop = asyncio.get_running_loop()
        started_s = loop.time() if previous is None else previous.started_s
        remaining_s = started_s + policy.no_coverage_wait_s - loop.time()
        if remaining_s <= 0:
            return self._refuse(policy.no_coverage_wait_s)
        timer = loop.call_later(remaining_s, self._on_timeout, effect.request_id)
        self._waits[effect.request_id] = _Wait(started_s, timer)
        return plan

    def action_for_offer(self, target: WorkerTarget) -> NoCoverage:
        """Return how to send an offer to this worker. `HOLD` leaves it to the pool, which waits for a tunnel."""
        action = self._pool.policy.no_coverage
        return NoCoverage.HOLD if action is NoCoverage.HOLD or self._pool.can_bind(target) else action

    def reevaluate(self) -> None:
        """Plan the held requests again after the policy or the endpoint map has changed."""
        if self._waits:
            self._replan_waiting()

    def _on_timeout(self, request_id: str) -> None:
        if self._is_active(request_id):
            self._replan_waiting()
        else:
            self._waits.pop(request_id, None)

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
            if fingerprint in endpoint.models
        }
        candidates = [
            Candidate(worker, epoch, fingerprint, Tier.NONE, compute_tokens=len(effect.request.tokens))
            for (worker, fingerprint), epoch in epochs.items()
        ]
        candidates.sort(key=lambda candidate: (candidate.worker in effect.avoid, candidate.worker))
        return tuple(map(RankedCandidate, candidates))
