"""Keeps a prompt that crashes workers (a "query of death") from taking down the fleet. This module does no I/O.

A router cannot see which request caused a crash, so it counts the crash for every request on that worker:

- A crash is a *strike* if the request has delivered no token since its start or its previous crash. The next token
  cancels its strikes.
- A request fails at its second strike, or at its `max_worker_losses`-th crash of any kind.
- Crashes are also counted by prompt, from the `CrashReport`s of all routers. A prompt that reaches either limit is
  quarantined until enough of its reports have expired.

Three rules keep retries from killing more workers than that, and from striking innocent requests twice:

- A request that is close to a limit waits for `SETTLE_MS` before it is retried or failed.
- A request with a strike is offered as a *suspect*, and a worker runs only one suspect prompt at a time.
- The retries of one prompt, such as its choices, spread over no more workers than the prompt may still crash.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from itertools import islice

from blake3 import blake3

from segue.controller.catalog_facts import MAX_CRASH_REPORTS, MAX_PROMPTS_PER_CRASH, CrashReport
from segue.controller.knobs import RouterKnobs
from segue.controller.protocol import GenerationRequest, Process, StatusCode

MAX_STRIKES = 2

SETTLE_MS = 1_000.0
"""Time to learn whether the worker really died, whether others died with it, and for other routers to be told."""

SUSPECT_BACKOFF_MS = 250.0
"""How long a worker that declined a suspect is offered no other. One crash can leave hundreds, with long prompts."""

_TIMER_SLACK_MS = 10.0  # A timer may fire slightly early.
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
    """The crashes of one request. Only `Quarantine` changes it."""

    prompt: int  # See `prompt_key`.
    lost_elsewhere: int = 0  # Workers lost in earlier slices or on other routers.
    advanced: bool = False  # Whether a token was delivered since the start or the last interruption.
    lost: dict[Process, bool] = field(default_factory=dict)  # Whether each lost process is a strike.
    interrupted_on: Process | None = None  # The process of the last interruption.
    was_stalled: bool = False  # Whether that interruption is a strike if the process crashed.

    @property
    def lost_workers(self) -> int:
        return self.lost_elsewhere + len(self.lost)


@dataclass(frozen=True, slots=True)
class Verdict:
    """The error with which a request must fail."""

    code: StatusCode
    detail: str
    retry_after_ms: int = 0


@dataclass(slots=True)
class _Report:
    expires_ms: float
    prompts: dict[int, bool]  # Whether the crash is a strike for each prompt.
    # The requests to clear if the process reconnects. None if that would prove nothing.
    presumed_for: list[CrashHistory] | None = None


class Quarantine:
    """Counts crashes by request and by prompt. Times are milliseconds on the caller's clock."""

    def __init__(self, knobs: RouterKnobs) -> None:
        self._knobs = knobs
        self._reports: dict[_ReportId, _Report] = {}  # Oldest first.
        self._by_prompt: dict[int, list[_ReportId]] = {}
        # Recent interruptions as (time, whether it would be a strike), by process, prompt and request.
        self._interruptions: dict[Process, dict[int, dict[CrashHistory, tuple[float, bool]]]] = {}
        self._interrupted_ms: dict[Process, float] = {}  # The time of the latest one.
        self._retries: dict[int, dict[CrashHistory, Process]] = {}  # Active attempts of interrupted requests.
        self._declined_until_ms: dict[Process, float] = {}  # See `SUSPECT_BACKOFF_MS`.

    # --- Queries ---

    def verdict(self, history: CrashHistory, now_ms: float) -> Verdict | None:
        """Return why the request must not be offered to a worker, or None if it may be."""
        limit = self._knobs.max_worker_losses
        if history.lost_workers >= limit or sum(history.lost.values()) >= MAX_STRIKES:
            return Verdict(StatusCode.INTERNAL, f"{history.lost_workers} workers were lost while running this request")
        if history.prompt not in self._by_prompt or (history.advanced and not history.lost_workers):
            return None  # A stream that never lost a worker is not ended by other requests with its prompt.
        crashes, strikes = self._crashes(history.prompt, now_ms)
        until_ms = max(_expiry(crashes, limit), -math.inf if history.advanced else _expiry(strikes, MAX_STRIKES))
        if until_ms <= now_ms:
            return None
        wait_s = math.ceil((until_ms - now_ms) / 1_000)
        detail = f"prompt quarantined after repeated worker crashes; change it, or retry in {wait_s} s"
        return Verdict(StatusCode.FAILED_PRECONDITION, detail, 1_000 * wait_s)

    def unsettled_ms(self, history: CrashHistory, now_ms: float) -> float:
        """Return how long to postpone a failure, so that other routers know of the crashes before the client does."""
        own = [self._reports[key] for key in self._by_prompt.get(history.prompt, ()) if key[0] == _THIS_ROUTER]
        crashed_ms = max((report.expires_ms for report in own), default=-math.inf) - self._knobs.prompt_quarantine_ms
        remaining_ms = crashed_ms + SETTLE_MS - now_ms
        return remaining_ms if remaining_ms > _TIMER_SLACK_MS else 0.0

    def suspect(self, history: CrashHistory, now_ms: float) -> int:
        """Return the prompt's key if another strike would convict the request, and otherwise 0."""
        struck = any(history.lost.values()) or self._crashes(history.prompt, now_ms)[1]
        return history.prompt if struck and not history.advanced else 0

    def allowed_processes(self, history: CrashHistory, now_ms: float) -> set[Process] | None:
        """Return the only processes on which the request may be retried, or None if it may run anywhere."""
        if history.interrupted_on is None:
            return None
        crashed = self._possibly_crashed(history.prompt, now_ms)
        running = set(self._retries.get(history.prompt, {}).values()) - crashed
        spare = 1 if self.suspect(history, now_ms) else max(1, self._knobs.max_worker_losses - len(crashed))
        return running | crashed if crashed and len(running) >= spare else None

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

    def attempt_started(self, history: CrashHistory, process: Process) -> None:
        if history.interrupted_on is not None:
            self._retries.setdefault(history.prompt, {})[history] = process

    def attempt_ended(self, history: CrashHistory) -> None:
        retries = self._retries.get(history.prompt, {})
        if retries.pop(history, None) and not retries:
            del self._retries[history.prompt]

    def advanced(self, history: CrashHistory, now_ms: float) -> list[CrashReport]:
        """Record an attempt's first token, which cancels strikes. Return the reports that this changes."""
        history.advanced, history.lost = True, dict.fromkeys(history.lost, False)
        changed = []
        for router, process in self._by_prompt.get(history.prompt, ()):
            prompts = self._reports[router, process].prompts
            if router == _THIS_ROUTER and prompts[history.prompt]:
                prompts[history.prompt] = False
                changed.append(self._export(process, now_ms))
        return changed

    def interrupted(self, history: CrashHistory, process: Process, now_ms: float) -> float:
        """Record that an attempt broke off, and return how long the request must wait before its next plan.

        This counts as a crash if `worker_crashed` follows within `drop_window_ms`. A dying process may first fail its
        assignments, and then loses its tunnels one at a time.
        """
        # A retry that reaches the same dying process is the same interruption.
        if history.advanced or process != history.interrupted_on:
            history.was_stalled = not history.advanced
        history.advanced, history.interrupted_on = False, process
        for stale in [key for key, at_ms in self._interrupted_ms.items() if not self._is_recent(at_ms, now_ms)]:
            self.worker_retired(stale)
        self._interrupted_ms[process] = now_ms
        by_prompt = self._interruptions.setdefault(process, {})
        by_prompt.setdefault(history.prompt, {})[history] = (now_ms, history.was_stalled)
        if len(by_prompt) > MAX_PROMPTS_PER_CRASH:
            del by_prompt[next(iter(by_prompt))]
        losses = max(history.lost_workers + 1, len(self._possibly_crashed(history.prompt, now_ms)))
        return SETTLE_MS if history.was_stalled or losses >= self._knobs.max_worker_losses - 1 else 0.0

    # --- Events of workers and other routers ---

    def worker_crashed(self, process: Process, now_ms: float, *, presumed: bool) -> list[CrashReport]:
        """Count the process's recent interruptions, and return the report to share, if any.

        Args:
            presumed: The only evidence is broken connections, so `worker_reconnected` takes the crash back.
        """
        self._interrupted_ms.pop(process, None)
        prompts: dict[int, bool] = {}
        histories: list[CrashHistory] = []
        for prompt, interruptions in self._interruptions.pop(process, {}).items():
            for history, (at_ms, stalled) in interruptions.items():
                if self._is_recent(at_ms, now_ms):
                    strike = history.lost[process] = stalled and not history.advanced
                    prompts[prompt] = prompts.get(prompt, True) and strike
                    histories.append(history)
        if not prompts:
            return []
        # A process that fell silent is lost again when it exits.
        earlier = self._reports.get((_THIS_ROUTER, process), _Report(0.0, {}, []))
        presumed_for = earlier.presumed_for + histories if presumed and earlier.presumed_for is not None else None
        prompts |= {prompt: strike for prompt, strike in earlier.prompts.items() if prompt not in prompts}
        prompts = dict(islice(prompts.items(), MAX_PROMPTS_PER_CRASH))
        report = _Report(now_ms + self._knobs.prompt_quarantine_ms, prompts, presumed_for)
        self._store((_THIS_ROUTER, process), report, now_ms)
        return [self._export(process, now_ms)]

    def worker_retired(self, process: Process) -> None:
        """Forget the interruptions on a process that did not crash."""
        self._interruptions.pop(process, None)
        self._interrupted_ms.pop(process, None)

    def worker_reconnected(self, process: Process, now_ms: float) -> list[CrashReport]:
        """Take back a presumed crash of this process, and return the empty report that tells other routers."""
        report = self._reports.get((_THIS_ROUTER, process))
        if report is None or report.presumed_for is None:
            return []
        for history in report.presumed_for:
            history.lost.pop(process, None)
        retraction = CrashReport(_THIS_ROUTER, *process, _ttl_ms(report, now_ms))
        self._remove((_THIS_ROUTER, process))
        return [retraction]

    def report_received(self, report: CrashReport, now_ms: float) -> None:
        """Add another router's report, or replace its earlier report of the same crash."""
        prompts = dict.fromkeys(report.prompts, False) | dict.fromkeys(report.strikes, True)
        self._store((report.router, (report.worker, report.epoch)), _Report(now_ms + report.ttl_ms, prompts), now_ms)

    # --- Helpers ---

    def _crashes(self, prompt: int, now_ms: float) -> tuple[dict[Process, float], dict[Process, float]]:
        """Return the expiry times of the prompt's crashes, and of its strikes. Each process counts once."""
        crashes: dict[Process, float] = {}
        strikes: dict[Process, float] = {}
        for router, process in self._by_prompt.get(prompt, ()):
            report = self._reports[router, process]
            if report.expires_ms > now_ms:
                crashes[process] = report.expires_ms
                if report.prompts[prompt]:
                    strikes[process] = report.expires_ms
        return crashes, strikes

    def _possibly_crashed(self, prompt: int, now_ms: float) -> set[Process]:
        """Return the processes that crashed under the prompt, and those that may just have."""
        return set(self._crashes(prompt, now_ms)[0]) | {
            process
            for process, at_ms in self._interrupted_ms.items()
            if self._is_recent(at_ms, now_ms) and prompt in self._interruptions[process]
        }

    def _is_recent(self, at_ms: float, now_ms: float) -> bool:
        return now_ms - at_ms <= self._knobs.drop_window_ms

    def _store(self, report_id: _ReportId, report: _Report, now_ms: float) -> None:
        for known in [key for key, old in self._reports.items() if key == report_id or old.expires_ms <= now_ms]:
            self._remove(known)
        if len(self._reports) >= MAX_CRASH_REPORTS:
            self._remove(next(iter(self._reports)))
        self._reports[report_id] = report
        for prompt in report.prompts:
            self._by_prompt.setdefault(prompt, []).append(report_id)

    def _remove(self, report_id: _ReportId) -> None:
        for prompt in self._reports.pop(report_id).prompts:
            self._by_prompt[prompt].remove(report_id)
            if not self._by_prompt[prompt]:
                del self._by_prompt[prompt]

    def _export(self, process: Process, now_ms: float) -> CrashReport:
        report = self._reports[_THIS_ROUTER, process]
        others = tuple(prompt for prompt, strike in report.prompts.items() if not strike)
        strikes = tuple(prompt for prompt, strike in report.prompts.items() if strike)
        return CrashReport(_THIS_ROUTER, *process, _ttl_ms(report, now_ms), others, strikes)


def _ttl_ms(report: _Report, now_ms: float) -> int:
    return max(0, math.ceil(report.expires_ms - now_ms))


def _expiry(crashes: dict[Process, float], limit: int) -> float:
    """Return the time from which fewer than `limit` of the crashes are left."""
    return sorted(crashes.values())[-limit] if len(crashes) >= limit else -math.inf
