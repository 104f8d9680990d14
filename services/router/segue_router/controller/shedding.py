"""Refuse a new request that would wait too long, or has waited too long (docs/routing.md, "Shedding").

A later step of an agent's task is never refused for its wait. `tasks` explains why.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from segue.protocol.common import TaskStep
from segue_router.controller.backlog import Backlog
from segue_router.controller.state import RequestState
from segue_router.routing.plan import Demand

_MAX_RETRY_AFTER_MS = 60_000  # The official API clients ignore a longer Retry-After.
# A waiting request is shed just before the queue's limit. By default, the ingress sends a stream's first keep-alive
# after the same time, and from then on cannot answer with status 429.
_SHED_AT_FRACTION = 0.95


@dataclass(frozen=True, slots=True)
class Shed:
    """Refuse a new request because of overload."""

    reason: str
    retry_after_ms: int


def shed(reason: str, retry_after_ms: float) -> Shed:
    """Return a refusal with a Retry-After that clients honour."""
    return Shed(reason, min(math.ceil(retry_after_ms), _MAX_RETRY_AFTER_MS))


def for_predicted_wait(state: RequestState, demand: Demand, backlog: Backlog, limit_ms: float) -> Shed | None:
    """Return the refusal of a request whose first plan shows too much work ahead of it."""
    request = state.request
    if state.plans_requested > 1 or state.wait.admitted or request.task_step is TaskStep.LATER:
        return None
    wait = backlog.wait(request, demand)
    if not wait.is_too_long(limit_ms):
        return None
    return shed(f"the request would wait about {wait.ms / 1e3:.0f} s, and the limit is {limit_ms / 1e3:g} s", wait.ms)


def without_capacity(limit_ms: float) -> Shed:
    """Return the refusal of a request that has found no capacity by `shed_at_ms`."""
    return shed(f"no worker had capacity within {limit_ms / 1e3:g} s", limit_ms)


def shed_at_ms(state: RequestState, limit_ms: float) -> float:
    """Return when a request's wait at the router must end. Only a new interactive request has such a limit."""
    is_exempt = state.request.is_background or state.request.task_step is TaskStep.LATER
    if is_exempt or not state.is_new or state.wait.waited_for_worker:
        return math.inf
    return state.submitted_ms + _SHED_AT_FRACTION * limit_ms
