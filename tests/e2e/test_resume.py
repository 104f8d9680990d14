"""Streams continue, token for token, after kill -9 of their worker or router."""

from __future__ import annotations

import signal

import pytest

from segue.contracts.v1 import decisions_pb2
from segue_cli.demo.admin_client import read_metric
from segue_cli.embedded.children import Child
from segue_cli.exactness import ReferenceModel
from tests.e2e.support import deploy_tiny, print_log, random_prompt, recorded_attempts
from tests.e2e.workload import run_workload
from tests.support.deployment import RELAXED_ROUTER_SETTINGS, Deployment, deploy
from tests.support.router_client import NotCompletedError, Tenant, generate
from tests.support.streams import record_stream


async def kill(child: Child) -> None:
    child.kill()
    await child.wait_crashed()
    assert child.exit_code == -signal.SIGKILL


async def test_streams_resume_on_another_worker(deployment: Deployment, reference: ReferenceModel, soak: bool) -> None:
    for seed in range(20 if soak else 1):
        await deployment.wait_until_healthy()
        async with run_workload(deployment, reference, seed) as workload:
            await kill((await deployment.admin.busiest_worker()).child)
        moved = [stream.served for stream in workload.results if len(set(stream.served["workers"])) == 2]
        assert moved, "the kill interrupted no stream"
        for served in moved:
            first, resumed = served["attempt_details"][0], served["attempt_details"][-1]
            assert (first["tier"], first["predicted_ttft_ms"]) == (served["tier"], served["predicted_ttft_ms"])
            assert resumed["worker"] == served["worker"] and resumed["resumed_at"] > first["resumed_at"] == 0
            assert (
                resumed["cached_tokens"] + resumed["computed_tokens"] == served["prompt_tokens"] + resumed["resumed_at"]
            )


@pytest.mark.slow
async def test_streams_resume_when_the_only_router_restarts(deployment: Deployment, reference: ReferenceModel) -> None:
    async with run_workload(deployment, reference, seed=100) as workload:
        await kill(deployment.cluster.routers[0])
    assert any(stream.served["routers"] >= 2 for stream in workload.results)


@pytest.mark.slow
async def test_streams_resume_through_another_router(reference: ReferenceModel, soak: bool) -> None:
    async with deploy_tiny(workers=2 if soak else 1, routers=2) as deployment:
        cluster = deployment.cluster
        for seed in range(20 if soak else 1):
            async with run_workload(deployment, reference, seed) as workload:
                loads = [
                    await read_metric(deployment.http, url, "segue_router_active")
                    for url in cluster.router_metrics_urls
                ]
                assert any(loads)
                await kill(cluster.routers[loads.index(max(loads))])
            assert any(stream.served["routers"] >= 2 for stream in workload.results)
            await deployment.wait_until_healthy()
        await deployment.assert_no_leaks()


@pytest.mark.slow
async def test_prompt_that_crashes_two_workers_is_quarantined(soak: bool) -> None:
    """Without the quarantine, resuming this request would take down every worker in turn."""
    prefix, trigger, fields = random_prompt(300, seed=55), [401, 17, 402, 18, 403], {"max_tokens": 8}
    # A slow prefill lets an echo worker send its acceptance first. The quarantine counts a crash with an unanswered
    # offer as only half a crash (`UNANSWERED_LOSS_WEIGHT`).
    settings = {"crash_on": ",".join(map(str, trigger)), "kv_cache_bytes": "64MiB", "echo_prefill_ms": "5"}
    async with deploy(
        "tiny",
        engine="native" if soak else "echo",
        workers=3,
        worker_settings=settings,
        router_settings=RELAXED_ROUTER_SETTINGS,
        restart=False,
        sink=print_log,
    ) as deployment:
        failed = await record_stream(deployment, prefix + trigger, fields)
        assert failed.status == 500 and failed.request_id and failed.request_id in failed.errors[0]
        attempts = await recorded_attempts(deployment, failed.request_id, at_least=2)
        lost = {decisions_pb2.ATTEMPT_OUTCOME_WORKER_LOST, decisions_pb2.ATTEMPT_OUTCOME_ROUTE_DROPPED}
        assert len(attempts) == 2 and {attempt.outcome for attempt in attempts} <= lost

        repeated = await record_stream(deployment, prefix + trigger, fields)
        assert repeated.status == 400 and "quarantined" in repeated.errors[0]
        other_tenant = Tenant("another", deployment.cluster.tenant_secret)
        with pytest.raises(NotCompletedError, match="quarantined"):
            await generate(deployment.admin.router, deployment.model, other_tenant, prefix + trigger)

        harmless = await record_stream(deployment, [*prefix, 7, 7, 7], fields)
        harmless.assert_complete()
        for name, worker in deployment.cluster.workers.items():
            assert worker.child.exit_code == (None if name == harmless.served["worker"] else -signal.SIGKILL)
