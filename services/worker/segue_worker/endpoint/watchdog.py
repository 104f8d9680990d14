"""Detect an engine, or one of its streams, that has stopped making progress, whichever engine it is.

A stuck device raises no error, and heartbeats come from the event loop, so routers would go on using the worker. The
watchdog therefore times everything that the worker waits for:

- a step, while a job is submitted. Each step counts, and each layer if the engine reports them, so a long prompt or
  queue does not matter. A job that only waits for its images or another one's restore needs no step, and a job that is
  cancelled or rejected proves nothing about the device;
- each of the engine's `pending_calls`, such as a copy of KV cache. Waiting for storage is not among them.

A stream that falls silent while others flow costs only its own attempt. A remote server may have preempted it, however.
vLLM preempts the latest request first, and continues it before any later one. So the stream's time runs only once a
later job has overtaken it, or the earlier ones have ended. Delays that the engine reports do not count either.

The watchdog measures listening time (see `segue.silence`), so a pause of the worker is not held against the engine.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from segue.protocol.messages import AssignmentId
from segue.silence import STEPS, ListeningClock
from segue_worker.engines.base import (
    Engine,
    EngineEvent,
    EngineStats,
    JobEnded,
    PendingCall,
    PrefillFinished,
    PrefillProgress,
    TokensGenerated,
)

_SLOW_STEP_FACTOR = 5
"""The default timeout is at least this multiple of a full step's predicted time, which on a CPU can be minutes."""


@dataclass(slots=True)
class _Job:
    """A submitted job.

    Attributes:
        number: Its place in the order of submission, from 1.
        streaming: Whether it has generated a token, and is thus expected to generate one in every step.
        generated: Whether it has done so since the previous check.
        silent_since_s: The listening time from which its silence counts, if other jobs have generated without it.
        overtaken: Whether one of those was submitted later.
    """

    number: int
    streaming: bool = False
    generated: bool = False
    silent_since_s: float | None = None
    overtaken: bool = False


class EngineWatchdog:
    """Watches one engine. `timeout_s` is how long a step, a call or a stream's next token may take.

    With `allow_slow_steps`, the timeout grows with the measured cost of a step.

    Attributes:
        on_stall: Called once with a job whose stream has stalled, and a description. It must cancel the job.
    """

    def __init__(self, engine: Engine, timeout_s: float, *, allow_slow_steps: bool = False) -> None:
        self.on_stall: Callable[[AssignmentId, str], None] = lambda assignment, problem: None
        self._engine = engine
        self._timeout_s = timeout_s
        self._allow_slow_steps = allow_slow_steps
        self._jobs: dict[AssignmentId, _Job] = {}
        self._submitted = 0
        self._stepped = False
        self._latest_served = 0  # The highest number of a job that has generated since the previous check.
        self._layers_started = 0
        self._preemptions = 0
        self._waiting_since_s: dict[AssignmentId | PendingCall, float] = {}

    def job_submitted(self, assignment: AssignmentId) -> None:
        """Expect steps from now until the job ends."""
        self._submitted += 1
        self._jobs[assignment] = _Job(self._submitted)

    def observe(self, events: Iterable[EngineEvent]) -> None:
        """Record a batch of the engine's events."""
        for event in events:
            if isinstance(event, TokensGenerated) and (job := self._jobs.get(event.assignment)):
                self._stepped = job.generated = True
                self._latest_served = max(self._latest_served, job.number)
            elif isinstance(event, JobEnded):
                self._jobs.pop(event.assignment, None)
                self._waiting_since_s.pop(event.assignment, None)
            elif isinstance(event, PrefillProgress | PrefillFinished):
                self._stepped = True

    async def wait_for_hang(self) -> str:
        """Return a description of the hang, with a remedy. While the engine is healthy, this does not return."""
        clock = ListeningClock(self._timeout_s / STEPS)
        while (hang := self.check(clock.now())) is None:
            await clock.step()
        return hang

    def check(self, now_s: float) -> str | None:
        """Report stalled streams, and describe the engine's wait that has lasted too long at listening time `now_s`."""
        stats = self._engine.stats()
        moved = self._stepped or stats.layers_started != self._layers_started
        self._time_streams(now_s, stats, moved)
        self._stepped = False
        self._latest_served = 0
        self._layers_started = stats.layers_started
        self._preemptions = stats.preemptions
        for assignment, job in tuple(self._jobs.items()):
            if job.silent_since_s is not None and (limit_s := self._exceeded_limit_s(now_s - job.silent_since_s)):
                self._jobs[assignment] = _Job(job.number)
                self._waiting_since_s.pop(assignment, None)  # The engine gets a whole timeout to end the job.
                self.on_stall(assignment, f"the engine served other streams, but not this one for {limit_s:.3g} s")

        jobs = () if moved or len(self._jobs) <= stats.coalesced_jobs + stats.fetching_jobs else self._jobs
        awaited: list[AssignmentId | PendingCall] = [*jobs, *self._engine.pending_calls()]
        since_s = self._waiting_since_s = {item: self._waiting_since_s.get(item, now_s) for item in awaited}
        oldest = min(since_s, key=since_s.__getitem__, default=None)
        if oldest is None or not (limit_s := self._exceeded_limit_s(now_s - since_s[oldest])):
            return None
        task = oldest.task if isinstance(oldest, PendingCall) else f"finish a step for its {len(self._jobs)} jobs"
        return f"the engine did not {task} within {limit_s:.3g} s; check the device, or raise engine_timeout_s"

    def _time_streams(self, now_s: float, stats: EngineStats, moved: bool) -> None:
        for assignment, job in self._jobs.items():
            is_silent = job.silent_since_s is not None
            if stats.preemptions != self._preemptions:  # Any stream may be recomputing its KV cache.
                self._jobs[assignment] = _Job(job.number)
            elif job.generated or assignment in stats.delayed_jobs:
                self._jobs[assignment] = _Job(job.number, streaming=job.streaming or job.generated)
            elif job.streaming and not job.overtaken and (moved if is_silent else self._latest_served):
                # In the first silent interval, a later job's token may still belong to this stream's last step.
                job.silent_since_s, job.overtaken = now_s, is_silent and self._latest_served > job.number

    def _exceeded_limit_s(self, waited_s: float) -> float | None:
        """Return the time limit if a wait has reached it."""
        if waited_s < self._timeout_s:
            return None
        if not self._allow_slow_steps:
            return self._timeout_s
        engine = self._engine
        token_ms = max((cost.ms_per_token for cost in engine.prefill_costs()), default=0.0)
        decode_ms = max((cost.step_ms for cost in engine.decode_costs()), default=0.0)
        full_step_s = (token_ms * engine.describe().max_num_batched_tokens + decode_ms) / 1e3
        limit_s = max(self._timeout_s, _SLOW_STEP_FACTOR * full_step_s)
        return limit_s if waited_s >= limit_s else None
