"""ListChunks pages through all tenants in order, and applies its filters."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import pytest

from segue.contracts.v1 import chunks_pb2
from segue_catalog.chunks.listing import list_chunks
from segue_catalog.chunks.records import Record
from tests.services.catalog.support.factories import FULL, Tenant, hashes, make_tokens
from tests.services.catalog.support.memory_catalog import MemoryCatalog
from tests.services.catalog.support.server import RunningCatalog, invalid_field


async def list_all(catalog: RunningCatalog, **fields: Any) -> list[chunks_pb2.Chunk]:
    request = chunks_pb2.ListChunksRequest(**fields)
    found = []
    while True:
        page = await catalog.stub.ListChunks(request)
        assert len(page.chunks) <= (request.page_size or 500)
        found += (listed.chunk for listed in page.chunks)
        if not page.next_page_token:
            return found
        request.page_token = page.next_page_token


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("page_size", [0, 1, 7])
async def test_every_filter_selects_the_same_chunks_at_any_page_size(catalog: RunningCatalog, page_size: int) -> None:
    first = Tenant("aa" * 32, "01" * 32)
    second = Tenant("aa" * 32, "02" * 32)
    other_model = Tenant("bb" * 32, first.salt)
    stored = []
    for tenant in (first, second, other_model):
        chunks = tenant.chain(make_tokens(range(7)), groups=[FULL])
        await catalog.write_records(tenant, chunks)
        stored += ((chunk.owner, chunk.hash, tenant.fingerprint) for chunk in chunks)
    some_hash = stored[3][1]
    for owner, fingerprint, hash_prefix in (
        ("", "", ""),
        (first.owner, "", ""),
        ("", other_model.fingerprint, ""),
        ("", "", some_hash[:1]),
        ("", "", some_hash),
        (first.owner, first.fingerprint, some_hash[:3]),
        (second.owner, other_model.fingerprint, ""),
        ("ab" * 16, "", ""),
    ):
        expected = [
            name
            for own, name, model in sorted(stored)
            if owner in ("", own) and fingerprint in ("", model) and name.startswith(hash_prefix)
        ]
        found = await list_all(
            catalog, page_size=page_size, owner=owner, fingerprint=fingerprint, hash_prefix=hash_prefix
        )
        assert hashes(found) == expected


async def test_published_chunks_are_listed_in_full_and_marked_ones_not_at_all(
    catalog: RunningCatalog, chain: list[chunks_pb2.Chunk]
) -> None:
    def mark(record: Record) -> bool:
        record.mark_for_deletion(record.chunk.objects)
        return True

    await catalog.servicer.records.update([catalog.keys.chunk(chain[0].owner, chain[0].hash)], mark)
    found = await list_all(catalog)
    for chunk in found:
        chunk.ClearField("created_ms")
    assert found == sorted(chain[1:], key=lambda chunk: chunk.hash)


async def test_invalid_request_names_the_field(catalog: RunningCatalog) -> None:
    assert await invalid_field(list_all(catalog, page_token="wrong")) == "page_token"
    assert await invalid_field(list_all(catalog, owner="ab" * 16, page_token="cd" * 48)) == "page_token"
    assert await invalid_field(list_all(catalog, page_size=501)) == "page_size"
    assert await invalid_field(list_all(catalog, hash_prefix="xy")) == "hash_prefix"


async def test_search_by_hash_reads_only_matches_and_a_bounded_number_of_tenants() -> None:
    cluster = MemoryCatalog()
    tenants = sorted((Tenant() for _ in range(150)), key=lambda tenant: tenant.owner)
    (wanted,), _ = [await cluster.store_prompts(tenant, count=2) for tenant in tenants][-1]
    records = cluster.process().records
    request = chunks_pb2.ListChunksRequest(hash_prefix=wanted.hash)
    with patch.object(records.etcd, "read", wraps=records.etcd.read) as read:
        first = await list_chunks(records, request)
    ranges = [call.args[0][0] for call in read.call_args_list if call.args[0][0].start.startswith(cluster.keys.chunks)]
    # A page covers 100 tenants, and reads one key of each.
    assert not first.chunks and len(ranges) == 100 and all(found.end == found.start + b"\0" for found in ranges)
    request.page_token = first.next_page_token
    second = await list_chunks(records, request)
    assert [listed.chunk.hash for listed in second.chunks] == [wanted.hash] and not second.next_page_token
