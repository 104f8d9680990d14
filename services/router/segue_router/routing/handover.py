"""Choose the requests of a draining worker for which other workers have room.

A request that no other worker can take keeps running, and is considered again at the next heartbeat. The estimate needs
no hashing, because it ignores cached prefixes. The planner chooses the destination once the request is paused.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from segue.protocol.messages import GenerationRequest, Heartbeat
from segue_router.routing.fleet import Fleet, WorkerView


@dataclass(frozen=True, slots=True)
class Movable:
    """A request that needs room on a worker with the model variant `fingerprint`, after `generated` new tokens."""

    request: GenerationRequest
    fingerprint: str
    generated: int = 0


@dataclass(slots=True)
class _Room:
    heartbeat: Heartbeat
    requests: int
    tokens: float

    def take(self, movable: Movable) -> bool:
        request, heartbeat = movable.request, self.heartbeat
        tokens = len(request.tokens) + min(movable.generated + request.first_step(), request.max_new_tokens)
        fits = (
            self.requests > 0
            and tokens <= min(self.tokens, heartbeat.max_context or tokens)
            and movable.fingerprint in heartbeat.models
            and request.suits_tokenizer(heartbeat.tokenizer)
        )
        if fits:
            self.requests -= 1
            self.tokens -= tokens
        return fits


def fitting_elsewhere(fleet: Fleet, requests: Sequence[Movable]) -> tuple[str, ...]:
    """Return the ids of the requests that fit together on workers that take requests. Earlier ones go first."""
    rooms = [_room(view) for view in fleet.views().values() if fleet.takes_requests(view) and not view.load.queue_full]
    return tuple(movable.request.request_id for movable in requests if any(room.take(movable) for room in rooms))


def _room(view: WorkerView) -> _Room:
    heartbeat, pages = view.heartbeat, view.load.pages
    available = pages.free + pages.evictable - sum(assumed.pages for assumed in view.assumed_loads.values())
    tokens = available * (heartbeat.page_tokens or 1) - view.load.headroom_tokens if pages.total else math.inf
    # Routers do not know a worker's `max_requests`, so it gets at most one batch at a time.
    return _Room(heartbeat, max(1, heartbeat.lanes), tokens)
