"""Under overload, let agents' running tasks finish, and begin no new ones (docs/routing.md, "Agents' tasks").

Refusing a later step breaks a task and wastes its earlier steps, so new tasks are refused instead (Cherkasova and
Phaal, "Session-Based Admission Control", 2002). The sign of overload is a real delay, as in CoDel: a later step is late
once it has waited for `max_queue_wait_ms`, apart from its own prefill and any time without a worker. Waiting steps pile
up at one router, while the others may find their own steps prompt, so routers tell each other of late steps.

For `REOPEN_MS` after a late step, a request is deferred if running requests hold too much of its worker's KV cache:

    request                                goes on if the KV cache's usage is below
    a first step                           0 while a step is late, 50 % a minute later, and anything after two
    a later step that has its cache        anything
    a later step that has lost its cache   25 %

The tasks that have their cache thus keep it until they finish, instead of evicting each other at every step. A deferral
counts as waiting, so that no new task takes the room. It ends as soon as there is room, however late the step is.
Even without room, the oldest deferred step gets a turn every `_TURN_MS`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from cachetools import LRUCache

from segue.protocol.common import GenerationRequest, TaskStep
from segue.protocol.worker_messages import LateStep
from segue_router.controller.fair_queue import RECHECK_MS
from segue_router.controller.state import RequestState
from segue_router.routing.plan import Demand

REOPEN_MS = 120_000.0
"""A task's cost shows only after many steps, so admission opens gradually over this time."""

_USAGE_FOR_UNCACHED_STEP = 1 / 4  # The rest keeps the prefixes of tasks that are running a tool.
_TURN_MS = 30_000.0  # For each worker. Otherwise, chats that fill the KV cache would stop all uncached steps.
_LONGEST_DEFERRAL = 3 / 4  # Of the deadline. The rest is for the queue and the prefill.
_MIN_PREFILL_MS = 1_000.0  # A shorter prefill evicts too little to be worth a wait of minutes.
_MAX_MODELS = 1_024


@dataclass(slots=True)
class _WaitingStep:
    tenant: str
    since_ms: float
    prefill_ms: float = 0.0  # By its latest plan.
    is_released: bool = False  # It has had room or its turn, which a declined offer must not take away.


@dataclass(slots=True)
class _ModelTasks:
    """The recent experience of one model's running tasks."""

    waiting: dict[str, _WaitingStep] = field(default_factory=dict)  # The later steps without a token, by request id.
    deferred: dict[str, None] = field(default_factory=dict)  # The ids of the deferred ones among them, oldest first.
    late_at_ms: dict[str, float] = field(default_factory=dict)  # For the last two tenants with a late step.
    oldest_released_at_ms: float = -math.inf  # When the oldest uncached step of that time last went on.

    def reopened(self, tenant: str, now_ms: float) -> float:
        """Return the time since a step of this tenant, or steps of two others, were late, in units of `REOPEN_MS`.

        One other tenant does not suffice, because its flood would keep everyone's tasks out for ever. A new key still
        earns no task when each task has a key of its own.
        """
        of_two_tenants = min(self.late_at_ms.values()) if len(self.late_at_ms) == 2 else -math.inf
        return (now_ms - self.late_at_ms.get(tenant, of_two_tenants)) / REOPEN_MS


class Tasks:
    """Applies the module's table.

    Attributes:
        late_ms: The wait after which a later step is late.
    """

    def __init__(self, max_queue_wait_ms: float) -> None:
        self.late_ms = max(max_queue_wait_ms, RECHECK_MS)  # With a limit of 0, every step would be late.
        self._models: LRUCache[str, _ModelTasks] = LRUCache(_MAX_MODELS)

    def __len__(self) -> int:
        return sum(len(tasks.waiting) for tasks in self._models.values())

    def must_defer(self, state: RequestState, demand: Demand, now_ms: float, *, has_capacity: bool) -> bool:
        """Return whether a new request must wait. A later step counts as waiting from its first call until `forget`."""
        request = state.request
        if request.task_step is TaskStep.UNSPECIFIED:
            return False
        tasks = self._models.setdefault(request.model, _ModelTasks())
        reopened = tasks.reopened(request.tenant, now_ms)
        if request.task_step is TaskStep.FIRST:
            # A step that is still late is reported only once a second, so admission stays closed a little longer.
            max_usage = max(0.0, reopened - 2 * RECHECK_MS / REOPEN_MS)
            return reopened < 1 and (not has_capacity or demand.kv_cache_usage > max_usage)

        step = tasks.waiting.setdefault(request.request_id, _WaitingStep(request.tenant, since_ms=now_ms))
        step.prefill_ms = demand.prefill_ms
        if not has_capacity:  # It keeps its place among the deferred steps, and is judged again later.
            return False

        has_lost_its_cache = demand.cached_share < 1 / 2 and demand.prefill_ms > _MIN_PREFILL_MS
        if reopened < 1 and has_lost_its_cache and not step.is_released:
            tasks.deferred[request.request_id] = None
            is_oldest = next(iter(tasks.deferred)) == request.request_id
            has_turn = is_oldest and (now_ms - tasks.oldest_released_at_ms) * demand.workers > _TURN_MS
            has_room = demand.kv_cache_usage <= _USAGE_FOR_UNCACHED_STEP
            if not (has_room or has_turn or now_ms >= self.deferral_ends_ms(state)):
                return True
            step.is_released = True
            if is_oldest:  # Short steps that find room must not put off the turn of a long one.
                tasks.oldest_released_at_ms = now_ms
        tasks.deferred.pop(request.request_id, None)
        return False

    def deferral_ends_ms(self, state: RequestState) -> float:
        """Return when a deferred step goes on at the latest. A first step has no such time."""
        if state.request.task_step is not TaskStep.LATER:
            return math.inf
        return state.submitted_ms + _LONGEST_DEFERRAL * state.deadline.timeout_ms

    def forget(self, request: GenerationRequest) -> None:
        """Stop counting a request's wait."""
        tasks = self._models.get(request.model)
        if tasks is not None:
            tasks.waiting.pop(request.request_id, None)
            tasks.deferred.pop(request.request_id, None)

    def find_late_steps(self, now_ms: float) -> list[LateStep]:
        """Record and return a late step of at most two tenants for each model. Call this every second."""
        steps: list[LateStep] = []
        for model, tasks in self._models.items():
            late = (step for step in tasks.waiting.values() if now_ms - step.since_ms - step.prefill_ms > self.late_ms)
            tenants = dict.fromkeys(step.tenant for step in late)
            steps += [LateStep(model, tenant) for tenant in list(tenants)[:2]]
        for step in steps:
            self.record_late_step(step, now_ms)
        return steps

    def record_late_step(self, step: LateStep, now_ms: float) -> None:
        """Close admission for a late step of this router or another."""
        tasks = self._models.setdefault(step.model, _ModelTasks())
        others = [item for item in tasks.late_at_ms.items() if item[0] != step.tenant]
        tasks.late_at_ms = dict([*others[-1:], (step.tenant, now_ms)])
