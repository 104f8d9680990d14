"""Write routing decisions to the catalog in batches, without ever delaying a request.

Decisions wait in a bounded queue, which drops the oldest when it is full. A failed batch is retried with backoff.
Retries cannot create duplicates, because the catalog names a stored batch by its content.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass

import grpc

from segue.backoff import Backoff
from segue.contracts.v1 import catalog_pb2_grpc, decisions_pb2
from segue.counters import counter_by
from segue.service.logs import get_logger
from segue.supervision import wait_until_set
from segue_router.clock import now_ms
from segue_router.controller.effects import Decision
from segue_router.decisions.records import to_record

_MAX_DELAY_S = 5.0  # How long a decision may be buffered. Each batch becomes an object in the bucket.
_MAX_BATCH_RECORDS = 500
_MAX_BATCH_BYTES = 1 << 20  # The last record of a batch may exceed this.
_MAX_QUEUED_DECISIONS = 10_000
_MAX_QUEUED_CANDIDATES = 64_000  # Summed over the queued decisions. They take about 50 MiB.
_RPC_TIMEOUT_S = 5.0
_BACKOFF = Backoff(initial_s=0.2, max_s=30.0)
_PERMANENT_ERRORS = frozenset({grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.OUT_OF_RANGE})

log = get_logger(__name__)


@dataclass
class WriterCounters:
    """Exported as `segue_router_*`."""

    decisions: dict[str, int] = counter_by(
        "result",
        ("appended", "dropped", "refused"),
        "Decision records that the catalog stored, that were lost to a full queue or at shutdown, or that it rejected",
    )


@dataclass(frozen=True, slots=True)
class _QueuedDecision:
    decision: Decision
    due_s: float  # When its batch must be written, on the event loop's clock.
    decided_unix_ms: int


class DecisionWriter:
    """Buffers decisions and writes them from the task that runs `run`.

    Args:
        channel: The connection to the catalog.
        router_id: Stored in each record.
        max_queued: Capacity of the queue.
    """

    def __init__(self, channel: grpc.aio.Channel, router_id: str, max_queued: int = _MAX_QUEUED_DECISIONS) -> None:
        self.counters = WriterCounters()
        self._stub = catalog_pb2_grpc.CatalogStub(channel)  # type: ignore[no-untyped-call, unused-ignore]
        self._router_id = router_id
        self._max_queued = max_queued
        self._queue: deque[_QueuedDecision] = deque()
        self._queued_candidates = 0  # A measure of the queue's memory.
        self._batch: list[decisions_pb2.DecisionRecord] = []  # Taken from the queue, and not yet stored.
        self._wake = asyncio.Event()  # Makes `run` check again whether a batch is due.
        self._flushing = asyncio.Event()  # Set at shutdown.
        self._done = asyncio.Event()  # Set when `run` has written everything after that.

    def add(self, decision: Decision) -> None:
        """Queue a decision. Serializing it is left to the writer's task."""
        age_ms = now_ms() - decision.decided_ms  # Both are monotonic times, but the record needs a Unix time.
        decided_unix_ms = round(time.time() * 1_000 - age_ms)
        due_s = asyncio.get_running_loop().time() + _MAX_DELAY_S
        self._queue.append(_QueuedDecision(decision, due_s, decided_unix_ms))
        self._queued_candidates += len(decision.ranked)

        while len(self._queue) > self._max_queued or self._queued_candidates > _MAX_QUEUED_CANDIDATES:
            self._pop_oldest()
            self.counters.decisions["dropped"] += 1

        # The first decision sets the time at which the batch is due, and a full batch is due at once.
        if len(self._queue) == 1 or len(self._queue) >= _MAX_BATCH_RECORDS:
            self._wake.set()

    async def run(self) -> None:
        """Write batches until `flush` has emptied the queue."""
        while await self._wait_for_batch():
            await self._fill_batch()
            failures = 0
            while self._batch and not await self._send_batch():
                failures += 1
                await self._back_off(failures)
        self._done.set()

    async def flush(self, timeout_s: float) -> None:
        """Write the queued decisions at shutdown. Any that remain after the timeout, or come later, are dropped."""
        self._flushing.set()
        self._wake.set()
        try:
            async with asyncio.timeout(timeout_s):
                await self._done.wait()
        except TimeoutError:
            unwritten = len(self._batch) + len(self._queue)
            self.counters.decisions["dropped"] += unwritten
            log.warning("dropping decision records at shutdown: the catalog did not respond", decisions=unwritten)
            self._batch = []
            self._queue.clear()
            self._queued_candidates = 0
        self._max_queued = 0  # `add` now counts every decision as dropped.

    async def _wait_for_batch(self) -> bool:
        """Wait until a batch is full, due or being flushed. Return False only once a flush has emptied the queue."""
        with suppress(TimeoutError):
            while not self._flushing.is_set() and len(self._queue) < _MAX_BATCH_RECORDS:
                self._wake.clear()
                async with asyncio.timeout_at(self._queue[0].due_s if self._queue else None):
                    await self._wake.wait()
        return bool(self._queue)

    async def _fill_batch(self) -> None:
        size = 0
        while self._queue and len(self._batch) < _MAX_BATCH_RECORDS and size < _MAX_BATCH_BYTES:
            queued = self._pop_oldest()
            record = to_record(queued.decision, self._router_id, queued.decided_unix_ms)
            size += record.ByteSize()
            self._batch.append(record)
            await asyncio.sleep(0)  # Serializing a whole batch at once would stall the token streams.

    async def _send_batch(self) -> bool:
        """Send the current batch. Return False if it should be retried."""
        request = decisions_pb2.AppendDecisionsRequest(records=self._batch)
        try:
            await self._stub.AppendDecisions(request, timeout=_RPC_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            if error.code() not in _PERMANENT_ERRORS:
                log.debug("writing decision records failed; retrying", code=error.code().name, detail=error.details())
                return False
            self.counters.decisions["refused"] += len(request.records)
            log.error("the catalog rejected decision records", decisions=len(request.records), detail=error.details())
        else:
            self.counters.decisions["appended"] += len(request.records)
        self._batch = []
        return True

    async def _back_off(self, failures: int) -> None:
        """Wait before a retry. A flush ends a long wait and keeps later ones short."""
        if self._flushing.is_set():
            await asyncio.sleep(_BACKOFF.initial_s)
            return
        await wait_until_set(self._flushing, _BACKOFF.delay_s(failures, random.random()))  # noqa: S311

    def _pop_oldest(self) -> _QueuedDecision:
        queued = self._queue.popleft()
        self._queued_candidates -= len(queued.decision.ranked)
        return queued
