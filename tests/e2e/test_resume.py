"""Streams continue, token for token, after kill -9 of their worker or router."""

from __future__ import annotations

import signal

import pytest

from segue_cli.demo.admin_client import read_metric
from segue_cli.embedded.children import Child
from segue_cli.exactness import ReferenceModel
from tests.e2e.support import deploy_tiny
from tests.e2e.workload import run_workload
from tests.support.deployment import Deployment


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
