"""What is stored and restored at a GPU's speed. On a CPU, nearly every sequence and every tier would be worthwhile."""

from __future__ import annotations

import asyncio
import random
from contextlib import aclosing
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.support.gpu_speed.cluster import (
    MODEL,
    TOKEN_IDS,
    end_preparation,
    gpu_speed_spec,
    prefill_on,
    read_counts,
    run_disposable_cluster,
)
from benchmarks.support.streams import Client, http_client
from segue.continuation.chunking import CHUNK_TOKENS
from segue.contracts.v1 import common_pb2
from segue_cli.admin_client import AdminClient, drain, read_metric
from segue_cli.embedded.polling import poll
from tests.support.deployment import RELAXED_ROUTER_SETTINGS, RELAXED_WORKER_SETTINGS

STORED_TOKENS = 80 * CHUNK_TOKENS


async def wait_until_planned(admin: AdminClient, prompt: list[int], tier: int) -> None:
    """Wait for the heartbeats, probes and records on which the router's choice depends."""
    condition = f"the router would restore the whole prompt from {common_pb2.Tier.Name(tier)}"
    async for _ in poll(condition, timeout_s=60, interval_s=0.2):
        ranked = (await admin.explain(prompt)).ranked
        if ranked and ranked[0].tier == tier and ranked[0].cached_tokens == STORED_TOKENS:
            return


@pytest.mark.long
async def test_a_fresh_worker_restores_from_a_peer_and_from_s3(tmp_path: Path) -> None:
    # Each prompt has one source, because nothing is uploaded before the drain. One request fills a worker.
    settings = RELAXED_WORKER_SETTINGS | {"upload": "drain", "max_requests": "1"}
    # With this shape, both tiers beat prefill even on an idle GPU.
    spec = gpu_speed_spec(tmp_path, "hybrid", "fast", worker_settings=settings)
    spec = replace(spec, router_settings=RELAXED_ROUTER_SETTINGS)
    on_peer = random.Random(1).choices(TOKEN_IDS, k=STORED_TOKENS + 1)
    in_s3 = random.Random(2).choices(TOKEN_IDS, k=STORED_TOKENS + 1)
    async with (
        run_disposable_cluster(spec) as cluster,
        aclosing(AdminClient(cluster, MODEL)) as admin,
        http_client() as http,
    ):
        client = Client(http, cluster.base_url, MODEL)
        holder, fresh = cluster.workers.values()
        for prompt in (on_peer, in_s3):
            await prefill_on(cluster, holder, prompt)
            await admin.wait_until_resident(prompt)
        end_preparation(cluster)

        occupying = asyncio.create_task(client.complete(in_s3, 100_000))
        try:
            await wait_until_planned(admin, on_peer, common_pb2.TIER_PEER)
            answer = await client.complete(on_peer, 1)
        finally:
            occupying.cancel()
        assert answer.served["worker"] == fresh.name
        counts = await read_counts(http, [fresh])
        # Only the last token of each prompt lies beyond the stored chunks. The counts add up over the test.
        assert counts["prefilled_tokens"] == 1
        assert counts["peer"] > 0
        assert counts["object"] == 0

        assert not (await drain(holder.target, grace_ms=300_000)).unpublished
        await admin.kill_worker(holder)
        await wait_until_planned(admin, in_s3, common_pb2.TIER_OBJECT)
        await client.complete(in_s3, 1)
        counts = await read_counts(http, [fresh])
        assert counts["prefilled_tokens"] == 2
        assert counts["object"] == counts["peer"]


@pytest.mark.slow
async def test_a_conversation_is_neither_looked_up_nor_stored_until_it_has_grown(tmp_path: Path) -> None:
    spec = replace(gpu_speed_spec(tmp_path, "8b", "fast"), workers=1, router_settings=RELAXED_ROUTER_SETTINGS)
    conversation = random.Random(3).choices(TOKEN_IDS, k=8 * CHUNK_TOKENS)
    async with (
        run_disposable_cluster(spec) as cluster,
        aclosing(AdminClient(cluster, MODEL)) as admin,
        http_client() as http,
    ):
        client = Client(http, cluster.base_url, MODEL)
        (worker,) = cluster.workers.values()
        (router_url,) = cluster.router_metrics_urls
        await client.complete(conversation[:600], 1)
        async for _ in poll("the worker has skipped two chunks and a tail"):
            if await read_metric(http, worker.metrics_url, "segue_worker_checkpoint_local_only_total") == 3:
                break
        assert await read_metric(http, worker.metrics_url, "segue_worker_checkpoint_enqueued_total") == 0
        assert await read_metric(http, router_url, "segue_router_lookups_total", result="covered") == 1

        await client.complete(conversation, 1)
        await admin.wait_until_durable(conversation)
        assert (await read_counts(http, [worker]))["prefilled_tokens"] == len(conversation)


@pytest.mark.long
async def test_a_drain_hands_over_a_short_stream_without_storing_it(tmp_path: Path) -> None:
    # With this limit, the stream stays short however long the handover takes.
    spec = gpu_speed_spec(tmp_path, "8b", "fast", worker_settings={"min_tail_prefill_ms": "60000"})
    async with (
        run_disposable_cluster(replace(spec, router_settings=RELAXED_ROUTER_SETTINGS)) as cluster,
        aclosing(AdminClient(cluster, MODEL)) as admin,
        http_client() as http,
    ):
        end_preparation(cluster)
        got_token = asyncio.Event()
        client = Client(http, cluster.base_url, MODEL)
        prompt = random.Random(4).choices(TOKEN_IDS, k=600)
        stream = asyncio.create_task(client.complete(prompt, 100_000, lambda _: got_token.set()))
        try:
            await asyncio.wait_for(got_token.wait(), 60)
            source = await admin.busiest_worker()
            (target,) = (worker for worker in cluster.workers.values() if worker is not source)
            drained = await drain(source.target, grace_ms=120_000)
            assert not drained.cancelled and not drained.unpublished
            got_token.clear()
            await asyncio.wait_for(got_token.wait(), 60)
            assert (await read_counts(http, [target]))["prefilled_tokens"] >= 600
            assert await read_metric(http, source.metrics_url, "segue_worker_checkpoint_enqueued_total") == 0
        finally:
            stream.cancel()
