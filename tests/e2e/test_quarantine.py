"""Engines and workers crash under streams that an `OutputGate` holds, and only a guilty prompt is refused.

The tests restart the workers themselves, so they know what happens while one is down. See `tests/support/poison` for
the prompts.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import pytest

from segue.continuation import tenancy
from segue.contracts.v1 import router_pb2_grpc
from segue.service.access import Role
from segue_cli.admin_client import client_assignments, describe, read_metric
from segue_cli.embedded.children import ChildSpec
from segue_cli.embedded.cluster import WorkerHandle
from segue_cli.embedded.polling import poll
from tests.e2e.support import TIMEOUT_S, print_log, random_prompt, withhold
from tests.support.deployment import RELAXED_ROUTER_SETTINGS, Deployment, deploy
from tests.support.engines import VLLM_032_V1
from tests.support.output_gate import OutputGate
from tests.support.paths import REPO_ROOT
from tests.support.poison.sitecustomize import Poison, poisonous_prompt
from tests.support.prefill_kill import PrefillKill
from tests.support.random_models import write_random_model
from tests.support.router_client import NotCompletedError, Tenant, generate
from tests.support.streams import RecordedStream, record_stream
from tests.support.unmeasured import without_test_prompts
from tests.support.vllm_server import vllm_servers

KILLS_IN_PREFILL = poisonous_prompt(Poison.KILL_IN_PREFILL)
KILLS_AT_TOKEN_20 = poisonous_prompt(Poison.KILL_AT_OUTPUT_TOKEN, tokens=20)
KILLS_EVERY_10_TOKENS = poisonous_prompt(Poison.KILL_AFTER_ATTEMPT_TOKENS, tokens=10)
BREAKS_ENGINE = poisonous_prompt(Poison.BREAK_ENGINE)
HANGS_ENGINE = poisonous_prompt(Poison.HANG_ENGINE)

HELD_AT = 12
LONG = {"max_tokens": 80, "ignore_eos": True}
SHORT = {"max_tokens": 4, "ignore_eos": True}  # The gate does not hold such an answer.
NAMED = "request may have crashed the engine"
REFUSED = "request may have crashed workers"

StreamTask = asyncio.Task[RecordedStream]


@dataclass
class Logs:
    """The output of each process, across its restarts."""

    lines: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))

    def record(self, process: str, line: str) -> None:
        print_log(process, line)
        self.lines[process].append(line)

    def values(self, process: str, message: str, name: str) -> list[str]:
        """Return the field `name` of each line with this message."""
        return [re.search(rf" {name}=(\S+)", line)[1] for line in self.lines[process] if message in line]


@dataclass(frozen=True)
class Site:
    """A cluster whose workers obey `gate`, and stay down until a test restarts them."""

    deployment: Deployment
    gate: OutputGate
    logs: Logs
    poison_log: Path

    @property
    def workers(self) -> list[WorkerHandle]:
        return list(self.deployment.cluster.workers.values())

    @property
    def deaths(self) -> int:
        """The number of workers that poisonous prompts have crashed in this test."""
        return len(self.poison_log.read_text().splitlines())

    def dead_workers(self) -> list[WorkerHandle]:
        return [worker for worker in self.workers if worker.child.pid is None]

    def named_requests(self, worker: WorkerHandle) -> list[str]:
        """Return the ids of the requests that the worker's crash reports have named in this test."""
        return self.logs.values(worker.name, NAMED, "request_id")

    async def reset(self) -> None:
        """Restart the dead workers, and forget the previous test's logs."""
        self.gate.open()
        await self.restart(*self.dead_workers())
        self.logs.lines.clear()
        self.poison_log.write_text("")

    async def restart(self, *workers: WorkerHandle) -> None:
        """Start dead workers again, and wait until every router can use them."""
        for worker in workers:
            await self.deployment.admin.wait_until_worker_gone(worker.name)
            async with self.deployment.cluster.without_worker(worker):
                pass
        for worker in workers:
            await worker.child.wait_ready()
            await self.deployment.admin.wait_for_worker(worker.name)

    async def read_routers(self, metric: str, **labels: str) -> list[float]:
        urls = self.deployment.cluster.router_metrics_urls
        return [await read_metric(self.deployment.http, url, f"segue_router_{metric}", **labels) for url in urls]

    async def wait_for_routers(self, metric: str, expected: Sequence[float], **labels: str) -> None:
        async for _ in poll(f"the routers' {metric} {labels} is {expected}"):
            if await self.read_routers(metric, **labels) == list(expected):
                return

    @asynccontextmanager
    async def expect_crash_reports(self, count: int) -> AsyncIterator[None]:
        """After the block, wait until every router has received `count` further crash reports."""
        before = await self.read_routers("worker_losses_total", loss="engine")
        yield
        await self.wait_for_routers("worker_losses_total", [losses + count for losses in before], loss="engine")

    async def start_streams(self, tasks: asyncio.TaskGroup, count: int, seed: int) -> list[StreamTask]:
        """Start long answers, and wait until each has sent some text. The gate then holds them."""
        started: set[str] = set()

        async def note_start(stream: RecordedStream) -> None:
            started.add(stream.request_id)

        self.gate.hold_at(HELD_AT)
        prompts = [random_prompt(40, seed + index)[1:] for index in range(count)]
        streams = [tasks.create_task(record_stream(self.deployment, prompt, LONG, note_start)) for prompt in prompts]
        async for _ in poll(f"{count} streams have begun"):
            if len(started) == count:
                break
        return streams

    async def finish_streams(self, streams: Sequence[StreamTask]) -> list[RecordedStream]:
        """Open the gate, and assert that every stream was still running and now completes."""
        assert not any(stream.done() for stream in streams)
        self.gate.open()
        finished = await asyncio.gather(*streams)
        for stream in finished:
            stream.assert_complete()
            assert len(stream.tokens) == LONG["max_tokens"]
        return finished

    async def ask(self, router: int, prompt: Sequence[int], tenant: str = tenancy.DEFAULT_TENANT) -> str:
        """Send a prompt straight to one router, and return the error or "completed"."""
        cluster = self.deployment.cluster
        async with cluster.open_channel(cluster.router_targets[router], Role.ROUTER) as channel:
            stub = router_pb2_grpc.RouterStub(channel)
            try:
                await generate(
                    stub, self.deployment.model, Tenant(tenant, cluster.tenant_secret), prompt, max_tokens=40
                )
            except NotCompletedError as error:
                return str(error)
        return "completed"

    async def assert_refused(self, prompt: Sequence[int]) -> None:
        """Assert that every router refuses the prompt and has logged its owner, but serves another tenant's copy."""
        cluster = self.deployment.cluster
        owner = tenancy.owner(Tenant(tenancy.DEFAULT_TENANT, cluster.tenant_secret).salt)
        for index, router in enumerate(cluster.routers):
            assert "quarantined" in await self.ask(index, prompt)
            assert await self.ask(index, prompt, tenant="immune") == "completed"
            async for _ in poll(f"{router.spec.name} has logged the prompt's owner"):
                if set(self.logs.values(router.spec.name, REFUSED, "owner")) == {owner}:
                    break
        refused = await record_stream(self.deployment, prompt, LONG)
        assert refused.status == 503
        assert json.loads(refused.errors[0])["error"]["code"] == "prompt_quarantined"


@asynccontextmanager
async def run_site(folder: Path, model: str, kill: PrefillKill | None = None, **options: Any) -> AsyncIterator[Site]:
    """Run a cluster with the `options` of `deploy`. Echo workers are open to poisonous prompts."""
    gate = OutputGate(folder / "gate")
    logs = Logs()
    poison_log = folder / "crashes"

    def wrap_worker(spec: ChildSpec) -> ChildSpec:
        return without_test_prompts(kill.wrap(spec) if kill else spec)

    with pytest.MonkeyPatch.context() as patch, gate.on_all_workers(wrap_worker):
        if options["engine"] == "echo":
            patch.setenv("PYTHONPATH", str(REPO_ROOT / "tests/support/poison"), prepend=os.pathsep)
            patch.setenv("POISON_LOG", str(poison_log))
        async with deploy(
            model, restart=False, router_settings=RELAXED_ROUTER_SETTINGS, sink=logs.record, **options
        ) as deployment:
            deployment.http.timeout = None  # A stream may wait for vLLM to start. The test has its own timeout.
            yield Site(deployment, gate, logs, poison_log)


@pytest.fixture
async def site(running: Site) -> Site:
    await running.reset()
    return running


async def wait_for_load(worker: WorkerHandle, *, active: int | None = None, decoding: int) -> None:
    """Wait until the worker has this many decoding assignments, and `active` ones in total if that is given."""
    async for _ in poll(f"{worker.name} has {decoding} decoding assignments of {active or 'any number'}"):
        load = (await describe(worker.target)).observation.load
        if load.decoding == decoding and (active is None or load.active == active):
            return


def echoes_its_prompt(stream: RecordedStream) -> bool:
    return stream.tokens == list(islice(cycle(stream.prompt), len(stream.tokens)))


async def wait_for_failure(worker: WorkerHandle) -> None:
    """Wait until the worker has exited by itself, as it does after a crash report."""
    await worker.child.wait_ended(TIMEOUT_S)
    assert worker.child.exit_code == 1


@pytest.mark.slow
class TestTwoEchoWorkers:
    @pytest.fixture(scope="class")
    @staticmethod
    async def running(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Site]:
        settings = {"lanes": "32", "echo_decode_ms": "1", "engine_timeout_s": "1"}
        folder = tmp_path_factory.mktemp("two")
        async with run_site(folder, "tiny", engine="echo", routers=2, worker_settings=settings) as site:
            yield site

    # Each case needs its own streams, or they would all go to the survivor that has cached them.
    @pytest.mark.parametrize(("prompt", "seed"), [(BREAKS_ENGINE, 0), (HANGS_ENGINE, 100)], ids=["breaks", "hangs"])
    async def test_a_prompt_that_crashes_the_engine_kills_one_worker_twice(
        self, site: Site, prompt: list[int], seed: int
    ) -> None:
        async with asyncio.TaskGroup() as tasks:
            streams = await site.start_streams(tasks, count=24, seed=seed)
            async with site.expect_crash_reports(1):
                copies = [tasks.create_task(site.ask(router=0, prompt=prompt))]
            async for _ in poll("a worker has exited"):
                if site.dead_workers():
                    break
            (victim,) = site.dead_workers()
            (survivor,) = set(site.workers) - {victim}
            await wait_for_failure(victim)
            assert len(site.named_requests(victim)) == 1

            # The second router has never had the prompt, and knows it only from the report.
            copies += [tasks.create_task(site.ask(router, prompt)) for router in (0, 1)]
            await wait_for_load(survivor, active=24, decoding=24)
            # The three copies wait for the victim to restart: two at the first router, and one at the second.
            await site.wait_for_routers("num_requests_waiting", [2, 1])
            (await record_stream(site.deployment, [7, 8, 9], SHORT)).assert_complete()
            finished = await site.finish_streams(streams)
            assert any(stream.served["workers"] == [victim.name, survivor.name] for stream in finished)
            assert all(map(echoes_its_prompt, finished))
            assert site.deaths == 1

            # A router that had not yet connected to the restarted worker would miss its report.
            site.gate.hold_at(0, victim.name)
            await site.restart(victim)
            await wait_for_load(victim, active=len(copies), decoding=0)
            async with site.expect_crash_reports(1):
                site.gate.open()
            for error in await asyncio.gather(*copies):
                assert "quarantined" in error

        await wait_for_failure(victim)
        assert len(site.named_requests(victim)) == 2  # Only one of the copies ran.
        await site.assert_refused(prompt)
        assert site.deaths == 2
        assert site.dead_workers() == [victim]


@pytest.mark.long
class TestSixEchoWorkers:
    LANES = 8

    @pytest.fixture(scope="class")
    @classmethod
    async def running(cls, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Site]:
        settings = {"lanes": str(cls.LANES), "echo_decode_ms": "1"}
        folder = tmp_path_factory.mktemp("six")
        async with run_site(folder, "tiny", engine="echo", workers=6, worker_settings=settings) as site:
            yield site

    async def test_streams_that_have_lost_four_workers_use_all_lanes(self, site: Site) -> None:
        """The router may use one worker at a time, so that each kill hits every stream."""
        deployment = site.deployment
        victims = site.workers[:4]
        survivors = site.workers[4:]
        prompts = [random_prompt(40, seed)[1:] for seed in range(4 * self.LANES)]
        site.gate.hold_at(HELD_AT)
        for worker in site.workers:
            await withhold(deployment, worker.name, resume=worker is victims[0])

        async with asyncio.TaskGroup() as tasks:
            streams = [tasks.create_task(record_stream(deployment, prompt, LONG)) for prompt in prompts]
            for victim, successors in zip(victims, [*([worker] for worker in victims[1:]), survivors], strict=True):
                await wait_for_load(victim, active=len(streams), decoding=self.LANES)
                for successor in successors:
                    await withhold(deployment, successor.name, resume=True)
                    await deployment.admin.wait_for_worker(successor.name)
                await deployment.admin.kill_worker(victim)
            for survivor in survivors:
                await wait_for_load(survivor, decoding=self.LANES)
            finished = await site.finish_streams(streams)

        for stream in finished:
            assert stream.served["attempts"] > len(victims)
            assert echoes_its_prompt(stream)

    @pytest.mark.parametrize(
        "prompt",
        [
            pytest.param(KILLS_EVERY_10_TOKENS, id="every-ten-tokens"),
            pytest.param(KILLS_IN_PREFILL, id="prefill"),
            pytest.param(KILLS_AT_TOKEN_20, id="fixed-position"),
        ],
    )
    async def test_a_prompt_that_kills_whole_workers_ends_after_five(self, site: Site, prompt: list[int]) -> None:
        failed = await record_stream(site.deployment, prompt, LONG)
        assert "quarantined" in failed.errors[0]
        assert site.deaths == 5
        await site.assert_refused(prompt)

        async for _ in poll("five workers have exited"):
            if len(site.dead_workers()) == 5:
                break
        assert {worker.child.exit_code for worker in site.dead_workers()} == {-signal.SIGKILL}
        assert await site.read_routers("worker_losses_total", loss="engine") == [0]
        assert site.deaths == 5


@asynccontextmanager
async def run_vllm_site(folder: Path, kill: PrefillKill, workers: int) -> AsyncIterator[Site]:
    model = write_random_model(folder / "model")
    limits = {"lanes": "4", "max_context": "256", "max_num_batched_tokens": "256", "kv_cache_bytes": "64MiB"}
    async with run_site(
        folder, str(model), kill, engine="vllm", workers=workers, threads=1, worker_settings=limits
    ) as site:
        yield site


async def assert_named_and_completed(site: Site, worker: WorkerHandle, request: StreamTask) -> None:
    """Assert that the worker's report named only this request, which completed there after the restart."""
    answer = await request
    answer.assert_complete()
    assert site.named_requests(worker) == [answer.request_id]
    assert answer.served["worker"] == worker.name
    assert answer.served["attempts"] > 1


@pytest.mark.vllm
@pytest.mark.slow
async def test_an_innocent_prefill_survives_the_kill_of_the_only_vllm(tmp_path: Path) -> None:
    kill = PrefillKill(tmp_path)
    async with run_vllm_site(tmp_path, kill, workers=1) as site, asyncio.TaskGroup() as tasks:
        (worker,) = site.workers
        streams = await site.start_streams(tasks, count=3, seed=200)
        kill.arm(worker.name)
        async with site.expect_crash_reports(1):
            innocent = tasks.create_task(record_stream(site.deployment, random_prompt(100, seed=210), SHORT))
        await wait_for_failure(worker)

        await site.restart(worker)
        await assert_named_and_completed(site, worker, innocent)
        await wait_for_load(worker, decoding=len(streams))
        for stream in await site.finish_streams(streams):
            assert stream.served["attempt_details"][-1]["resumed_at"] > 0


@pytest.mark.vllm
@pytest.mark.slow
class TestTwoVllmWorkers:
    @pytest.fixture(scope="class")
    @staticmethod
    def kill(tmp_path_factory: pytest.TempPathFactory) -> PrefillKill:
        return PrefillKill(tmp_path_factory.mktemp("vllm"))

    @pytest.fixture(scope="class")
    @staticmethod
    async def running(kill: PrefillKill) -> AsyncIterator[Site]:
        async with run_vllm_site(kill.folder, kill, workers=2) as site:
            yield site

    async def test_an_innocent_prefill_spares_the_survivor_and_completes(self, site: Site, kill: PrefillKill) -> None:
        """The router reconnects to the survivor only after the crash, and must not take it for a restarted worker."""
        victim, survivor = site.workers
        await withhold(site.deployment, survivor.name)
        async with asyncio.TaskGroup() as tasks:
            streams = await site.start_streams(tasks, count=3, seed=300)
            kill.arm(victim.name)
            async with site.expect_crash_reports(1):
                innocent = tasks.create_task(record_stream(site.deployment, random_prompt(100, seed=310), SHORT))
            await withhold(site.deployment, survivor.name, resume=True)
            await wait_for_failure(victim)
            await wait_for_load(survivor, active=len(streams), decoding=len(streams))
            await site.wait_for_routers("num_requests_waiting", [1])

            await site.restart(victim)
            await assert_named_and_completed(site, victim, innocent)
            for stream in await site.finish_streams(streams):
                assert stream.served["workers"] == [victim.name, survivor.name]

    async def test_a_second_crash_while_streams_resume_fails_none(self, site: Site, kill: PrefillKill) -> None:
        first, second = site.workers
        await withhold(site.deployment, second.name)
        async with asyncio.TaskGroup() as tasks:
            streams = await site.start_streams(tasks, count=3, seed=400)
            kill.arm(first.name)
            kill.arm(second.name)
            async with site.expect_crash_reports(1):
                innocent = tasks.create_task(record_stream(site.deployment, random_prompt(100, seed=410), SHORT))
            async with site.expect_crash_reports(1):
                await withhold(site.deployment, second.name, resume=True)
            await wait_for_failure(first)
            await wait_for_failure(second)

            await site.restart(first)
            await assert_named_and_completed(site, first, innocent)
            finished = await site.finish_streams(streams)
        named = set(site.named_requests(second))
        assert named
        assert named <= {stream.request_id for stream in finished}


@pytest.mark.vllm
@pytest.mark.slow
async def test_the_remote_engine_names_every_request_without_a_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Held jobs do not read the server's error. So the server must stay until a health check has seen the crash.
    monkeypatch.setenv("VLLM_KEEP_ALIVE_ON_ENGINE_DEATH", "1")
    model = write_random_model(tmp_path / "model")
    settings = {"engine_timeout_s": "900"}
    async with (
        vllm_servers(VLLM_032_V1, model, 1, sink=print_log) as (server,),
        run_site(tmp_path, str(model), engine="remote", engine_urls=[server.url], worker_settings=settings) as site,
        asyncio.TaskGroup() as tasks,
    ):
        (worker,) = site.workers
        requests = await site.start_streams(tasks, count=2, seed=500)
        streaming = {held.request_id for held in await client_assignments(worker)}
        site.gate.hold_at(0)
        for seed in (510, 511):
            requests.append(tasks.create_task(record_stream(site.deployment, random_prompt(40, seed), SHORT)))
        await wait_for_load(worker, active=4, decoding=2)
        without_token = {held.request_id for held in await client_assignments(worker)} - streaming

        async with site.expect_crash_reports(1):
            server.crash_engine()
        await wait_for_failure(worker)
        assert set(site.named_requests(worker)) == without_token
        for request in requests:
            request.cancel()
