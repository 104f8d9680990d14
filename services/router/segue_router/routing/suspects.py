"""Choose the worker for a prompt that may have crashed an engine (see `controller.quarantine`).

Every router chooses the newest worker, so all copies of the prompt meet there and can kill only that one. With one
or two workers, it is the crashed one after its restart. With more, it is usually the newest survivor.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from segue.protocol.messages import GenerationRequest
from segue_router.routing.filters import filter_workers
from segue_router.routing.fleet import Fleet, WorkerView
from segue_router.routing.match import PrefixMatch, Variant
from segue_router.routing.plan import Obstacle, ObstacleKind

WAIT_AFTER_CRASH_MS = 5_000.0
"""The crashed worker's streams resume first. A second crash during their prefill would make them suspects too."""
WAIT_AFTER_START_MS = 1_000.0
"""A new worker gets no suspect for this long. A router that has yet to connect to it would miss its crash report."""

_WAIT = Obstacle(ObstacleKind.SUSPECT, "its prompt may have crashed a worker, so it waits for one that can be spared")


@dataclass(frozen=True, slots=True)
class Suspect:
    """What routing must know about a suspect.

    Attributes:
        crashed_at_ms: When the crash was reported, on the router's clock.
        may_wait: Whether the request has enough of its deadline left to wait for another worker.
    """

    crashed_at_ms: float
    may_wait: bool


def choose_worker(
    suspect: Suspect, request: GenerationRequest, variants: Sequence[Variant], fleet: Fleet, now_ms: float
) -> WorkerView | Obstacle | None:
    """Return the only worker on which a suspect may run, or the reason to wait, or None if no worker suits it.

    The choice ignores free room, on which routers do not agree.
    """
    suspended = fleet.suspensions.closed_workers(request, now_ms)
    suitable: dict[str, WorkerView] = {}
    for variant in variants:
        match = PrefixMatch(request, variant, fleet, (), suspended)
        views, _ = filter_workers(fleet.views().values(), match, ignore_room=True)
        suitable.update((view.worker, view) for view in views)
    # An epoch is the Unix time at which a worker registered.
    newest = max(suitable.values(), key=lambda view: (view.heartbeat.epoch, view.worker), default=None)
    if not suspect.may_wait:
        return newest
    if newest is None or now_ms < suspect.crashed_at_ms + WAIT_AFTER_CRASH_MS:
        return _WAIT
    is_only_survivor = len(suitable) == 1 and newest.first_seen_ms <= suspect.crashed_at_ms
    is_connecting = now_ms < newest.first_seen_ms + WAIT_AFTER_START_MS
    return _WAIT if is_only_survivor or is_connecting else newest
