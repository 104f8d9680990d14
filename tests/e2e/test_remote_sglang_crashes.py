"""Requests keep arriving while SGLang servers crash or are killed. Only a prompt that crashes them is refused."""

from __future__ import annotations

import asyncio
import json
import statistics
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from tokenizers import Tokenizer

from segue_cli.embedded.children import State
from segue_cli.embedded.polling import poll
from segue_worker.models.tiny import write_tiny_without_weights
from tests.e2e.support import kill, print_log, random_prompt, withhold
from tests.e2e.test_remote_faults import (
    POISON,
    TIMEOUT_S,
    Front,
    Traffic,
    in_front_of,
    set_no_coverage_wait,
    steady_arrivals,
)
from tests.services.worker.engines.remote.scripted_server import Call, listening
from tests.services.worker.engines.remote.scripted_sglang import ScriptedSglang
from tests.support.deployment import RELAXED_ROUTER_SETTINGS
from tests.support.polling import until
from tests.support.random_models import write_model_with_vocabulary
from tests.support.sglang_server import NEEDS_SGLANG, SglangServer, sglang_servers
from tests.support.streams import RecordedStream, record_stream

pytestmark = pytest.mark.slow

SERVERS = 3
INNOCENT = random_prompt(30, seed=-1)
ROUTER_SETTINGS = RELAXED_ROUTER_SETTINGS | {"heartbeat_expiry_s": "5"}
"""With the default expiry, routers move requests away from a crashed server before it exits."""


@pytest.fixture(autouse=True)
def _wait_for_restarts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    set_no_coverage_wait(TIMEOUT_S, tmp_path, monkeypatch)


def send(front: Front, prompt: Sequence[int]) -> asyncio.Task[RecordedStream]:
    return asyncio.create_task(record_stream(front.deployment, prompt, {"max_tokens": 2, "ignore_eos": True}))


def namings(front: Front, stream: RecordedStream) -> int:
    return sum(stream.request_id in line for line in front.blamed)


async def assert_refused_after_three_crashes(front: Front, stream: RecordedStream, crashes: Callable[[], int]) -> None:
    await until(lambda: namings(front, stream) >= 3, "three workers have logged their reports")
    for refused in (stream, await send(front, POISON)):
        assert refused.status == 503 and "prompt_quarantined" in refused.errors[0]
    assert crashes() == 3


async def assert_complete_after_two_namings(front: Front, answer: asyncio.Task[RecordedStream]) -> None:
    stream = await answer
    stream.assert_complete()
    assert namings(front, stream) == 2


@dataclass
class HoldingSglang(ScriptedSglang):
    """Leaves the requests with one of `held_prompts` to the test, in a queue that all servers share."""

    held_prompts: Sequence[list[int]] = ()
    held: asyncio.Queue[tuple[HoldingSglang, Call]] = field(default_factory=asyncio.Queue)

    def _route(self, path: str, headers: dict[str, str], call: Call) -> None:
        if call.body.get("prompt") in self.held_prompts:
            self.held.put_nowait((self, call))
        else:
            super()._route(path, headers, call)


async def test_on_scripted_servers_only_the_third_report_quarantines_a_prompt(tmp_path: Path) -> None:
    write_tiny_without_weights(tmp_path)
    tokenizer = Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    held: asyncio.Queue[tuple[HoldingSglang, Call]] = asyncio.Queue()
    servers = [HoldingSglang(tokenizer, str(tmp_path), held_prompts=[POISON], held=held) for _ in range(SERVERS)]
    async with AsyncExitStack() as stack:
        for server in servers:
            await stack.enter_async_context(listening(server))
        front = await stack.enter_async_context(in_front_of(tmp_path, [each.url for each in servers], ROUTER_SETTINGS))
        workers = list(front.deployment.cluster.workers.values())

        async def restart(server: HoldingSglang) -> None:
            server.kill()
            await workers[servers.index(server)].child.wait_crashed()
            server.silent = False
            await server.listen()

        async with steady_arrivals(front, max_tokens=2, may_blame=True), asyncio.TaskGroup() as tasks:
            poisoned = send(front, POISON)
            # The first server is silent until the prompt has moved on. The other two exit at once.
            server, call = await held.get()
            server.silent = True
            await call.closed.wait()
            tasks.create_task(restart(server))
            for _ in range(2):
                server, _call = await held.get()
                tasks.create_task(restart(server))
            await assert_refused_after_three_crashes(front, await poisoned, crashes=lambda: 3 + held.qsize())


@dataclass
class FaultyFleet:
    """Real servers on which `POISON` crashes the scheduler, and the servers that have printed each kind of fault."""

    faults_file: Path
    servers: list[SglangServer] = field(default_factory=list)
    crashed: list[int] = field(default_factory=list)
    holding: list[int] = field(default_factory=list)

    def hold(self, prompt: Sequence[int] | None) -> None:
        """Let this prompt's prefill last until the next call."""
        draft = self.faults_file.with_suffix(".new")
        draft.write_text(json.dumps({"crash": POISON, "hold": prompt}))
        draft.replace(self.faults_file)

    def sink(self, process: str, line: str) -> None:
        print_log(process, line)
        for fault, indices in (("crash", self.crashed), ("hold", self.holding)):
            if f"injected fault: {fault}" in line:
                indices.append([server.child.spec.name for server in self.servers].index(process))

    async def next_holder(self) -> SglangServer:
        await until(lambda: self.holding, "a server holds the prompt", timeout_s=TIMEOUT_S)
        return self.servers[self.holding.pop()]

    async def start_again(self, index: int) -> None:
        await self.servers[index].child.wait_ended(TIMEOUT_S)
        self.servers[index] = await self.servers[index].start_again()


@pytest.mark.long
@pytest.mark.timeout(1_800)
@NEEDS_SGLANG
class TestRealServers:
    @pytest.fixture(scope="class")
    @staticmethod
    def toy(tmp_path_factory: pytest.TempPathFactory) -> Path:
        return write_model_with_vocabulary(tmp_path_factory.mktemp("model"), 2_048)

    @pytest.fixture(scope="class")
    @staticmethod
    async def shared(toy: Path, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[FaultyFleet]:
        fleet = FaultyFleet(tmp_path_factory.mktemp("faults") / "faults.json")
        fleet.hold(None)
        async with sglang_servers(toy, SERVERS, faults_file=fleet.faults_file, sink=fleet.sink) as fleet.servers:
            yield fleet

    @pytest.fixture
    @staticmethod
    async def fleet(shared: FaultyFleet) -> FaultyFleet:
        """The shared servers, after those that an earlier test killed have returned."""
        shared.hold(None)
        ended = [index for index, server in enumerate(shared.servers) if server.child.state is State.ENDED]
        await asyncio.gather(*(shared.start_again(index) for index in ended))
        return shared

    async def test_a_poisonous_prompt_crashes_three_servers_and_no_other_is_refused(
        self, toy: Path, fleet: FaultyFleet
    ) -> None:
        async with (
            in_front_of(toy, [server.url for server in fleet.servers], ROUTER_SETTINGS) as front,
            steady_arrivals(front, max_tokens=2, may_blame=True) as traffic,
        ):
            poisoned = await send(front, POISON)
            await fleet.start_again(fleet.crashed[0])
            await traffic.wait_for_answers(4)
            await assert_refused_after_three_crashes(front, poisoned, crashes=lambda: len(fleet.crashed))
        print(f"{len(traffic.streams)} other requests, named {len(front.blamed) - 3} times")

    async def test_an_innocent_prompt_survives_two_kills_in_its_prefill(self, toy: Path, fleet: FaultyFleet) -> None:
        async with (
            in_front_of(toy, [server.url for server in fleet.servers], RELAXED_ROUTER_SETTINGS) as front,
            steady_arrivals(front, max_tokens=2, may_blame=True),
        ):
            fleet.hold(INNOCENT)
            answer = send(front, INNOCENT)
            for _ in range(2):
                await kill((await fleet.next_holder()).child)
            fleet.hold(None)
            await assert_complete_after_two_namings(front, answer)

    async def test_fifty_queued_requests_survive_a_kill(self, toy: Path, fleet: FaultyFleet) -> None:
        """With `-s`, this prints how long after the kill their answers end."""
        queued = Traffic()
        ended_at = []

        async def wait_in_queue() -> None:
            await queued.send(deployment, max_tokens=2)
            ended_at.append(time.monotonic())

        async with in_front_of(toy, [server.url for server in fleet.servers], RELAXED_ROUTER_SETTINGS) as front:
            deployment = front.deployment
            _, *others = deployment.cluster.workers
            for worker in others:
                await withhold(deployment, worker)
            fleet.hold(INNOCENT)
            first_answer = send(front, INNOCENT)
            server = await fleet.next_holder()
            async with asyncio.TaskGroup() as tasks:
                answers = [tasks.create_task(wait_in_queue()) for _ in range(50)]
                async for _ in poll("the worker has all requests", TIMEOUT_S):
                    if sum("assignment" in line for line in await deployment.held_resources()) > len(answers):
                        break
                for worker in others:
                    await withhold(deployment, worker, resume=True)

                async with steady_arrivals(front, max_tokens=2, may_blame=True) as traffic:
                    killed_at = time.monotonic()
                    await kill(server.child)
                    fleet.hold(None)
                    await asyncio.wait(answers)
            (await first_answer).assert_complete()
        assert all(namings(front, stream) == 1 for stream in queued.streams)
        waits = [at - killed_at for at in ended_at]
        print(f"waits after the kill: {min(waits):.1f} to {max(waits):.1f} s, median {statistics.median(waits):.1f} s")
        print(f"longest wait of {len(traffic.streams)} other requests: {traffic.longest_wait_s:.1f} s")
