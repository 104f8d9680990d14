"""The peer server holds an object for a whole stream, limits the streams, and is not held up by a hung disk."""

import asyncio
import os
from contextlib import aclosing, closing

import pytest

from segue.continuation.layout import LayerGroup
from segue.contracts.v1 import worker_pb2
from segue_worker.kv_transfer.base import StreamLimitError
from segue_worker.kv_transfer.metrics import PeerServerCounts
from segue_worker.kv_transfer.tiers.peer.pieces import decode_piece
from segue_worker.kv_transfer.tiers.peer.server import PeerServer
from segue_worker.kv_transfer.tiers.ssd.tier import SsdTier
from tests.services.worker.kv_transfer.support.faults import stalled
from tests.services.worker.kv_transfer.tiers.support.background import NEVER_S
from tests.services.worker.kv_transfer.tiers.support.memory import commit, new_ram
from tests.services.worker.kv_transfer.tiers.support.samples import sample
from tests.support.polling import until

# An object of this group takes four pieces.
LARGE = LayerGroup(window=None, kv_heads=1, head_dim=256, dtype="float32", layers=tuple(range(6)))
IN_RAM = sample(seed=0, group=LARGE).encoded
ON_SSD = sample(seed=1, group=LARGE).encoded


def request(encoded, **fields) -> worker_pb2.FetchChunkRequest:
    key = encoded.key
    return worker_pb2.FetchChunkRequest(
        fingerprint=key.fingerprint, owner=key.owner, hash=key.hash, group=key.group, **fields
    )


async def receive(stream) -> bytes:
    return b"".join([decode_piece(response)[1] async for response in stream])


@pytest.fixture
def ram():
    ram = new_ram(IN_RAM.size)
    commit(ram, IN_RAM).release()
    return ram


@pytest.fixture
def ssd(tmp_path):
    with closing(SsdTier(tmp_path, cap=1 << 30, stall_s=NEVER_S)) as tier:
        tier.put(ON_SSD.key, ON_SSD.parts, timeout_s=30)
        yield tier


@pytest.fixture
async def server(ram, ssd):
    async with aclosing(PeerServer([ram, ssd], PeerServerCounts(), max_streams=1, wait_s=NEVER_S)) as server:
        yield server


async def test_a_different_content_id_is_missing(server):
    with pytest.raises(KeyError):
        await anext(server.stream(request(ON_SSD, content_id="00" * 32)))
    assert server.counts == PeerServerCounts()


@pytest.mark.parametrize("encoded", [IN_RAM, ON_SSD], ids=["ram", "ssd"])
async def test_removal_during_a_stream_does_not_corrupt_it(server, ram, ssd, encoded):
    stream = server.stream(request(encoded))
    first = decode_piece(await anext(stream))[1]
    ram.remove(encoded.key)
    ssd.remove(encoded.key, timeout_s=30)
    with ram.allocate(IN_RAM.size, timeout_s=0) as allocation:
        allocation.data[:] = bytes(IN_RAM.size)
    identical = bytes(first) + await receive(stream) == encoded.to_bytes()
    assert identical and ram.occupancy().readers == ssd.occupancy().readers == 0


async def test_requests_beyond_the_limit_wait_in_a_bounded_queue(server, ssd):
    async with aclosing(server.stream(request(ON_SSD))) as stream:
        await anext(stream)
        # Four requests may wait for each stream, and this server has one stream.
        waiting = [asyncio.ensure_future(receive(server.stream(request(IN_RAM)))) for _ in range(4)]
        await until(lambda: server.waiting == 4)
        assert ssd.occupancy().readers == server.counts.streams == 1
        with pytest.raises(StreamLimitError):
            await anext(server.stream(request(IN_RAM)))
        with pytest.raises(KeyError):
            await anext(server.stream(request(IN_RAM, content_id="00" * 32)))
    assert [len(data) for data in await asyncio.gather(*waiting)] == [IN_RAM.size] * 4
    await until(lambda: ssd.occupancy().readers == server.counts.streams == 0)


@pytest.mark.parametrize("call", ["open", "preadv", "close"])
async def test_a_stream_from_a_hung_disk_can_be_cancelled_and_then_leaks_nothing(server, ssd, call):
    with stalled(os, call) as hung:
        stuck = asyncio.ensure_future(receive(server.stream(request(ON_SSD))))
        await until(hung.is_set)
        stuck.cancel()
        assert len(await receive(server.stream(request(IN_RAM)))) == IN_RAM.size
        assert stuck.cancelled() and ssd.occupancy().readers == 1
    await until(lambda: ssd.occupancy().readers == 0)
