"""Checks that a router stops retrying a request that loses too many workers, and fails no other request for it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field

from segue.controller.discovery import Loss, WorkerUnavailable
from segue.controller.protocol import ErrorDelivery, Process, StatusCode, TokensDelivery
from segue.controller.router import events
from segue.controller.router.effects import Deliver, RouterEffect, SendOffer
from segue.controller.router.quarantine import MAX_STRIKES, prompt_key
from segue.simulation.checks.invariants import Invariant
from segue.simulation.checks.router import ActiveAttempt


@dataclass(slots=True)
class _Request:
    origin: int
    prompt: int
    lost_elsewhere: int
    advanced: bool  # Whether it delivered a token since its last loss.
    lost: set[Process] = field(default_factory=set)
    strikes: set[Process] = field(default_factory=set)
    ever_lost: set[Process] = field(default_factory=set)  # Includes the processes that reconnected.


class CrashChecker:
    """Checks every event of one router process.

    A router may also count attempts that broke off just before a crash. The model therefore keeps a lower bound, from
    which a retry is forbidden, and an upper bound, below which a failure is.
    """

    def __init__(self, max_losses: int) -> None:
        self._max_losses = max_losses
        self._requests: dict[str, _Request] = {}
        self._offered: defaultdict[int, set[Process]] = defaultdict(set)  # By prompt.
        self._reported: defaultdict[int, set[Process]] = defaultdict(set)  # By prompt, from other routers.
        self._crashed: set[Process] = set()

    def check(
        self, event: events.RouterEvent, effects: list[RouterEffect], active: Mapping[str, ActiveAttempt]
    ) -> None:
        """Check the reaction to `event`, before which the attempts in `active` were running."""
        match event:
            case events.Submitted(submission):
                prompt = prompt_key(submission.request)
                submitted = _Request(event.origin, prompt, submission.lost_workers, submission.delivered > 0)
                self._requests.setdefault(submission.request.request_id, submitted)
            case WorkerUnavailable() if event.loss is not Loss.RETIRED and not event.draining:
                self._record_crash((event.worker, event.epoch), active)
            case events.WorkerConnected():
                for request in self._requests.values():
                    request.lost.discard((event.worker, event.epoch))
                    request.strikes.discard((event.worker, event.epoch))
            case events.CrashReported(report):
                for prompt in (*report.prompts, *report.strikes):
                    self._reported[prompt].add((report.worker, report.epoch))
        for effect in effects:
            if isinstance(effect, SendOffer):
                self._check_offer(effect)
            elif isinstance(effect, Deliver):
                self._check_delivery(effect)

    def _record_crash(self, process: Process, active: Mapping[str, ActiveAttempt]) -> None:
        self._crashed.add(process)
        for request_id, attempt in active.items():
            request = self._requests[request_id]
            if (attempt.worker, attempt.epoch) == process and attempt.accepted:
                if not request.advanced and process not in request.ever_lost:
                    request.strikes.add(process)
                request.lost.add(process)
                request.ever_lost.add(process)
                request.advanced = False

    def _check_offer(self, effect: SendOffer) -> None:
        assignment = effect.offer.assignment
        request = self._requests[assignment.request_id]
        self._offered[request.prompt].add((effect.worker, effect.offer.epoch))
        if len(request.strikes) >= MAX_STRIKES or request.lost_elsewhere + len(request.lost) >= self._max_losses:
            raise Invariant.CRASH_LIMIT.violated(f"{assignment} was offered after losing {sorted(request.lost)}")
        if request.strikes and not effect.offer.suspect:
            raise Invariant.CRASH_LIMIT.violated(f"{assignment} has a strike but was not offered as a suspect")

    def _check_delivery(self, effect: Deliver) -> None:
        delivery = effect.delivery
        request = self._requests.get(delivery.request_id)
        if request is None or request.origin != effect.origin:
            return
        if isinstance(delivery, TokensDelivery):
            request.advanced = True
            request.strikes.clear()
            return
        del self._requests[delivery.request_id]
        convictions = (StatusCode.INTERNAL, StatusCode.FAILED_PRECONDITION)
        if isinstance(delivery, ErrorDelivery) and delivery.code in convictions:
            crashed = (self._offered[request.prompt] & self._crashed) | self._reported[request.prompt]
            if request.lost_elsewhere + len(crashed) < MAX_STRIKES:
                raise Invariant.CRASH_LIMIT.violated(f"{delivery} although its prompt lost only {sorted(crashed)}")
