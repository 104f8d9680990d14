"""A killed worker's stream resumes from the copy in its standby's RAM, and no copy outlives its tenant's purge."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from segue.continuation import chain, tenancy
from segue.continuation.chunking import CHUNK_TOKENS, NATIVE_CHUNKING
from segue.contracts.v1 import common_pb2, maintenance_pb2
from segue.protocol.worker_messages import short_hash
from segue_cli.admin_client import describe, read_metric
from segue_cli.embedded.children import ChildSpec
from segue_cli.embedded.polling import poll
from tests.e2e.support import TIMEOUT_S, deploy_tiny, kill, print_log, random_prompt, run_segue, withhold
from tests.services.catalog.support.server import job_result
from tests.support.deployment import Deployment
from tests.support.fault_proxy import FaultProxy
from tests.support.output_gate import OutputGate
from tests.support.polling import until
from tests.support.processes import frozen
from tests.support.random_models import answer_in_transformers
from tests.support.router_client import Tenant, generate
from tests.support.standby_log import refusal_line, with_standby_log
from tests.support.standbys import (
    STANDBY_SETTINGS,
    StandbyCopy,
    assert_resumed_from_ram,
    held_chunks,
    wait_for_copy,
    wait_for_coverage,
    with_distant_peers,
)
from tests.support.streams import RecordedStream, record_stream

pytestmark = pytest.mark.slow

HELD_AT = 12
SETTINGS = STANDBY_SETTINGS | {"max_num_batched_tokens": "256"}


async def assert_operators_see(deployment: Deployment, copy: StandbyCopy) -> None:
    table, as_json = await asyncio.gather(*(run_segue(deployment, "top", view) for view in ("--once", "--json")))
    (line,) = [line for line in table.stdout.splitlines() if line.startswith("standby")]
    assert f"100% of {copy.tokens:,} eligible running tokens have a copy" in line
    workers = json.loads(as_json.stdout)["fleet"]["workers"]
    assert sum(worker["standby_eligible_tokens"] for worker in workers) == copy.tokens
    assert sum(worker["standby_copied_tokens"] for worker in workers) == copy.tokens
    for state, tokens in (("copied", copy.tokens), ("uncopied", 0)):
        url = copy.primary.metrics_url
        assert await read_metric(deployment.http, url, "segue_worker_standby_tokens", state=state) == tokens


async def test_without_s3_a_stream_resumes_from_a_standbys_ram_after_each_of_two_kills(tmp_path: Path) -> None:
    """Half of the tiny model's layers have a window of two chunks, which moves on between the kills.

    The first copy has the prompt's three full chunks. The first standby completes a fourth with its answer.
    """
    prompt = random_prompt(4 * CHUNK_TOKENS - HELD_AT - 2, seed=1)
    fields = {"max_tokens": 3 * HELD_AT, "ignore_eos": True, "logprobs": 0, "cache_salt": "copies must keep it"}
    gate = OutputGate(tmp_path / "gate")
    copies: list[StandbyCopy] = []

    async def kill_twice(stream: RecordedStream) -> None:
        if not copies:
            copies.append(await wait_for_copy(deployment, 3 * CHUNK_TOKENS))
            await assert_operators_see(deployment, copies[0])
            await kill(copies[0].primary.child)
            gate.hold_at(2 * HELD_AT)
        elif len(copies) == 1 and len(prompt) + len(stream.logprobs) > 4 * CHUNK_TOKENS:
            copies.append(await wait_for_copy(deployment, 4 * CHUNK_TOKENS))
            await kill(copies[1].primary.child)
            gate.open()

    with gate.on_all_workers(with_distant_peers):
        async with deploy_tiny(workers=3, restart=False, worker_settings=SETTINGS) as deployment:
            gate.hold_at(HELD_AT)
            with frozen(deployment.cluster.s3):
                stream = await record_stream(deployment, prompt, fields, kill_twice)

    stream.assert_complete()
    assert len(copies) == 2
    assert_resumed_from_ram(stream.served, copies)
    folder = deployment.model_folder
    tokens, logprobs = await asyncio.to_thread(answer_in_transformers, folder, prompt, fields["max_tokens"])
    assert (stream.tokens, stream.logprobs) == (tokens, pytest.approx(logprobs, abs=1e-3))


async def chunks_of(deployment: Deployment, tenant: Tenant, prompt: Sequence[int]) -> list[int]:
    """Return the short hashes of the full chunks that a prompt will have with its greedy answer."""
    answer, _ = await asyncio.to_thread(answer_in_transformers, deployment.model_folder, prompt, 3 * HELD_AT)
    endpoint = (await describe(deployment.cluster.workers["worker-0"].target)).endpoint
    root = chain.root(endpoint.models[0], tenant.salt, NATIVE_CHUNKING)
    return [short_hash(chunk_hash) for chunk_hash in chain.chunk_hashes(root, [*prompt, *answer])]


async def pending_workers(deployment: Deployment, tenant: Tenant, *, dry_run: bool) -> list[str]:
    """Purge a tenant unless `dry_run` is set, and return the workers that have not finished its purge."""
    request = maintenance_pb2.PurgeRequest(owner=tenancy.owner(tenant.salt), dry_run=dry_run)
    result = await job_result(deployment.admin.catalog.Purge(request, timeout=TIMEOUT_S))
    return [pending.worker for pending in result.pending]


@pytest.mark.long
async def test_a_primary_that_has_missed_a_purge_cannot_bring_the_tenants_copy_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SEGUE_CATALOG_LEASE_TTL_S", "3600")  # The standby must still know the primary as a peer.
    gate = OutputGate(tmp_path / "gate")
    link = FaultProxy("127.0.0.1", 0)

    log: list[str] = []

    def wrap_worker(spec: ChildSpec) -> ChildSpec:
        if spec.name != "worker-0":
            return with_standby_log(spec)
        host, port = spec.env["SEGUE_WORKER_CATALOG"].split(":")
        link.targets = [(host, int(port))]
        return replace(spec, env={**spec.env, "SEGUE_WORKER_CATALOG": link.address})

    def record_line(process: str, line: str) -> None:
        print_log(process, line)
        log.append(line)

    with gate.on_all_workers(wrap_worker):
        async with link, deploy_tiny(record_line, worker_settings=SETTINGS) as deployment:
            await race_with_purge(deployment, gate, link, log)


async def race_with_purge(deployment: Deployment, gate: OutputGate, link: FaultProxy, log: Sequence[str]) -> None:
    """Run the race on two workers. The first reaches the catalog through `link`, and `log` has their output."""
    primary, standby = deployment.cluster.workers.values()
    purged = Tenant("purged", deployment.cluster.tenant_secret)
    bystander = Tenant("bystander", deployment.cluster.tenant_secret)
    # Each answer completes a third chunk, one after the first hold and the other after the second.
    prompts = {
        purged: random_prompt(3 * CHUNK_TOKENS - HELD_AT - 2, seed=2),
        bystander: random_prompt(3 * CHUNK_TOKENS - 2 * HELD_AT - 2, seed=3),
    }
    purged_chunks = await chunks_of(deployment, purged, prompts[purged])
    bystander_chunks = await chunks_of(deployment, bystander, prompts[bystander])

    await withhold(deployment, standby.name)
    gate.hold_at(HELD_AT)
    async with asyncio.TaskGroup() as streams:
        for tenant, prompt in prompts.items():
            streams.create_task(generate(deployment.admin.router, deployment.model, tenant, prompt, 4 * HELD_AT))
        await wait_for_coverage(primary, copied=4 * CHUNK_TOKENS, eligible=4 * CHUNK_TOKENS)
        assert await held_chunks(standby) == {*purged_chunks[:2], *bystander_chunks[:2]}

        link.refuse = True
        link.reset()
        await pending_workers(deployment, purged, dry_run=False)
        async for _ in poll("only the primary has not finished the purge"):
            if await pending_workers(deployment, purged, dry_run=True) == [primary.name]:
                break
        assert await held_chunks(standby) == set(bystander_chunks[:2])

        # The primary still has the tenant's chunks, and goes on asking for their copy, now with a third chunk.
        gate.hold_at(2 * HELD_AT)
        refusal = refusal_line(tenancy.owner(purged.salt), stored_chunks=3)
        await until(lambda: any(refusal in line for line in log), "the standby refuses the copy", timeout_s=TIMEOUT_S)
        assert await held_chunks(primary) >= set(purged_chunks)
        assert await held_chunks(standby) == set(bystander_chunks[:2])

        # The primary learns of the purge while the tenant's request still runs. Only the other tenant's copy grows.
        link.refuse = False
        gate.hold_at(3 * HELD_AT)
        async for _ in poll("the other tenant's third chunk is copied"):
            if bystander_chunks[2] in await held_chunks(standby):
                break
        assert await held_chunks(standby) == set(bystander_chunks)
        assert await pending_workers(deployment, purged, dry_run=True) == [primary.name]
        gate.open()

    async for _ in poll("both workers have finished the purge"):
        if not await pending_workers(deployment, purged, dry_run=True):
            break
    assert await held_chunks(standby) == set(bystander_chunks)
    assert not await held_chunks(standby, common_pb2.TIER_SSD)
    for tier in (common_pb2.TIER_RAM, common_pb2.TIER_SSD):
        assert (await held_chunks(primary, tier)).isdisjoint(purged_chunks)
