"""Workers that stay alive, but are slow or full, or compute or store NaN.

The users' light load could miss such a worker. Each fault therefore adds requests of its own, which are checked like
all others, and lasts until the services have shown the expected reaction. Its scheduled duration begins only then.
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
import threading
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from statistics import median

import grpc

from segue.contracts.v1.common_pb2 import GenerationRequest
from segue.contracts.v1.worker_pb2 import WorkerGenerateRequest
from segue.contracts.v1.worker_pb2_grpc import WorkerStub
from segue.service.access import Role
from segue_cli.embedded.polling import WaitTimeoutError
from tests.chaos.cluster import ChaosCluster, Replica
from tests.chaos.load import Load, Stream
from tests.chaos.log import Log
from tests.chaos.network import until
from tests.chaos.schedule import COMPUTES_NAN, FULL, SLOW, STORES_NAN, Fault
from tests.e2e.support import random_prompt
from tests.support.sickness import SLOWDOWN, Sickness
from tests.support.vllm_server import VllmServer

SERVER_MAX_REQUESTS = 16
"""The running and waiting requests above which a remote server refuses new ones."""

_CLIENTS = 4
_FILLING_CLIENTS = 80  # More than a worker or a server accepts.
_RETRY_S = 1.0
_SCRAPE_TIMEOUT_S = 30.0
_PACE_REPORT_S = 30.0
_SHORT_TOKENS = 16
_LONG_TOKENS = 1_000
_DOCUMENT_TOKENS = 600
_BASELINE_SAMPLES = 3  # A worker learns its usual pace at a load from this many samples.
_OLD_SAMPLES = 2  # When the load changes, one sample has been reported already and another has begun.
_SERVER_RUN_S = 0.01
_MIN_SERVER_CORES = 0.1  # Limits a pause to a second, so that a slow server does not look hung.
_FAILS_REQUESTS = "worker suspended: it fails requests"


class SickWorkers:
    """Injects the faults of `schedule.SICK_KINDS`, and adds missing or wrong reactions to `problems`."""

    def __init__(
        self, cluster: ChaosCluster, load: Load, log: Log, servers: Sequence[VllmServer], problems: list[str]
    ) -> None:
        self._cluster = cluster
        self._load = load
        self._log = log
        self._servers = {f"worker-{index}": server for index, server in enumerate(servers)}
        self._problems = problems

    async def inject(self, fault: Fault, streams: list[Stream]) -> float:
        """Inject a fault, heal it, and wait until the worker is not suspended.

        Args:
            fault: The fault.
            streams: The streams that the fault may move. This adds the one at which a slowdown aims.

        Returns:
            The monotonic time at which the fault was healed.
        """
        worker = self._cluster.replicas[fault.target]
        begin = {
            SLOW: partial(self._slow_down, streams=streams),
            FULL: self._fill,
            COMPUTES_NAN: self._compute_nan,
            STORES_NAN: self._store_nan,
        }[fault.kind]
        started = time.monotonic()
        try:
            async with begin(worker) as reaction:
                self._log.announce(f"{worker.name}: after {time.monotonic() - started:.1f} s, {reaction}")
                await asyncio.sleep(fault.duration_s)
            healed = time.monotonic()
            async for _ in until(f"no router suspends {worker.name}"):
                if not await self._cluster.is_suspended(worker):
                    break
                if fault.kind == COMPUTES_NAN:  # Its probe must be a client's request. A slow worker tests itself.
                    await asyncio.gather(*(self._load.request(_question(_SHORT_TOKENS)) for _ in range(_CLIENTS)))
        except WaitTimeoutError as error:
            self._problems.append(f"{fault.kind}: {error}")
            return time.monotonic()
        return healed

    # Each of the following context managers yields a description of the reaction, once that has been seen.

    @asynccontextmanager
    async def _slow_down(self, worker: Replica, streams: list[Stream]) -> AsyncIterator[str]:
        async with self._asking(partial(_question, _LONG_TOKENS)) as stop_asking:
            healthy_steps_ms: list[float] = []
            async for _ in until(f"{worker.name} knows its usual pace, and has begun a long answer"):
                status = await self._cluster.describe(worker)
                step_ms = status.observation.pace.step_ms
                if step_ms and step_ms not in healthy_steps_ms:
                    healthy_steps_ms.append(step_ms)
                stream = self._young_answer({assignment.request_id for assignment in status.assignments})
                if stream and len(healthy_steps_ms) >= _OLD_SAMPLES + _BASELINE_SAMPLES:
                    break
            streams.append(stream)
            stop_asking.set()

            # The worker compares its steps with these, which are long if another process was starting meanwhile.
            healthy_step_s = median(healthy_steps_ms[-_BASELINE_SAMPLES:]) / 1e3
            self._log.announce(f"{worker.name}: healthy steps of {1e3 * healthy_step_s:.0f} ms")
            server = self._servers.get(worker.name)
            slowness = throttled(server.engine_pid()) if server else self._sick(worker, Sickness.SLOW, healthy_step_s)
            with self._log.watch("it has become slow", f"worker={worker.worker_id} ") as suspensions, slowness:
                next_report_s = time.monotonic() + _PACE_REPORT_S
                async for _ in until(f"a router has suspended {worker.name} as slow"):
                    if suspensions:
                        break
                    if time.monotonic() > next_report_s:
                        next_report_s += _PACE_REPORT_S
                        await self._announce_paces([worker, *self._cluster.healthy("worker")])
                async for _ in until(f"{stream.request_id} has left {worker.name}"):
                    status = await self._cluster.describe(worker)
                    if all(assignment.request_id != stream.request_id for assignment in status.assignments):
                        break
                slowdown = status.observation.pace.slowdown
                yield f"it was suspended at a slowdown of {slowdown:.1f}, and its long answer had left it"

    async def _announce_paces(self, workers: Sequence[Replica]) -> None:
        """Log the figures that the routers compare, which explain a late or missing suspension."""
        for worker in workers:
            pace = (await self._cluster.describe(worker)).observation.pace
            self._log.announce(f"{worker.name}: steps of {pace.step_ms:.0f} ms, at a slowdown of {pace.slowdown:.1f}")

    @asynccontextmanager
    async def _fill(self, worker: Replica) -> AsyncIterator[str]:
        """Let another client use up the capacity of the worker or its server, without the routers' knowledge."""
        server = self._servers.get(worker.name)
        refused = asyncio.Event()

        async def fill() -> None:
            was_refused = await (self._ask_server(server) if server else self._ask_worker(channel))
            if was_refused:
                refused.set()
            await asyncio.sleep(_RETRY_S)

        async def count_full_results() -> float:
            return (await self._cluster.metrics(worker, _SCRAPE_TIMEOUT_S))['results_total{status="full"}']

        before = await count_full_results()
        async with (
            self._cluster.open_channel(worker.address.target, Role.WORKER) as channel,
            _repeating(fill, _FILLING_CLIENTS),
            self._asking(partial(_question, _SHORT_TOKENS)),
        ):
            async for _ in until(f"{worker.name} is full"):
                if refused.is_set() and (server is None or await count_full_results() > before):
                    break
            yield "its server had refused a user's request" if server else "it had refused the other client"

    @asynccontextmanager
    async def _compute_nan(self, worker: Replica) -> AsyncIterator[str]:
        async with self._asking(partial(_question, _SHORT_TOKENS)):
            with (
                self._log.watch(_FAILS_REQUESTS, f"worker={worker.worker_id}") as suspensions,
                self._sick(worker, Sickness.COMPUTES_NAN),
            ):
                async for _ in until(f"a router has suspended {worker.name} for its failures"):
                    if suspensions:
                        break
                yield "it was suspended for its failures"

    @asynccontextmanager
    async def _store_nan(self, worker: Replica) -> AsyncIterator[str]:
        """Ask about more and more documents, until one has been evicted from the devices and is restored."""
        documents: list[list[int]] = []

        def question() -> Stream:
            if not documents or random.random() < 0.5:
                documents.append(random_prompt(_DOCUMENT_TOKENS, random.getrandbits(64)))
            stream = _question(_SHORT_TOKENS)
            stream.prompt = random.choice(documents) + stream.prompt[1:]
            return stream

        with (
            self._log.watch(Sickness.STORES_NAN.symptom) as stored,
            self._log.watch("the engine failed a request", "NaN") as failures,
            self._log.watch(_FAILS_REQUESTS) as suspensions,
            self._sick(worker, Sickness.STORES_NAN),
        ):
            async with self._asking(question):
                async for _ in until(f"a request has restored NaN that {worker.name} had stored"):
                    if stored and failures:
                        break
                yield f"it had stored {stored.total()} objects with NaN, and {failures.total()} attempts had failed"
        if suspensions:
            self._problems.append(f"a worker was suspended because {worker.name} had stored NaN")

    @contextmanager
    def _sick(self, worker: Replica, sickness: Sickness, healthy_step_s: float = 0.0) -> Iterator[None]:
        self._cluster.sickness.infect(worker.worker_id, sickness, healthy_step_s=healthy_step_s)
        try:
            yield
        finally:
            self._cluster.sickness.cure(worker.worker_id)

    @asynccontextmanager
    async def _asking(self, question: Callable[[], Stream]) -> AsyncIterator[asyncio.Event]:
        """Let a few more users send requests until the block ends or sets the event. Their last answers may finish."""
        stop = asyncio.Event()

        async def ask() -> None:
            while not stop.is_set():
                await self._load.request(question())

        users = asyncio.gather(*(ask() for _ in range(_CLIENTS)))
        try:
            yield stop
        finally:
            stop.set()
            await users

    def _young_answer(self, request_ids: set[str]) -> Stream | None:
        """Return one of these requests that has begun, and has most of a long answer before it."""
        for stream in self._load.running:
            is_young = stream.max_tokens == _LONG_TOKENS and 0 < len(stream.output) < _LONG_TOKENS / 4
            if is_young and stream.request_id in request_ids:
                return stream
        return None

    async def _ask_worker(self, channel: grpc.aio.Channel) -> bool:
        """Read a long answer straight from a worker, and return whether it had no capacity for it."""
        request = GenerationRequest(request_id=uuid.uuid4().hex, tokens=[2], max_new_tokens=_LONG_TOKENS)
        try:
            async for _ in WorkerStub(channel).Generate(WorkerGenerateRequest(request=request)):
                pass
        except grpc.aio.AioRpcError as error:
            return error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        return False

    async def _ask_server(self, server: VllmServer) -> bool:
        """Read a long answer straight from a server, and return whether its queue was full."""
        body = {"prompt": [2], "max_tokens": _LONG_TOKENS, "ignore_eos": True}
        response = await self._cluster.http.post(f"{server.url}/v1/completions", json=body, timeout=None)
        return response.status_code == 503


def _question(max_tokens: int) -> Stream:
    return Stream(random_prompt(20, random.getrandbits(64)), max_tokens)


@asynccontextmanager
async def _repeating(work: Callable[[], Awaitable[None]], count: int) -> AsyncIterator[None]:
    """Repeat `work` in `count` tasks, and cancel them after the block."""

    async def repeat() -> None:
        while True:
            await work()

    tasks = [asyncio.create_task(repeat()) for _ in range(count)]
    try:
        yield
    finally:
        # An HTTP client can swallow a cancellation as it connects.
        while not all(task.done() for task in tasks):
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=_RETRY_S)
        for task in tasks:
            if not task.cancelled():
                task.result()


@contextmanager
def throttled(pid: int) -> Iterator[None]:
    """Give a process a tenth of the CPU time that it gets in the first second, which on a busy machine is not a core.

    A thread stops and continues the process, because the event loop is not punctual.
    """
    stop = threading.Event()

    def throttle() -> None:
        before_s = _cpu_time_s(pid)
        stop.wait(1.0)
        cores = max(_cpu_time_s(pid) - before_s, _MIN_SERVER_CORES)
        pause_s = _SERVER_RUN_S * (SLOWDOWN / min(cores, 1.0) - 1)
        while not stop.wait(_SERVER_RUN_S):
            os.kill(pid, signal.SIGSTOP)
            stop.wait(pause_s)
            os.kill(pid, signal.SIGCONT)

    thread = threading.Thread(target=throttle, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def _cpu_time_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    user_ticks, system_ticks = fields[11:13]
    return (int(user_ticks) + int(system_ticks)) / os.sysconf("SC_CLK_TCK")
