"""Requests keep arriving while servers with a bounded queue are full, or while the only server restarts. None fails."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from segue_cli.admin_client import read_metric
from segue_cli.embedded.children import Child
from segue_cli.embedded.polling import poll
from tests.e2e.support import kill, print_log
from tests.e2e.test_remote_faults import (
    PROMPT_TOKENS,
    TIMEOUT_S,
    TOKEN,
    Front,
    Traffic,
    in_front_of,
    set_no_coverage_wait,
    steady_arrivals,
    two_scripted_servers,
)
from tests.services.worker.engines.remote.scripted_server import Call, ScriptedServer
from tests.support.deployment import RELAXED_ROUTER_SETTINGS
from tests.support.engines import VLLM_032_V1, VLLM_036, VllmBuild, distinct
from tests.support.polling import until
from tests.support.random_models import write_model_with_vocabulary
from tests.support.vllm_server import vllm_servers

pytestmark = pytest.mark.slow

MAX_RUNNING = 2
"""The requests that each server runs at once."""
BURST = 24


async def count_results(front: Front, worker: int, status: str) -> float:
    url = list(front.deployment.cluster.workers.values())[worker].metrics_url
    return await read_metric(front.deployment.http, url, "segue_worker_results_total", status=status)


@dataclass
class BoundedServer(ScriptedServer):
    """After startup, it gives each answer one token and the rest at `release`. It refuses more than `MAX_RUNNING`."""

    running: list[Call] | None = None  # None while it finishes every answer at once.
    is_shutting_down: bool = False
    refused: list[Call] = field(default_factory=list)

    def _route(self, path: str, headers: dict[str, str], call: Call) -> None:
        if path != "/v1/completions" or self.running is None:
            super()._route(path, headers, call)
        elif self.is_shutting_down:
            self.refused.append(call)
            call.finish(reason="abort")
        elif len(self.running) >= MAX_RUNNING:
            self.refused.append(call)
            call.refuse_as_full()
        else:
            self.running.append(call)
            call.tokens(TOKEN)

    def release(self) -> None:
        for call in self.running or ():
            call.finish(*[TOKEN] * (call.body["max_tokens"] - 1))
        self.running = None


@pytest.mark.long
async def test_on_scripted_servers_neither_full_queues_nor_a_restart_fail_a_request(tmp_path: Path) -> None:
    async with two_scripted_servers(tmp_path, BoundedServer) as (front, first, second):
        async with steady_arrivals(front, max_tokens=2) as traffic:
            first.running = []
            second.running = []
            await until(lambda: first.refused and second.refused, "both servers are full")
            first.kill()
            await until(
                lambda: any(len(call.body["prompt"]) > PROMPT_TOKENS for call in second.refused),
                "the second server has refused a resumed answer",
            )
            second.release()
        assert traffic.moved >= MAX_RUNNING
        assert await count_results(front, 1, "full") == len(second.refused)
        assert await count_results(front, 1, "failed") == 0

        # The only server aborts new requests for a while, and then exits under a stream.
        _, worker = front.deployment.cluster.workers.values()
        async with steady_arrivals(front, max_tokens=2):
            second.running = []
            await until(lambda: second.running)
            second.refused.clear()
            second.is_shutting_down = True
            await until(lambda: len(second.refused) >= 12, "it has aborted twice as often as one request may fail")
            second.kill()
            await worker.child.wait_crashed()
            second.running = None
            await second.listen()


async def check_burst_and_failover(front: Front, servers: Sequence[Child], *, names_prompts: bool = False) -> None:
    """Overfill two real servers that run `MAX_RUNNING` requests each, first by a burst and then by killing one."""
    deployment = front.deployment
    burst = Traffic()
    async with steady_arrivals(front, max_tokens=2):
        async for _ in poll("both servers have refused a request", TIMEOUT_S):
            await asyncio.gather(*(burst.send(deployment, max_tokens=10) for _ in range(BURST)))
            refusals = [await count_results(front, worker, "full") for worker in (0, 1)]
            if all(refusals):
                break

    long_answers = Traffic()
    async with steady_arrivals(front, max_tokens=2, may_blame=names_prompts) as traffic, asyncio.TaskGroup() as tasks:
        for _ in range(3 * MAX_RUNNING):
            tasks.create_task(long_answers.send(deployment, max_tokens=200))
        await until(lambda: len(long_answers.streaming) > MAX_RUNNING, "both servers stream", timeout_s=TIMEOUT_S)
        before_failover = await count_results(front, 1, "full")
        await kill(servers[0])
    in_failover = await count_results(front, 1, "full") - before_failover
    assert long_answers.moved and in_failover
    assert await count_results(front, 1, "failed") == 0
    print(f"burst: {len(burst.streams)} requests, {sum(refusals):g} refusals")
    print(f"failover: {len(traffic.streams)} arrivals, {long_answers.moved} moved, {in_failover:g} refusals")


@pytest.mark.vllm
@pytest.mark.timeout(1_800)
async def test_full_vllm_servers_fail_no_request(tmp_path: Path) -> None:
    folder = write_model_with_vocabulary(tmp_path, 2_048)
    async with (
        vllm_servers(VLLM_032_V1, folder, 2, f"--max-num-queued-reqs={MAX_RUNNING}", sink=print_log) as servers,
        in_front_of(folder, [server.url for server in servers], RELAXED_ROUTER_SETTINGS) as front,
    ):
        await check_burst_and_failover(front, [server.child for server in servers])


@pytest.mark.vllm
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("build", distinct(VLLM_032_V1, VLLM_036), ids=str)
async def test_an_orderly_restart_of_the_only_vllm_fails_no_request(
    build: VllmBuild, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = write_model_with_vocabulary(tmp_path, 2_048)
    set_no_coverage_wait(TIMEOUT_S, tmp_path, monkeypatch)  # vLLM can take longer than the default to start.
    async with (
        vllm_servers(build, folder, 1, "--shutdown-timeout=5", sink=print_log) as (server,),
        in_front_of(folder, [server.url], RELAXED_ROUTER_SETTINGS) as front,
        steady_arrivals(front, max_tokens=2) as traffic,
    ):
        # Another client's answer keeps the server in its shutdown, in which it aborts every new request.
        body = {"prompt": [7], "max_tokens": 4_000, "ignore_eos": True, "stream": True}
        async with front.deployment.http.stream("POST", f"{server.url}/v1/completions", json=body) as other:
            lines = other.aiter_lines()
            await anext(lines)
            os.kill(server.child.pid, signal.SIGTERM)
            await until(lambda: front.restarts != [0], "the worker has exited", timeout_s=TIMEOUT_S)
        await server.child.wait_ended(TIMEOUT_S)  # It does not exit while that client is connected.
        await server.start_again()
    retried = sum(stream.served["attempts"] > 2 for stream in traffic.streams)
    assert retried and front.restarts == [1]
    print(f"{len(traffic.streams)} requests, {retried} of them tried more than twice")
