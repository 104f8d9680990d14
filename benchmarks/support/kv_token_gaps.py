"""Measure the gaps between tokens in processes that also move KV cache.

`echo_worker` adds a worker without storage to such a process. Its tokens share the event loop and the GIL with the
transfers. `watch_tokens` reads a stream from each of these workers in a separate process, as a router would, but
through `Generate` instead of a tunnel.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import sys
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from subprocess import PIPE
from typing import cast

import numpy as np

from benchmarks.support.kv_meter import Sample
from benchmarks.support.storing_worker import PacedEngine
from segue.contracts.v1 import worker_pb2, worker_pb2_grpc
from segue.service.access import Role
from segue.service.channel import open_channel
from segue.service.event_loop import EventLoop
from segue.service.grpc_server import GrpcServer
from segue.service.transport import Transport
from segue_worker.endpoint.registration import Registration
from segue_worker.kv_transfer.null import NullStorage
from segue_worker.server import SERVICE
from segue_worker.settings import WorkerSettings
from segue_worker.worker import Worker
from tests.services.worker.harness import EPOCH, FakeRegistration
from tests.support.certificates import transport_in
from tests.support.paths import REPO_ROOT

STEP_MS = 10
_MAX_TOKENS = 60_000  # Enough for the ten minutes of a request's default deadline.


@asynccontextmanager
async def echo_worker(target: str, transport: Transport) -> AsyncIterator[None]:
    """Serve tokens at HOST:PORT from the running event loop, with a decode step of `STEP_MS`."""
    settings = WorkerSettings.model_validate(
        {"engine": "echo", "echo_decode_ms": STEP_MS, "max_context": 2 * _MAX_TOKENS}
    )
    engine = PacedEngine(settings)
    async with Worker(settings, engine, NullStorage(engine), cast(Registration, FakeRegistration())) as worker:
        worker.interpreter.set_epoch(EPOCH)
        server = GrpcServer(target, transport)
        server.add(worker.servicer, worker_pb2_grpc.add_WorkerServicer_to_server, SERVICE)
        await server.start()
        try:
            yield
        finally:
            await server.stop(0)


@asynccontextmanager
async def watch_tokens(targets: Mapping[str, str], tls_folder: Path | None) -> AsyncIterator[dict[str, list[float]]]:
    """Read one stream from each echo worker during the block.

    Args:
        targets: Each worker's HOST:PORT, by name.
        tls_folder: A router's TLS files, if the workers use TLS.

    Yields:
        The arrival times of each worker's tokens, by `time.monotonic`. The mapping is empty until the block ends.
    """
    argv = (sys.executable, "-m", __name__, json.dumps(targets), str(tls_folder or ""))
    reader = await asyncio.create_subprocess_exec(*argv, stdin=PIPE, stdout=PIPE, cwd=REPO_ROOT)
    assert reader.stdin is not None and reader.stdout is not None
    arrivals_s: dict[str, list[float]] = {}
    try:
        for _ in targets:
            if not await reader.stdout.readline():
                raise RuntimeError("a token stream did not start")
        yield arrivals_s
    finally:
        reader.stdin.close()
        output, _ = await reader.communicate()
    if reader.returncode:
        raise RuntimeError("a token stream broke")
    arrivals_s.update(json.loads(output))


def summarize_gaps(arrivals_s: Sequence[float], samples: Sequence[Sample]) -> dict[str, float]:
    """Describe the gaps that overlap any of the samples, in milliseconds."""
    gaps_ms = [
        1e3 * (later - earlier)
        for earlier, later in itertools.pairwise(arrivals_s)
        if any(later > sample.started_s and earlier < sample.started_s + sample.seconds for sample in samples)
    ]
    median, p99, longest = np.percentile(gaps_ms, (50, 99, 100)).round(1).tolist()
    return {"median": median, "p99": p99, "max": longest, "count": len(gaps_ms)}


async def _read_stream(target: str, transport: Transport, stop: asyncio.Task[bytes]) -> list[float]:
    """Print a line at the first token, and return the arrival times at the first token after `stop`."""
    request = worker_pb2.WorkerGenerateRequest()
    request.request.request_id = "gaps"
    request.request.tokens.append(2)
    request.request.max_new_tokens = _MAX_TOKENS
    arrivals_s: list[float] = []
    async with open_channel(target, transport, Role.WORKER) as channel:
        async for response in worker_pb2_grpc.WorkerStub(channel).Generate(request):
            if not response.delta.tokens and not response.run.tokens:
                continue
            if not arrivals_s:
                print("started", flush=True)
            arrivals_s.append(time.monotonic())
            if stop.done():
                return arrivals_s
    raise RuntimeError(f"the stream from {target} ended early: use fewer --rounds or --chunks")


async def _read_streams(targets: Mapping[str, str], tls_folder: str) -> None:
    """Read the streams until standard input closes, and then print their arrival times."""
    transport = transport_in(Path(tls_folder)) if tls_folder else Transport()
    stdin = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(stdin), sys.stdin)
    stop = asyncio.create_task(stdin.read())
    arrivals_s = await asyncio.gather(*(_read_stream(target, transport, stop) for target in targets.values()))
    print(json.dumps(dict(zip(targets, arrivals_s, strict=True))))


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=EventLoop) as runner:
        runner.run(_read_streams(json.loads(sys.argv[1]), sys.argv[2]))
