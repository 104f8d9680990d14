"""Prompts that crash real workers, sent again and again through two routers. See `tests/support/poison`."""

from __future__ import annotations

import json
import os
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import grpc
import pytest

from segue.continuation.tenancy import DEFAULT_TENANT
from segue.contracts.v1 import catalog_pb2_grpc, crashes_pb2, router_pb2_grpc
from segue.protocol.messages import GenerationRequest
from segue.service.access import Role
from segue_cli.embedded.polling import poll
from segue_router.controller.quarantine import prompt_key
from tests.e2e.support import print_log
from tests.support.deployment import RELAXED_ROUTER_SETTINGS, Deployment, deploy
from tests.support.processes import frozen
from tests.support.router_client import NotCompletedError, Tenant, generate
from tests.support.streams import record_stream

pytestmark = pytest.mark.slow

IN_PREFILL, AT_POSITION, EVERY, ENGINE_FAILS = ([400, mode] for mode in (1, 2, 3, 4))
LONG = {"max_tokens": 400, "ignore_eos": True}


@dataclass(frozen=True)
class Poisoned:
    """A cluster of six echo workers and two routers.

    Its first quarantine is too long to wait out, so that no test depends on when one ends.
    """

    deployment: Deployment
    log: Path

    @property
    def kills(self) -> int:
        """The number of workers that prompts have crashed in this test."""
        return len(self.log.read_text().splitlines())

    async def ask(self, router: int, tenant: str, prompt: list[int]) -> str:
        """Send a prompt straight to one router, and return the error or "completed"."""
        cluster = self.deployment.cluster
        async with cluster.open_channel(cluster.router_targets[router], Role.ROUTER) as channel:
            stub = router_pb2_grpc.RouterStub(channel)  # type: ignore[no-untyped-call, unused-ignore]
            try:
                await generate(stub, self.deployment.model, Tenant(tenant, cluster.tenant_secret), prompt, new=4)
            except (NotCompletedError, grpc.aio.AioRpcError) as error:
                return str(error)
        return "completed"

    async def assert_refused(self, prompt: list[int]) -> None:
        for router in range(len(self.deployment.cluster.routers)):  # A router may not have all reports yet.
            async for _ in poll(f"router {router} refuses the prompt"):
                if "quarantined" in await self.ask(router, DEFAULT_TENANT, prompt):
                    break
        for _ in self.deployment.cluster.routers:  # The ingress takes them in turn.
            refused = await record_stream(self.deployment, prompt, LONG)
            assert (refused.status, json.loads(refused.errors[0])["error"]["code"]) == (503, "prompt_quarantined")


@pytest.fixture(scope="module")
async def running(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Poisoned]:
    log = tmp_path_factory.mktemp("poison") / "kills"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(Path(__file__).parents[1] / "support/poison"), prepend=os.pathsep)
        patch.setenv("POISON_LOG", str(log))
        async with deploy(
            "tiny",
            engine="echo",
            workers=6,
            routers=2,
            worker_settings={"kv_cache_bytes": "64MiB", "echo_decode_ms": "10"},
            router_settings=RELAXED_ROUTER_SETTINGS | {"prompt_quarantine_s": "3600"},
            sink=print_log,
        ) as deployment:
            yield Poisoned(deployment, log)


@pytest.fixture
async def cluster(running: Poisoned) -> Poisoned:
    await running.deployment.wait_until_healthy()
    running.log.write_text("")
    return running


@pytest.mark.parametrize(
    "prompt",
    [[*IN_PREFILL, 1], [*ENGINE_FAILS, 1], [*AT_POSITION, 20], [*EVERY, 10]],
    ids=["prefill", "engine-fails", "fixed-position", "every-ten-tokens"],
)
async def test_a_poison_prompt_fails_and_is_then_refused_by_both_routers(cluster: Poisoned, prompt: list[int]) -> None:
    failed = await record_stream(cluster.deployment, prompt, LONG)
    assert "quarantined" in failed.errors[0] and failed.request_id in failed.errors[0]
    assert cluster.kills == 2
    await cluster.assert_refused(prompt)
    assert cluster.kills <= 3  # The other router may have got the prompt before the second report.


async def test_the_choices_of_a_poison_prompt_share_its_limit(cluster: Poisoned) -> None:
    prompt = [*EVERY, 11]
    for _ in range(5):
        assert (await record_stream(cluster.deployment, prompt, LONG | {"n": 8})).errors
    await cluster.assert_refused(prompt)
    assert 2 <= cluster.kills <= 5


async def test_a_router_quarantines_without_the_catalog_and_later_tells_a_new_router(cluster: Poisoned) -> None:
    processes, prompt = cluster.deployment.cluster, [*IN_PREFILL, 2]
    assert await cluster.ask(0, "alice", [1, 2, 3]) == "completed"
    with frozen(processes.catalog):
        for _ in range(2):
            assert "quarantined" in await cluster.ask(0, "alice", prompt)
    await cluster.deployment.wait_until_healthy()
    alice = Tenant("alice", processes.tenant_secret)
    key = prompt_key(GenerationRequest("", cluster.deployment.model, tuple(prompt), 3, 1, alice.name, alice.salt))
    async with processes.open_channel(processes.catalog_target, Role.CATALOG) as channel:
        catalog = catalog_pb2_grpc.CatalogStub(channel)  # type: ignore[no-untyped-call, unused-ignore]
        struck = set()
        async for message in catalog.WatchCrashes(crashes_pb2.WatchCrashesRequest(), timeout=60):
            struck |= {(report.worker, report.epoch) for report in message.reports if key in report.prompts}
            if len(struck) == 2:
                break
    router = processes.routers[1]
    restarts = router.restarts
    router.kill()
    await router.wait_restarted(restarts + 1)
    assert "quarantined" in await cluster.ask(1, "alice", prompt)
    assert [await cluster.ask(router, "immune", prompt) for router in (0, 1)] == ["completed"] * 2
    assert cluster.kills == 2
