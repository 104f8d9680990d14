"""The peer tier over a real socket: epoch fencing, limits, network faults and malformed responses."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from queue import SimpleQueue
from unittest.mock import patch

import grpc
import pytest

from segue.continuation.layout import LayerGroup
from segue.contracts.v1 import worker_pb2 as pb
from segue.contracts.v1 import worker_pb2_grpc
from segue_worker.kv_transfer.metrics import PeerServerCounts
from segue_worker.kv_transfer.tiers.base import ANY_CONTENT, Transfer
from segue_worker.kv_transfer.tiers.errors import (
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
from segue_worker.kv_transfer.tiers.peer import client as peer
from segue_worker.kv_transfer.tiers.peer.pieces import PIECE_BYTES, decode_piece, encode_piece
from segue_worker.kv_transfer.tiers.peer.server import PeerServer
from segue_worker.kv_transfer.tiers.ssd.tier import SsdTier
from tests.services.worker.kv_transfer.tiers.support.background import NEVER_S, TIMEOUT_S, FaultyLink, wait_until
from tests.services.worker.kv_transfer.tiers.support.memory import commit, delivers, new_ram, read
from tests.services.worker.kv_transfer.tiers.support.peers import EPOCH, ServedPeer
from tests.services.worker.kv_transfer.tiers.support.samples import Sample, sample
from tests.support.fault_proxy import Direction

DOWN = frozenset({Direction.DOWN})
# Objects of this group are just over 3 MiB, or four pieces.
LARGE = LayerGroup(window=None, kv_heads=1, head_dim=256, dtype="float32", layers=tuple(range(6)))


@pytest.fixture
def large(directory: SsdTier):
    encoded, expected = sample(time.monotonic_ns(), group=LARGE)
    directory.put(encoded.key, encoded.parts, timeout_s=TIMEOUT_S)
    return Sample(encoded, expected)


@pytest.fixture
def link(served: ServedPeer) -> Iterator[FaultyLink]:
    link = FaultyLink(served.server.target)
    yield link
    link.close()


def test_a_generated_client_receives_pieces_of_at_most_1_mib(served: ServedPeer, large) -> None:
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
    assert {(piece.size, piece.content_id) for piece in pieces} == {(encoded.size, key.content_id)}
    assert delivers(served.peer, encoded, replace(expected, content=ANY_CONTENT))
    assert served.client.counts.transferred_bytes["read"] == encoded.size
    assert served.chunks.counts.served_bytes == served.directory.counts.transferred_bytes["read"] == 2 * encoded.size


@pytest.mark.parametrize("length", [0, 1, 127, 128, 16_384, PIECE_BYTES])
@pytest.mark.parametrize("offset", [0, 1 << 33])
def test_pieces_are_compatible_with_protobuf(length: int, offset: int) -> None:
    message = pb.FetchChunkResponse(offset=offset, data=b"x" * length, size=7, content_id="ab")
    encoded = encode_piece(memoryview(message.data), offset, 7, "ab")
    assert pb.FetchChunkResponse.FromString(encoded) == message
    for response in (encoded, message.SerializeToString()):
        piece, data = decode_piece(response)
        assert (piece.offset, piece.size, piece.content_id, data == message.data) == (offset, 7, "ab", True)
    assert decode_piece(encoded)[1].obj is encoded


def test_stale_epoch_is_refused(served: ServedPeer, large) -> None:
    stale = served.connect(served.server.target, EPOCH - 1)
    with pytest.raises(StaleEpochError, match=str(EPOCH)):
        read(stale, large.expected)
    with pytest.raises(StaleEpochError):
        served.probe(stale)
    assert served.client.counts.errors["stale_epoch"] == 2 and served.chunks.counts.served_bytes == 0


def test_restarted_peer_requires_its_new_epoch(served: ServedPeer, large) -> None:
    read(served.peer, large.expected)
    served.servicer.epoch = EPOCH + 1
    with pytest.raises(StaleEpochError):
        read(served.peer, large.expected)
    read(served.connect(served.server.target, EPOCH + 1), large.expected)


def test_channels_are_reused(served: ServedPeer, large) -> None:
    for _ in range(3):
        read(served.connect(served.server.target), large.expected)
        served.probe(served.peer)
    assert served.dialed == [served.server.target]


def test_peer_serves_from_ram(directory: SsdTier) -> None:
    memory = new_ram()
    served = ServedPeer(directory, memory)
    encoded, expected = sample(time.monotonic_ns(), group=LARGE)
    try:
        with pytest.raises(MissingObjectError):
            read(served.peer, expected)
        commit(memory, encoded).release()
        read(served.peer, expected)
        assert (
            memory.counts.transferred_bytes["read"] == encoded.size and directory.counts.transferred_bytes["read"] == 0
        )
        wait_until(lambda: memory.occupancy().readers == 0)
        assert served.chunks.counts.served_bytes == encoded.size and served.client.counts.errors["missing"] == 1
    finally:
        served.close()


def test_many_reads_share_few_streams(directory: SsdTier, large) -> None:
    with closing(ServedPeer(directory, streams=2)) as served, ThreadPoolExecutor(8) as executor:
        assert all(executor.map(lambda _: delivers(served.peer, *large), range(8)))


def test_a_peer_that_stays_busy_refuses(served: ServedPeer, large) -> None:
    served.servicer.chunks = PeerServer([served.directory], PeerServerCounts(), max_streams=0)
    with pytest.raises(BusyPeerError):
        read(served.peer, large.expected)
    assert served.client.counts.errors["busy"] == 1


class ScriptedChunks:
    """Replaces the server's chunk source and sends the given pieces. At a None, it waits for `resume`."""

    def __init__(self, pieces: list[pb.FetchChunkResponse | bytes | None]) -> None:
        self.pieces = pieces
        self.resume = threading.Event()
        self.ended = threading.Event()

    async def stream(self, request):
        try:
            for piece in self.pieces:
                while piece is None and not self.resume.is_set():  # noqa: ASYNC110 - another thread sets it
                    await asyncio.sleep(0.002)
                if piece is not None:
                    yield piece
        finally:
            self.ended.set()


def test_only_the_reading_thread_writes_and_cancelling_frees_the_server(served: ServedPeer, large) -> None:
    key = large.expected.key
    buffer = memoryview(bytearray(large.encoded.size))
    first, second = (encode_piece(memoryview(b"x"), offset, buffer.nbytes, key.content_id) for offset in (0, 1))
    served.servicer.chunks = chunks = ScriptedChunks([first, second, None])
    transfer = Transfer()
    arrivals = []
    check = served.peer._check_piece

    def cancel_once_the_next_piece_has_arrived(*args):
        wait_until(lambda: arrivals[0].qsize())
        transfer.set()
        return check(*args)

    with (
        patch.object(peer, "SimpleQueue", lambda: arrivals.append(SimpleQueue()) or arrivals[0]),
        patch.object(served.peer, "_check_piece", cancel_once_the_next_piece_has_arrived),
        pytest.raises(AbortedError),
    ):
        served.peer.read_into(key, buffer, timeout_s=NEVER_S, transfer=transfer)
    assert chunks.ended.wait(TIMEOUT_S) and bytes(buffer[:2]) == b"x\0"


@pytest.mark.parametrize(("silence_s", "timeout_s"), [(0.1, NEVER_S), (NEVER_S, 0.1)])
def test_a_silent_peer_times_out(directory: SsdTier, large, silence_s: float, timeout_s: float) -> None:
    with closing(ServedPeer(directory, silence_s=silence_s)) as served:
        served.servicer.chunks = ScriptedChunks([None])
        with pytest.raises(TierTimeoutError):
            read(served.peer, large.expected, timeout_s)
        assert served.client.counts.errors["timeout"] == 1


def test_a_report_of_corruption_does_not_drop_an_intact_file(served: ServedPeer, large) -> None:
    with patch.object(served.directory, "verify", wraps=served.directory.verify) as verify:
        served.peer.reject(large.expected.key, SizeMismatchError("damaged in transit"))
        wait_until(lambda: verify.called and not served.chunks.counts.streams)
    assert served.chunks.counts.served_bytes == 0 and delivers(served.peer, *large)


def test_reset_in_the_middle_of_a_body(served: ServedPeer, link: FaultyLink, large) -> None:
    cut = served.connect(link.proxy.address)
    link.apply(lambda proxy: proxy.cut_after(1_500_000, DOWN))
    with pytest.raises(UnreachableError):
        read(cut, large.expected)
    link.apply(lambda proxy: proxy.heal())
    assert delivers(cut, *large)


def test_connection_refused(served: ServedPeer, large) -> None:
    with pytest.raises(UnreachableError):
        read(served.connect("127.0.0.1:9"), large.expected)
    assert served.client.counts.errors["failed"] == 1


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("fault", "error"),
    [
        ("wrong size", SizeMismatchError),
        ("gap", ServerFailedError),
        ("oversized piece", ServerFailedError),
        ("too much", ServerFailedError),
        ("too little", UnreachableError),
        ("empty pieces", ServerFailedError),
        ("no content id", ServerFailedError),
        ("malformed content id", ServerFailedError),
        ("changing content id", ServerFailedError),
        ("no protobuf", ServerFailedError),
    ],
)
def test_malformed_response_is_rejected(served: ServedPeer, large, fault: str, error: type[TierError]) -> None:
    data = large.encoded.to_bytes()
    size = large.encoded.size

    def piece(offset: int, end: int, content_id: str = large.encoded.content_id) -> pb.FetchChunkResponse:
        return pb.FetchChunkResponse(offset=offset, data=data[offset:end], size=size, content_id=content_id)

    served.servicer.chunks = ScriptedChunks(
        {
            "wrong size": [encode_piece(memoryview(data[:10]), 0, size + 1, large.encoded.content_id)],
            "gap": [piece(0, PIECE_BYTES), piece(2 * PIECE_BYTES, 3 * PIECE_BYTES)],
            "oversized piece": [piece(0, PIECE_BYTES + 1)],
            "too much": [
                piece(0, PIECE_BYTES), piece(PIECE_BYTES, 2 * PIECE_BYTES), piece(2 * PIECE_BYTES, 3 * PIECE_BYTES),
                encode_piece(memoryview(bytes(PIECE_BYTES)), 3 * PIECE_BYTES, size, large.encoded.content_id),
            ],
            "too little": [piece(0, PIECE_BYTES)],
            "empty pieces": [piece(0, 0), piece(0, 0)],
            "no content id": [piece(0, 10, "")],
            "malformed content id": [piece(0, 10, "../" * 21 + "x")],
            "changing content id": [piece(0, 10), piece(10, 20, "12" * 32)],
            "no protobuf": [b"\x12\xff\x7fshort"],
        }[fault]
    )  # fmt: skip
    with pytest.raises(error):
        read(served.peer, replace(large.expected, content=ANY_CONTENT))


def test_least_recently_used_channel_is_closed(served: ServedPeer, link: FaultyLink, monkeypatch) -> None:
    monkeypatch.setattr("segue_worker.kv_transfer.tiers.peer.client._MAX_CONNECTIONS", 1)
    addresses = [served.server.target, link.proxy.address, served.server.target]
    for address in addresses:
        served.probe(served.connect(address))
    assert served.dialed == addresses
