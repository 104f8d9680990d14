"""Keeps a prompt that crashes workers (a "query of death") from taking down the fleet. This module does no I/O.

A router cannot see which request caused a crash, so it counts the crash for every prompt on that worker, at the
*position* that the prompt's output had reached. Routers share these counts as `CrashReport`s.

- The second crash quarantines the prompt for `prompt_quarantine_ms`, and each further one multiplies that by `GROWTH`.
  Requests wait out a short quarantine, and fail otherwise.
- `FORGIVING_TOKENS` of output without a crash forgive the crashes before them. Positions are absolute, so this holds
  across attempts and routers, and a resent prompt gains nothing from repeating the output before its crash.
- Crashes that lie that far ahead of a request count only if the prompt has crashed twice at about one position.
- An uninterrupted answer that passes a crash's position clears the prompt of that crash for good.
- A node that vanishes silences many workers. Once a prompt has two crashes, silence counts only for later attempts.

Three rules keep retries from killing many workers at once, and from taking innocent requests along each time:

- A request that may just have crashed a worker waits for `SETTLE_MS`, unless it advanced and this is its first loss.
- The retries of one prompt, such as its choices, share two workers, and after another crash one.
- From its third crash a request is offered as a *suspect*, and a worker runs only one suspect prompt at a time.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from itertools import islice, pairwise

from blake3 import blake3

from segue.protocol.catalog_facts import CLEARED, MAX_CRASH_REPORTS, MAX_PROMPTS_PER_CRASH, CrashReport
from segue.protocol.messages import FORGIVING_TOKENS, GenerationRequest, Process
from segue_router.controller.knobs import RouterKnobs
from segue_router.controller.output import Output

GROWTH = 4
"""With a first quarantine of 2 s, the eighth crash comes after 45 minutes, and the ninth an hour later."""
MAX_QUARANTINE_MS = 3_600_000.0
REMEMBERED_MS = 4 * MAX_QUARANTINE_MS
SETTLE_MS = 1_000.0
"""Time to learn whether the worker really died, whether others died with it, and for other routers to be told."""
SUSPECT_BACKOFF_MS = 250.0
"""How long a worker that declined a suspect is offered no other. One crash can leave many, with long prompts."""

_QUARANTINE_CRASHES = 2
_SUSPECT_CRASHES = 3
_WAITED_CRASHES = 4  # A request waits at most as long as the quarantine after this many crashes.
_THIS_ROUTER = ""

_ReportId = tuple[str, Process]  # The reporting router and the crashed process.


def prompt_key(request: GenerationRequest) -> int:
    """Return a non-zero 64-bit hash of the tenant, the model name and the prompt, excluding generated tokens.

    It includes the tenant's secret salt, so a reader of the catalog cannot use it to confirm a guessed prompt.
    """
    prompt = request.tokens[: request.output_start]
    hasher = blake3(derive_key_context="segue prompt quarantine")
    for text in (request.tenant, request.tenant_salt, request.model):
        encoded = text.encode()
        hasher.update(len(encoded).to_bytes(4, "little") + encoded)
    hasher.update(prompt.data)
    return int.from_bytes(hasher.digest(8), "little") or 1


@dataclass(slots=True, eq=False)
class CrashHistory:
    """One submission's prompt and output, and its last interruption. Only `Quarantine` changes it."""

    prompt: int  # See `prompt_key`.
    output: Output
    interrupted_on: Process | None = None
    interrupted_at: int = 0  # The position.
    was_stalled: bool = False  # Whether it followed the start or the previous one without a token in between.
    settled_ms: float = 0.0  # The request is not retried before this time.


@dataclass(slots=True)
class _Report:
    crashed_ms: float
    positions: dict[int, int] = field(default_factory=dict)  # By prompt.
    presumed: bool = False  # Whether a reconnect of the process would disprove the crash.


class Quarantine:
    """Counts crashes by prompt. Times are milliseconds on the caller's clock."""

    def __init__(self, knobs: RouterKnobs) -> None:
        self._knobs = knobs
        self._reports: dict[_ReportId, _Report] = {}  # Oldest first.
        self._by_prompt: dict[int, list[_ReportId]] = {}
        # The crashes that recent interruptions would be, if their process turns out to be dead.
        self._unconfirmed: dict[Process, dict[int, tuple[float, int]]] = {}  # By prompt, its time and position.
        self._retries: dict[int, dict[CrashHistory, Process]] = {}  # Active attempts of prompts that are confined.
        self._declined_until_ms: dict[Process, float] = {}  # See `SUSPECT_BACKOFF_MS`.

    # --- Queries ---

    @property
    def max_wait_ms(self) -> float:
        """The longest quarantine that a request waits out."""
        return self._duration_ms(_WAITED_CRASHES) + SETTLE_MS

    def remaining_ms(self, history: CrashHistory, now_ms: float) -> int:
        """Return the rest of the quarantine of the request's prompt, or 0."""
        crashes, last_ms = self._count(history, now_ms)
        return max(0, math.ceil(last_ms + self._duration_ms(crashes) - now_ms)) if crashes else 0

    def wait_ms(self, history: CrashHistory, now_ms: float) -> int:
        """Return how long the request must not be offered to any worker."""
        return max(self.remaining_ms(history, now_ms), math.ceil(history.settled_ms - now_ms))

    def suspect(self, history: CrashHistory, now_ms: float) -> int:
        """Return the prompt's key if the request is a suspect, and otherwise 0."""
        return history.prompt if self._count(history, now_ms)[0] >= _SUSPECT_CRASHES else 0

    def predates_quarantine(self, history: CrashHistory, now_ms: float) -> bool:
        """Return whether the request's prompt has been quarantined since its active attempt began."""
        is_retry = history in self._retries.get(history.prompt, {})
        return not is_retry and self._count(history, now_ms)[0] >= _QUARANTINE_CRASHES

    def allowed_processes(self, history: CrashHistory, now_ms: float) -> set[Process] | None:
        """Return the only processes on which the request may run, or None if it may run anywhere."""
        if history.prompt not in self._retries or not self._is_confined(history, now_ms):
            return None
        crashed = self._possibly_crashed(history, now_ms)
        running = set(self._retries[history.prompt].values()) - crashed
        return running | crashed if crashed and len(running) >= max(1, _SUSPECT_CRASHES - len(crashed)) else None

    def busy_processes(self, history: CrashHistory, now_ms: float) -> set[Process]:
        """Return the processes that would decline the request, because they seem to be trying another suspect."""
        busy = {process for process, until_ms in self._declined_until_ms.items() if now_ms < until_ms}
        return busy if busy and self.suspect(history, now_ms) else set()

    # --- Events of one request ---

    def declined(self, history: CrashHistory, process: Process, now_ms: float) -> None:
        """Record a QUEUE_FULL decline, which a suspect gets from a worker that is trying another one."""
        if self.suspect(history, now_ms):
            self._declined_until_ms = {key: until for key, until in self._declined_until_ms.items() if now_ms < until}
            self._declined_until_ms[process] = now_ms + SUSPECT_BACKOFF_MS

    def attempt_started(self, history: CrashHistory, process: Process, now_ms: float) -> None:
        if self._is_confined(history, now_ms):
            self._retries.setdefault(history.prompt, {})[history] = process

    def attempt_ended(self, history: CrashHistory) -> None:
        retries = self._retries.get(history.prompt, {})
        if retries.pop(history, None) and not retries:
            del self._retries[history.prompt]

    def completed(self, history: CrashHistory, start: int, now_ms: float) -> list[CrashReport]:
        """Record an attempt that has run from position `start` without a crash. Return the changed reports."""
        changed = []
        if history.interrupted_on is None:  # A retry also completes if its prompt crashes a worker every few tokens.
            for process, (crashed_ms, position) in self._crashes(history.prompt, now_ms).items():
                if start <= position < history.output.next_index:
                    report = self._reports.get((_THIS_ROUTER, process), _Report(crashed_ms))
                    changed.append(self._amend(process, report, {history.prompt: CLEARED}, now_ms))
        return changed

    def interrupted(self, history: CrashHistory, process: Process, now_ms: float) -> None:
        """Record that an attempt broke off. This counts as a crash if `worker_crashed` follows within `drop_window_ms`.

        A dying process may first fail its assignments, and then loses its tunnels one at a time.
        """
        position = history.output.next_index
        # A retry that reaches the same dying process is the same interruption.
        if position > history.interrupted_at or process != history.interrupted_on:
            history.was_stalled = position == history.interrupted_at
        history.interrupted_on, history.interrupted_at = process, position
        self._unconfirmed = {
            key: prompts
            for key, prompts in self._unconfirmed.items()
            if self._is_recent(next(reversed(prompts.values()))[0], now_ms)
        }
        prompts = self._unconfirmed.setdefault(process, {})
        at_ms, other = prompts.pop(history.prompt, (now_ms, 0))
        prompts[history.prompt] = (now_ms, max(position, other) if self._is_recent(at_ms, now_ms) else position)
        if len(prompts) > MAX_PROMPTS_PER_CRASH:
            del prompts[next(iter(prompts))]
        if history.was_stalled or len(self._possibly_crashed(history, now_ms)) > 1:
            history.settled_ms = now_ms + SETTLE_MS

    # --- Events of workers and other routers ---

    def worker_crashed(self, process: Process, now_ms: float, *, presumed: bool) -> list[CrashReport]:
        """Count the process's recent interruptions, and return the report to share, if any.

        Args:
            presumed: The only evidence is broken connections, so `worker_reconnected` takes the crash back.
        """
        prompts = self._unconfirmed.pop(process, {})
        positions = {key: position for key, (at_ms, position) in prompts.items() if self._is_recent(at_ms, now_ms)}
        if not positions:
            return []
        # A process that fell silent is lost again when it exits.
        earlier = self._reports.get((_THIS_ROUTER, process), _Report(now_ms, presumed=True))
        report = _Report(now_ms, earlier.positions, presumed and earlier.presumed)
        return [self._amend(process, report, positions, now_ms)]

    def worker_retired(self, process: Process) -> None:
        """Forget the interruptions on a process that did not crash."""
        self._unconfirmed.pop(process, None)

    def worker_reconnected(self, process: Process, now_ms: float) -> list[CrashReport]:
        """Take back a presumed crash of this process, and return the empty report that tells other routers."""
        report = self._reports.get((_THIS_ROUTER, process))
        if report is None or not report.presumed:
            return []
        self._remove((_THIS_ROUTER, process))
        return [CrashReport(_THIS_ROUTER, *process, _ttl_ms(report, now_ms))]

    def report_received(self, report: CrashReport, now_ms: float) -> None:
        """Add another router's report, or replace its earlier report of the same crash."""
        crashed_ms = now_ms + min(0.0, report.ttl_ms - REMEMBERED_MS)
        positions = dict(zip(report.prompts, report.positions, strict=False))
        self._store((report.router, (report.worker, report.epoch)), _Report(crashed_ms, positions), now_ms)

    # --- Helpers ---

    def _crashes(self, prompt: int, now_ms: float) -> dict[Process, tuple[float, int]]:
        """Return the time and position of each crash of the prompt. The furthest of its requests sets the position."""
        crashes: dict[Process, tuple[float, int]] = {}
        for router, process in self._by_prompt.get(prompt, ()):
            report = self._reports[router, process]
            if _ttl_ms(report, now_ms):
                crashed_ms, position = crashes.get(process, (report.crashed_ms, 0))
                crashes[process] = (min(crashed_ms, report.crashed_ms), max(position, report.positions[prompt]))
        return {process: crash for process, crash in crashes.items() if crash[1] != CLEARED}

    def _unforgiven(self, history: CrashHistory, now_ms: float) -> dict[Process, float]:
        """Return the times of the crashes that count against the request."""
        if history.prompt not in self._by_prompt:
            return {}
        crashes = self._crashes(history.prompt, now_ms)
        # The progress that led up to the latest crash also counts for a request that starts again.
        reached = max(history.output.next_index, max(crashes.values(), default=(0.0, 0))[1])
        furthest_first = sorted(crashes.items(), key=lambda item: -item[1][1])
        # The long answers to a harmless prompt also meet crashes over the hours, but at scattered positions.
        repeats = any(far - near < FORGIVING_TOKENS for (_, (_, far)), (_, (_, near)) in pairwise(furthest_first))
        unforgiven = {}
        for process, (crashed_ms, position) in furthest_first:
            if position >= reached + FORGIVING_TOKENS and not repeats:
                continue
            if position + FORGIVING_TOKENS <= reached:
                break
            reached, unforgiven[process] = min(reached, position), crashed_ms
        return unforgiven

    def _count(self, history: CrashHistory, now_ms: float) -> tuple[int, float]:
        """Return how many crashes count against the request, and the time of the last one."""
        times = self._unforgiven(history, now_ms).values()
        if not times:
            return 0, 0.0
        # A failed node takes all its workers at once, so such crashes count in full only when another follows.
        together = max(times) - min(times) < self._knobs.prompt_quarantine_ms
        return min(len(times), _QUARANTINE_CRASHES) if together else len(times), max(times)

    def _duration_ms(self, crashes: int) -> float:
        if crashes < _QUARANTINE_CRASHES:
            return 0.0
        growth: int = GROWTH ** (crashes - _QUARANTINE_CRASHES)
        return min(self._knobs.prompt_quarantine_ms * growth, MAX_QUARANTINE_MS)

    def _is_confined(self, history: CrashHistory, now_ms: float) -> bool:
        crashes, last_ms = self._count(history, now_ms)
        # One crash must not confine a popular prompt for long, but some choices may have been on their way.
        is_due = crashes >= _QUARANTINE_CRASHES or (crashes > 0 and self._is_recent(last_ms, now_ms))
        return is_due or history.interrupted_on is not None

    def _possibly_crashed(self, history: CrashHistory, now_ms: float) -> set[Process]:
        """Return the processes whose crashes count against the request, and those that may just have crashed."""
        return set(self._unforgiven(history, now_ms)) | {
            process
            for process, prompts in self._unconfirmed.items()
            if history.prompt in prompts and self._is_recent(prompts[history.prompt][0], now_ms)
        }

    def _is_recent(self, at_ms: float, now_ms: float) -> bool:
        return now_ms - at_ms <= self._knobs.drop_window_ms

    def _amend(self, process: Process, report: _Report, changes: dict[int, int], now_ms: float) -> CrashReport:
        """Store `report` with changed positions as this router's report of a crash, and return it for sharing."""
        positions = dict(islice((changes | report.positions | changes).items(), MAX_PROMPTS_PER_CRASH))
        self._store((_THIS_ROUTER, process), _Report(report.crashed_ms, positions, report.presumed), now_ms)
        return CrashReport(_THIS_ROUTER, *process, _ttl_ms(report, now_ms), tuple(positions), tuple(positions.values()))

    def _store(self, report_id: _ReportId, report: _Report, now_ms: float) -> None:
        for known in [key for key, old in self._reports.items() if key == report_id or not _ttl_ms(old, now_ms)]:
            self._remove(known)
        if len(self._reports) >= MAX_CRASH_REPORTS:
            self._remove(next(iter(self._reports)))
        self._reports[report_id] = report
        for prompt in report.positions:
            self._by_prompt.setdefault(prompt, []).append(report_id)

    def _remove(self, report_id: _ReportId) -> None:
        for prompt in self._reports.pop(report_id).positions:
            self._by_prompt[prompt].remove(report_id)
            if not self._by_prompt[prompt]:
                del self._by_prompt[prompt]


def _ttl_ms(report: _Report, now_ms: float) -> int:
    return max(0, math.ceil(report.crashed_ms + REMEMBERED_MS - now_ms))
