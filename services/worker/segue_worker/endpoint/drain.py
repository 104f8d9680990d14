"""Graceful drain: decline new offers, finish running requests, flush checkpoints, then leave the catalog."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

from segue.service.logs import get_logger
from segue.supervision import spawn
from segue_worker.endpoint.interpreter import Interpreter
from segue_worker.endpoint.registration import Registration
from segue_worker.kv_transfer.base import Checkpointer

log = get_logger(__name__)

_CANCEL_TIMEOUT_S = 10.0
"""How long cancelled assignments may take to finish their current step."""
_CHECKPOINT_SHARE = 0.25
"""The fraction of the grace period reserved for flushing checkpoints."""


@dataclass(frozen=True, slots=True)
class DrainResult:
    """Counts the assignments that had to be cancelled and the chunks that could not be stored in time."""

    cancelled: int
    unpublished: int

    @property
    def clean(self) -> bool:
        return not self.cancelled and not self.unpublished


class Drainer:
    """Drains the worker at most once. `on_start` is awaited as soon as the worker has stopped accepting offers."""

    def __init__(
        self,
        interpreter: Interpreter,
        checkpointer: Checkpointer,
        registration: Registration,
        default_grace_s: float,
        on_start: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._interpreter = interpreter
        self._checkpointer = checkpointer
        self._registration = registration
        self._default_grace_s = default_grace_s
        self._on_start = on_start
        self._task: asyncio.Task[DrainResult] | None = None

    async def drain(self, grace_s: float | None = None) -> DrainResult:
        """Start the drain, or wait for the one already started. The first caller's grace period applies."""
        if self._task is None:
            self._task = spawn(self._run(self._default_grace_s if grace_s is None else grace_s), name="drain")
        return await asyncio.shield(self._task)

    async def aclose(self) -> None:
        """Abort a running drain."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})

    async def _run(self, grace_s: float) -> DrainResult:
        deadline = time.monotonic() + grace_s
        log.info("draining", grace_s=grace_s, assignments=len(self._interpreter.machine))
        self._interpreter.drain()
        self._checkpointer.begin_drain()
        if self._on_start is not None:
            await self._on_start()
        if not await self._wait_for_assignments(grace_s * (1 - _CHECKPOINT_SHARE)):
            self._interpreter.expire_drain()
            if not await self._wait_for_assignments(_CANCEL_TIMEOUT_S):
                log.error("cancelled assignments did not stop", assignments=len(self._interpreter.machine))
        unpublished = await self._checkpointer.drain(max(0.0, deadline - time.monotonic()))
        await self._registration.deregister()
        result = DrainResult(self._interpreter.cancelled_by_drain, unpublished)
        log.info("drained", cancelled=result.cancelled, unpublished=result.unpublished)
        return result

    async def _wait_for_assignments(self, timeout_s: float) -> bool:
        """Return whether all assignments ended in time."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._interpreter.drained.wait()
        return self._interpreter.drained.is_set()
