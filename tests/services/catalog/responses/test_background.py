"""Background responses, one call at a time: output, claims, damaged objects and invalid requests."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

import pytest

from segue.contracts.v1 import background_pb2 as pb
from segue_catalog.errors import BackgroundConflictError, BackgroundLeaseLostError, InvalidRequestError
from segue_catalog.etcd.transaction import Put
from segue_catalog.facts.leaseholders import MAX_CLAIMS
from tests.services.catalog.support.background import (
    FINISHED,
    QUEUED,
    Calls,
    new_cluster,
    output,
    read_request,
    response_id,
    stored,
    token_mark,
    tokens,
)
from tests.services.catalog.support.memory_catalog import TENANTS
from tests.services.catalog.support.memory_stores import MemoryObject, MemoryStore
from tests.services.catalog.support.server import RunningCatalog, expect_error

OTHER_OWNER = TENANTS[1].owner


@pytest.fixture
async def calls() -> Calls:
    return await new_cluster()


async def test_output_is_read_from_any_position_across_spills(calls: Calls) -> None:
    holder = await calls.new_leaseholder(1)
    assert await calls.tokens(1) == b""
    await calls.sync(holder, output(1, end=2))
    await calls.spill(holder, output(1, end=4, start=2))
    await calls.spill(holder, output(1, end=6, start=3))
    await calls.sync(holder, output(1, end=8, start=6))
    assert len(calls.spills()) == len(calls.keys("journals/")) == 1
    for start in range(10):
        assert list((await calls.read(1, start=start)).outputs) == [output(1, end=8, start=min(start, 8))]
    history = [*calls.catalog.etcd.history.values(), calls.catalog.etcd.keys]
    assert not any(token_mark(1) in kv.value for keys in history for kv in keys.values())


async def test_stored_tokens_and_the_ending_are_final_and_the_variant_follows_new_tokens(calls: Calls) -> None:
    holder = await calls.new_leaseholder(1)
    name = response_id(1)
    # A token has four bytes. Every "xxxx" would overwrite a token or follow the ending, and must be ignored.
    await calls.sync(holder, pb.Output(id=name, tokens=b"aaaa", fingerprint="first", weights_hash="w", cached_tokens=1))
    await calls.sync(
        holder, pb.Output(id=name, tokens=b"xxxxbbbb", fingerprint="second", weights_hash="w", cached_tokens=2)
    )
    await calls.sync(holder, pb.Output(id=name, tokens=b"xxxx", ending=pb.Ending(ended_ms=1)))
    await calls.sync(holder, pb.Output(id=name, start=2, ending=pb.Ending(ended_ms=2)))
    await calls.sync(holder, pb.Output(id=name, start=2, tokens=b"xxxx", ending=pb.Ending(ended_ms=3)))
    ending = pb.Ending(ended_ms=2)
    assert list((await calls.read(1)).outputs) == [
        pb.Output(id=name, tokens=b"aaaabbbb", fingerprint="second", weights_hash="w", cached_tokens=1, ending=ending)
    ]


async def test_a_finished_response_leaves_one_counted_object(calls: Calls) -> None:
    holder = await calls.new_leaseholder(1)
    await calls.sync(holder, output(1, end=2))
    await calls.spill(holder, output(1, end=4, ended=True))
    await calls.assert_bytes_are_counted()
    for _repetition in range(2):
        await calls.finish(holder, 1)
        await calls.assert_bytes_are_counted()
    assert (await calls.read(1)).ended_ids == [response_id(1)] and await calls.body(1) == FINISHED
    assert not await calls.sync(holder, output(1, end=4)) and len(calls.traces_of(1)) == 1
    await calls.delete(1)
    await calls.assert_bytes_are_counted()
    assert (await calls.read(1)).deleted_ids == [response_id(1)] and not calls.traces_of(1)


@pytest.mark.parametrize(("responses", "length"), [(1, 1), (30, 1_000)])
async def test_a_sync_writes_one_object_however_many_tokens_it_has(calls: Calls, responses: int, length: int) -> None:
    holder = await calls.new_leaseholder(*range(responses))
    outputs = [output(number, end=length) for number in range(responses)]
    revision = calls.catalog.etcd.revision
    with patch.object(MemoryStore, "put", autospec=True, side_effect=MemoryStore.put) as put:
        await calls.sync(holder, *outputs)
        await calls.sync(holder, *outputs)  # This has nothing new.
    assert put.call_count == calls.catalog.etcd.revision - revision == 1


async def test_only_the_leaseholder_can_write_and_only_the_tenant_can_read_or_cancel(calls: Calls) -> None:
    holder = await calls.new_leaseholder(1)
    other = await calls.new_leaseholder()
    assert not await calls.sync(other, output(1, end=4, ended=True), claims=10)
    await calls.finish(other, 1)
    with pytest.raises(BackgroundConflictError):
        await calls.start(other, 1)
    await calls.cancel(1, OTHER_OWNER)
    assert await calls.tokens(1) == b"" and await calls.body(1) == QUEUED
    (held,) = (await calls.sync(holder, output(1, end=2))).values()
    assert not held.cancelled and not held.holder
    assert await calls.read(1, owner=OTHER_OWNER) == pb.ReadBackgroundResponse(ended_ids=[response_id(1)])
    await calls.assert_bytes_are_counted()


async def test_a_repeated_start_changes_nothing(calls: Calls) -> None:
    holder = await calls.new_leaseholder(1)
    await calls.cancel(1)
    await calls.start(holder, 1)
    assert (await calls.sync(holder))[1].cancelled
    await calls.assert_bytes_are_counted()


async def test_claims_are_limited_and_keep_tokens_and_cancellations(calls: Calls) -> None:
    numbers = range(MAX_CLAIMS + 3)
    former = await calls.new_leaseholder(*numbers)
    claimant = await calls.new_leaseholder()
    await calls.sync(former, output(0, end=2))
    await calls.spill(former, output(0, end=3), output(1, end=2))
    await calls.release(former)
    assert not await calls.sync(claimant, claims=0)
    await calls.cancel(1)
    # However many it asks for, a sync claims at most `MAX_CLAIMS`.
    for claims, total in ((2, 2), (2**32 - 1, MAX_CLAIMS + 2), (5, len(numbers)), (0, len(numbers))):
        held = await calls.sync(claimant, claims=claims)
        assert len(held) == total
        assert (await calls.tokens(0), await calls.tokens(1)) == (tokens(0, end=3), tokens(1, end=2))
    assert [number for number in held if held[number].cancelled] == [1]
    assert not calls.keys(f"journals/{former}") and not any(former.encode() in key for key in calls.catalog.etcd.keys)


@pytest.mark.slow
async def test_an_expired_lease_passes_the_response_on_and_fences_its_leaseholder(catalog: RunningCatalog) -> None:
    stub = catalog.stub
    renewal = pb.RenewBackgroundLeaseRequest()
    async with catalog.second_instance(background_lease_s=3_600) as long_leases:
        former, claimant = [(await long_leases.stub.RenewBackgroundLease(renewal)).holder for _ in range(2)]
    await stub.StartBackground(pb.StartBackgroundRequest(holder=former, response=stored(1)))
    await stub.SyncBackground(pb.SyncBackgroundRequest(holder=former, outputs=[output(1, end=2)]))
    claim = pb.SyncBackgroundRequest(holder=claimant, max_claims=1, full_at_bytes=1)
    assert not (await stub.SyncBackground(claim)).held

    # The lease is shortened only now, so that it cannot expire during the calls above.
    lease, _ = await catalog.etcd.grant_lease(2)
    await catalog.etcd.transact(success=[Put(catalog.keys.holder_lease(former), b"", lease)])
    async with asyncio.timeout(60):
        while not (await stub.SyncBackground(claim)).held:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    for call in (
        stub.RenewBackgroundLease(pb.RenewBackgroundLeaseRequest(holder=former)),
        stub.SyncBackground(pb.SyncBackgroundRequest(holder=former, outputs=[output(1, end=4)])),
        stub.FinishBackground(pb.FinishBackgroundRequest(holder=former, response=stored(1, FINISHED))),
        stub.StartBackground(pb.StartBackgroundRequest(holder=former, response=stored(2))),
    ):
        await expect_error(call, "FAILED_PRECONDITION")
    assert list((await stub.ReadBackground(read_request([1]))).outputs) == [output(1, end=2)]


def damage(calls: Calls, key: str, how: str) -> None:
    found = calls.catalog.objects.pop(key)
    if how == "corrupt":
        calls.catalog.objects[key] = MemoryObject(found.body[:-4], found.modified_ms)


@pytest.mark.parametrize("how", ["lost", "corrupt"])
async def test_the_responses_of_a_damaged_journal_end_and_do_not_start_again(calls: Calls, how: str) -> None:
    holder = await calls.new_leaseholder(1)
    claimant = await calls.new_leaseholder()
    await calls.sync(holder, output(1, end=2))
    damage(calls, calls.keys("journals/").pop(), how)
    assert await calls.read(1) == pb.ReadBackgroundResponse()
    for error in (BackgroundConflictError, BackgroundLeaseLostError):
        with pytest.raises(error):
            await calls.sync(holder, output(1, end=4))
    assert not await calls.sync(claimant, claims=1) and not await calls.sync(claimant, claims=1)
    assert (await calls.read(1)).ended_ids == [response_id(1)] and not calls.keys("journals/")


@pytest.mark.parametrize("how", ["lost", "corrupt"])
async def test_a_damaged_spill_affects_only_the_readers_that_need_it(calls: Calls, how: str) -> None:
    holder = await calls.new_leaseholder(1, 2)
    await calls.sync(holder, output(1, end=2), output(2, end=2))
    await calls.spill(holder)
    damage(calls, min(calls.spills()), how)
    await calls.spill(holder, output(1, end=4, start=2), output(2, end=4, start=2))
    assert list((await calls.read(1, 2)).outputs) == [output(2, end=4)]
    assert list((await calls.read(1, start=2)).outputs) == [output(1, end=4, start=2)]


async def test_invalid_requests_change_nothing(calls: Calls) -> None:
    holder = await calls.new_leaseholder(1)
    name = response_id(1)
    background = calls.process.background
    before = (dict(calls.catalog.objects), calls.catalog.etcd.revision)
    outside = stored(2)
    outside.id = f"../{OTHER_OWNER}/{name}"
    for call in (
        calls.sync(holder, output(1, end=1), output(1, end=3, start=2)),  # It would leave a gap.
        calls.sync(holder, pb.Output(id=name, start=2**32 - 1)),
        calls.sync(holder, pb.Output(id=name, tokens=b"abcde")),  # These are not whole tokens.
        calls.sync(""),
        calls.sync(f"{holder}/"),
        calls.release("../locks/collection"),
        calls.start(holder[:-2], 2),
        calls.start(holder, 2, owner=""),
        calls.read(1, owner=".."),
        background.start(pb.StartBackgroundRequest(holder=holder, response=outside)),
        background.start(pb.StartBackgroundRequest(holder=holder, tenant="x" * 2_000, response=stored(2))),
        background.finish(pb.FinishBackgroundRequest(holder=holder, response=outside)),
        background.cancel(pb.CancelBackgroundRequest(owner=outside.owner, id="")),
    ):
        with pytest.raises(InvalidRequestError):
            await call
    await calls.sync(holder, pb.Output(id=outside.id, tokens=b"abcd"))
    assert (calls.catalog.objects, calls.catalog.etcd.revision) == before


async def test_claims_stop_at_the_memory_limit_except_for_some_cancelled_responses() -> None:
    calls = await new_cluster()
    size = 10 << 20
    former = await calls.new_leaseholder()
    holder = await calls.new_leaseholder()
    for number in range(MAX_CLAIMS + 5):
        await calls.start(former, number, memory_bytes=size)
    await calls.release(former)
    for _ in range(2):  # The second call is that of a leaseholder which has missed the first reply.
        assert list(await calls.sync(holder, claims=100, full_at_bytes=size + 1)) == [0, 1]

    # Even a full leaseholder claims cancelled responses until they take 16 MiB, which two of these exceed.
    last = [MAX_CLAIMS + 2, MAX_CLAIMS + 3, MAX_CLAIMS + 4]
    for number in last:
        await calls.cancel(number)
    for _ in range(2):
        assert list(await calls.sync(holder, claims=0, full_at_bytes=0)) == [0, 1, *last[:2]]
    await calls.finish(holder, last[0])
    assert list(await calls.sync(holder, claims=0, full_at_bytes=0)) == [0, 1, *last[1:]]
