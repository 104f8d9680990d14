"""A request through the router on real workers, then found, shown and replayed with `segue decisions`."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from typing import Any

import grpc.aio
from tests.e2e.chats import complete, prompt

from libs.continuation.tenancy import DEFAULT_TENANT, salt
from libs.contracts.segue.v1 import common_pb2, router_pb2, router_pb2_grpc
from tests.support.deployment import Deployment
from tests.support.paths import REPO_ROOT

_APPENDED_S = 30.0


async def segue(deployment: Deployment, *arguments: str) -> tuple[int, Any]:
    """(exit code, the document it printed) of `segue decisions`."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "cli", "decisions", *arguments, "--json", cwd=REPO_ROOT,
        env={**os.environ, "SEGUE_CATALOG": deployment.cluster.catalog_target},
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    async with asyncio.timeout(60):
        out, err = await process.communicate()
    return process.returncode or 0, json.loads(out) if out else err.decode()


async def listed(deployment: Deployment, request_id: str) -> list[dict[str, Any]]:
    """Its decisions, once they are there: routers append them in batches."""
    async with asyncio.timeout(_APPENDED_S):
        while True:
            code, found = await segue(deployment, "list", "--request", request_id, "--since", "10m")
            assert code == 0, found
            if found:
                return list(found)
            await asyncio.sleep(0.2)


async def test_a_requests_decision_is_listed_shown_and_replayed(deployment: Deployment) -> None:
    secret = (deployment.cluster.spec.state / "tenant.secret").read_text().strip()
    ids = prompt(300, seed=4_711)
    request = common_pb2.GenerationRequest(
        request_id="decided-by-hand", tenant=DEFAULT_TENANT, tenant_salt=salt(DEFAULT_TENANT, bytes.fromhex(secret)),
        model=deployment.model, tokens=ids, output_start=len(ids), max_new_tokens=8, deadline_ms=60_000,
    )  # fmt: skip
    async with grpc.aio.insecure_channel(deployment.cluster.router_target) as channel:
        router: Any = router_pb2_grpc.RouterStub(channel)
        events = [event async for event in router.Generate(router_pb2.GenerateRequest(request=request), timeout=60)]
    served = events[-1].completed.served
    (row,) = await listed(deployment, request.request_id)
    assert (row["worker"], row["prompt_tokens"]) == (served.worker, len(ids))
    assert row["attempts"][-1]["outcome"] == "completed" and row["attempts"][-1]["measured_ttft_ms"] > 0
    assert {one["worker"] for one in row["ranked"]} == set(deployment.cluster.workers)
    assert secret not in json.dumps(row) and request.tenant_salt not in json.dumps(row) and "tenant" not in row

    code, shown = await segue(deployment, "show", request.request_id)
    assert (code, shown) == (0, [row])
    assert await segue(deployment, "replay", request.request_id) == (0, {"replayed": 1, "skipped": {}, "different": []})


async def test_what_the_policy_decided_lately_it_would_decide_again(deployment: Deployment) -> None:
    """Cold, resident and restored; greedy on two workers: whatever the cluster has seen so far, and some more."""
    answers = await asyncio.gather(*(complete(deployment, prompt(40 + 90 * n, seed=900 + n % 3), 8) for n in range(8)))
    await listed(deployment, answers[-1].served.request_id)
    code, said = await segue(deployment, "replay", "--all")
    assert code == 0 and not said["different"] and not said["skipped"], said
    assert said["replayed"] >= len(answers)
