"""Optimistic retries are bounded, and they prevent records of chunks that no longer exist."""

from __future__ import annotations

from functools import partial
from unittest.mock import AsyncMock

import pytest

from segue.contracts.v1 import chunks_pb2
from segue_catalog.errors import ContendedError
from segue_catalog.facts.access import MAX_ATTEMPTS, retry_on_conflict
from tests.services.catalog.support.memory_catalog import TENANTS, BeforeRequest, MemoryCatalog, chain_of


async def test_retries_stop_after_the_attempt_limit() -> None:
    attempt = AsyncMock(return_value=None)
    with pytest.raises(ContendedError):
        await retry_on_conflict("test", attempt)
    assert attempt.await_count == MAX_ATTEMPTS


async def test_record_is_not_written_if_its_chunk_is_removed_between_the_read_and_the_write() -> None:
    cluster, chunk = MemoryCatalog(), chain_of("main")[0]
    await cluster.checkpoint([chunk])
    servicer = cluster.process(BeforeRequest(2, partial(cluster.purge, 0)))
    response = await servicer.pins.pin(chunks_pb2.PinRequest(chunks=TENANTS[0].ids(chunk)))
    assert response.unknown == [chunk.hash] and not cluster.hashes_with("pins")
