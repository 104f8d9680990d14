"""The router's main loop, which connects its state machine to real I/O and timers.

The interpreter applies the machine's effects in order and never awaits. Slow work, such as planning or opening a stream
to a worker, runs in a background task and reports back with another event.

    API, planner, workers, timers --feed(event)--> RouterMachine.handle --effects--> _apply --> the same components
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from segue.protocol.inbox import Inbox
from segue.silence import SilenceTimer
from segue_router.api.requests import ActiveRequests
from segue_router.clock import now_ms
from segue_router.controller.effects import (
    CancelTimer,
    CloseRoute,
    Deliver,
    PlanRequested,
    RecordDecision,
    RouterEffect,
    SendCancel,
    SendOffer,
    SetTimer,
    TimerId,
    TimerKind,
)
from segue_router.controller.events import RouterEvent
from segue_router.controller.machine import RouterMachine
from segue_router.decisions.recorder import DecisionRecorder
from segue_router.metrics import RouterMetrics
from segue_router.planner import Planner
from segue_router.routing.feedback import AttemptJudged, AttemptMeasured, LoadAssumed, LoadReleased, OfferAccepted
from segue_router.routing.fleet import Fleet
from segue_router.workers.assignments import Assignments


class Interpreter:
    """Feed events to the state machine and dispatch each effect to the component that performs it.

    An exception here is a bug that may have left the state inconsistent. The interpreter then stops for good and calls
    `on_crash`, which shuts the process down.

    Attributes:
        stopped: Whether events are ignored, after a crash or at the end of a shutdown.
    """

    def __init__(
        self,
        machine: RouterMachine,
        *,
        planner: Planner,
        assignments: Assignments,
        requests: ActiveRequests,
        decisions: DecisionRecorder,
        fleet: Fleet,
        metrics: RouterMetrics,
        on_crash: Callable[[BaseException], None],
    ) -> None:
        self.machine = machine
        self.stopped = False
        self._planner = planner
        self._assignments = assignments
        self._requests = requests
        self._decisions = decisions
        self._fleet = fleet
        self._metrics = metrics
        self._on_crash = on_crash
        self._inbox = Inbox(self._handle)
        self._timers: dict[TimerId, asyncio.TimerHandle | SilenceTimer] = {}

    def feed(self, event: RouterEvent) -> None:
        """Handle `event` now or, if called while effects are being applied, right after those effects."""
        if not self.stopped:
            self._inbox.feed(event)

    def stop(self) -> None:
        """Cancel all timers and ignore further events."""
        self.stopped = True
        self._inbox.clear()
        for handle in self._timers.values():
            handle.cancel()
        self._timers.clear()

    def _handle(self, event: RouterEvent) -> None:
        """The main loop's body. `_inbox` calls it for one event at a time."""
        try:
            for effect in self.machine.handle(event, now_ms()):
                self._apply(effect)
        except BaseException as error:
            self.stop()
            self._on_crash(error)
            raise

    def _apply(self, effect: RouterEffect) -> None:
        match effect:
            case PlanRequested():
                self._planner.plan(effect)
            case SendOffer():
                self._send_offer(effect)
            case SendCancel():
                self._assignments.cancel(effect)
            case CloseRoute():
                self._assignments.close(effect)
            case Deliver():
                self._requests.deliver(effect)
            case RecordDecision():
                self._decisions.record(effect, self._requests.tenant_salt(effect.decision.request_id))
            case SetTimer():
                self._set_timer(effect.timer, effect.after_ms / 1_000)
            case CancelTimer():
                self._cancel_timer(effect.timer)
            case LoadAssumed() | OfferAccepted() | LoadReleased() | AttemptJudged() | AttemptMeasured():
                self._fleet.account(effect, now_ms())  # Update routing's view of the workers' load and speed.

    def _send_offer(self, effect: SendOffer) -> None:
        """Send an offer. The attempt's token runs bypass the machine, so `forward` passes them on to the client."""
        if effect.offer.request.prefetch:  # It has no client.
            self._assignments.offer(effect, forward=lambda _run: None)
            return
        if effect.output.tokens:  # An earlier attempt has delivered tokens.
            self._metrics.record_resume()
        self._assignments.offer(effect, forward=self._requests.sink(effect.output.submission_id).forward)

    def _set_timer(self, timer: TimerId, delay_s: float) -> None:
        self._cancel_timer(timer)
        on_expiry = partial(self._on_timer, timer)
        if timer.kind is TimerKind.OFFER:
            # This timeout counts against the worker. A `SilenceTimer` stops while this router's event loop is stalled.
            self._timers[timer] = SilenceTimer(delay_s, on_expiry)
        else:
            self._timers[timer] = asyncio.get_running_loop().call_later(delay_s, on_expiry)

    def _cancel_timer(self, timer: TimerId) -> None:
        handle = self._timers.pop(timer, None)
        if handle is not None:
            handle.cancel()

    def _on_timer(self, timer: TimerId) -> None:
        del self._timers[timer]
        self.feed(timer.event())
