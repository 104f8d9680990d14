"""Startup, readiness, shutdown and crashes of a real service process."""

from __future__ import annotations

import asyncio
import json
import os
import resource
import signal
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import grpc
import httpx2
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from tests.support.paths import REPO_ROOT

SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING

# Every test starts a Python process.
pytestmark = pytest.mark.slow


class SampleProcess:
    """A running `sample` service and the events that it has printed."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.events: list[str] = []

    async def wait_for_event(self, prefix: str, timeout_s: float = 60.0) -> str:
        """Wait for the next event that starts with `prefix`, and return the rest of it."""
        assert self.process.stdout is not None
        async with asyncio.timeout(timeout_s):
            while line := (await self.process.stdout.readline()).decode().strip():
                self.events.append(line)
                if line.startswith(prefix):
                    return line.removeprefix(prefix)
        raise AssertionError(f"ended before {prefix!r}: {self.events}\n{await self.errors()}")

    async def wait_for_exit(self, timeout_s: float = 60.0) -> int:
        assert self.process.stdout is not None
        async with asyncio.timeout(timeout_s):
            self.events += (await self.process.stdout.read()).decode().split()
            return await self.process.wait()

    async def errors(self) -> str:
        assert self.process.stderr is not None
        return (await self.process.stderr.read()).decode()


@asynccontextmanager
async def sample(*flags: str, fault: str = "") -> AsyncIterator[SampleProcess]:
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *("-m", "tests.libs.service.sample", *flags),
        cwd=REPO_ROOT,
        env={**os.environ, "SAMPLE_FAULT": fault, "SEGUE_LOG_FORMAT": "json"},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        yield SampleProcess(process)
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def health(channel: grpc.aio.Channel, name: str = "test.Sample") -> int:
    stub = health_pb2_grpc.HealthStub(channel)
    return (await stub.Check(health_pb2.HealthCheckRequest(service=name), timeout=60)).status


async def wait_until_ready(service: SampleProcess) -> tuple[int, int]:
    """Wait for the health status SERVING, and return the gRPC and metrics ports."""
    port = int(await service.wait_for_event("port-"))
    metrics = int(await service.wait_for_event("metrics-"))
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        stub = health_pb2_grpc.HealthStub(channel)
        async for reply in stub.Watch(health_pb2.HealthCheckRequest(service="test.Sample"), timeout=60):
            if reply.status == SERVING:
                break
    return port, metrics


async def test_the_open_file_limit_is_raised() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard - 1, hard))
    try:
        async with sample() as service:
            await wait_until_ready(service)
            assert resource.prlimit(service.process.pid, resource.RLIMIT_NOFILE) == (hard, hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


async def test_startup_objects_are_excluded_from_garbage_collection() -> None:
    async with sample() as service:
        await wait_until_ready(service)
        service.process.send_signal(signal.SIGTERM)
        assert await service.wait_for_event("gc-tracked-") == "False"


async def test_sigterm_shuts_down_in_order() -> None:
    async with sample() as service:
        port, metrics = await wait_until_ready(service)
        async with httpx2.AsyncClient(base_url=f"http://127.0.0.1:{metrics}") as http:
            assert (await http.get("/readyz")).status_code == 200
            assert "segue_sample_seen_total 3.0" in (await http.get("/metrics")).text
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            assert await health(channel) == await health(channel, "") == SERVING
            service.process.send_signal(signal.SIGTERM)
            assert await service.wait_for_exit() == 0
        assert service.events[:2] == ["open-first", "open-second"]
        assert service.events[-5:] == ["drain-30", "drained", "task-end", "close-second", "close-first"]
        events = [json.loads(line)["event"] for line in (await service.errors()).splitlines()]
        assert events == ["serving", "stopping", "stopped"]


async def test_unready_reason_set_during_build_persists() -> None:
    async with sample(fault="not-ready") as service:
        await service.wait_for_event("port-")
        metrics = int(await service.wait_for_event("metrics-"))
        assert service.process.stderr is not None
        while b'"serving"' not in (line := await asyncio.wait_for(service.process.stderr.readline(), 60)):
            assert line, "ended before it served"
        async with httpx2.AsyncClient(base_url=f"http://127.0.0.1:{metrics}") as http:
            response = await http.get("/readyz")
        assert (response.status_code, response.text) == (503, "not ready: loading\n")


async def test_service_is_unready_but_responsive_during_the_shutdown_delay() -> None:
    async with sample("--shutdown-grace-s=600", "--shutdown-delay-s=300") as service:
        port, metrics = await wait_until_ready(service)
        async with (
            grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel,
            httpx2.AsyncClient(base_url=f"http://127.0.0.1:{metrics}") as http,
        ):
            watch = health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest(service=""))
            assert (await watch.read()).status == SERVING
            service.process.send_signal(signal.SIGTERM)
            assert (await watch.read()).status == NOT_SERVING
            assert await health(channel) == NOT_SERVING
            assert (await http.get("/readyz")).status_code == 503
            assert (await http.get("/healthz")).status_code == 200


async def test_open_health_watch_does_not_delay_shutdown() -> None:
    async with sample("--shutdown-grace-s=600") as service:
        port, _ = await wait_until_ready(service)
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            watch = health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest(service=""))
            assert (await watch.read()).status == SERVING
            service.process.send_signal(signal.SIGTERM)
            with pytest.raises(grpc.aio.AioRpcError):
                while True:
                    assert (await watch.read()).status == NOT_SERVING
            assert await service.wait_for_exit() == 0


async def test_hung_drain_is_cancelled_after_the_grace_period() -> None:
    async with sample("--shutdown-grace-s=0.3", fault="stuck-drain") as service:
        await wait_until_ready(service)
        service.process.send_signal(signal.SIGINT)
        assert await service.wait_for_exit() == 0
        assert "drained" not in service.events
        assert service.events[-3:] == ["task-end", "close-second", "close-first"]
        assert "drain timed out" in await service.errors()


async def test_a_service_can_exit_within_the_grace_period_although_a_resource_never_closes() -> None:
    async with sample("--shutdown-grace-s=0.25", fault="stuck-close") as service:
        await wait_until_ready(service)
        service.process.send_signal(signal.SIGTERM)
        assert await service.wait_for_exit() == 0
        # The process exits a fiftieth of the grace period early.
        assert "shutdown is stuck after 0.245 s" in await service.errors()


async def test_second_signal_exits_immediately() -> None:
    async with sample("--shutdown-grace-s=600", fault="stuck-drain") as service:
        await wait_until_ready(service)
        service.process.send_signal(signal.SIGTERM)
        await service.wait_for_event("drain-")
        service.process.send_signal(signal.SIGTERM)
        assert await service.wait_for_exit() == 128 + signal.SIGTERM
        assert "close-first" not in service.events


async def test_crashed_background_task_shuts_down_with_status_1() -> None:
    async with sample(fault="crash") as service:
        assert await service.wait_for_exit() == 1
        assert service.events[-2:] == ["close-second", "close-first"]
        lines = [json.loads(line) for line in (await service.errors()).splitlines()]
        failure = next(line for line in lines if line["level"] == "error")
        assert "sample work" in failure["reason"]
        assert "ValueError: injected" in failure["exception"]
        assert lines[-1]["cause"].startswith("ValueError: injected"), "Kubernetes shows only the end of the log"


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("crash-task", "background task 'sample task' crashed"),
        ("crash-thread", "thread 'sample thread' crashed"),
        ("crash-timer", "event loop callback crashed"),
    ],
)
async def test_a_crash_turns_a_ready_service_unready_and_exits(fault: str, reason: str) -> None:
    async with sample(fault=fault) as service:
        await wait_until_ready(service)
        service.process.send_signal(signal.SIGUSR1)
        assert await service.wait_for_exit() == 1
        assert "readyz-503" in service.events
        assert service.events[-2:] == ["close-second", "close-first"]
        lines = [json.loads(line) for line in (await service.errors()).splitlines()]
        [failure] = [line for line in lines if line["level"] == "error"]
        assert failure["reason"] == reason
        assert "TypeError" in failure["exception"]


async def test_start_error_logs_one_line_and_closes_resources() -> None:
    async with sample(fault="start-error") as service:
        assert await service.wait_for_exit() == 1
        assert service.events[-2:] == ["close-second", "close-first"]
        errors = await service.errors()
        assert "cannot start: model not found: check the path" in errors
        assert "Traceback" not in errors
        assert "model not found: check the path" in json.loads(errors.splitlines()[-1])["cause"]


async def test_signal_while_starting() -> None:
    async with sample(fault="slow-start") as service:
        port = int(await service.wait_for_event("port-"))
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            assert await health(channel) == await health(channel, "") == NOT_SERVING
        service.process.send_signal(signal.SIGTERM)
        assert await service.wait_for_exit() == 0
        assert service.events[-2:] == ["close-second", "close-first"]


@pytest.mark.parametrize("flag", ["listen", "metrics-listen"])
async def test_port_in_use(flag: str) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        async with sample(f"--{flag}=127.0.0.1:{taken.getsockname()[1]}") as service:
            assert await service.wait_for_exit() == 1
            errors = await service.errors()
            assert f"cannot listen on 127.0.0.1:{taken.getsockname()[1]}" in errors
            assert "choose another" in errors
            assert "Traceback" not in errors


async def test_a_second_service_cannot_share_the_port_of_the_first() -> None:
    async with sample() as first:
        port, _ = await wait_until_ready(first)
        async with sample(f"--listen=127.0.0.1:{port}") as second:
            assert await second.wait_for_exit() == 1


async def test_wrong_settings_exit_2_with_one_line() -> None:
    async with sample("--shutdown-grace-s=soon") as service:
        assert await service.wait_for_exit() == 2
        errors = await service.errors()
        assert errors.count("\n") == 1
        assert "--shutdown-grace-s=soon" in errors
