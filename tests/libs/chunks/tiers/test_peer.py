"""The peer tier over a real socket: epoch fencing, limits, network faults and malformed responses."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from segue.chunks.errors import (
    AbortedError,
    BusyPeerError,
    MissingObjectError,
    ServerFailedError,
    SizeMismatchError,
    StaleEpochError,
    TierError,
    TierTimeoutError,
    UnreachableError,
)
from segue.chunks.tiers.base import Transfer
from segue.chunks.tiers.peer import PIECE_BYTES, PeerClient
from segue.chunks.tiers.ram import RamTier
from segue.chunks.tiers.ssd import SsdTier
from segue.chunks.verification import open_verified
from segue.continuation.layout import LayerGroup
from segue.contracts.v1 import worker_pb2 as pb
from segue.contracts.v1 import worker_pb2_grpc
from tests.libs.chunks.background import TIMEOUT_S, FaultyLink, wait_until
from tests.libs.chunks.peers import EPOCH, ServedPeer
from tests.libs.chunks.samples import sample
from tests.support.fault_proxy import Direction

DOWN = frozenset({Direction.DOWN})
# Objects of this group are just over 3 MiB, or four pieces.
LARGE = LayerGroup(None, 1, 256, "float32", tuple(range(6)))


@pytest.fixture
def large(directory: SsdTier):
    encoded, expected = sample(time.monotonic_ns(), group=LARGE)
    directory.put(encoded.key, encoded.parts, timeout_s=TIMEOUT_S)
    return encoded, expected


@pytest.fixture
def link(served: ServedPeer) -> Iterator[FaultyLink]:
    link = FaultyLink(served.server.target)
    yield link
    link.close()


def test_object_is_sent_in_pieces_of_at_most_1_mib(served: ServedPeer, large) -> None:
    encoded, expected = large
    key = expected.key

    async def fetch_pieces() -> list[pb.FetchChunkResponse]:
        async with grpc.aio.insecure_channel(served.server.target) as channel:
            request = pb.FetchChunkRequest(
                epoch=EPOCH, fingerprint=key.fingerprint, owner=key.owner, hash=key.hash, group=key.group,
                content_id=key.content_id,
            )  # fmt: skip
            call = worker_pb2_grpc.WorkerStub(channel).FetchChunk(request, timeout=TIMEOUT_S)
            return [piece async for piece in call]

    pieces = served.client_loop.run(fetch_pieces())
    assert len(pieces) == 4 and max(len(piece.data) for piece in pieces) == PIECE_BYTES
    assert b"".join(piece.data for piece in pieces) == encoded.to_bytes()
    opened = open_verified(served.peer, expected, timeout_s=TIMEOUT_S)
    assert bytes(opened.view.data) == encoded.to_bytes()
    assert (
        served.client.counts.transferred_bytes["read"]
        == encoded.size
        == served.chunks.counts.served_bytes - encoded.size
    )
    opened.release()


def test_stale_epoch_is_refused(served: ServedPeer, large) -> None:
    stale = served.connect(served.server.target, EPOCH - 1)
    with pytest.raises(StaleEpochError, match=str(EPOCH)):
        open_verified(stale, large[1], timeout_s=TIMEOUT_S)
    with pytest.raises(StaleEpochError):
        stale.stat(large[1].key, timeout_s=TIMEOUT_S)
    assert served.client.counts.errors["stale_epoch"] == 2 and served.chunks.counts.served_bytes == 0


def test_restarted_peer_requires_its_new_epoch(served: ServedPeer, large) -> None:
    open_verified(served.peer, large[1], timeout_s=TIMEOUT_S).release()
    served.servicer.epoch = EPOCH + 1
    with pytest.raises(StaleEpochError):
        open_verified(served.peer, large[1], timeout_s=TIMEOUT_S)
    open_verified(served.connect(served.server.target, EPOCH + 1), large[1], timeout_s=TIMEOUT_S).release()


def test_channels_are_reused(served: ServedPeer, large) -> None:
    for _ in range(3):
        open_verified(served.connect(served.server.target), large[1], timeout_s=TIMEOUT_S).release()
        served.peer.stat(large[1].key, timeout_s=TIMEOUT_S)
    assert served.dialed == [served.server.target]


def test_peer_serves_from_ram(directory: SsdTier) -> None:
    memory = RamTier(1 << 24)
    served = ServedPeer(directory, memory)
    encoded, expected = sample(time.monotonic_ns(), group=LARGE)
    try:
        with pytest.raises(MissingObjectError):
            open_verified(served.peer, expected, timeout_s=TIMEOUT_S)
        memory.put(encoded.key, encoded.parts, timeout_s=TIMEOUT_S)
        open_verified(served.peer, expected, timeout_s=TIMEOUT_S).release()
        assert (
            memory.counts.transferred_bytes["read"] == encoded.size and directory.counts.transferred_bytes["read"] == 0
        )
        wait_until(lambda: memory.occupancy().readers == 0)
        assert served.chunks.counts.served_bytes == encoded.size and served.client.counts.errors["missing"] == 1
    finally:
        served.close()


@pytest.mark.parametrize("medium", ["memory", "directory"])
def test_removal_during_a_send_does_not_corrupt_it(directory: SsdTier, medium: str) -> None:
    memory = RamTier(1 << 22)
    served = ServedPeer(directory if medium == "directory" else None, memory if medium == "memory" else None)
    tier = directory if medium == "directory" else memory
    encoded, expected = sample(time.monotonic_ns(), group=LARGE)
    other, _ = sample(time.monotonic_ns() + 1, group=LARGE)
    tier.put(encoded.key, encoded.parts, timeout_s=TIMEOUT_S)
    key = expected.key
    request = pb.FetchChunkRequest(
        fingerprint=key.fingerprint, owner=key.owner, hash=key.hash, group=key.group, content_id=key.content_id
    )

    async def read() -> bytes:
        pieces = served.chunks.stream(request)
        data = [(await anext(pieces)).data]
        tier.remove(key, timeout_s=TIMEOUT_S)
        try:
            tier.put(other.key, other.parts, timeout_s=TIMEOUT_S)
        except TierError:
            assert medium == "memory"  # The borrowed object still occupies the space.
        data += [piece.data async for piece in pieces]
        return b"".join(data)

    try:
        assert served.server_loop.run(read()) == encoded.to_bytes()
        assert tier.occupancy().readers == 0
        tier.put(other.key, other.parts, timeout_s=TIMEOUT_S)
    finally:
        served.close()


def test_server_limits_concurrent_streams(directory: SsdTier, large) -> None:
    served = ServedPeer(directory, streams=1)
    key = large[1].key
    request = pb.FetchChunkRequest(
        fingerprint=key.fingerprint, owner=key.owner, hash=key.hash, group=key.group, content_id=key.content_id
    )
    try:
        pieces = served.chunks.stream(request)

        async def first() -> int:
            return len((await anext(pieces)).data)

        assert served.server_loop.run(first()) == PIECE_BYTES
        assert served.chunks.counts.streams == 1
        with pytest.raises(BusyPeerError):
            open_verified(served.peer, large[1], timeout_s=TIMEOUT_S)
        served.server_loop.run(pieces.aclose())
        assert served.chunks.counts.streams == 0
        open_verified(served.peer, large[1], timeout_s=TIMEOUT_S).release()
        counts = served.chunks.counts
        wait_until(lambda: counts.streams == 0)
        assert counts.served_bytes == large[0].size and served.client.counts.errors["busy"] == 1
    finally:
        served.close()


def count_receiving(client: PeerClient) -> list[int]:
    """Return a list that gets the number of running downloads whenever one starts or ends."""
    history, receive = [0], client._receive

    async def counted(*args):
        history.append(history[-1] + 1)
        try:
            return await receive(*args)
        finally:
            history.append(history[-1] - 1)

    client._receive = counted
    return history


def test_client_limits_concurrent_calls(directory: SsdTier, large) -> None:
    served = ServedPeer(directory, calls=2)
    receiving = count_receiving(served.client)
    try:
        threads = [
            threading.Thread(target=lambda: open_verified(served.peer, large[1], timeout_s=TIMEOUT_S).release())
            for _ in range(8)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert max(receiving) <= 2 and served.client.counts.transfers["read"] == 8
        assert receiving[-1] == served.client._gate.used == 0
    finally:
        served.close()


def test_cancellation_frees_client_and_server(served: ServedPeer, link: FaultyLink, large) -> None:
    slow = served.connect(link.proxy.address)
    slow.probe(TIMEOUT_S)  # Connect first, or the connect timeout could end the read.
    link.apply(lambda proxy: proxy.blackhole(directions=DOWN))
    transfer = Transfer()
    with ThreadPoolExecutor(1) as executor:
        read = executor.submit(open_verified, slow, large[1], timeout_s=TIMEOUT_S, abort=transfer)
        wait_until(lambda: served.client._gate.used == large[0].size)
        transfer.set()
        assert isinstance(read.exception(), AbortedError)
    wait_until(lambda: served.client._gate.used == 0)
    link.apply(lambda proxy: proxy.heal())
    link.apply(lambda proxy: proxy.reset())
    wait_until(lambda: served.chunks.counts.streams == 0)
    assert served.directory.occupancy().readers == 0


def test_unresponsive_peer_times_out(served: ServedPeer, link: FaultyLink, large) -> None:
    served.connect(link.proxy.address).probe(TIMEOUT_S)
    link.apply(lambda proxy: proxy.blackhole(directions=DOWN))
    with pytest.raises(TierTimeoutError):
        open_verified(served.connect(link.proxy.address), large[1], timeout_s=0.3)
    assert served.client.counts.errors["timeout"] == 1


def test_reset_in_the_middle_of_a_body(served: ServedPeer, link: FaultyLink, large) -> None:
    cut = served.connect(link.proxy.address)
    link.apply(lambda proxy: proxy.cut_after(1_500_000, DOWN))
    transfer = Transfer()
    with pytest.raises(UnreachableError):
        open_verified(cut, large[1], timeout_s=TIMEOUT_S, abort=transfer)
    assert transfer.received_bytes < large[0].size
    link.apply(lambda proxy: proxy.heal())
    opened = open_verified(cut, large[1], timeout_s=TIMEOUT_S)
    assert bytes(opened.view.data) == large[0].to_bytes()
    opened.release()


def test_connection_refused(served: ServedPeer, large) -> None:
    with pytest.raises(TierError):
        open_verified(served.connect("127.0.0.1:9"), large[1], timeout_s=TIMEOUT_S)
    assert served.client.counts.errors["failed"] + served.client.counts.errors["timeout"] == 1


class ScriptedChunks:
    """Replaces the server's chunk source and sends the given pieces."""

    def __init__(self, pieces: list[pb.FetchChunkResponse]) -> None:
        self.pieces = pieces

    async def stream(self, request):
        for piece in self.pieces:
            yield piece


@pytest.mark.parametrize(
    ("fault", "error"),
    [
        ("wrong size", SizeMismatchError),
        ("gap", ServerFailedError),
        ("oversized piece", ServerFailedError),
        ("too much", ServerFailedError),
        ("too little", UnreachableError),
        ("empty pieces", ServerFailedError),
    ],
)
def test_malformed_response_is_rejected(served: ServedPeer, large, fault: str, error: type[TierError]) -> None:
    data, size = large[0].to_bytes(), large[0].size

    def piece(offset: int, end: int) -> pb.FetchChunkResponse:
        return pb.FetchChunkResponse(offset=offset, data=data[offset:end], size=size)

    served.servicer.chunks = ScriptedChunks(
        {
            "wrong size": [pb.FetchChunkResponse(offset=0, data=data[:10], size=size + 1)],
            "gap": [piece(0, PIECE_BYTES), piece(2 * PIECE_BYTES, 3 * PIECE_BYTES)],
            "oversized piece": [piece(0, PIECE_BYTES + 1)],
            "too much": [
                piece(0, PIECE_BYTES), piece(PIECE_BYTES, 2 * PIECE_BYTES), piece(2 * PIECE_BYTES, 3 * PIECE_BYTES),
                pb.FetchChunkResponse(offset=3 * PIECE_BYTES, data=bytes(PIECE_BYTES), size=size),
            ],
            "too little": [piece(0, PIECE_BYTES)],
            "empty pieces": [piece(0, 0), piece(0, 0)],
        }[fault]
    )  # fmt: skip
    with pytest.raises(error):
        open_verified(served.peer, large[1], timeout_s=TIMEOUT_S)


def test_least_recently_used_channel_is_closed(served: ServedPeer, link: FaultyLink, monkeypatch) -> None:
    monkeypatch.setattr("segue.chunks.tiers.peer._MAX_CONNECTIONS", 1)
    addresses = [served.server.target, link.proxy.address, served.server.target]
    for address in addresses:
        served.connect(address).probe(TIMEOUT_S)
    assert served.dialed == addresses
