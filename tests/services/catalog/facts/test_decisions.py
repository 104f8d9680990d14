"""Routing decisions are stored in batches and can be found by request, time, worker and outcome."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from segue.contracts.v1 import common_pb2, decisions_pb2
from segue_catalog.errors import UnknownDecisionError
from segue_catalog.facts.decision_index import DecisionIndex
from segue_catalog.facts.decisions import batch_may_match, batch_object_key, encode_batch, record_matches
from segue_catalog.parallel import batched
from tests.services.catalog.support.memory_catalog import MemoryCatalog
from tests.services.catalog.support.server import RunningCatalog, expect_error, invalid_field

WORKERS = ("w0", "w1", "w2")
QUEUE_FULL = common_pb2.DECLINE_REASON_QUEUE_FULL


def decision(
    request_id: str, decided_ms: int, worker: str = "w0", declined_by: str = ""
) -> decisions_pb2.DecisionRecord:
    """Return a decision that completed on `worker`, optionally after another worker declined."""
    record = decisions_pb2.DecisionRecord(
        request_id=request_id, plan_id=1, decided_ms=decided_ms, model="gemma", worker=worker
    )
    if declined_by:
        record.attempts.add(choice=0, outcome=decisions_pb2.ATTEMPT_OUTCOME_DECLINED, decline=QUEUE_FULL)
        record.ranked.add(worker=declined_by, ttft_ms=12.5)
    record.attempts.add(
        choice=len(record.ranked), outcome=decisions_pb2.ATTEMPT_OUTCOME_COMPLETED, measured_ttft_ms=14.25
    )
    record.ranked.add(worker=worker, ttft_ms=13.5, queue_ms=0.1, tier=common_pb2.TIER_SSD, cached_tokens=512)
    return record


async def append(catalog: RunningCatalog, *records: decisions_pb2.DecisionRecord) -> set[str]:
    """Append a batch and return the keys of the objects that this added to the bucket."""
    before = await catalog.objects()
    await catalog.stub.AppendDecisions(decisions_pb2.AppendDecisionsRequest(records=records))
    return await catalog.objects() - before


async def listed_ids(catalog: RunningCatalog, **filters: Any) -> list[str]:
    """Return the request ids from all pages of a listing."""
    request = decisions_pb2.ListDecisionsRequest(**filters)
    request_ids = []
    while True:
        page = await catalog.stub.ListDecisions(request)
        request_ids += [record.request_id for record in page.records]
        if not page.next_page_token:
            return request_ids
        request.page_token = page.next_page_token


async def test_record_is_returned_unchanged(catalog: RunningCatalog) -> None:
    record = decision("request", decided_ms=1_000, declined_by="w1")
    await append(catalog, record)
    response = await catalog.stub.GetDecision(decisions_pb2.GetDecisionRequest(request_id="request"))
    assert list(response.records) == [record]
    await expect_error(catalog.stub.GetDecision(decisions_pb2.GetDecisionRequest(request_id="unknown")), "NOT_FOUND")


async def test_a_request_is_found_with_its_further_answers_and_their_slices(catalog: RunningCatalog) -> None:
    request = "req-" + "a" * 32
    ids = [request, f"{request}-r1", f"{request}-1", f"{request}-1-r1", "req-" + "b" * 32]
    for index, request_id in enumerate(ids):
        await append(catalog, decision(request_id, decided_ms=1_000 + index))
    for wanted, expected in [(request, ids[:4]), (f"{request}-1", ids[2:4]), (f"{request}-r1", ids[1:2])]:
        response = await catalog.stub.GetDecision(decisions_pb2.GetDecisionRequest(request_id=wanted))
        assert [record.request_id for record in response.records] == expected
        assert await listed_ids(catalog, request_id=wanted) == expected[::-1]


async def test_a_listing_can_select_or_leave_out_shed_requests(catalog: RunningCatalog) -> None:
    shed = decisions_pb2.DecisionRecord(request_id="shed", decided_ms=2_000, shed_reason="no room")
    await append(catalog, decision("served", decided_ms=1_000), shed)
    assert await listed_ids(catalog) == ["shed", "served"]
    assert await listed_ids(catalog, shed=True) == ["shed"]
    assert await listed_ids(catalog, shed=False) == ["served"]


async def test_a_listing_can_select_failovers_among_later_batches(catalog: RunningCatalog) -> None:
    moved = decision("moved", decided_ms=1_000)
    moved.failovers.add(from_worker="w1", to_worker="w0")
    await append(catalog, moved, decision("beside", decided_ms=1_001))
    await append(catalog, decision("later", decided_ms=2_000))
    assert await listed_ids(catalog, failover=True) == ["moved"]


async def test_append_is_idempotent_in_any_order(catalog: RunningCatalog) -> None:
    records = [decision(f"r{index}", decided_ms=5_000 + index) for index in range(20)]
    assert len(await append(catalog, *records)) == 1
    assert not await append(catalog, *reversed(records))
    assert len(await listed_ids(catalog)) == 20


@pytest.mark.parametrize(("batch_size", "page_size"), [(10, 7), (1, 100)])
async def test_pages_run_from_newest_to_oldest_across_batches(
    catalog: RunningCatalog, batch_size: int, page_size: int
) -> None:
    records = [decision(f"r{index}", decided_ms=1 + index) for index in range(40)]
    for batch in batched(records, batch_size):
        await append(catalog, *batch)
    assert await listed_ids(catalog, page_size=page_size) == [record.request_id for record in reversed(records)]
    assert await listed_ids(catalog, request_id="r0") == ["r0"]


async def test_listing_does_not_read_batches_beyond_its_page(catalog: RunningCatalog) -> None:
    await append(catalog, decision("older", decided_ms=1_000))
    (newer,) = await append(catalog, decision("r0", decided_ms=2_000), decision("r1", decided_ms=2_001))
    with patch.object(catalog.store, "read", wraps=catalog.store.read) as read:
        assert len((await catalog.stub.ListDecisions(decisions_pb2.ListDecisionsRequest(page_size=2))).records) == 2
    read.assert_called_once_with(newer)


async def test_listing_applies_every_filter(catalog: RunningCatalog) -> None:
    await append(catalog, decision("r0", decided_ms=1_000), decision("r1", decided_ms=1_001))
    await append(
        catalog, decision("r2", decided_ms=1_002), decision("r3", decided_ms=1_003, worker="w2", declined_by="w1")
    )
    assert await listed_ids(catalog, request_id="r3") == ["r3"]
    assert await listed_ids(catalog, worker="w1") == ["r3"]
    assert await listed_ids(catalog, decline=QUEUE_FULL) == ["r3"]
    assert await listed_ids(catalog, outcome=decisions_pb2.ATTEMPT_OUTCOME_DECLINED) == ["r3"]
    assert await listed_ids(catalog, from_ms=1_001, until_ms=1_003) == ["r2", "r1"]
    assert await listed_ids(catalog, model="other") == []
    assert await listed_ids(catalog, worker="w1", from_ms=1_004) == []


@pytest.mark.parametrize("summaries_per_read", [3, 1_000])
async def test_filtered_listing_continues_past_full_reads_and_full_pages(summaries_per_read: int) -> None:
    cluster = MemoryCatalog()
    decisions = cluster.process().decisions
    for index in range(80):
        await decisions.append([decision(f"r{index}", cluster.now_ms + index, WORKERS[index % 2])])
    query = decisions_pb2.ListDecisionsRequest(worker="w0", from_ms=cluster.now_ms + 4)
    found = []
    pages = 0
    with patch("segue_catalog.facts.decisions._SUMMARIES_PER_READ", summaries_per_read):
        while not pages or query.page_token:
            page = await decisions.list_page(query)
            found += [record.request_id for record in page.records]
            query.page_token = page.next_page_token
            pages += 1
    # The even-numbered decisions are those of "w0", and they are listed from the newest down to `from_ms`.
    assert found == [f"r{index}" for index in range(78, 3, -2)] and pages > 1


async def test_invalid_request_names_the_field(catalog: RunningCatalog) -> None:
    wrong_choice = decision("r", decided_ms=1)
    wrong_choice.attempts[0].choice = 4
    assert await invalid_field(append(catalog)) == "records"
    assert await invalid_field(append(catalog, wrong_choice)) == "choice"
    assert await invalid_field(append(catalog, decision("", decided_ms=1))) == "request_id"
    assert await invalid_field(append(catalog, decision("r", decided_ms=0))) == "decided_ms"
    assert await invalid_field(listed_ids(catalog, page_token="wrong")) == "page_token"


async def test_corrupt_batch_is_skipped_until_it_is_appended_again(catalog: RunningCatalog) -> None:
    await append(catalog, decision("intact", decided_ms=1_000))
    (key,) = await append(catalog, decision("corrupt", decided_ms=2_000))
    await catalog.store.put(key, b'{"request_id":"forged"}\n')
    with patch("segue_catalog.facts.decisions.log") as log:
        assert await listed_ids(catalog) == ["intact"]
    log.warning.assert_called_once_with("decision batch is missing or corrupt", key=key)
    assert not await append(catalog, decision("corrupt", decided_ms=2_000))
    assert await listed_ids(catalog) == ["corrupt", "intact"]


@pytest.mark.parametrize("limited", ["etcd", "bucket"])
async def test_oldest_batches_free_space_without_a_collection(limited: str) -> None:
    cluster = MemoryCatalog(claimed=False)
    process = cluster.process()
    # Either setting makes a limit of 16 KiB, because the index gets 1/64 of etcd's quota.
    settings = {"etcd_quota_bytes": 1 << 20} if limited == "etcd" else {"decision_bytes": 16 << 10}
    replicas = [cluster.process(lambda: asyncio.sleep(0), **settings).decisions for _ in range(2)]
    for step in range(60):
        batch = [decision(f"r{step}-{n}", cluster.now_ms + step, f"w{n}") for n in range(50)]
        await asyncio.gather(*(replica.append(batch) for replica in replicas))  # The second is a router's retry.

    entries = cluster.etcd.under(cluster.keys.decisions)
    assert {batch_object_key(cluster.keys, entry.key) for entry in entries} == set(cluster.objects)
    total = await DecisionIndex(process.etcd, process.keys).total()
    assert total.object_bytes == sum(len(stored.body) for stored in cluster.objects.values())
    assert total.index_bytes >= sum(len(entry.key) + len(entry.value) for entry in entries)
    assert 12 << 10 < (total.index_bytes if limited == "etcd" else total.object_bytes) <= 16 << 10
    assert (await process.decisions.get("r59-0")).records
    with pytest.raises(UnknownDecisionError):
        await process.decisions.get("r0-0")


OPTIONAL_WORKER = st.sampled_from(("", *WORKERS))
RECORDS = st.builds(decision, st.sampled_from("ab"), st.integers(1, 9), st.sampled_from(WORKERS), OPTIONAL_WORKER)
FILTERS = {
    "request_id": st.sampled_from("ab"),
    "from_ms": st.integers(0, 9),
    "until_ms": st.integers(0, 9),
    "worker": OPTIONAL_WORKER,
    "outcome": st.integers(0, 3),
    "decline": st.just(QUEUE_FULL),
}


@given(records=st.lists(RECORDS, min_size=1, max_size=5), filters=st.fixed_dictionaries({}, optional=FILTERS))
def test_summary_never_excludes_a_batch_with_a_match(
    records: list[decisions_pb2.DecisionRecord], filters: dict[str, Any]
) -> None:
    query = decisions_pb2.ListDecisionsRequest(**filters)
    _, summary = encode_batch(records)
    if any(record_matches(record, query) for record in records):
        assert batch_may_match(summary, query)
