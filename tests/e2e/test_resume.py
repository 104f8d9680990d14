"""Streams continue, token for token, after kill -9 of their worker or router."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from segue_cli.admin_client import describe
from segue_cli.embedded.children import ChildSpec
from segue_cli.embedded.polling import poll
from segue_cli.embedded.services import service_spec
from segue_cli.exactness import ReferenceModel
from tests.e2e.support import kill, print_log, random_prompt
from tests.e2e.workload import run_workload
from tests.support.deployment import RELAXED_ROUTER_SETTINGS, RELAXED_WORKER_SETTINGS, Deployment, deploy
from tests.support.output_gate import OutputGate
from tests.support.random_models import write_random_model
from tests.support.streams import RecordedStream, record_stream

pytestmark = pytest.mark.slow


async def test_streams_resume_on_another_worker(deployment: Deployment, reference: ReferenceModel, soak: bool) -> None:
    for seed in range(20 if soak else 1):
        await deployment.wait_until_healthy()
        async with run_workload(deployment, reference, seed) as workload:
            await kill((await deployment.admin.busiest_worker()).child)
        moved = [stream.served for stream in workload.results if len(set(stream.served["workers"])) == 2]
        assert moved, "the kill interrupted no stream"
        for served in moved:
            first = served["attempt_details"][0]
            resumed = served["attempt_details"][-1]
            assert (first["tier"], first["predicted_ttft_ms"]) == (served["tier"], served["predicted_ttft_ms"])
            assert resumed["worker"] == served["worker"] and resumed["resumed_at"] > first["resumed_at"] == 0
            assert (
                resumed["cached_tokens"] + resumed["computed_tokens"] == served["prompt_tokens"] + resumed["resumed_at"]
            )


@pytest.mark.long
async def test_seeded_answers_from_a_large_vocabulary_are_the_same_after_a_kill(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = write_random_model(tmp_path, vocab_size=49_152)
    gate = OutputGate(tmp_path / "gate")
    gate.open()

    def spec(service: str, *arguments: Any, **options: Any) -> ChildSpec:
        child = service_spec(service, *arguments, **options)
        return gate.wrap(child) if service == "worker" else child

    monkeypatch.setattr("segue_cli.embedded.cluster.service_spec", spec)
    worker_settings = RELAXED_WORKER_SETTINGS | {"engine_timeout_s": "600"}
    settings = {"worker_settings": worker_settings, "router_settings": RELAXED_ROUTER_SETTINGS}
    async with deploy(str(model), threads=1, restart=False, sink=print_log, **settings) as deployment:

        async def answers() -> list[RecordedStream]:
            fields = {"temperature": 1.0, "max_tokens": 300, "ignore_eos": True}
            streams = (record_stream(deployment, random_prompt(40, seed), fields | {"seed": seed}) for seed in range(6))
            return await asyncio.gather(*streams)

        expected = await answers()
        gate.hold_at(100)
        disturbed = asyncio.create_task(answers())
        async for _ in poll("a worker is in the middle of several answers"):
            victim = await deployment.admin.busiest_worker()
            if (await describe(victim.target)).observation.load.decoding >= 2:
                break
        await kill(victim.child)
        gate.open()
        actual = await disturbed
    assert any(stream.served["attempt_details"][-1]["resumed_at"] for stream in actual), "no stream was resumed"
    assert [stream.tokens for stream in actual] == [stream.tokens for stream in expected]


async def test_streams_resume_when_the_only_router_restarts(deployment: Deployment, reference: ReferenceModel) -> None:
    async with run_workload(deployment, reference) as workload:
        await kill(deployment.cluster.routers[0])
    assert any(stream.served["routers"] >= 2 for stream in workload.results)
