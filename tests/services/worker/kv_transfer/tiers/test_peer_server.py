"""The peer server streams byte ranges in bounded pieces and always releases the objects that it borrowed."""

import asyncio
from contextlib import aclosing, closing

import pytest

from segue.chunks.tiers.peer import PIECE_BYTES
from segue.chunks.tiers.ssd import SsdTier
from segue.continuation.keys import ObjectKey
from segue.contracts.v1 import worker_pb2
from segue_worker.kv_transfer.base import StreamLimitError
from segue_worker.kv_transfer.metrics import PeerServerCounts
from segue_worker.kv_transfer.tiers.peer_server import PeerServer
from tests.services.catalog.support.server import until
from tests.services.worker.kv_transfer.support.faults import stalled

KEY = ObjectKey("01" * 32, "02" * 16, "03" * 32, "full", "04" * 32)
DATA = bytes(range(251)) * 10_000


def request(**fields) -> worker_pb2.FetchChunkRequest:
    return worker_pb2.FetchChunkRequest(
        fingerprint=KEY.fingerprint, owner=KEY.owner, hash=KEY.hash, group=KEY.group, **fields
    )


@pytest.fixture
def ssd(tmp_path):
    with closing(SsdTier(tmp_path, cap=1 << 30)) as tier:
        tier.put(KEY, [memoryview(DATA)], timeout_s=30)
        yield tier


@pytest.fixture
async def server(ssd):
    async with aclosing(PeerServer([ssd], PeerServerCounts(), max_streams=1)) as server:
        yield server


@pytest.mark.parametrize(("offset", "length"), [(0, 0), (1_000, PIECE_BYTES + 5), (len(DATA) + 1, 0)])
async def test_the_requested_range_arrives_in_pieces(server, offset, length):
    pieces = [piece async for piece in server.stream(request(content_id=KEY.content_id, offset=offset, length=length))]
    assert all(0 < len(piece.data) <= PIECE_BYTES and piece.size == len(DATA) for piece in pieces)
    identical = b"".join(piece.data for piece in pieces) == DATA[offset:][: length or None]
    assert identical


async def test_a_different_content_id_is_missing(server):
    with pytest.raises(KeyError):
        await anext(server.stream(request(content_id="00" * 32)))
    assert server.counts == PeerServerCounts()


async def test_a_stream_holds_its_object_and_slot_until_it_is_closed(server, ssd):
    async with aclosing(server.stream(request())) as stream:
        await anext(stream)
        assert ssd.occupancy().readers == 1
        with pytest.raises(StreamLimitError):
            await anext(server.stream(request()))
    assert (ssd.occupancy().readers, server.counts) == (0, PeerServerCounts())


async def test_a_disconnect_while_the_object_is_being_borrowed_does_not_leak_it(server, ssd):
    with stalled(ssd, "get") as borrowing:
        first_piece = asyncio.ensure_future(anext(server.stream(request())))
        await until(borrowing.is_set)
        first_piece.cancel()
    await asyncio.wait([first_piece])
    await server.aclose()
    assert ssd.occupancy().readers == 0
