"""Stored responses: isolation between owners, quotas, retention, purge and corruption."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

import grpc
import pytest

from segue.contracts.v1 import maintenance_pb2, responses_pb2
from segue.s3.errors import StoreUnavailableError
from segue_catalog.etcd.errors import EtcdUnavailableError
from segue_catalog.etcd.transaction import DeletePrefix
from segue_catalog.facts import tenant_bytes
from segue_catalog.facts.tenant_bytes import TenantBytes
from segue_catalog.gc.orphans import OrphanSearch
from segue_catalog.responses.store import MAX_BODY_BYTES
from tests.services.catalog.support.background import FINISHED, Calls, stored
from tests.services.catalog.support.factories import DAY_MS, HOUR_MS, TOKENS, Tenant
from tests.services.catalog.support.memory_catalog import MemoryCatalog
from tests.services.catalog.support.memory_stores import MemoryEtcd, MemoryStore
from tests.services.catalog.support.server import RunningCatalog, expect_error, invalid_field, job_result

OWNER = "a" * 32
OTHER_OWNER = "b" * 32
ID = "resp_" + "1" * 32
KEY = f"responses/{OWNER}/{ID}"
OTHER_KEY = f"responses/{OTHER_OWNER}/{ID}"


async def put(catalog: RunningCatalog, owner: str = OWNER, response_id: str = ID, body: bytes = b"text") -> bool:
    return (
        await catalog.stub.PutResponse(responses_pb2.PutResponseRequest(owner=owner, id=response_id, body=body))
    ).stored


async def get(catalog: RunningCatalog, owner: str = OWNER) -> bytes:
    return (await catalog.stub.GetResponse(responses_pb2.GetResponseRequest(owner=owner, id=ID))).body


async def delete(catalog: RunningCatalog, owner: str = OWNER) -> bool:
    return (await catalog.stub.DeleteResponse(responses_pb2.DeleteResponseRequest(owner=owner, id=ID))).removed


async def fill(catalog: RunningCatalog, number: int, owner: str = OWNER) -> bool:
    """Try to store a response of 1 kB, of which the fifth crosses the quota."""
    request = responses_pb2.PutResponseRequest(
        owner=owner, id=f"resp_{number:032x}", body=bytes(1_000), quota_bytes=5_000
    )
    try:
        return (await catalog.stub.PutResponse(request)).stored
    except grpc.aio.AioRpcError as error:
        if error.code() is not grpc.StatusCode.RESOURCE_EXHAUSTED:
            raise
        return False


async def usage(catalog: RunningCatalog, owner: str = OWNER) -> int:
    return (await catalog.stub.GetResponseUsage(responses_pb2.GetResponseUsageRequest(owner=owner))).used_bytes


async def bucket_bytes(catalog: RunningCatalog, owner: str = OWNER) -> int:
    return sum([listed.size async for page in catalog.store.list(f"responses/{owner}/") for listed in page])


async def test_only_the_owner_can_read_and_delete(catalog: RunningCatalog) -> None:
    assert await put(catalog) and await catalog.objects() == {KEY}
    await expect_error(get(catalog, OTHER_OWNER), "NOT_FOUND")
    assert not await delete(catalog, OTHER_OWNER)
    assert await get(catalog) == b"text"
    assert await delete(catalog) and not await delete(catalog)
    assert not await catalog.objects()


async def test_responses_do_not_need_etcd(catalog: RunningCatalog) -> None:
    async with catalog.second_instance(etcd_endpoint="127.0.0.1:1") as without_etcd:
        assert await put(without_etcd)
        assert await get(without_etcd) == await get(catalog) == b"text"
        assert await delete(without_etcd)


async def test_a_finished_background_response_is_read_without_etcd() -> None:
    calls = Calls(MemoryCatalog())
    await calls.finish(await calls.new_leaseholder(1), 1)
    with patch.object(MemoryEtcd, "transact", side_effect=EtcdUnavailableError("etcd", "down")) as transact:
        assert await calls.body(1) == FINISHED and transact.called


async def test_an_expired_response_is_hidden_at_once_and_then_collected(catalog: RunningCatalog) -> None:
    await put(catalog)
    await catalog.store.put("responses/notes.txt", b"not written by Segue")
    catalog.clock.advance(29 * DAY_MS)
    assert not (await catalog.collect()).collected and await get(catalog)

    catalog.clock.advance(2 * DAY_MS)
    await expect_error(get(catalog), "NOT_FOUND")
    assert (await catalog.collect(dry_run=True)).totals.responses_removed == 1 and KEY in await catalog.objects()
    (item,) = (await catalog.collect()).collected
    assert (item.reason, item.key, item.owner) == (maintenance_pb2.COLLECT_REASON_OLD_RESPONSE, KEY, OWNER)
    assert await catalog.objects() == {"responses/notes.txt"}


@pytest.mark.slow
async def test_periodic_collections_list_many_responses_less_often(catalog: RunningCatalog) -> None:
    await put(catalog)
    await put(catalog, OTHER_OWNER)
    collector = catalog.servicer.collector
    listed_at = []
    for rate in (3, 1, 0.01):
        with (
            patch("segue_catalog.gc.collector._LISTED_RESPONSES_PER_HOUR", rate),
            patch.object(catalog.store, "list", side_effect=catalog.store.list) as spy,
        ):
            for _ in range(4 if rate >= 1 else 26):
                catalog.clock.advance(DAY_MS // 24)
                await collector.collect_periodically(OrphanSearch())
                listed_at.append(any(call.args[0] == "responses/" for call in spy.call_args_list))
                spy.reset_mock()
    # After a listing of two responses, the next waits for 2 // rate hours, but at most a day: 0, 2 and then 24 hours.
    assert [hour for hour, listed in enumerate(listed_at) if listed] == [0, 1, 2, 3, 4, 6, 8, 32]
    catalog.clock.advance(30 * DAY_MS)
    assert (await collector.collect_periodically(OrphanSearch())).responses_removed == 2


async def test_a_clock_that_was_ahead_does_not_suspend_the_expiry_of_responses() -> None:
    calls = Calls(MemoryCatalog())
    collector = calls.process.collector
    calls.catalog.now_ms += 365 * DAY_MS
    await collector.collect_periodically(OrphanSearch())
    calls.catalog.now_ms -= 365 * DAY_MS
    await calls.process.responses.put(stored(1))
    calls.catalog.now_ms += 31 * DAY_MS
    assert (await collector.collect_periodically(OrphanSearch())).responses_removed == 1


async def test_a_deleted_response_that_was_stored_again_goes_before_the_next_listing() -> None:
    """Garbage collection may list a large bucket only once a day, so it must find the object by its tombstone."""
    calls = Calls(MemoryCatalog())
    await calls.new_leaseholder(1, 2)
    collector = calls.process.collector
    objects = calls.catalog.objects
    with patch("segue_catalog.gc.collector._LISTED_RESPONSES_PER_HOUR", 0.01):
        await collector.collect_periodically(OrphanSearch())
    deleted, running = sorted(calls.keys("responses/"))
    late_write = objects[deleted]
    await calls.delete(1)
    objects[deleted] = late_write
    calls.catalog.now_ms += HOUR_MS
    await collector.collect_periodically(OrphanSearch())
    assert calls.keys("responses/") == {running}


async def test_zero_retention_stores_nothing(catalog: RunningCatalog) -> None:
    async with catalog.second_instance(response_days=0) as disabled:
        assert not await put(disabled) and not await catalog.objects()


async def test_purge_removes_the_responses_of_one_owner(catalog: RunningCatalog) -> None:
    await put(catalog)
    await put(catalog, OTHER_OWNER)
    for dry_run, remaining in ((True, {KEY, OTHER_KEY}), (False, {OTHER_KEY})):
        result = await job_result(catalog.stub.Purge(maintenance_pb2.PurgeRequest(owner=OWNER, dry_run=dry_run)))
        assert result.totals.responses_removed == 1 and await catalog.objects() == remaining


async def test_chunk_maintenance_ignores_responses(catalog: RunningCatalog, tenant: Tenant) -> None:
    await catalog.checkpoint(tenant, TOKENS)
    await put(catalog, tenant.owner)
    catalog.clock.advance(DAY_MS)  # Unreferenced objects are now old enough to be orphans.
    collected = await catalog.collect()
    rebuilt = await job_result(catalog.stub.Rebuild(maintenance_pb2.RebuildRequest()))
    repaired = await job_result(catalog.stub.Repair(maintenance_pb2.RepairRequest()))
    assert not collected.collected and not collected.totals.foreign_objects
    assert not rebuilt.unusable and not repaired.collected
    assert await get(catalog, tenant.owner) == b"text"


async def test_corrupt_and_misplaced_objects_are_not_served(catalog: RunningCatalog) -> None:
    await put(catalog)
    await put(catalog, OTHER_OWNER)
    data = await catalog.store.read(KEY)
    other_data = await catalog.store.read(OTHER_KEY)
    assert data and other_data
    for damaged in (data[:-1], data.replace(b"text", b"test"), b"x", other_data):
        await catalog.store.put(KEY, damaged)
        await expect_error(get(catalog), "NOT_FOUND")
    assert not await delete(catalog) and await catalog.objects() == {OTHER_KEY}


@pytest.mark.parametrize("response_id", ["", f"../{OTHER_OWNER}/{ID}", f"{ID}\n"])
async def test_an_id_cannot_name_another_object(catalog: RunningCatalog, response_id: str) -> None:
    assert await invalid_field(put(catalog, response_id=response_id)) == "id"


async def test_the_size_of_a_response_is_bounded(catalog: RunningCatalog) -> None:
    assert await invalid_field(put(catalog, body=bytes(MAX_BODY_BYTES + 1))) == "size of body"


async def test_a_quota_holds_across_concurrent_calls_catalogs_and_restarts(catalog: RunningCatalog) -> None:
    async with catalog.second_instance() as second:
        stored = await asyncio.gather(*(fill((catalog, second)[number % 2], number) for number in range(60)))
    assert sum(stored) == len(await catalog.objects()) == 5
    async with catalog.second_instance() as restarted:
        with patch.object(restarted.store, "list", side_effect=AssertionError):
            assert await usage(restarted) == await bucket_bytes(catalog)
            assert not await fill(restarted, 100) and await fill(restarted, 100, OTHER_OWNER)
    async with catalog.second_instance(response_days=0) as disabled:
        assert await usage(disabled) == 0


async def test_a_repeated_put_is_counted_once_and_not_refused_for_its_own_bytes(catalog: RunningCatalog) -> None:
    async with catalog.second_instance() as second:
        for number in range(5):
            assert await fill(catalog, number) and await fill(second, number)
        assert not await fill(second, 5)
    assert len(await catalog.objects()) == 5 and await usage(catalog) == await bucket_bytes(catalog)


async def test_concurrent_deletions_give_the_bytes_back_once(catalog: RunningCatalog) -> None:
    await put(catalog, body=bytes(5_000))
    assert await fill(catalog, 0, OTHER_OWNER) and not await fill(catalog, 0)
    await put(catalog, response_id="resp_" + "2" * 32)
    all_have_read = asyncio.Barrier(4)
    remove = catalog.store.remove

    async def remove_together(key: str) -> None:
        await all_have_read.wait()
        await remove(key)

    async with catalog.second_instance() as second:
        with (
            patch.object(catalog.store, "remove", remove_together),
            patch.object(second.store, "remove", remove_together),
        ):
            assert all(await asyncio.gather(*(delete(instance) for instance in 2 * (catalog, second))))
    assert 0 < await usage(catalog) == await bucket_bytes(catalog)
    assert await fill(catalog, 0)


async def test_purge_and_retention_give_the_bytes_back(catalog: RunningCatalog) -> None:
    await put(catalog)
    await put(catalog, OTHER_OWNER)
    await job_result(catalog.stub.Purge(maintenance_pb2.PurgeRequest(owner=OWNER)))
    catalog.clock.advance(31 * DAY_MS)
    await catalog.collect(dry_run=True)
    assert await usage(catalog) == 0 < await usage(catalog, OTHER_OWNER)
    await catalog.collect()
    assert await usage(catalog, OTHER_OWNER) == 0
    assert not [page async for page in catalog.etcd.scan(catalog.keys.response_byte_counts)]


async def test_collection_counts_unknown_responses_and_those_that_its_listing_missed(catalog: RunningCatalog) -> None:
    await put(catalog)
    await catalog.etcd.transact(success=[DeletePrefix(catalog.keys.response_byte_counts)])
    assert await usage(catalog) == 0
    list_objects = catalog.store.list

    async def list_then_store(prefix: str, after: str | None = None):
        async for page in list_objects(prefix, after):
            yield page
        if prefix == "responses/":
            await fill(catalog, 0)

    with patch.object(catalog.store, "list", list_then_store):
        await catalog.collect()
    assert len(await catalog.objects()) == 2 and await usage(catalog) == await bucket_bytes(catalog)


async def test_a_failed_write_is_not_counted(catalog: RunningCatalog) -> None:
    with patch.object(catalog.store, "put_if_absent", side_effect=StoreUnavailableError("s3", "down")):
        await expect_error(put(catalog), "UNAVAILABLE")
    assert await usage(catalog) == 0


async def test_a_quota_holds_while_etcd_is_down(catalog: RunningCatalog, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tenant_bytes, "_OUTAGE_BACKOFF_S", 0.0)
    assert await fill(catalog, 0)
    with patch.object(catalog.etcd, "transact", side_effect=EtcdUnavailableError("etcd", "down")):
        # Five responses fit, and the first is stored already.
        assert [await fill(catalog, number) for number in range(1, 7)] == 4 * [True] + 2 * [False]
    async with catalog.second_instance() as second:
        assert await usage(catalog) == await usage(second) == await bucket_bytes(catalog)


async def test_counts_in_memory_are_bounded_and_a_dropped_one_is_read_again() -> None:
    process = MemoryCatalog().process()
    with patch("segue_catalog.facts.tenant_bytes._MAX_ACCOUNTS", 2):
        counts = TenantBytes(process.etcd, process.keys, process.keys.response_byte_counts)
    for owner in "abc":
        await counts.add(owner, 10)
    assert set(counts._accounts) == {"b", "c"}
    assert await counts.add("a", 0) == 10


async def test_a_large_response_is_copied_in_threads_and_returned_unchanged() -> None:
    responses = MemoryCatalog().process().responses
    body = bytes(range(256)) * 8_192
    ids = {"owner": "ab" * 16, "id": "resp_" + "cd" * 16}
    with patch("asyncio.to_thread", wraps=asyncio.to_thread) as to_thread:
        await responses.put(responses_pb2.PutResponseRequest(body=body, **ids))
        assert to_thread.call_count == 1
        is_equal = (await responses.get(responses_pb2.GetResponseRequest(**ids))).body == body
    assert is_equal and to_thread.call_count > 1


# The first read fetches 64 KiB, so a longer head takes a second read.
@pytest.mark.parametrize(("head_bytes", "reads"), [(100, 1), (100_000, 2)])
async def test_a_head_is_read_without_the_rest(head_bytes: int, reads: int) -> None:
    responses = MemoryCatalog().process().responses
    body = b"h" * head_bytes + bytes(1 << 20)
    await responses.put(
        responses_pb2.PutResponseRequest(owner=OWNER, id=ID, body=body, job=b"j", head_bytes=head_bytes)
    )
    with patch.object(MemoryStore, "read", autospec=True, side_effect=MemoryStore.read) as read:
        head = await responses.get(responses_pb2.GetResponseRequest(owner=OWNER, id=ID, head_only=True))
    assert (head.body, head.job) == (body[:head_bytes], b"")
    assert [0 < call.kwargs["length"] < 101_000 for call in read.call_args_list] == [True] * reads
    whole = await responses.get(responses_pb2.GetResponseRequest(owner=OWNER, id=ID))
    assert (whole.body == body, whole.job) == (True, b"j")
