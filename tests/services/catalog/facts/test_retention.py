"""Retention limits, pins and usage records, and the chunk listing that shows them."""

from __future__ import annotations

from segue.contracts.v1 import chunks_pb2, maintenance_pb2
from segue_catalog.etcd.transaction import GetPrefix, KeyValue
from segue_catalog.facts.retention import ChunkUsage
from tests.services.catalog.support.factories import DAY_MS, TOKENS, Tenant, hashes, hex_id
from tests.services.catalog.support.server import RunningCatalog, invalid_field


async def stored_uses(catalog: RunningCatalog) -> set[KeyValue]:
    """Return the usage records. Each includes the revision of its last write."""
    return set((await catalog.etcd.read([GetPrefix(catalog.keys.records("uses"))])).reads[0])


async def record_use(catalog: RunningCatalog, tenant: Tenant, *chunks: chunks_pb2.Chunk) -> int:
    """Record a use and return the number of etcd keys written."""
    before = await stored_uses(catalog)
    await catalog.stub.RecordUse(chunks_pb2.RecordUseRequest(chunks=tenant.ids(*chunks)))
    return len(await stored_uses(catalog) - before)


async def test_retention_override_can_be_set_and_reset(catalog: RunningCatalog) -> None:
    retention = maintenance_pb2.Retention(owner=hex_id(16), idle_days=7, max_age_days=90)
    for reset, expected in ((False, [retention]), (True, [])):
        await catalog.stub.SetRetention(maintenance_pb2.SetRetentionRequest(retention=retention, reset=reset))
        listing = await catalog.stub.ListRetentions(maintenance_pb2.ListRetentionsRequest())
        assert list(listing.owners) == expected and listing.default_retention == maintenance_pb2.Retention(idle_days=30)


async def test_pin_can_be_replaced_listed_and_removed(
    catalog: RunningCatalog, tenant: Tenant, chain: list[chunks_pb2.Chunk]
) -> None:
    unknown = chunks_pb2.Chunk(hash=hex_id())
    response = await catalog.stub.Pin(chunks_pb2.PinRequest(chunks=tenant.ids(chain[1], unknown), pinned_by="ann"))
    assert response.unknown == [unknown.hash]
    await catalog.stub.Pin(chunks_pb2.PinRequest(chunks=tenant.ids(chain[1]), pinned_by="bob", reason="demo"))
    (pinned,) = (listed for listed in (await catalog.chunks()).values() if listed.HasField("pin"))
    assert (pinned.chunk.hash, pinned.pin.pinned_by, pinned.pin.reason) == (chain[1].hash, "bob", "demo")
    await catalog.stub.Unpin(chunks_pb2.UnpinRequest(chunks=tenant.ids(*chain)))
    assert not (await catalog.etcd.read([GetPrefix(catalog.keys.records("pins"))])).by_key()


async def test_usage_is_written_once_per_day_across_instances(
    catalog: RunningCatalog, tenant: Tenant, chain: list[chunks_pb2.Chunk]
) -> None:
    catalog.clock.fixed_ms = 20_000 * DAY_MS
    assert await record_use(catalog, tenant, chain[0], chain[1], chain[0]) == 2
    assert await record_use(catalog, tenant, chain[0], chain[1]) == 0
    async with catalog.second_instance() as other:
        other.clock.fixed_ms = catalog.clock()
        assert await record_use(other, tenant, chain[0]) == 0
    catalog.clock.advance(DAY_MS)
    assert await record_use(catalog, tenant, chain[0]) == 1
    listed = await catalog.chunks()
    usage = [(listed[chunk.hash].last_use_day, listed[chunk.hash].use_days) for chunk in chain[:3]]
    assert usage == [(20_001, 2), (20_000, 1), (0, 0)]


async def test_use_of_an_unpublished_chunk_is_not_cached_as_recorded(catalog: RunningCatalog, tenant: Tenant) -> None:
    chunk = tenant.chain(TOKENS)[0]
    assert await record_use(catalog, tenant, chunk) == 0
    await catalog.write_records(tenant, [chunk])
    assert await record_use(catalog, tenant, chunk) == 1


def test_usage_only_moves_forward() -> None:
    usage = ChunkUsage(last_day=100, days_used=3)
    assert usage.used_on(99) == usage.used_on(100) == usage
    assert usage.used_on(101) == ChunkUsage(101, 4)
    assert ChunkUsage.decode(ChunkUsage.decode(None).used_on(7).encode()) == ChunkUsage(7, 1)


async def test_publishing_a_child_counts_as_a_use_of_its_parent(catalog: RunningCatalog, tenant: Tenant) -> None:
    _, parent = await catalog.checkpoint(tenant, TOKENS[:512])
    assert (await catalog.chunks())[parent.hash].use_days == 0
    await catalog.checkpoint(tenant, TOKENS)
    assert (await catalog.chunks())[parent.hash].use_days == 1


async def test_chunk_listing_pages_and_filters(
    catalog: RunningCatalog, tenant: Tenant, chain: list[chunks_pb2.Chunk]
) -> None:
    other_chunks = Tenant(tenant.fingerprint).chain(TOKENS)
    await catalog.write_records(tenant, other_chunks)
    await catalog.stub.Pin(chunks_pb2.PinRequest(chunks=tenant.ids(chain[0]), pinned_by="ann"))

    async def list_all(**filters: str) -> list[chunks_pb2.ListedChunk]:
        request, found = chunks_pb2.ListChunksRequest(page_size=2, **filters), []
        while True:
            page = await catalog.stub.ListChunks(request)
            found += page.chunks
            if not page.next_page_token:
                return found
            request.page_token = page.next_page_token

    assert [listed.chunk.hash for listed in await list_all()] == sorted(hashes(chain + other_chunks))
    assert [listed.chunk.hash for listed in await list_all(owner=tenant.owner)] == sorted(hashes(chain))
    (listed,) = await list_all(fingerprint=tenant.fingerprint, hash_prefix=chain[0].hash[:10])
    assert (listed.chunk, listed.pin.pinned_by) == (chain[0], "ann")
    assert await list_all(hash_prefix=chain[0].hash[:10]) == [listed]
    assert await invalid_field(list_all(page_token="wrong")) == "page_token"
    assert await invalid_field(catalog.stub.ListChunks(chunks_pb2.ListChunksRequest(page_size=501))) == "page_size"
