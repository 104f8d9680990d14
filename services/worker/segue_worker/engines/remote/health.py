"""Watch a server, tell routers how long it has been silent, and stop the worker if it is down.

Any token shows that the server is alive, and so does a successful health check. That is requested twice a second, and
whenever a job fails. If it does not succeed, the first matching row applies:

    observation                              meaning                the worker
    the check reports a dead engine          its engine crashed     sends a crash report, and exits
    tokens still arrive                      it is only busy        goes on
    a request has just got error 500         its engine crashed     sends a crash report, and exits
    a stream has just broken off             it was killed          exits
    it has been silent for `_MAX_SILENCE_S`  it is lost             exits
    none of these                            unknown                reports `silence_ms`, and routers move its requests

Only a crash report names prompts, because a prompt is no likely cause of a kill or of a lost network. But after a
crash, SGLang is silent while it collects diagnostics, for 5 s on a CPU and over a minute on CUDA, and then kills
itself. So for SGLang, "killed" and "lost" send a crash report too, which is marked `may_be_kill`.

An orderly shutdown sends no crash report. Its sign is that the server has just aborted a request, or is not ready.

While a server says that it is not ready, its tokens do not count. SGLang says so after SIGTERM, but serves on until it
has no request left. As a silent server, it loses its requests to the other workers, and can then exit.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable

from segue.supervision import report_crash, spawn, wait_until_set
from segue_worker.engines.base import EngineFailed
from segue_worker.engines.remote.client import Client, cancel_and_wait, check_health
from segue_worker.engines.remote.completions import (
    AbortedError,
    BrokenStreamError,
    EngineError,
    NotReadyError,
    ServerError,
)
from segue_worker.engines.remote.connection import Connection

_INTERVAL_S = 0.5
_RETRY_S = 0.1
_ATTEMPTS = 3
_MAX_SILENCE_S = 8.0
"""A server takes longer than this to start, so its restart also restarts its worker, which probes it again."""
_MAX_JOB_DELAY_S = 2.0
_SHUTDOWN_S = 10.0  # How long an aborted request counts as a sign of a shutdown.


class HealthMonitor:
    """Checks one server. If its engine may have crashed, this calls `on_engine_failed` before it stops the worker."""

    def __init__(self, client: Client, on_engine_failed: Callable[[EngineFailed], None]) -> None:
        self._client = client
        self._on_engine_failed = on_engine_failed
        self._task: asyncio.Task[None] | None = None
        self._silent_since: float | None = None  # Set from the start of a check until one succeeds.
        self._is_not_ready = False  # Set from a `NotReadyError` until a check succeeds.
        self._last_tokens_at = -math.inf
        self._last_abort_at = -math.inf
        self._job_errors: set[type[ServerError]] = set()  # Since the latest check began.
        self._check_wanted = asyncio.Event()
        self._next_check_passed = asyncio.Event()  # Belongs to the check that has yet to begin.
        self._is_alive = asyncio.Event()  # Clear from the start of a check until the server proves to be alive.
        self._is_alive.set()

    @property
    def silence_ms(self) -> int:
        """How long a check has been pending or failing without any token from the server."""
        if self._silent_since is None:
            return 0
        return int(1e3 * (time.monotonic() - max(self._silent_since, self._last_tokens_at)))

    def start(self) -> None:
        self._task = spawn(self._run(), "server's health")

    async def aclose(self) -> None:
        await cancel_and_wait(self._task)
        self._is_alive.set()

    def record_tokens(self) -> None:
        if not self._is_not_ready:
            self._last_tokens_at = time.monotonic()

    async def check_after(self, error: ServerError, *, outlast_silence: bool) -> None:
        """Check the server because a job has failed. Hundreds of streams fail at once, and they share one check.

        Unless the check passes, this takes `_MAX_JOB_DELAY_S`. The job is thus still running if a crash report follows
        soon, and a short outage does not use up its request's attempts.

        Args:
            error: The job's failure.
            outlast_silence: After that delay, also wait until a check passes or a token arrives. If the server is
                down, only a cancellation ends this wait.
        """
        if isinstance(error, AbortedError):
            self._last_abort_at = time.monotonic()
        self._job_errors.add(type(error))
        self._check_wanted.set()
        await wait_until_set(self._next_check_passed, _MAX_JOB_DELAY_S)
        while outlast_silence and self.silence_ms >= 1e3 * _INTERVAL_S:  # noqa: ASYNC110 (tokens set no event)
            await asyncio.sleep(_RETRY_S)

    async def wait_while_silent(self) -> None:
        """Return once no check is pending or failing. If the server is down, that is only after `aclose`."""
        await self._is_alive.wait()

    async def _run(self) -> None:
        # The checks keep their connection, so that a failure of new connections does not look like a silent server.
        async with self._client.connect() as connection:
            problem = await self._wait_until_down(connection)
            was_shut_down = self._is_not_ready or time.monotonic() < self._last_abort_at + _SHUTDOWN_S
            has_crashed = isinstance(problem, EngineError)
            may_have_crashed = has_crashed or not self._client.kind.reports_crashes
            if may_have_crashed and not was_shut_down:
                self._on_engine_failed(EngineFailed(may_be_kill=not has_crashed))
            server = f"the {self._client.kind.name} server at {self._client.url}"
            message = f"{server} is down: {problem}; a restarted worker waits for it"
            report_crash("the engine failed", ServerError(message))

    async def _wait_until_down(self, connection: Connection) -> ServerError:
        """Apply the module's table after each check, and return the reason for the worker to exit."""
        while True:
            await wait_until_set(self._check_wanted, _INTERVAL_S)
            self._check_wanted.clear()
            earlier_errors = self._job_errors
            self._job_errors = set()
            passed = self._next_check_passed
            self._next_check_passed = asyncio.Event()

            self._is_alive.clear()
            problem = await self._check(connection)
            job_errors = earlier_errors | self._job_errors
            if problem is None:
                passed.set()
                self._is_alive.set()
            elif isinstance(problem, EngineError):
                return problem
            elif EngineError in job_errors:  # A crashed vLLM may exit before the check.
                return EngineError(f"a request got error 500, and then {problem}")
            elif BrokenStreamError in job_errors or self.silence_ms >= 1e3 * _MAX_SILENCE_S:
                return problem

    async def _check(self, connection: Connection) -> ServerError | None:
        """Repeat the check until it succeeds. Return the problem, or None if the server is healthy or only busy."""
        if self._silent_since is None:
            self._silent_since = time.monotonic()
        problem = None
        for attempt in range(_ATTEMPTS):
            began_at = time.monotonic()
            await asyncio.sleep(attempt * _RETRY_S)
            try:
                await check_health(connection, self._client.kind)
            except ServerError as error:
                if isinstance(error, NotReadyError):
                    self._is_not_ready = True
                if not isinstance(problem, EngineError):  # A crashed vLLM may also exit between two attempts.
                    problem = error
            else:
                self._silent_since = None
                self._is_not_ready = False
                return None

        # Only the last attempt's tokens count. Earlier ones may have been on their way when the server died.
        is_only_busy = self._last_tokens_at > began_at and not isinstance(problem, EngineError)
        return None if is_only_busy else problem
