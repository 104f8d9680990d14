"""A model served over both IPv4 and IPv6 survives the loss of its only IPv6 worker."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from segue.contracts.v1 import pool_pb2
from segue_cli.embedded.children import Supervisor
from segue_cli.embedded.ports import free_ports
from segue_cli.embedded.services import ServiceAddress, service_spec
from tests.e2e.support import print_log, random_prompt, wait_for_pool
from tests.support.deployment import deploy

STREAMS = 12
MAX_TOKENS = 300
SLOW_DECODE = {"echo_decode_ms": "20"}
"""Decode slowly, so that the IPv6 worker is still generating when the test kills it, even on a busy machine."""


def covers_both_families(pool: pool_pb2.PoolStatus) -> bool:
    active = Counter(writer.family for writer in pool.writers if writer.contour == "active")
    return not pool.missing and active["ipv4"] >= 2 and active["ipv6"] >= 2


@pytest.mark.slow
@pytest.mark.long
async def test_lost_family_is_reported_and_refilled_and_alters_no_stream() -> None:
    async with (
        deploy(engine="echo", workers=1, worker_settings=SLOW_DECODE, sink=print_log) as deployment,
        Supervisor(print_log) as supervisor,
    ):
        port, metrics_port = free_ports(2)
        settings = {
            "worker_id": "ipv6-worker",
            "served_model_name": deployment.model,
            "engine": "echo",
            "catalog": deployment.cluster.catalog_target,
        }
        address = ServiceAddress(f"[::1]:{port}", f"127.0.0.1:{metrics_port}")
        spec = service_spec("worker", address, settings | SLOW_DECODE, restart=False)
        ipv6_worker = await supervisor.start(spec)
        (cell,) = (await wait_for_pool(deployment, covers_both_families)).cells
        await deployment.admin.wait_for_worker("ipv6-worker")
        # There are more streams than one worker has lanes, so the router has to use both.
        prompts = [random_prompt(100 + n, seed=n) for n in range(STREAMS)]

        async def kill_midway(deltas: int) -> None:
            if deltas == MAX_TOKENS // 3:
                ipv6_worker.kill()

        answers = await asyncio.gather(
            *(deployment.api.complete(prompt, MAX_TOKENS, on_delta=kill_midway) for prompt in prompts)
        )
        moved = [answer for answer in answers if "ipv6-worker" in answer.served.workers]
        assert moved and all(len(answer.served.workers) == 2 for answer in moved)
        pool = await wait_for_pool(deployment, lambda pool: pool.missing)
        assert [(missing.cell, missing.family) for missing in pool.missing] == [(cell, "ipv6")]
        assert pool.readiness == "ready" and not pool.missing_cells

        restarted = await supervisor.start(spec)
        await wait_for_pool(deployment, covers_both_families)
        undisturbed = await asyncio.gather(*(deployment.api.complete(prompt, MAX_TOKENS) for prompt in prompts))
        assert [answer.all_tokens for answer in answers] == [answer.all_tokens for answer in undisturbed]

        # A worker that shuts down gracefully deregisters, so its family is no longer expected.
        await supervisor.stop(restarted)
        pool = await wait_for_pool(
            deployment, lambda pool: {endpoint.worker for endpoint in pool.endpoints} == {"worker-0"}
        )
        assert not pool.missing
