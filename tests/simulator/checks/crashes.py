"""Checks that a router delays and isolates a request that keeps losing workers, and fails no other request for it."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field

from segue.protocol.messages import FORGIVING_TOKENS, ErrorDelivery, Process, StatusCode, TokensDelivery
from segue_router.controller import events
from segue_router.controller.effects import Deliver, RouterEffect, SendOffer, ShareCrash
from segue_router.controller.handovers import stream_id
from segue_router.controller.quarantine import prompt_key
from segue_router.routing.discovery import Loss, WorkerUnavailable
from tests.simulator.checks.invariants import Invariant
from tests.simulator.checks.router import ActiveAttempt

_QUARANTINE_CRASHES = 2
_SUSPECT_CRASHES = 3
_TOLERANCE_MS = 100.0  # Another router may have seen a crash earlier.


@dataclass(slots=True)
class _Request:
    origin: int
    prompt: int
    prompt_tokens: int
    lost: dict[Process, float] = field(default_factory=dict)  # With the time of each crash.


class CrashChecker:
    """Checks every event of one router process.

    A router also counts attempts that broke off just before a crash, and other requests with the same prompt. The model
    therefore keeps a lower bound, from which a retry must be late and a suspect, and an upper bound, below which the
    request may neither fail nor be a suspect.
    """

    def __init__(self, first_quarantine_ms: float) -> None:
        self._first_quarantine_ms = first_quarantine_ms
        self._requests: dict[str, _Request] = {}  # A warm-up shares its stream's entry.
        self._offered: defaultdict[int, set[Process]] = defaultdict(set)  # By prompt.
        self._reported: defaultdict[int, set[Process]] = defaultdict(set)  # By prompt, from other routers.
        self._furthest: Counter[int] = Counter()  # By prompt, the highest position in any report.
        self._crashed: set[Process] = set()

    def check(
        self,
        event: events.RouterEvent,
        effects: list[RouterEffect],
        active: Mapping[str, ActiveAttempt],
        now_ms: float,
    ) -> None:
        """Check the reaction to `event`, before which the attempts in `active` were running."""
        reports = [effect.report for effect in effects if isinstance(effect, ShareCrash)]
        match event:
            case events.Submitted(submission):
                submitted = _Request(event.origin, prompt_key(submission.request), submission.request.output_start)
                self._requests.setdefault(submission.request.request_id, submitted)
            case WorkerUnavailable() if event.loss is not Loss.RETIRED and not event.draining:
                process = (event.worker, event.epoch)
                self._crashed.add(process)
                for request_id, attempt in active.items():
                    if stream_id(request_id) and attempt.bound:  # The warm-up had done all its work.
                        continue
                    request = self._requests[request_id]
                    is_first = process not in self._reported[request.prompt]
                    if (attempt.worker, attempt.epoch) == process and attempt.accepted and is_first:
                        request.lost.setdefault(process, now_ms)
            case events.WorkerConnected():
                for request in self._requests.values():
                    request.lost.pop((event.worker, event.epoch), None)
            case events.CrashReported(report):
                reports.append(report)
                for prompt in report.prompts:
                    self._reported[prompt].add((report.worker, report.epoch))
        for report in reports:
            for prompt, position in zip(report.prompts, report.positions, strict=True):
                self._furthest[prompt] = max(self._furthest[prompt], position)
        for effect in effects:
            if isinstance(effect, SendOffer):
                self._check_offer(effect, now_ms)
            elif isinstance(effect, Deliver):
                self._check_delivery(effect)

    def _check_offer(self, effect: SendOffer, now_ms: float) -> None:
        assignment = effect.offer.assignment
        if effect.offer.request.warm_up:
            self._requests[assignment.request_id] = self._requests[stream_id(assignment.request_id)]
        request = self._requests[assignment.request_id]
        self._offered[request.prompt].add((effect.worker, effect.offer.epoch))
        offered, suspect = effect.offer.request, effect.offer.suspect
        if suspect and (suspect != request.prompt or len(self._possible_crashes(request)) < _SUSPECT_CRASHES):
            raise Invariant.CRASH_LIMIT.violated(f"{assignment} was wrongly offered as suspect {suspect}")
        # Progress may forgive a crash, and so does the position `CLEARED`, which is the highest of all.
        excused = max(len(offered.tokens) - request.prompt_tokens, self._furthest[request.prompt]) >= FORGIVING_TOKENS
        if len(request.lost) < _QUARANTINE_CRASHES or excused:
            return
        first_ms, last_ms = min(request.lost.values()), max(request.lost.values())
        if now_ms + _TOLERANCE_MS < last_ms + self._first_quarantine_ms:
            raise Invariant.CRASH_LIMIT.violated(f"{assignment} was offered soon after losing {sorted(request.lost)}")
        together = last_ms - first_ms < self._first_quarantine_ms + _TOLERANCE_MS
        if len(request.lost) >= _SUSPECT_CRASHES and not (together or suspect):
            raise Invariant.CRASH_LIMIT.violated(f"{assignment} is no suspect after losing {sorted(request.lost)}")

    def _possible_crashes(self, request: _Request) -> set[Process]:
        return (self._offered[request.prompt] & self._crashed) | self._reported[request.prompt]

    def _check_delivery(self, effect: Deliver) -> None:
        delivery = effect.delivery
        request = self._requests.get(delivery.request_id)
        if request is None or request.origin != effect.origin or isinstance(delivery, TokensDelivery):
            return
        del self._requests[delivery.request_id]
        if isinstance(delivery, ErrorDelivery) and delivery.code is StatusCode.FAILED_PRECONDITION:
            crashed = self._possible_crashes(request)
            if len(crashed) < _QUARANTINE_CRASHES:
                raise Invariant.CRASH_LIMIT.violated(f"{delivery} although its prompt lost only {sorted(crashed)}")
