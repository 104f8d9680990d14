"""The cache of lookups does not hide a recurrent state that a known chunk has gained."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

from segue.contracts.v1 import chunks_pb2
from segue.controller.routing.fact_cache import FactCache
from segue.controller.routing.knobs import FactKnobs
from segue.controller.wire.convert import to_proto
from segue_router.catalog.chunk_lookup import ChunkLookup
from tests.libs.controller.routing.test_match import REQUEST, UNSTORED, stored


async def test_chunks_after_the_last_known_state_are_looked_up_again() -> None:
    before, after = stored(400).entries, stored(400, 1_600).entries
    rpc = AsyncMock(
        side_effect=[
            chunks_pb2.LookupResponse(entries=map(to_proto, entries), revision=1) for entries in (before, after[1:])
        ]
    )
    channel, cache = Mock(unary_unary=Mock(return_value=rpc)), FactCache(FactKnobs(ttl_ms=float("inf")))
    lookups = ChunkLookup(channel, cache, Mock(), lambda work, _: asyncio.create_task(work))
    results = [await lookups.lookup(UNSTORED, REQUEST, 60.0) for _ in range(3)]
    assert [result.variant.entries for result in results] == [before, after, after]
    assert [call.args[0].start for call in rpc.await_args_list] == [0, 400]
