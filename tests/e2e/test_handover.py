"""A stream leaves a draining or silent worker once its successor has the KV cache, and no token changes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from segue.contracts.v1 import decisions_pb2
from segue.protocol.common import LONG_CONVERSATION_TOKENS
from segue_cli.admin_client import client_assignments, read_metric
from segue_cli.embedded.children import ChildSpec
from segue_cli.embedded.cluster import WorkerHandle
from segue_cli.embedded.polling import poll
from segue_cli.embedded.services import service_spec
from segue_cli.exactness import Generation, ReferenceModel
from segue_router.controller.handovers import CAUGHT_UP_TOKENS, stream_id
from tests.e2e.support import PAGE_SIZE, SAMPLED, print_log, random_prompt, withhold
from tests.support.deployment import RELAXED_ROUTER_SETTINGS, Deployment, deploy
from tests.support.handovers import (
    HELD_AT,
    assert_handed_over_with_cache,
    assert_handover_changes_no_token,
    draining,
    prefetches_of,
    wait_for_handover,
)
from tests.support.no_expiry import without_expiry
from tests.support.output_gate import OutputGate
from tests.support.processes import frozen
from tests.support.streams import RecordedStream, record_stream

pytestmark = pytest.mark.slow

OUTPUT_TOKENS = 80
FIELDS = {"max_tokens": OUTPUT_TOKENS, "ignore_eos": True}


async def wait_for_prefetch(worker: WorkerHandle, request_id: str) -> None:
    async for _ in poll(f"{worker.name} has accepted a prefetch for {request_id}"):
        if any(stream_id(held.request_id) == request_id for held in await client_assignments(worker)):
            return


async def test_a_seeded_stream_advances_while_its_successor_prefetches_and_catches_up(
    deployment: Deployment, shared_gate: OutputGate, reference: ReferenceModel
) -> None:
    source, successor = deployment.cluster.workers.values()
    prompt = random_prompt(600, seed=6_300)
    switch_at = HELD_AT + CAUGHT_UP_TOKENS + 2 * PAGE_SIZE
    received = asyncio.Queue[RecordedStream]()

    shared_gate.hold_at(HELD_AT, source.name)
    shared_gate.hold_at(0, successor.name)
    await withhold(deployment, successor.name)
    async with asyncio.TaskGroup() as tasks:
        try:
            fields = {**FIELDS, **SAMPLED, "logprobs": 0}
            tasks.create_task(record_stream(deployment, prompt, fields, received.put))
            stream = await received.get()
        finally:
            await withhold(deployment, successor.name, resume=True)
        async with draining(deployment, source):
            await wait_for_prefetch(successor, stream.request_id)
            shared_gate.hold_at(switch_at, source.name)
            # The last few tokens may be parts of a character, which the ingress holds back.
            while len(stream.logprobs) < switch_at - CAUGHT_UP_TOKENS:
                await received.get()
            shared_gate.hold_at(OUTPUT_TOKENS, successor.name)
            await wait_for_handover(deployment, stream.request_id)

    stream.assert_complete()
    await assert_handed_over_with_cache(deployment, stream.request_id, stream.served, PAGE_SIZE + CAUGHT_UP_TOKENS)
    assert len(await prefetches_of(deployment, stream.request_id)) >= 2
    assert len(stream.tokens) == OUTPUT_TOKENS
    assert not await reference.errors([Generation(stream.request_id, prompt, stream.tokens, SAMPLED)])


async def test_a_handover_changes_no_token_of_a_seeded_answer_with_a_grammar(
    deployment: Deployment, shared_gate: OutputGate
) -> None:
    schema = {"type": "array", "items": {"enum": list(range(100, 200))}, "minItems": 15, "maxItems": 15}
    response_format = {"type": "json_schema", "json_schema": {"name": "numbers", "schema": schema}}
    fields = {**SAMPLED, "max_tokens": 400, "frequency_penalty": 1.5, "response_format": response_format}
    prompt = random_prompt(300, seed=6_301)

    moved = await assert_handover_changes_no_token(
        deployment, shared_gate, prompt, fields, PAGE_SIZE + CAUGHT_UP_TOKENS
    )
    assert (len(json.loads(moved.text)), moved.finish_reasons) == (15, ["stop"])


@dataclass(frozen=True)
class EchoCluster:
    """Two echo workers. The router withholds `successor` until a test lets it in, so that no stall moves a stream."""

    deployment: Deployment
    gate: OutputGate
    source: WorkerHandle
    successor: WorkerHandle

    async def admit_successor(self) -> None:
        await withhold(self.deployment, self.successor.name, resume=True)

    async def request_counts(self) -> dict[str, float]:
        """Read the metrics that count requests, their attempts and the tokens for which tenants are charged."""
        cluster = self.deployment.cluster
        names_by_url = {
            cluster.metrics_urls["ingress"]: ("ingress_prompt_tokens_total", "ingress_generation_tokens_total"),
            cluster.metrics_urls["router"]: (
                "router_requests_total",
                "router_attempts_total",
                "router_resumes_total",
                "router_ttft_seconds_count",
            ),
            self.successor.metrics_url: ("worker_results_total",),
        }
        counts = {}
        for url, names in names_by_url.items():
            for name in names:
                counts[name] = await read_metric(self.deployment.http, url, f"segue_{name}")
        counts["handovers"] = await read_metric(
            self.deployment.http, cluster.metrics_urls["router"], "segue_router_attempts_total", outcome="handed-over"
        )
        return counts


@pytest.fixture(scope="module")
async def running(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[EchoCluster]:
    gate = OutputGate(tmp_path_factory.mktemp("echo") / "gate")
    gate.open()

    def spec(service: str, *arguments: Any, **options: Any) -> ChildSpec:
        child = service_spec(service, *arguments, **options)
        if service == "router":
            return without_expiry(child)
        return gate.wrap(child) if service == "worker" else child

    worker_settings = {"echo_decode_ms": "1", "engine_timeout_s": "600"}
    router_settings = dict(RELAXED_ROUTER_SETTINGS)
    del router_settings["heartbeat_expiry_s"]  # The default makes a worker unresponsive after one missed heartbeat.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("segue_cli.embedded.cluster.service_spec", spec)
        async with deploy(
            engine="echo", worker_settings=worker_settings, router_settings=router_settings, sink=print_log
        ) as deployment:
            yield EchoCluster(deployment, gate, *deployment.cluster.workers.values())


@pytest.fixture
async def echo(running: EchoCluster) -> AsyncIterator[EchoCluster]:
    await running.deployment.wait_until_healthy()
    await withhold(running.deployment, running.successor.name)
    running.gate.hold_at(HELD_AT)
    yield running
    running.gate.open()
    await running.admit_successor()
    await running.deployment.wait_until_healthy()
    await running.deployment.assert_no_leaks()


async def test_a_silent_workers_stream_is_handed_over_and_counts_as_one_request(echo: EchoCluster) -> None:
    deployment = echo.deployment
    prompt = random_prompt(300, seed=0)[1:]
    before = await echo.request_counts()

    async def freeze_once(stream: RecordedStream) -> None:
        if stream.deltas == 1:
            with frozen(echo.source.child):
                await echo.admit_successor()
                await wait_for_handover(deployment, stream.request_id)
            echo.gate.open()

    stream = await record_stream(deployment, prompt, FIELDS, freeze_once)
    stream.assert_complete()
    assert stream.tokens == prompt[:OUTPUT_TOKENS]
    await assert_handed_over_with_cache(deployment, stream.request_id, stream.served, PAGE_SIZE)
    after = await echo.request_counts()
    # One request has two attempts, each with a first token. Its prefetches are counted nowhere.
    assert {name: after[name] - before[name] for name in after} == {
        "ingress_prompt_tokens_total": len(prompt),
        "ingress_generation_tokens_total": OUTPUT_TOKENS,
        "router_requests_total": 1,
        "router_attempts_total": 2,
        "router_resumes_total": 1,
        "router_ttft_seconds_count": 2,
        "worker_results_total": 1,
        "handovers": 1,
    }


async def test_a_false_alarm_cancels_the_prefetch_and_leaves_the_stream_alone(echo: EchoCluster) -> None:
    deployment = echo.deployment
    prompt = random_prompt(300, seed=1)[1:]

    async def freeze_once(stream: RecordedStream) -> None:
        if stream.deltas == 1:
            echo.gate.hold_at(0)  # This holds the prefetch too.
            with frozen(echo.source.child):
                await echo.admit_successor()
                await wait_for_prefetch(echo.successor, stream.request_id)
            await withhold(deployment, echo.successor.name)
            async for _ in poll("the prefetch has been cancelled"):
                if not await client_assignments(echo.successor):
                    break
            echo.gate.open()

    stream = await record_stream(deployment, prompt, FIELDS, freeze_once)
    stream.assert_complete()
    assert stream.tokens == prompt[:OUTPUT_TOKENS]
    assert (stream.served["worker"], stream.served["attempts"]) == (echo.source.name, 1)
    prefetches = await prefetches_of(deployment, stream.request_id)
    assert {record.attempts[-1].outcome for record in prefetches} == {decisions_pb2.ATTEMPT_OUTCOME_CANCELLED}
    assert "responds again" in prefetches[-1].attempts[-1].detail


@pytest.mark.long
async def test_a_draining_worker_starts_the_next_turn_of_a_long_conversation_which_then_moves(tmp_path: Path) -> None:
    """The echo engine's costs are fixed and it restores nothing, so the holder is certainly the best place to start."""
    gate = OutputGate(tmp_path / "gate")
    worker_settings = {"echo_prefill_ms": "0.2", "echo_decode_ms": "1", "engine_timeout_s": "600"}
    settings = {"worker_settings": worker_settings, "router_settings": RELAXED_ROUTER_SETTINGS}
    with gate.on_all_workers():
        async with deploy(engine="echo", restart=False, sink=print_log, **settings) as deployment:
            first = await deployment.api.complete(random_prompt(2 * LONG_CONVERSATION_TOKENS, seed=2)[1:], max_tokens=4)
            holder = deployment.cluster.workers[first.served.worker]
            prompt = first.all_tokens + random_prompt(20, seed=3)[1:]

            async def open_after_handover(stream: RecordedStream) -> None:
                if stream.deltas == 1:
                    await wait_for_handover(deployment, stream.request_id)
                    gate.open()

            gate.hold_at(HELD_AT)
            async with draining(deployment, holder):
                second = await record_stream(deployment, prompt, FIELDS, open_after_handover)
                third = await deployment.api.complete([*prompt, *second.tokens, 7], max_tokens=4)
            await assert_handed_over_with_cache(
                deployment, second.request_id, second.served, PAGE_SIZE + CAUGHT_UP_TOKENS
            )

    second.assert_complete()
    assert second.tokens == prompt[:OUTPUT_TOKENS]
    started = second.served["attempt_details"][0]
    assert (started["worker"], started["tier"]) == (holder.name, "gpu")
    assert started["cached_tokens"] >= len(first.processed) - PAGE_SIZE
    # The successor now has the conversation, so the draining worker gets no further turn.
    assert list(third.served.workers) == [second.served["worker"]]
