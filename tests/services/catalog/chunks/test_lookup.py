"""Lookup returns exactly the longest stored prefix, and only records that match the caller's tokens."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from segue.continuation.chunking import CHUNK_TOKENS
from segue.contracts.v1 import chunks_pb2
from tests.services.catalog.support.factories import FULL, TOKENS, Tenant, hashes, hex_id, make_tokens
from tests.services.catalog.support.memory_catalog import TENANTS, MemoryCatalog
from tests.services.catalog.support.server import RunningCatalog, found_hashes, invalid_field


@pytest.mark.slow
async def test_prefixes_around_the_read_batch_sizes_are_found_exactly(catalog: RunningCatalog) -> None:
    tenant = Tenant()
    tokens = make_tokens(range(660))
    chunks = tenant.chain(tokens, groups=[FULL])
    written = 0
    for stored in (0, 1, 99, 100, 101, 199, 200, 201, 399, 400, 401, 600, 650):
        await catalog.write_records(tenant, chunks[written:stored])
        written = stored
        response = await catalog.stub.Lookup(tenant.lookup(tokens))
        assert found_hashes(response) == hashes(chunks[:stored])
        assert not response.HasField("tail") and response.revision > 0


async def test_known_hash_and_owner_replace_the_salt(
    catalog: RunningCatalog, tenant: Tenant, chain: list[chunks_pb2.Chunk]
) -> None:
    async def lookup(after: str, start: int = 0, salt: str = "") -> list[str]:
        request = chunks_pb2.LookupRequest(
            fingerprint=tenant.fingerprint,
            tenant_salt=salt,
            owner=tenant.owner,
            after=after,
            start=start,
            tokens=TOKENS[start:],
        )
        return found_hashes(await catalog.stub.Lookup(request))

    assert await lookup(chain[0].parent) == await lookup(chain[0].parent, salt=tenant.salt) == hashes(chain)
    assert await lookup(chain[0].hash, start=256) == hashes(chain[1:])
    assert await lookup(hex_id()) == []


CHUNK_IDS = st.lists(st.integers(1, 2), max_size=4)


@pytest.mark.slow
@settings(max_examples=40, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(
    published=st.lists(st.tuples(CHUNK_IDS, st.integers(0, 15)), max_size=5),
    queried=CHUNK_IDS,
    extra=st.integers(0, 2 * CHUNK_TOKENS + 3),
    known_chunks=st.integers(0, 4),
)
async def test_lookup_agrees_with_a_set_of_token_prefixes(
    catalog: RunningCatalog, published: list[tuple[list[int], int]], queried: list[int], extra: int, known_chunks: int
) -> None:
    tenant = Tenant()
    stored: set[tuple[int, ...]] = set()
    for chunk_ids, tail_pages in published:
        tokens = make_tokens(chunk_ids, 16 * tail_pages)
        await catalog.write_records(tenant, tenant.chain(tokens))
        stored |= {tuple(tokens[: CHUNK_TOKENS * count]) for count in range(1, len(chunk_ids) + 2)}

    tokens = make_tokens(queried, extra)
    known = [chunk for chunk in tenant.chain(tokens) if not chunk.tail][:known_chunks]
    stored_ends = {len(prefix) for prefix in stored if tuple(tokens[: len(prefix)]) == prefix}
    end = CHUNK_TOKENS * len(known)
    full_ends = []
    while end + CHUNK_TOKENS in stored_ends:
        end += CHUNK_TOKENS
        full_ends.append(end)
    tail_end = max(stored_ends.intersection(range(end + 1, end + CHUNK_TOKENS)), default=0)

    response = await catalog.stub.Lookup(tenant.lookup(tokens, known[-1] if known else None))
    assert [entry.chunk.end for entry in response.entries] == full_ends
    assert response.tail.chunk.end == tail_end


async def test_longest_matching_tail_is_returned(catalog: RunningCatalog) -> None:
    tenant = Tenant()
    for length in (16, 48, 240):
        await catalog.write_records(tenant, tenant.chain(make_tokens([1], extra=length)))
    await catalog.write_records(tenant, tenant.chain(make_tokens([1]) + [3] * 224))  # Another conversation's tail.
    # For each number of tokens after the first chunk, the longest of the three tails that fits into them.
    for extra, expected in {15: 0, 16: 16, 47: 16, 48: 48, 239: 48, 240: 240, 255: 240, 600: 240}.items():
        response = await catalog.stub.Lookup(tenant.lookup(make_tokens([1], extra=extra)))
        assert len(response.entries) == 1
        assert response.tail.chunk.end - response.tail.chunk.start == expected, extra


async def test_other_tenants_and_models_find_nothing(
    catalog: RunningCatalog, tenant: Tenant, chain: list[chunks_pb2.Chunk]
) -> None:
    assert found_hashes(await catalog.stub.Lookup(tenant.lookup(TOKENS))) == hashes(chain)
    for other in (Tenant(fingerprint=tenant.fingerprint), Tenant(salt=tenant.salt)):
        assert not found_hashes(await catalog.stub.Lookup(other.lookup(TOKENS)))


@pytest.mark.parametrize(("field", "value"), [("parent", "11" * 32), ("start", 512), ("end", 300)])
async def test_mismatching_record_ends_the_prefix_and_counts_as_a_conflict(
    catalog: RunningCatalog, tenant: Tenant, chain: list[chunks_pb2.Chunk], field: str, value: object
) -> None:
    setattr(chain[1], field, value)
    await catalog.write_records(tenant, chain)
    assert found_hashes(await catalog.stub.Lookup(tenant.lookup(TOKENS))) == [chain[0].hash]
    assert catalog.metric("segue_catalog_conflicts_total", where="lookup") == 1


async def test_long_prefix_takes_two_round_trips() -> None:
    cluster = MemoryCatalog()
    tokens = make_tokens(range(128), extra=255)
    await cluster.checkpoint(TENANTS[0].chain(tokens))
    servicer = cluster.process()
    await servicer.models.model(TENANTS[0].fingerprint)  # A process reads each model once.
    with patch.object(servicer.etcd, "read", wraps=servicer.etcd.read) as read:
        response = await servicer.lookup.longest_prefix(TENANTS[0].lookup(tokens))
    assert len(response.entries) == 128 and response.tail.chunk.end == 128 * CHUNK_TOKENS + 240
    assert read.await_count == 2


@pytest.mark.parametrize("stored", [1, 2], ids=["parent missing", "parent stored"])
async def test_lookup_before_an_upload_of_new_chunks_takes_one_round_trip(stored: int) -> None:
    cluster = MemoryCatalog()
    tokens = make_tokens(range(5), extra=100)
    chunks = TENANTS[0].chain(tokens)
    await cluster.checkpoint(chunks[:stored])
    servicer = cluster.process()
    await servicer.models.model(TENANTS[0].fingerprint)
    request = TENANTS[0].lookup(tokens, after=chunks[1])
    request.verify_objects = True
    with patch.object(servicer.etcd, "read", wraps=servicer.etcd.read) as read:
        response = await servicer.lookup.longest_prefix(request)
    assert not response.entries and response.parent_missing == (stored == 1)
    assert read.await_count == 1


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("overrides", "field"),
    [
        ({"fingerprint": "AB" * 32}, "fingerprint"),
        ({"fingerprint": ""}, "fingerprint"),
        ({"tenant_salt": "ab"}, "tenant_salt"),
        ({"tenant_salt": ""}, "tenant_salt"),
        ({"after": "zz"}, "after"),
        ({"after": "ab" * 32}, "after"),
        ({"after": "ab" * 32, "tenant_salt": ""}, "owner"),
        ({"start": 256}, "after"),
        ({"start": 3}, "start"),
        ({"tokens": [1 << 31]}, "tokens"),
    ],
)
async def test_invalid_request_names_the_field(catalog: RunningCatalog, overrides: dict[str, Any], field: str) -> None:
    valid = {"fingerprint": hex_id(), "tenant_salt": hex_id(), "tokens": TOKENS}
    assert await invalid_field(catalog.stub.Lookup(chunks_pb2.LookupRequest(**valid | overrides))) == field


async def test_empty_sequence_finds_nothing(catalog: RunningCatalog) -> None:
    response = await catalog.stub.Lookup(Tenant().lookup([]))
    assert not found_hashes(response) and response.revision > 0
