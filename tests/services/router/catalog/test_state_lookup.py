"""The cache of lookups hides no recurrent state that a chunk has gained, and a hung catalog delays no request."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock, call

import grpc
import pytest

from segue.contracts.v1 import chunks_pb2
from segue.protocol.wire.convert import to_proto
from segue_router.catalog import chunk_lookup
from segue_router.catalog.chunk_lookup import ChunkLookup
from segue_router.routing.config import FactConfig
from segue_router.routing.fact_cache import FactCache
from tests.services.router.routing.test_match import REQUEST, UNSTORED, stored


async def test_chunks_after_the_last_known_state_are_looked_up_again() -> None:
    before = stored(400).entries
    after = stored(400, 1_600).entries
    rpc = AsyncMock(
        side_effect=[
            chunks_pb2.LookupResponse(entries=map(to_proto, entries), revision=1) for entries in (before, after[1:])
        ]
    )
    channel = Mock(unary_unary=Mock(return_value=rpc))
    cache = FactCache(FactConfig(ttl_ms=float("inf")))
    lookups = ChunkLookup(channel, cache, Mock(), lambda work, _: asyncio.create_task(work))
    results = [await lookups.lookup(UNSTORED, REQUEST, budget_s=60.0) for _ in range(3)]
    assert [result.prompt.entries for result in results] == [before, after, after]
    assert [call.args[0].start for call in rpc.await_args_list] == [0, 400]


async def test_requests_skip_a_hung_catalog_until_a_repeated_lookup_is_answered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = Mock(return_value=0.0)
    metrics = Mock()
    monkeypatch.setattr(chunk_lookup, "now_ms", clock)
    calls: asyncio.Queue[asyncio.Future[chunks_pb2.LookupResponse]] = asyncio.Queue()

    def rpc(query: chunks_pb2.LookupRequest, timeout: float) -> asyncio.Future[chunks_pb2.LookupResponse]:
        response = asyncio.get_running_loop().create_future()
        calls.put_nowait(response)
        return response

    async with asyncio.timeout(60), asyncio.TaskGroup() as tasks:
        channel = Mock(unary_unary=Mock(return_value=rpc))
        lookups = ChunkLookup(channel, FactCache(), metrics, lambda work, _: tasks.create_task(work))
        await lookups.lookup(UNSTORED, REQUEST, budget_s=0.0)
        pending = await calls.get()
        for _ in range(3):
            clock.return_value += 700_000  # Longer than the budget, so the catalog counts as hung.
            await lookups.lookup(UNSTORED, REQUEST, budget_s=600.0)
            assert metrics.record_lookup.call_args == call("skipped") and calls.empty()
            pending.set_exception(grpc.aio.AioRpcError(grpc.StatusCode.DEADLINE_EXCEEDED, Mock(), Mock()))
            pending = await calls.get()
        pending.set_result(chunks_pb2.LookupResponse(revision=1))
    async with asyncio.timeout(60), asyncio.TaskGroup() as tasks:
        result = tasks.create_task(lookups.lookup(UNSTORED, REQUEST, budget_s=600.0))
        (await calls.get()).set_result(chunks_pb2.LookupResponse(revision=2))
    assert result.result().revision == 2
