"""RecordUse marks the last stored chunk of each prompt, and no other."""

from __future__ import annotations

import pytest

from segue.contracts.v1 import chunks_pb2
from tests.services.catalog.support.factories import FULL, Tenant, make_tokens
from tests.services.catalog.support.memory_catalog import (
    TENANTS,
    MemoryCatalog,
    RequestCounter,
    chain_of,
)
from tests.services.catalog.support.server import RunningCatalog, invalid_field


def just_used(cluster: MemoryCatalog) -> set[str]:
    return {name for name, record in cluster.records().items() if record.chunk.used_ms == cluster.now_ms}


async def test_search_finds_the_end_of_a_stored_prefix_of_any_length() -> None:
    cluster = MemoryCatalog()
    tenant = TENANTS[0]
    prompt = tenant.chain(make_tokens(range(16), extra=32), groups=[FULL])
    for stored in range(len(prompt) + 1):
        await cluster.write_records(tenant, prompt[:stored][-1:])
        cluster.now_ms += 1
        counter = RequestCounter()
        await cluster.use(prompt, counter)
        assert just_used(cluster) == {chunk.hash for chunk in prompt[:stored][-1:]}
        assert len(cluster.records()) == stored
        assert counter.requests <= 8  # Two probes of the end, four to bisect 15 chunks, one read and one write.
    assert counter.requests == 3, "a stored prompt takes one probe, one read and one write"
    cluster.assert_consistent()


async def test_long_prompt_without_its_tail_takes_two_probes() -> None:
    cluster = MemoryCatalog()
    prompt = TENANTS[0].chain(make_tokens(range(200), extra=32), groups=[FULL])
    await cluster.write_records(TENANTS[0], prompt[:-1])
    cluster.now_ms += 1
    counter = RequestCounter()
    await cluster.use(prompt, counter)
    assert just_used(cluster) == {prompt[-2].hash}
    assert counter.requests == 4, "two probes, one read and one write"


async def test_one_call_serves_several_tenants_and_repeated_prompts() -> None:
    cluster = MemoryCatalog()
    main = chain_of("main")
    other = chain_of("main", tenant=1)
    await cluster.checkpoint(main + other)
    cluster.now_ms += 1
    request = TENANTS[1].use(other[:1])
    for prompt in (main, main, chain_of("late_fork"), other, ()):  # `other` is not this tenant's.
        request.MergeFrom(TENANTS[0].use(prompt))
    await cluster.process().last_use.record(request)
    assert just_used(cluster) == {other[0].hash, main[-1].hash, main[1].hash}


async def test_resumed_request_marks_the_end_of_its_prompt_without_using_it() -> None:
    cluster = MemoryCatalog()
    chain = chain_of("main")
    await cluster.checkpoint(chain[:2])
    cluster.now_ms += 1
    request = TENANTS[0].use(chain)
    for request.uses[0].prompt_chunks, marked in ((3, []), (1_000, []), (1, [chain[0].hash]), (1, [chain[0].hash])):
        await cluster.process().last_use.record(request)
        assert [name for name, record in cluster.records().items() if record.chunk.ends_prompt] == marked
        assert just_used(cluster) == {chain[1].hash}


async def test_time_of_use_only_moves_forward(
    catalog: RunningCatalog, tenant: Tenant, chain: list[chunks_pb2.Chunk]
) -> None:
    latest_ms = catalog.clock() + 1_000
    for catalog.clock.fixed_ms in (latest_ms, latest_ms - 500):
        await catalog.stub.RecordUse(tenant.use(chain))
        assert (await catalog.chunks())[chain[-1].hash].used_ms == latest_ms


@pytest.mark.parametrize(
    ("field", "overrides", "count"),
    [("owner", {"owner": "ab"}, 1), ("short_hashes", {"short_hashes": bytes(9)}, 1), ("uses", {}, 101)],
)
async def test_invalid_request_names_the_field(
    catalog: RunningCatalog, field: str, overrides: dict[str, object], count: int
) -> None:
    use = chunks_pb2.Use(**{"owner": Tenant().owner, "short_hashes": bytes(8)} | overrides)
    assert await invalid_field(catalog.stub.RecordUse(chunks_pb2.RecordUseRequest(uses=[use] * count))) == field
