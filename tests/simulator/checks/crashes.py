"""Checks that a router treats prompts as crash reports and lost workers demand, and otherwise leaves them alone.

- A prompt is a suspect exactly from its first name until a first token, for at most ten minutes.
- A prompt that is named twice is not offered for ten minutes. Neither is one whose request has lost five workers.
- No other prompt is refused.
- A name stops the prompt's plans, prefetches and attempts without a token, but no stream on another worker.
"""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass, field

from segue.protocol.messages import ErrorDelivery, Process, StatusCode, TokensDelivery
from segue_router.controller import events
from segue_router.controller.effects import Deliver, PlanRequested, RouterEffect, SendOffer
from segue_router.controller.handovers import stream_id
from segue_router.controller.quarantine import prompt_key
from segue_router.routing.discovery import Loss, WorkerUnavailable
from segue_router.routing.feedback import LoadReleased
from segue_router.routing.plan import ObstacleKind
from tests.simulator.checks.coverage import Coverage
from tests.simulator.checks.invariants import Invariant
from tests.simulator.checks.router import RouterChecker

_TEN_MINUTES_MS = 600_000.0
_MAX_LOSSES = 5
_RESET_TOKENS = 256

_violated = Invariant.CRASH_LIMIT.violated


@dataclass(slots=True)
class _Prompt:
    suspect_until_ms: float = -math.inf
    must_refuse_until_ms: float = -math.inf
    may_refuse_until_ms: float = -math.inf


@dataclass(slots=True)
class _Losses:
    """The workers that one submission has lost, each with the tokens delivered by then.

    A router also counts an attempt that broke off just before its worker was lost. The model therefore has two bounds.
    """

    offered: set[Process] = field(default_factory=set)
    possible: list[tuple[Process, int]] = field(default_factory=list)  # It had been offered to them at some time.
    certain: list[tuple[Process, int]] = field(default_factory=list)  # It was running on them.


class CrashChecker:
    """Checks every event of one router process, before `router` has recorded it."""

    def __init__(self, router: RouterChecker, coverage: Coverage) -> None:
        self._router = router
        self._coverage = coverage
        self._prompts: defaultdict[int, _Prompt] = defaultdict(_Prompt)  # By key.
        self._keys: dict[str, int] = {}  # By request id.
        self._losses: dict[str, _Losses] = {}  # By request id, for the latest submission.
        self._now_ms = 0.0

    def check(self, event: events.RouterEvent, effects: list[RouterEffect], now_ms: float) -> None:
        """Check the machine's reaction to `event` and update the model. Raises `ViolationError`."""
        self._now_ms = now_ms
        match event:
            case events.Submitted(submission) if submission.request.request_id not in self._router.requests:
                self._keys[submission.request.request_id] = prompt_key(submission.request)
                self._losses[submission.request.request_id] = _Losses()
            case events.Planned(plan=plan) if plan.obstacle and plan.obstacle.kind is ObstacleKind.SUSPECT:
                self._coverage.add("crash", "suspect-waited")
            case WorkerUnavailable():
                for key in event.named_prompts:
                    self._record_name(self._prompts[key])
                if event.loss is not Loss.RETIRED and not event.draining:
                    self._record_loss((event.worker, event.epoch))
                self._check_named_requests(event, effects)
        for effect in effects:
            match effect:
                case PlanRequested():
                    self._check_suspicion(effect.request_id, is_suspect=effect.suspect is not None)
                case SendOffer():
                    self._check_offer(effect)
                case Deliver(delivery=TokensDelivery() as delivery):
                    self._prompt(delivery.request_id).suspect_until_ms = -math.inf
                case Deliver(delivery=ErrorDelivery(code=StatusCode.FAILED_PRECONDITION) as delivery):
                    self._coverage.add("crash", "refused")
                    if now_ms >= self._prompt(delivery.request_id).may_refuse_until_ms:
                        raise _violated(f"{delivery} follows neither two names nor five losses")

    def _key(self, request_id: str) -> int:
        """Return the key of a request's prompt. A prefetch has that of its stream."""
        return self._keys[stream_id(request_id) or request_id]

    def _prompt(self, request_id: str) -> _Prompt:
        return self._prompts[self._key(request_id)]

    def _record_name(self, prompt: _Prompt) -> None:
        until_ms = self._now_ms + _TEN_MINUTES_MS
        if self._now_ms < prompt.suspect_until_ms:
            self._coverage.add("crash", "named-twice")
            prompt.must_refuse_until_ms = until_ms
        if self._now_ms < max(prompt.suspect_until_ms, prompt.may_refuse_until_ms):
            prompt.may_refuse_until_ms = until_ms
        self._coverage.add("crash", "named")
        prompt.suspect_until_ms = until_ms

    def _record_loss(self, process: Process) -> None:
        until_ms = self._now_ms + _TEN_MINUTES_MS
        for request_id, request in self._router.requests.items():
            if stream_id(request_id) or process not in self._losses[request_id].offered:
                continue
            losses = self._losses[request_id]
            losses.possible.append((process, request.delivered))
            if _count_without_progress(losses.possible) >= _MAX_LOSSES:
                self._prompt(request_id).may_refuse_until_ms = until_ms
            attempt = self._router.active.get(request_id)
            is_running = attempt is not None and attempt.accepted and (attempt.worker, attempt.epoch) == process
            if is_running and not request.has_all_tokens:
                losses.certain.append((process, request.delivered))
                if _count_without_progress(losses.certain) >= _MAX_LOSSES:
                    self._coverage.add("crash", "five-losses")
                    self._prompt(request_id).must_refuse_until_ms = until_ms

    def _check_named_requests(self, event: WorkerUnavailable, effects: list[RouterEffect]) -> None:
        """Check what becomes of the requests with a named prompt that were not on the crashed worker."""
        planned = {effect.request_id for effect in effects if isinstance(effect, PlanRequested)}
        answered = {effect.delivery.request_id for effect in effects if isinstance(effect, Deliver)}
        for request_id, request in self._router.requests.items():
            if self._key(request_id) not in event.named_prompts:
                continue
            is_prefetch = bool(stream_id(request_id))
            attempt = self._router.active.get(request_id)
            if attempt is None:
                if request.planning and not is_prefetch and request_id not in planned | answered:
                    raise _violated(f"{request_id} keeps a plan that was requested before {event}")
            elif (attempt.worker, attempt.epoch) != (event.worker, event.epoch):
                must_stop = is_prefetch or not attempt.bound
                if must_stop != (LoadReleased(attempt.assignment) in effects):
                    raise _violated(f"{attempt} {'runs on' if must_stop else 'was stopped'} after {event}")
            elif is_prefetch:
                self._coverage.add("crash", "prefetch-named")

    def _check_suspicion(self, request_id: str, *, is_suspect: bool) -> None:
        prompt = self._prompt(request_id)
        if self._now_ms < prompt.must_refuse_until_ms:
            raise _violated(f"{request_id} goes on although its prompt must be refused")
        if is_suspect != (self._now_ms < prompt.suspect_until_ms):
            raise _violated(f"{request_id} is wrongly treated as {'a' if is_suspect else 'no'} suspect")
        if is_suspect and stream_id(request_id):
            raise _violated(f"{request_id} is a prefetch for a named prompt")

    def _check_offer(self, effect: SendOffer) -> None:
        offer = effect.offer
        request_id = offer.assignment.request_id
        self._check_suspicion(request_id, is_suspect=offer.suspect)
        if offer.prompt_key != self._key(request_id):
            raise _violated(f"{offer.assignment} has the key of another prompt")
        if offer.suspect:
            self._coverage.add("crash", "suspect-offered")
        if not offer.request.prefetch:
            self._losses[request_id].offered.add((effect.worker, offer.epoch))


def _count_without_progress(losses: list[tuple[Process, int]]) -> int:
    """Count the processes among the latest losses that have fewer than `_RESET_TOKENS` between each and the next."""
    processes = set()
    next_index = losses[-1][1]
    for process, index in reversed(losses):
        if next_index - index >= _RESET_TOKENS:
            break
        processes.add(process)
        next_index = index
    return len(processes)
