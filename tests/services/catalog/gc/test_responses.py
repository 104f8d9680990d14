"""Garbage collection of the journals and spills of background responses."""

from __future__ import annotations

from contextlib import suppress

import pytest

from segue_catalog.errors import BackgroundConflictError
from tests.services.catalog.support.background import OWNER, Calls, new_cluster, output, response_id, tokens
from tests.services.catalog.support.memory_catalog import TENANTS, SimulatedCrash
from tests.services.catalog.support.memory_stores import MemoryObject


async def crash_before_commit(calls: Calls, holder: str) -> None:
    before = calls.keys("journals/")

    async def hook() -> None:
        if calls.keys("journals/") - before:
            raise SimulatedCrash

    with pytest.raises(SimulatedCrash):
        await calls.hooked(hook).sync(holder, output(1, end=4))


async def test_an_uncommitted_journal_of_an_idle_leaseholder_is_collected() -> None:
    calls = await new_cluster()
    holder = await calls.new_leaseholder(1)
    await crash_before_commit(calls, holder)
    await calls.delete(1)
    await calls.sync(holder)
    calls.catalog.objects["journals/notes.txt"] = MemoryObject(b"not written by Segue", modified_ms=0)
    before = dict(calls.catalog.objects), calls.catalog.etcd.under(calls.catalog.keys.journal_pointers)
    await calls.catalog.collect(dry_run=True)
    assert calls.traces_of(1) and before == (
        calls.catalog.objects,
        calls.catalog.etcd.under(calls.catalog.keys.journal_pointers),
    )
    await calls.catalog.collect()
    assert calls.keys("journals/") == {"journals/notes.txt"}


async def test_a_journal_that_was_collected_cannot_be_committed() -> None:
    calls = await new_cluster()
    holder = await calls.new_leaseholder(1)
    await calls.sync(holder, output(1, end=2))
    collections = 0

    async def collect_before_commit() -> None:
        nonlocal collections
        if len(calls.keys("journals/")) == 2:
            collections += 1
            await calls.catalog.collect()

    with suppress(BackgroundConflictError):
        await calls.hooked(collect_before_commit).sync(holder, output(1, end=4))
    assert collections and (await calls.tokens(1)).startswith(tokens(1, end=2))
    await calls.sync(holder, output(1, end=4))
    assert await calls.tokens(1) == tokens(1, end=4)


async def test_a_spill_is_collected_once_its_response_has_ended() -> None:
    calls = await new_cluster()
    holder = await calls.new_leaseholder(1, 2)
    await calls.sync(holder, output(1, end=4, ended=True), output(2, end=4))
    await calls.spill(holder)
    await calls.finish(holder, 1)
    await calls.release(holder)  # Its next sync would have deleted the spill.
    assert len(calls.spills()) == 2
    assert not (await calls.catalog.collect()).totals.responses_removed
    assert len(calls.spills()) == 1 and await calls.tokens(2) == tokens(2, end=4)
    await calls.assert_bytes_are_counted()


async def test_a_purge_leaves_the_other_tenants_of_a_journal() -> None:
    calls = await new_cluster()
    other_owner = TENANTS[1].owner
    holder = await calls.new_leaseholder(1)
    await calls.start(holder, 2, other_owner)
    await calls.sync(holder, output(1, end=2), output(2, end=2))
    await calls.spill(holder, output(1, end=4), output(2, end=4))
    calls.catalog.now_ms += 3_600_000
    assert (await calls.catalog.purge(tenant=0)).totals.responses_removed == 1
    assert list(await calls.sync(holder)) == [2] and not calls.traces_of(1) and not calls.keys(f"responses/{OWNER}")
    assert (await calls.read(1)).deleted_ids == [response_id(1)]
    assert list((await calls.read(2, owner=other_owner)).outputs) == [output(2, end=4)]
