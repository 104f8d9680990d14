"""Serve a model on a paper GPU, with a real Segue worker or with stock vLLM's engine core, and drive both alike.

The GPU has no speed. Each of its steps lasts until the worker has handled everything that came before, and the host has
the worker's answers. The worker's state machine runs on a clock that advances by each step's calculated time. So on a
machine of any speed, the worker reacts within one step, as it does beside a real GPU.

site/sitecustomize.py says what is real on the GPU's side, and what is not.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import shlex
import subprocess
import tempfile
from bisect import insort
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import asdict, dataclass, field
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import Protocol
from unittest.mock import patch

from segue.protocol.catalog_facts import ChunkEntry
from segue.protocol.common import (
    AssignmentId,
    Candidate,
    DeclineReason,
    GenerationRequest,
    ResultStatus,
    Sampling,
    Tier,
    TokenRun,
)
from segue.protocol.worker_messages import Delta, Offer, OfferReply, Result
from segue.token_ids import TokenIds
from segue_worker.endpoint import interpreter
from segue_worker.engines.vllm.engine import VllmEngine
from segue_worker.engines.vllm.factory import load_vllm_engine
from segue_worker.engines.vllm.host import protocol, ram_tier
from segue_worker.engines.vllm.job import JobStage
from segue_worker.engines.vllm.serve_command import adopt_serve_command
from segue_worker.kv_transfer.null import NullStorage
from segue_worker.settings import WorkerSettings
from segue_worker.worker import Worker
from tests.services.worker.harness import SALT, FakeRegistration
from tests.support.paper_gpu.families import CONVERTED_TOKENIZER
from tests.support.paper_gpu.store import MEMORY_BYTES, MemoryStore
from tests.support.polling import until

PYTHON = str(Path(__file__).with_name("python"))
STOP_TOKEN = 5  # As in site/paper_runner.py.
MAX_TOKENS = 8_000  # Clients ask for far more than most answers have.
TIMEOUT_S = 600.0

_SITE = Path(__file__).with_name("site")
_MAX_LINE_BYTES = 1 << 24
_RETRY_S = 0.05
_MAX_IDLE_S = 120.0
# One H100's memory bandwidth and 16-bit arithmetic, at the shares of their peaks that good kernels reach.
_BYTES_PER_S = 2.6e12
_FLOP_PER_S = 500e12


@contextmanager
def shared_imports() -> Iterator[None]:
    """Start the servers inside this context as forks of one process that has imported vLLM, unless one is named."""
    if "PAPER_GPU_FORKS" in os.environ:
        yield
        return
    with tempfile.TemporaryDirectory() as folder:
        command = [PYTHON, str(_SITE / "paper_forks.py"), "serve", path := f"{folder}/forks"]
        environment = {"VLLM_LOGGING_LEVEL": "ERROR", **os.environ}
        with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as forks:
            if b"ready\n" not in forks.stdout:
                raise RuntimeError(f"{PYTHON} cannot import vLLM; see its output above, and run make test-paper-gpu")
            with patch.dict(os.environ, PAPER_GPU_FORKS=path):
                yield


@dataclass(frozen=True, slots=True)
class Step:
    """One step of the GPU.

    Attributes:
        rows: The tokens that it computes.
        contexts: The length of each of its sequences afterwards.
        generated_tokens: New tokens, without any that follow a stop token.
        right_blocks: The blocks of single layers in its cache hits that have the KV cache of that prefix.
        wrong_blocks: Those that have anything else.
        load_overlaps: The pairs of a step and a load that were in flight together, since the previous step.
        capture_overlaps: The same for captures.
        races: The pairs of a copy and a step or another copy in flight that shared a block, which one of them wrote.
    """

    rows: int
    contexts: Sequence[int]
    prefilled_tokens: int = 0
    generated_tokens: int = 0
    right_blocks: int = 0
    wrong_blocks: int = 0
    load_overlaps: int = 0
    capture_overlaps: int = 0
    races: int = 0


@dataclass(frozen=True, slots=True)
class GpuOptions:
    """What a paper GPU does besides running steps.

    Attributes:
        tags: Check the blocks of every cache hit, and count the right and the wrong ones.
        detects_races: Count the overlaps of copies and steps, and the races among them.
        moves_bytes: Copy the KV cache. That takes the CPU time and the memory that a real GPU would provide.
        host_patch: Python code that Segue's host runs before it starts vLLM, so that a control can add a fault.
    """

    tags: bool = False
    detects_races: bool = False
    moves_bytes: bool = True
    host_patch: str = ""


class Clock:
    """Calculated time. It has what the worker's interpreter uses of the modules `time` and `asyncio`."""

    def __init__(self) -> None:
        self._now_s = 0.0
        self._timers: list[tuple[float, Callable[[], None]]] = []

    def monotonic(self) -> float:
        return self._now_s

    def get_running_loop(self) -> Clock:
        return self

    def call_later(self, delay_s: float, function: Callable[..., None], *args: object) -> None:
        insort(self._timers, (self._now_s + delay_s, partial(function, *args)), key=itemgetter(0))

    def advance(self, seconds: float) -> None:
        self._now_s += seconds
        while self._timers and self._timers[0][0] <= self._now_s:
            self._timers.pop(0)[1]()


class Gpu:
    """The driver of a paper GPU's model runner. All sizes are those of one rank.

    Attributes:
        pid: The process of the engine core.
        clock: Advances with each step.
        totals: The sums of the counts in `Step`.
        on_step: The functions that are awaited, in order, while a step runs.
        erase: Set this to have the next step overwrite the whole KV cache with zeros.
    """

    pid: int
    weight_bytes: int
    cache_bytes: int

    def __init__(self, options: GpuOptions) -> None:
        self.clock = Clock()
        self.totals: Counter[str] = Counter()
        self.on_step: list[Callable[[Step], Awaitable[None]]] = []
        self.erase = False
        self._options = options
        self._in_step = asyncio.Lock()
        self._groups: list[tuple[int, int, int | None, bool]] = []

    async def run_freely(self) -> None:
        """Wait for the functions in `on_step`, and call them no more."""
        async with self._in_step:
            self.on_step.clear()

    def _calculated_s(self, step: Step) -> float:
        """Return a step's time on one H100 by the roofline model, which suits dense models with 16-bit weights."""
        cache_bytes = 0.0
        for block_bytes, block_tokens, window, is_state in self._groups:
            if is_state:  # It is read and written.
                cache_bytes += 2 * block_bytes * len(step.contexts)
            else:
                cache_bytes += block_bytes / block_tokens * sum(min(size, window or size) for size in step.contexts)
        # A parameter has two bytes, and takes two operations for each row.
        weights_s = self.weight_bytes * max(1 / _BYTES_PER_S, step.rows / _FLOP_PER_S)
        return weights_s + cache_bytes / _BYTES_PER_S

    @asynccontextmanager
    async def attached(self, model: str) -> AsyncIterator[None]:
        """Drive the engine core that starts inside this context, on GPUs of this `model`."""
        connections: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue(1)
        with tempfile.TemporaryDirectory() as folder:
            path = f"{folder}/driver"
            listener = await asyncio.start_unix_server(lambda *streams: connections.put_nowait(streams), path)
            try:
                with patch.dict(
                    os.environ, PAPER_GPU=model, PAPER_GPU_DRIVER=path, PAPER_GPU_HOST_PATCH=self._options.host_patch
                ):
                    async with _running(self._drive(connections)):
                        yield
            finally:
                listener.close()

    async def _drive(self, connections: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]]) -> None:
        reader, writer = await connections.get()
        try:
            facts = json.loads(await reader.readline())
            self._groups = facts.pop("groups")
            vars(self).update(facts)
            writer.write(json.dumps(asdict(self._options)).encode() + b"\n")
            async for line in reader:
                counts = json.loads(line)
                step = Step(**counts)
                self.totals.update({name: count for name, count in counts.items() if name != "contexts"})
                self.clock.advance(self._calculated_s(step))
                async with self._in_step:
                    for function in self.on_step:
                        await function(step)
                writer.write(json.dumps({"erase": self.erase}).encode() + b"\n")
                self.erase = False
        except ConnectionError:
            pass  # The server reports the end of its process.
        finally:
            writer.close()


class Server(Protocol):
    gpu: Gpu

    async def generate(self, prompt: Sequence[int], *, max_tokens: int = MAX_TOKENS, grammar: str = "") -> list[int]:
        """Wait for capacity behind the earlier requests, and return the whole answer."""
        ...


@dataclass(eq=False)
class _Request:
    """A request at its router, and the sink of its attempts."""

    name: str
    prompt: Sequence[int]
    max_tokens: int
    grammar: str
    chain: tuple[ChunkEntry, ...]
    arrived_s: float
    on_closed: Callable[[_Request], None]
    answer: asyncio.Future[list[int]] = field(default_factory=asyncio.Future)
    output: list[int] = field(default_factory=list)
    attempts: int = 0
    last_message: OfferReply | Result | None = None
    tunnel_id = 1

    def send(self, message: OfferReply | Delta | TokenRun | Result) -> None:
        if isinstance(message, Delta | TokenRun):
            self.output += message.tokens
        else:
            self.last_message = message

    def close(self) -> None:
        self.on_closed(self)


class Segue:
    """A real worker, with the least of a router: it offers requests in order, and resumes preempted ones.

    Attributes:
        preemptions: The attempts that the worker has preempted.
    """

    def __init__(self, gpu: Gpu, worker: Worker, engine: VllmEngine) -> None:
        self.gpu = gpu
        self.worker = worker
        self.engine = engine
        self.preemptions = 0
        self._numbers = itertools.count(1)
        self._waiting: list[_Request] = []
        self._has_news = asyncio.Event()
        gpu.on_step.append(self.keep_up)
        handle = engine._host._on_update

        def handle_and_wake(update: protocol.Update) -> None:
            handle(update)
            if self._waits_for_timer():
                self._has_news.set()

        engine._host._on_update = handle_and_wake

    @property
    def store(self) -> MemoryStore:
        assert isinstance(self.worker.storage, MemoryStore), "start the worker with `stores`"
        return self.worker.storage

    async def generate(
        self, prompt: Sequence[int], *, max_tokens: int = MAX_TOKENS, grammar: str = "", restore: bool = False
    ) -> list[int]:
        """With `restore`, the offer lists the stored chunks."""
        chain = self.store.chain(prompt) if restore else ()
        request = _Request(
            f"{next(self._numbers):09}",
            list(prompt),
            max_tokens,
            grammar,
            chain,
            self.gpu.clock.monotonic(),
            self._on_closed,
        )
        self._enqueue(request)
        return await request.answer

    async def keep_up(self, _step: Step | None = None) -> None:
        """Handle the host's updates so far, make the offers that fit, and wait until the host has the commands."""
        await self._round_trip()
        self._offer_waiting()
        await self._round_trip()

    async def wait_idle(self) -> None:
        """Wait until requests and checkpoints are over, and vLLM has every block back."""
        await until(lambda: self.worker.interpreter.idle)
        await self.worker.storage.checkpointer.drain(TIMEOUT_S)
        await until(lambda: self.engine.last_update.free_blocks == self.engine.process.ready.total_blocks)

    async def erase_device(self) -> None:
        """Empty the prefix cache and overwrite its memory, so that only a restore can bring KV cache back."""
        await self.wait_idle()
        self.engine._host.send(protocol.Ping(clear_cache=True))
        await until(lambda: not self.engine.stats().largest_group.resident)
        self.gpu.erase = True
        await self.generate([STOP_TOKEN])
        await self.wait_idle()

    async def route(self) -> None:
        """Offer requests between steps. Advance the clock while only a timer can help, and raise if none does."""
        idle_s = 0.0
        while idle_s < _MAX_IDLE_S:
            self._has_news.clear()
            self._offer_waiting()
            if self._waits_for_timer():
                idle_s += _RETRY_S
                self.gpu.clock.advance(_RETRY_S)
                await self._round_trip()
            else:
                idle_s = 0.0
                await self._has_news.wait()
        phases = [self.worker.machine.phase(assignment) for assignment in self.worker.machine.assignments()]
        replies = [(len(request.prompt), request.last_message) for request in self._waiting[:1]]
        raise RuntimeError(f"the worker is stuck, with the assignments {phases} and the declined {replies}")

    def _waits_for_timer(self) -> bool:
        """Return whether requests are unfinished, although each job of the engine is unsubmitted or has to grow."""
        return bool(self._waiting or not self.worker.interpreter.idle) and all(
            job.stage is JobStage.RESERVED
            or (job.stage is JobStage.DECODING and job.output_tokens <= job.generated < job.request.max_new_tokens)
            for job in self.engine._jobs
        )

    async def _round_trip(self) -> None:
        # Unlike a ping, an empty capture is answered during a step.
        await self.engine._host.copy(protocol.Capture(-next(self._numbers), {}, {}))

    def _enqueue(self, request: _Request) -> None:
        insort(self._waiting, request, key=lambda request: request.name)
        self._has_news.set()

    def _offer_waiting(self) -> None:
        while self._waiting:
            request = self._waiting.pop(0)
            request.attempts += 1
            self.worker.interpreter.offer(self._offer(request), request.tunnel_id, request)
            if request in self._waiting:  # It was declined.
                return

    def _offer(self, request: _Request) -> Offer:
        tokens = [*request.prompt, *request.output]
        model = self.engine.describe().model
        limit = min(request.max_tokens - len(request.output), model.max_context - len(tokens))
        generation = GenerationRequest(
            request.name,
            "model",
            TokenIds(tokens),
            len(request.prompt),
            limit,
            sampling=Sampling(grammar=request.grammar),
            stop_token_ids=(STOP_TOKEN,),
            tenant_salt=SALT,
            deadline_ms=3_600_000,
            age_ms=round((self.gpu.clock.monotonic() - request.arrived_s) * 1e3),
        )
        epoch = self.worker.machine.epoch
        tier = Tier.OBJECT if request.chain else Tier.NONE
        candidate = Candidate("w", epoch, model.fingerprint, tier, queue_ms=float("inf"))
        assignment = AssignmentId(request.name, request.attempts)
        return Offer(assignment, epoch, generation, model.fingerprint, candidate, request.chain)

    def _on_closed(self, request: _Request) -> None:
        if request.answer.done():  # Its client has left.
            return
        match request.last_message:
            case OfferReply(reason=DeclineReason.INSUFFICIENT_PAGES | DeclineReason.QUEUE_FULL):
                insort(self._waiting, request, key=lambda request: request.name)
            # A preemption can fall between the stop token and the end of its job. A router then ends the answer too.
            case Result(status=ResultStatus.PREEMPTED) if STOP_TOKEN not in request.output[-1:]:
                self.preemptions += 1
                self._enqueue(request)
            case Result(status=ResultStatus.COMPLETED | ResultStatus.PREEMPTED):
                request.answer.set_result(request.output)
                self._has_news.set()
            case message:
                request.answer.set_exception(RuntimeError(f"a request ended with {message}"))


@asynccontextmanager
async def segue(
    folder: Path, gpu_model: str, flags: str, *, stores: bool = False, options: GpuOptions | None = None
) -> AsyncIterator[Segue]:
    """Start and warm up a worker with `--vllm-args` of `flags`. With `stores`, it captures KV cache."""
    given = {"model": str(folder), "tokenizer": _converted_tokenizer(folder), "vllm_args": flags}
    settings = adopt_serve_command(WorkerSettings(engine="vllm", vllm_python=PYTHON, **given))
    async with AsyncExitStack() as stack:
        await stack.enter_async_context((gpu := Gpu(options or GpuOptions())).attached(gpu_model))
        stack.enter_context(patch.multiple(interpreter, time=gpu.clock, asyncio=gpu.clock))
        engine = await load_vllm_engine(settings)
        stack.push_async_callback(engine.aclose)
        settings = settings.model_copy(update={"max_requests": max(settings.max_requests, 2 * engine.describe().lanes)})
        with patch.object(ram_tier, "populate"):  # That memory must take up space only as it fills.
            memory = await engine.allocate_host_memory(MEMORY_BYTES)
        storage = MemoryStore(engine, memory) if stores else NullStorage(engine)
        worker = await stack.enter_async_context(Worker(settings, engine, storage, FakeRegistration()))
        await engine.warm_up()
        await worker.register("127.0.0.1:1")
        gpu.totals.clear()
        server = Segue(gpu, worker, engine)
        await stack.enter_async_context(_running(worker.run(), server.route()))
        stack.push_async_callback(gpu.run_freely)
        yield server


class StockStartError(RuntimeError):
    """Stock vLLM has refused its flags or its model."""


class Stock:
    """The engine core of `vllm serve`."""

    def __init__(self, gpu: Gpu, process: asyncio.subprocess.Process) -> None:
        self.gpu = gpu
        self._process = process
        self._numbers = itertools.count()
        self._answers: dict[str, tuple[list[int], asyncio.Event]] = {}

    async def generate(self, prompt: Sequence[int], *, max_tokens: int = MAX_TOKENS, grammar: str = "") -> list[int]:
        name = str(next(self._numbers))
        output, finished = self._answers[name] = [], asyncio.Event()
        self._process.stdin.write(json.dumps([name, prompt, max_tokens, STOP_TOKEN, grammar]).encode() + b"\n")
        await finished.wait()
        return output

    async def read_answers(self) -> None:
        async for line in self._process.stdout:
            for name, tokens, finished in json.loads(line):
                self._answers[name][0].extend(tokens)
                if finished:
                    self._answers.pop(name)[1].set()
        raise RuntimeError("stock vLLM has exited; see its output above")


@asynccontextmanager
async def stock(folder: Path, gpu_model: str, flags: str) -> AsyncIterator[Stock]:
    """Start stock vLLM with the engine arguments `flags`, or raise `StockStartError`."""
    async with (gpu := Gpu(GpuOptions())).attached(gpu_model):
        command = [PYTHON, str(_SITE / "paper_stock.py"), str(folder), *shlex.split(flags)]
        command += ["--skip-tokenizer-init"] if _converted_tokenizer(folder) else []  # Its own would be code.
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        process = await asyncio.create_subprocess_exec(*command, limit=_MAX_LINE_BYTES, **pipes)
        try:
            error = json.loads(await process.stdout.readline())
            if error:
                raise StockStartError(error)
            server = Stock(gpu, process)
            async with _running(server.read_answers()):
                yield server
        finally:
            process.stdin.close()
            await asyncio.wait_for(process.communicate(), TIMEOUT_S)


def _converted_tokenizer(folder: Path) -> Path | None:
    return next(folder.glob(CONVERTED_TOKENIZER), None)


@asynccontextmanager
async def _running(*loops: Coroutine[object, object, None]) -> AsyncIterator[None]:
    """Run endless tasks beside the body. The first error of any ends them all, and is raised by itself."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(loop) for loop in loops]
            yield
            for task in tasks:
                task.cancel()
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
