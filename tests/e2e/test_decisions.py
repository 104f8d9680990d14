"""Routing decisions on a real cluster can be explained beforehand, and listed afterwards."""

from __future__ import annotations

import json
from typing import Any

import pytest

from segue.continuation.chain import build_chain, root
from segue.continuation.chunking import NATIVE_CHUNKING
from segue.continuation.tenancy import DEFAULT_TENANT
from segue.contracts.v1 import chunks_pb2
from tests.e2e.support import TIMEOUT_S, random_prompt, recorded_attempts, run_segue
from tests.support.deployment import Deployment
from tests.support.router_client import Tenant

pytestmark = pytest.mark.slow


async def decisions(deployment: Deployment, *arguments: str) -> Any:
    """Return the JSON output of a successful `segue decisions` command."""
    result = await run_segue(deployment, "decisions", *arguments, "--json")
    assert result.code == 0, result.output
    return json.loads(result.stdout)


async def test_explain_shows_the_score_terms_and_the_stored_chain(deployment: Deployment) -> None:
    answer = await deployment.api.complete(random_prompt(600, seed=4_710), max_tokens=8)
    await deployment.admin.wait_until_durable(answer.processed)
    explained = await deployment.admin.explain(answer.all_tokens)

    assert {candidate.worker for candidate in explained.ranked} == set(deployment.cluster.workers)
    for candidate in explained.ranked:
        for name in ("epoch", "correction", "needed_pages", "max_context"):
            assert getattr(candidate, name), name
        wait_ms = max(candidate.queue_ms, candidate.load_ms) + candidate.restore_ms
        compute_ms = candidate.compute_tokens * candidate.prefill_ms_per_token + candidate.first_token_ms
        assert candidate.ttft_ms == pytest.approx(wait_ms + compute_ms, rel=0.02)

    (chain,) = explained.chains
    salt = Tenant(DEFAULT_TENANT, deployment.cluster.tenant_secret).salt
    hashes = [node.hash for node in chain.nodes]
    assert hashes[:2] == [
        chunk.hash for chunk in build_chain(root(chain.fingerprint, salt, NATIVE_CHUNKING), answer.processed).chunks
    ]
    assert max(explained.ranked, key=lambda candidate: candidate.cached_tokens).prefix_hash in hashes
    lookup = chunks_pb2.LookupRequest(fingerprint=chain.fingerprint, tenant_salt=salt, tokens=answer.all_tokens)
    stored = await deployment.admin.catalog.Lookup(lookup, timeout=TIMEOUT_S)
    assert {node.hash for node in chain.nodes if node.durable} == {
        entry.chunk.hash for entry in (*stored.entries, stored.tail)
    }


async def test_decision_is_listed_and_shown(deployment: Deployment) -> None:
    served = (await deployment.api.complete(random_prompt(300, seed=4_711), max_tokens=8)).served
    await recorded_attempts(deployment, served.request_id)
    (record,) = await decisions(deployment, "list", "--request", served.request_id, "--since", "10m")
    assert (record["worker"], record["prompt_tokens"]) == (served.worker, 300)
    assert record["attempts"][-1]["outcome"] == "completed" and record["attempts"][-1]["measured_ttft_ms"] > 0
    assert {candidate["worker"] for candidate in record["ranked"]} == set(deployment.cluster.workers)
    tenant = Tenant(DEFAULT_TENANT, deployment.cluster.tenant_secret)
    assert tenant.secret not in json.dumps(record) and tenant.salt not in json.dumps(record) and "tenant" not in record

    assert await decisions(deployment, "show", served.request_id) == [record]
