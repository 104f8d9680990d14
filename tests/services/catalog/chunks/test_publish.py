"""Publish records a chunk only if its objects and its parent exist, and never changes what a hash stands for."""

from __future__ import annotations

import asyncio

import pytest

from segue.contracts.v1 import chunks_pb2
from segue.s3.client import ObjectStat
from segue_catalog.etcd.transaction import Delete
from segue_catalog.parallel import gather
from tests.services.catalog.support.factories import (
    DAY_MS,
    FULL,
    TOKENS,
    WINDOWED,
    Tenant,
    hashes,
    make_tokens,
    object_keys,
)
from tests.services.catalog.support.memory_catalog import TENANTS, MemoryCatalog, chain_of
from tests.services.catalog.support.server import RunningCatalog, expect_error, found_hashes, invalid_field

ONE_CHUNK = TOKENS[:256]


async def rejection(
    catalog: RunningCatalog, tenant: Tenant, chunks: list[chunks_pb2.Chunk], status: str = "FAILED_PRECONDITION"
) -> str:
    """Assert that publishing fails without changing any chunk, and return the error's reason."""
    before = await catalog.chunks()
    error = await expect_error(catalog.publish(tenant, chunks), status)
    assert await catalog.chunks() == before
    return error.reason


def created(results: list[chunks_pb2.Published]) -> list[bool]:
    return [result.created for result in results]


async def test_publishing_is_idempotent_and_visible_to_lookups(catalog: RunningCatalog, tenant: Tenant) -> None:
    chunks = tenant.chain(TOKENS)
    await catalog.upload(tenant, chunks)
    assert created(await catalog.publish(tenant, chunks)) == [True] * len(chunks)
    recorded = await catalog.chunks()
    assert object_keys(listed.chunk for listed in recorded.values()) == object_keys(chunks)
    assert created(await catalog.publish(tenant, chunks)) == [False] * len(chunks)
    assert await catalog.chunks() == recorded
    response = await catalog.stub.Lookup(tenant.lookup(TOKENS))
    assert found_hashes(response) == hashes(chunks) and response.entries[0].chunk.created_ms > 0


async def test_missing_object_rejects_the_whole_call(catalog: RunningCatalog, tenant: Tenant) -> None:
    chunks = tenant.chain(TOKENS)
    assert await rejection(catalog, tenant, chunks) == "NOT_DURABLE"
    await catalog.upload(tenant, chunks[:2])
    assert await rejection(catalog, tenant, chunks) == "NOT_DURABLE"
    assert created(await catalog.publish(tenant, chunks[:2])) == [True, True]


async def test_object_of_the_wrong_size_is_rejected(catalog: RunningCatalog, tenant: Tenant) -> None:
    chunks = tenant.chain(ONE_CHUNK)
    await catalog.upload(tenant, chunks)
    chunks[0].receipts[1].size += 1
    assert await rejection(catalog, tenant, chunks) == "NOT_DURABLE"


async def test_parent_must_be_a_published_full_chunk_that_ends_where_the_child_starts(
    catalog: RunningCatalog, tenant: Tenant
) -> None:
    chunks = tenant.chain(TOKENS)
    (misplaced,) = tenant.chain(make_tokens([5]))
    await catalog.upload(tenant, [*chunks, misplaced])
    for invalid in ([chunks[1]], [chunks[3]], [chunks[1], chunks[0]]):
        assert await rejection(catalog, tenant, invalid) == "MISSING_PARENT"
    for valid in (chunks[:1], chunks[1:3], chunks[3:]):
        assert all(created(await catalog.publish(tenant, valid)))
    for parent in (chunks[0], chunks[3]):
        misplaced.parent = parent.hash
        misplaced.start = 1_024
        misplaced.end = 1_280
        assert await rejection(catalog, tenant, [misplaced]) == "MISSING_PARENT"


async def test_parent_removed_between_validation_and_write_is_detected(
    catalog: RunningCatalog, tenant: Tenant, monkeypatch: pytest.MonkeyPatch
) -> None:
    parent, child = tenant.chain(TOKENS[:512])
    await catalog.upload(tenant, [parent, child])
    await catalog.publish(tenant, [parent])
    await catalog.servicer.records.bump_gc_version(tenant.owner)
    stat = catalog.store.stat

    async def remove_parent_and_stat(key: str) -> ObjectStat | None:
        await catalog.etcd.transact(success=[Delete(catalog.keys.chunk(tenant.owner, parent.hash))])
        return await stat(key)

    monkeypatch.setattr(catalog.store, "stat", remove_parent_and_stat)
    assert (await expect_error(catalog.publish(tenant, [child]), "FAILED_PRECONDITION")).reason == "MISSING_PARENT"
    assert not await catalog.chunks()


async def test_lost_object_is_hidden_blocks_children_and_can_be_replaced(
    catalog: RunningCatalog, tenant: Tenant
) -> None:
    (original,) = await catalog.checkpoint(tenant, ONE_CHUNK)
    await catalog.store.remove(original.receipts[0].key)
    request = tenant.lookup(ONE_CHUNK)
    request.verify_objects = True
    response = await catalog.stub.Lookup(request)
    assert [receipt.group for receipt in response.entries[0].chunk.receipts] == [WINDOWED]
    assert not response.HasField("tail")

    recomputed = tenant.chain(TOKENS[:512], seed=1)
    await catalog.upload(tenant, recomputed)
    assert await rejection(catalog, tenant, recomputed[1:]) == "MISSING_PARENT"
    assert created(await catalog.publish(tenant, recomputed)) == [False, True]
    await catalog.assert_consistent()


async def test_different_parent_under_a_published_hash_is_a_conflict(catalog: RunningCatalog, tenant: Tenant) -> None:
    chunks = await catalog.checkpoint(tenant, ONE_CHUNK)
    chunks[0].parent = "00" * 32
    assert await rejection(catalog, tenant, chunks, "ALREADY_EXISTS") == "CHUNK_CONFLICT"
    assert catalog.metric("segue_catalog_conflicts_total", where="publish") == 1


async def test_conflict_within_one_call_writes_nothing(catalog: RunningCatalog, tenant: Tenant) -> None:
    chunks = tenant.chain(ONE_CHUNK) + tenant.chain(ONE_CHUNK)
    await catalog.upload(tenant, chunks)
    chunks[1].parent = "00" * 32
    assert await rejection(catalog, tenant, chunks, "ALREADY_EXISTS") == "CHUNK_CONFLICT"


async def test_first_receipt_wins_over_different_bytes(catalog: RunningCatalog, tenant: Tenant) -> None:
    first = await catalog.checkpoint(tenant, ONE_CHUNK)
    results = await catalog.publish(tenant, tenant.chain(ONE_CHUNK, seed=1))
    (listed,) = (await catalog.chunks()).values()
    assert created(results) == [False] and object_keys([listed.chunk]) == object_keys(first)


async def test_sliding_window_group_can_be_added_only_after_the_full_attention_group(
    catalog: RunningCatalog, tenant: Tenant
) -> None:
    full = tenant.chain(ONE_CHUNK, groups=[FULL])
    windowed = tenant.chain(ONE_CHUNK, groups=[WINDOWED])
    await catalog.upload(tenant, full + windowed)
    assert await rejection(catalog, tenant, windowed) == "MISSING_GROUP"
    assert created(await catalog.publish(tenant, full)) == [True]
    (result,) = await catalog.publish(tenant, windowed)
    receipts = (await catalog.chunks())[result.hash].chunk.receipts
    assert not result.created and [receipt.group for receipt in receipts] == [FULL, WINDOWED]


async def test_concurrent_publishers_on_two_instances_agree_on_one_winner(
    catalog: RunningCatalog, tenant: Tenant
) -> None:
    chains = [tenant.chain(TOKENS, seed=seed) for seed in range(6)]
    for chunks in chains:
        await catalog.upload(tenant, chunks)
    async with catalog.second_instance() as other:
        calls = zip([catalog, other] * 3, chains, strict=True)
        responses = await gather(instance.publish(tenant, chunks) for instance, chunks in calls)
    recorded = await catalog.chunks()
    assert len(recorded) == len(chains[0])
    for index, results in enumerate(zip(*responses, strict=True)):
        (winner,) = (chunks[index] for chunks, result in zip(chains, results, strict=True) if result.created)
        assert object_keys([recorded[winner.hash].chunk]) == object_keys([winner])


@pytest.mark.slow
async def test_long_chain_can_be_published_and_published_again_after_its_collection(
    catalog: RunningCatalog, tenant: Tenant
) -> None:
    chunks = tenant.chain(make_tokens(range(120)), groups=[FULL])
    for _ in range(2):
        await catalog.upload(tenant, chunks)
        assert all(created(await catalog.publish(tenant, chunks)))
        assert len(await catalog.chunks()) == 120
        catalog.clock.advance(40 * DAY_MS)
        assert (await catalog.collect()).totals.chunks_removed == 120


async def test_new_child_rewrites_its_parent_once_per_gc_version() -> None:
    cluster = MemoryCatalog()
    parent = chain_of("main")[0]
    await cluster.checkpoint([parent])
    rewritten = []
    for number in range(4):
        if number % 2 == 0:
            await cluster.process().records.bump_gc_version(parent.owner)
        before = cluster.records()[parent.hash]
        await cluster.checkpoint(TENANTS[0].chain(make_tokens([7, number]))[1:])
        after = cluster.records()[parent.hash]
        rewritten.append(after.revision > before.revision)
        assert after.chunk == before.chunk
    assert rewritten == [True, False, True, False]


async def test_abandoned_and_duplicate_objects_are_deleted_unless_they_are_published(
    catalog: RunningCatalog, tenant: Tenant
) -> None:
    published = await catalog.checkpoint(tenant, ONE_CHUNK)
    duplicates, abandoned, in_flight = (tenant.chain(make_tokens([token]), seed=1) for token in (0, 4, 5))
    await catalog.upload(tenant, duplicates + abandoned + in_flight)
    assert created(await catalog.publish(tenant, duplicates)) == [False]
    request = chunks_pb2.PublishRequest(
        fingerprint=tenant.fingerprint, abandoned_keys=object_keys(abandoned + published)
    )
    await catalog.stub.Publish(request)
    await catalog.servicer.upkeep.discard_abandoned()
    assert await catalog.objects() == object_keys(published + in_flight) and not catalog.servicer.publisher.abandoned
    await catalog.assert_consistent()
    request.abandoned_keys.append("segue-owner")
    assert await invalid_field(catalog.stub.Publish(request)) == "abandoned_keys"


async def test_unregistered_model_is_rejected(catalog: RunningCatalog) -> None:
    tenant = Tenant()
    assert await rejection(catalog, tenant, tenant.chain(TOKENS)) == "UNKNOWN_MODEL"


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("field", "overrides"),
    [
        ("start, end", {"end": 255}),
        ("start, end", {"start": 16}),
        ("start, end", {"start": 256, "end": 0}),
        ("tail", {"tail": True}),
        ("hash", {"hash": "abc"}),
        ("parent", {"parent": ""}),
        ("owner", {"owner": "ab"}),
    ],
)
async def test_invalid_chunk_names_the_field(
    catalog: RunningCatalog, tenant: Tenant, field: str, overrides: dict[str, object]
) -> None:
    (chunk,) = tenant.chain(ONE_CHUNK)
    for name, value in overrides.items():
        setattr(chunk, name, value)
    assert await invalid_field(catalog.publish(tenant, [chunk])) == field


@pytest.mark.matrix
@pytest.mark.parametrize("field", ["bucket", "key", "group", "content_id"])
async def test_invalid_receipt_names_the_field(catalog: RunningCatalog, tenant: Tenant, field: str) -> None:
    (chunk,) = tenant.chain(ONE_CHUNK)
    setattr(chunk.receipts[1], field, "wrong")
    assert await invalid_field(catalog.publish(tenant, [chunk])) == field


async def test_long_prompt_leaves_the_stores_threads_to_other_calls() -> None:
    cluster = MemoryCatalog()
    tokens = make_tokens([1] * 100)
    in_flight = 0
    peak = 0
    chunks = TENANTS[0].chain(tokens)
    cluster.upload(chunks)

    async def slow_request() -> None:
        nonlocal in_flight, peak
        in_flight += 1
        peak = max(peak, in_flight)
        await asyncio.sleep(0)
        in_flight -= 1

    for _ in range(2):
        assert await cluster.publish(chunks, slow_request)
    servicer = cluster.process(slow_request)
    await servicer.publisher.remove_lost_receipts(await servicer.lookup.longest_prefix(TENANTS[0].lookup(tokens)))
    assert 1 < peak <= 16  # The store has 16 threads.
