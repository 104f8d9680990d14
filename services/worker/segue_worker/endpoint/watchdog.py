"""Detect an engine that has stopped making progress, whichever engine it is.

A stuck device raises no error, and heartbeats come from the event loop, so routers would go on using the worker. The
watchdog therefore times everything that the worker waits for:

- a step, while a job is submitted. Each step counts, and each layer if the engine reports them, so a long prompt or
  queue does not matter. A job that only waits for another one's restore needs no step, and a job that is cancelled or
  rejected proves nothing about the device;
- each of the engine's `pending_calls`, such as a copy of KV cache. Waiting for storage is not among them.

It measures listening time (see `segue.silence`), so a pause of the worker itself is not held against the engine.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from segue.controller.protocol import AssignmentId
from segue.silence import STEPS, ListeningClock
from segue_worker.engines.base import (
    Engine,
    EngineEvent,
    JobEnded,
    PendingCall,
    PrefillFinished,
    PrefillProgress,
    TokensGenerated,
)

_SLOW_STEP_FACTOR = 5
"""The timeout is at least this multiple of a full step's predicted time, which on a CPU can be minutes."""


class EngineWatchdog:
    """Watches one engine. `timeout_s` is how long a step or a call may take."""

    def __init__(self, engine: Engine, timeout_s: float) -> None:
        self._engine = engine
        self._timeout_s = timeout_s
        self._jobs: set[AssignmentId] = set()
        self._stepped = False
        self._layers_started = 0
        self._waiting_since_s: dict[AssignmentId | PendingCall, float] = {}

    def job_submitted(self, assignment: AssignmentId) -> None:
        """Expect steps from now until the job ends."""
        self._jobs.add(assignment)

    def observe(self, events: Iterable[EngineEvent]) -> None:
        """Record a batch of the engine's events."""
        for event in events:
            if isinstance(event, JobEnded):
                self._jobs.discard(event.assignment)
                self._waiting_since_s.pop(event.assignment, None)
            elif not self._stepped:
                self._stepped = isinstance(event, TokensGenerated | PrefillProgress | PrefillFinished)

    async def wait_for_hang(self) -> str:
        """Return a description of the hang, with a remedy. While the engine is healthy, this does not return."""
        clock = ListeningClock(self._timeout_s / STEPS)
        while (hang := self.check(clock.now())) is None:
            await clock.step()
        return hang

    def check(self, now_s: float) -> str | None:
        """Describe the wait that has lasted too long at listening time `now_s`, if there is one."""
        awaited: list[AssignmentId | PendingCall] = [*self._take_stalled_jobs(), *self._engine.pending_calls()]
        since_s = self._waiting_since_s = {item: self._waiting_since_s.get(item, now_s) for item in awaited}
        oldest = min(since_s, key=since_s.__getitem__, default=None)
        if oldest is None or now_s - since_s[oldest] < self._timeout_s:
            return None
        limit_s = max(self._timeout_s, _SLOW_STEP_FACTOR * self._full_step_s())
        if now_s - since_s[oldest] < limit_s:
            return None
        task = oldest.task if isinstance(oldest, PendingCall) else f"finish a step for its {len(self._jobs)} jobs"
        return f"the engine did not {task} within {limit_s:.3g} s; check the device, or raise engine_timeout_s"

    def _take_stalled_jobs(self) -> Collection[AssignmentId]:
        """Return the jobs that need a step, unless the engine has moved since the previous call."""
        stats = self._engine.stats()
        moved = self._stepped or stats.layers_started != self._layers_started
        self._stepped, self._layers_started = False, stats.layers_started
        return () if moved or len(self._jobs) <= stats.coalesced_jobs else self._jobs

    def _full_step_s(self) -> float:
        engine = self._engine
        token_ms = max((cost.ms_per_token for cost in engine.prefill_costs()), default=0.0)
        decode_ms = max((cost.step_ms for cost in engine.decode_costs()), default=0.0)
        return (token_ms * engine.describe().max_num_batched_tokens + decode_ms) / 1e3
