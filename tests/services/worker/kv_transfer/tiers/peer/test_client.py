"""The peer tier over a real socket, with and without TLS: epochs, limits, faults and malformed responses."""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import httpx2
import pytest

from segue.continuation.layout import LayerGroup
from segue.service.access import Role
from segue.service.errors import StartError
from segue_worker.daemon_executor import DaemonExecutor
from segue_worker.kv_transfer.tiers.base import ANY_CONTENT, Transfer
from segue_worker.kv_transfer.tiers.errors import (
    AbortedError,
    BusyPeerError,
    MissingObjectError,
    ServerFailedError,
    SizeMismatchError,
    StaleEpochError,
    TierClosedError,
    TierError,
    TierTimeoutError,
    UnreachableError,
)
from segue_worker.kv_transfer.tiers.peer import connections, listener
from segue_worker.kv_transfer.tiers.peer.client import PeerClient
from segue_worker.kv_transfer.tiers.peer.connections import Request
from segue_worker.kv_transfer.tiers.peer.server import Block
from segue_worker.kv_transfer.tiers.ssd.tier import SsdTier
from tests.services.worker.kv_transfer.support.faults import sampled, stalled
from tests.services.worker.kv_transfer.tiers.support.background import NEVER_S, TIMEOUT_S, FaultyLink, wait_until
from tests.services.worker.kv_transfer.tiers.support.memory import commit, delivers, new_ram, read
from tests.services.worker.kv_transfer.tiers.support.peers import EPOCH, ServedPeer
from tests.services.worker.kv_transfer.tiers.support.samples import Sample, sample
from tests.support.certificates import Pki
from tests.support.fault_proxy import Direction

SYN_SENT = "02"  # A state in /proc/net/tcp.
DOWN = frozenset({Direction.DOWN})
# Objects of this group are just over 3 MiB, or four blocks.
LARGE = LayerGroup(window=None, kv_heads=1, head_dim=256, dtype="float32", layers=tuple(range(6)))


@pytest.fixture(scope="module", params=["plaintext", "tls"])
def tls(request, tmp_path_factory):
    return Pki(tmp_path_factory.mktemp("pki"))(Role.WORKER).tls if request.param == "tls" else None


@pytest.fixture
def served(directory: SsdTier, tls) -> Iterator[ServedPeer]:
    with closing(ServedPeer(directory, tls=tls)) as served:
        yield served


@pytest.fixture
def large(directory: SsdTier):
    encoded, expected = sample(time.monotonic_ns(), group=LARGE)
    directory.put(encoded.key, encoded.buffers, timeout_s=TIMEOUT_S)
    return Sample(encoded, expected)


@pytest.fixture
def link(served: ServedPeer) -> Iterator[FaultyLink]:
    link = FaultyLink(served.address)
    yield link
    link.close()


def test_an_ordinary_http_client_receives_the_object(directory: SsdTier, large) -> None:
    encoded, expected = large
    with closing(ServedPeer(directory)) as served:
        url = f"http://{served.address}/{expected.key.text}"
        response = httpx2.get(url, headers={"Segue-Epoch": str(EPOCH)}, timeout=TIMEOUT_S, trust_env=False)
        identical = response.content == encoded.to_bytes()
        assert identical and response.headers["Segue-Content-Id"] == encoded.content_id
        assert delivers(served.peer, encoded, replace(expected, content=ANY_CONTENT))
        assert served.client.counts.transferred_bytes["read"] == encoded.size
        wait_until(lambda: not served.chunks.counts.streams)
        assert served.chunks.counts.served_bytes == directory.counts.transferred_bytes["read"] == 2 * encoded.size

        for bad_url, epoch, status in ((url, "0", 412), (url, "seven", 400), (f"{url}/more", str(EPOCH), 400)):
            response = httpx2.get(bad_url, headers={"Segue-Epoch": epoch}, timeout=TIMEOUT_S, trust_env=False)
            assert response.status_code == status


def test_proxy_variables_are_ignored(served: ServedPeer, large, monkeypatch) -> None:
    for name in ("http_proxy", "https_proxy", "all_proxy"):
        monkeypatch.setenv(name, "http://127.0.0.1:9")
    monkeypatch.setenv("no_proxy", "")
    assert delivers(served.peer, *large)


async def test_stale_epoch_is_refused(served: ServedPeer, large) -> None:
    stale = served.connect(served.address, EPOCH - 1)
    with pytest.raises(StaleEpochError, match=str(EPOCH)):
        read(stale, large.expected)
    with pytest.raises(StaleEpochError):
        await served.client.probe(stale, TIMEOUT_S)
    assert served.client.counts.errors["stale_epoch"] == 2 and served.chunks.counts.served_bytes == 0


def test_restarted_peer_requires_its_new_epoch(served: ServedPeer, large) -> None:
    read(served.peer, large.expected)
    served.chunks.epoch = EPOCH + 1
    with pytest.raises(StaleEpochError):
        read(served.peer, large.expected)
    read(served.connect(served.address, EPOCH + 1), large.expected)


async def test_connections_are_reused(served: ServedPeer, link: FaultyLink, large) -> None:
    for _ in range(3):
        read(served.connect(link.proxy.address), large.expected)
        await served.client.probe(served.connect(link.proxy.address), TIMEOUT_S)
    assert link.proxy.accepted == 1


def test_each_running_read_has_a_connection_and_one_timeout_replaces_them_all(served, link: FaultyLink, large) -> None:
    peer = served.connect(link.proxy.address)
    with ThreadPoolExecutor(4) as threads, stalled(os, "preadv"):
        reads = [threads.submit(delivers, peer, *large) for _ in range(4)]
        wait_until(lambda: served.chunks.counts.streams == 4)
    assert all(future.result() for future in reads) and link.proxy.accepted == 4

    with stalled(os, "preadv"), pytest.raises(TierTimeoutError):
        read(peer, large.expected, 0.1)
    assert delivers(peer, *large) and link.proxy.accepted == 5


def test_idle_clients_cannot_use_up_the_connections(served: ServedPeer, link: FaultyLink, large, monkeypatch) -> None:
    monkeypatch.setattr(listener, "_MAX_CONNECTIONS", 2)
    peer = served.connect(link.proxy.address)
    with ExitStack() as stack:

        def flood() -> None:
            address = ("127.0.0.1", served.listener.port)
            first, *_ = [stack.enter_context(socket.create_connection(address, TIMEOUT_S)) for _ in range(3)]
            assert first.recv(1) == b""

        with ThreadPoolExecutor(1) as thread, stalled(os, "preadv") as hung:
            running = thread.submit(delivers, peer, *large)
            wait_until(hung.is_set)
            flood()
        assert running.result() and link.proxy.accepted == 1, "a running read keeps its connection"

        wait_until(lambda: not served.listener._busy)
        flood()
        assert delivers(peer, *large) and link.proxy.accepted == 2, "a displaced connection is replaced"
    assert not any(served.client.counts.errors.values())


def test_a_port_in_use_names_its_setting(served: ServedPeer) -> None:
    with pytest.raises(StartError, match=f"{served.address}.*peer_port"):
        listener.PeerListener(served.address, served.chunks, None, served.listener.access)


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


def test_a_peer_that_stays_busy_refuses(directory: SsdTier, large) -> None:
    with closing(ServedPeer(directory, streams=0)) as served, pytest.raises(BusyPeerError):
        read(served.peer, large.expected)
    assert served.client.counts.errors["busy"] == 1


def test_cancelling_stops_the_writes_and_frees_the_server(served: ServedPeer, large, monkeypatch) -> None:
    monkeypatch.setattr("segue.bulk_read.response._MAX_BLOCK_BYTES", large.encoded.size // 2)
    buffer = memoryview(bytearray(large.encoded.size))
    transfer = Transfer()
    received = []

    def cancel(count: int) -> None:
        received.append(count)
        transfer.set()

    with patch.object(transfer, "advance", cancel), pytest.raises(AbortedError):
        served.peer.read_into(large.expected.key, buffer, timeout_s=NEVER_S, transfer=transfer)
    wait_until(lambda: served.chunks.counts.streams == served.directory.occupancy().readers == 0)
    assert delivers(served.peer, *large)
    (count,) = received
    assert any(buffer[:count]) and not any(buffer[count:])


@contextmanager
def unanswered_port() -> Iterator[int]:
    """Yield a port to which connecting hangs. Linux ignores further clients while a listener's queue is full."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full, socket.create_connection(full.getsockname()):
        yield full.getsockname()[1]


@pytest.mark.parametrize("ended_by", [AbortedError, TierClosedError])
@pytest.mark.parametrize("silent_from", ["connection", "handshake", "body"])
def test_a_read_from_a_silent_peer_ends_without_a_timeout(served, link, large, silent_from, ended_by) -> None:
    transfer = Transfer()
    buffer = memoryview(bytearray(large.encoded.size))

    def start_read(address: str):
        peer = served.connect(address)
        return thread.submit(peer.read_into, large.expected.key, buffer, timeout_s=NEVER_S, transfer=transfer)

    def send_one_byte(key, epoch, background):
        yield Block(memoryview(b"x"), buffer.nbytes, key.content_id)
        finished.wait()

    finished = threading.Event()
    with DaemonExecutor(1, "read") as thread, ExitStack() as stack:
        stack.callback(finished.set)
        if silent_from == "connection":
            port = stack.enter_context(unanswered_port())
            reading = start_read(f"127.0.0.1:{port}")
            wait_until(lambda: f":{port:04X} {SYN_SENT} " in Path("/proc/net/tcp").read_text())
        elif silent_from == "handshake":
            link.apply(lambda proxy: proxy.blackhole())
            reading = start_read(link.proxy.address)
            wait_until(lambda: link.proxy.accepted)
        else:
            served.chunks.stream = send_one_byte
            reading = start_read(served.address)
            wait_until(lambda: transfer.progress.size)

        if ended_by is AbortedError:
            transfer.set()
        else:
            served.client.close()
        assert isinstance(reading.exception(TIMEOUT_S), ended_by)


def test_a_read_that_is_cancelled_just_before_it_connects_ends_without_a_timeout(served: ServedPeer, large) -> None:
    transfer = Transfer()
    buffer = memoryview(bytearray(large.encoded.size))
    with (
        DaemonExecutor(1, "read") as thread,
        unanswered_port() as port,
        sampled(socket.socket, "connect", transfer.set),
    ):
        peer = served.connect(f"127.0.0.1:{port}")
        reading = thread.submit(peer.read_into, large.expected.key, buffer, timeout_s=NEVER_S, transfer=transfer)
        assert isinstance(reading.exception(TIMEOUT_S), AbortedError)


@pytest.mark.parametrize(("silence_s", "timeout_s"), [(0.1, NEVER_S), (NEVER_S, 0.1)])
def test_a_silent_peer_times_out(served: ServedPeer, tls, large, silence_s: float, timeout_s: float) -> None:
    with closing(PeerClient(tls, silence_s)) as client, stalled(os, "preadv"):
        with pytest.raises(TierTimeoutError):
            read(client.peer(served.address, EPOCH), large.expected, timeout_s)
        assert client.counts.errors["timeout"] == 1


@pytest.mark.parametrize("hides_openssl", [False, True])
def test_a_trickle_does_not_extend_the_timeout(served: ServedPeer, large, monkeypatch, hides_openssl: bool) -> None:
    if hides_openssl:
        monkeypatch.setattr("segue.bulk_read.response.record_reader", lambda sock: None)

    def trickle(key, epoch, background):
        while True:
            yield Block(memoryview(b"x"), large.encoded.size, key.content_id)
            time.sleep(0.005)

    served.chunks.stream = trickle
    with pytest.raises(TierTimeoutError):
        read(served.peer, large.expected, 0.3)


@pytest.mark.parametrize(
    "start",
    [b"HTTP/1.1 200 OK\r\nSegue-Content-Id: ", b"HTTP/1.1 404 Not Found\r\nContent-Length: 1000\r\n\r\n"],
    ids=["header", "reason"],
)
def test_a_trickled_header_or_refusal_does_not_extend_the_timeout(served: ServedPeer, large, start: bytes) -> None:
    def trickle(handler) -> None:
        handler.wfile.write(start)
        while True:
            handler.wfile.write(b"x")
            time.sleep(0.1)  # At this rate, the refusal takes longer than `TIMEOUT_S`.

    with DaemonExecutor(1, "read") as thread, patch.object(listener._Handler, "do_GET", trickle):
        reading = thread.submit(read, served.peer, large.expected, 0.5)
        assert isinstance(reading.exception(TIMEOUT_S), TierTimeoutError)


def test_a_reader_that_stops_reading_loses_its_stream(served: ServedPeer, large) -> None:
    ended = threading.Event()

    def endless(key, epoch, background):
        try:
            while True:
                yield Block(memoryview(bytes(1 << 20)), 1 << 40, key.content_id)
        finally:
            ended.set()

    read(served.peer, large.expected)  # The handshake must not depend on the short timeout.
    served.listener._silence_s = 0.1
    served.chunks.stream = endless
    request = Request("GET", served.address, EPOCH, large.expected.key)
    with served.client._connections.send(request, NEVER_S, Transfer()):
        assert ended.wait(TIMEOUT_S)


def test_a_disk_error_in_the_middle_of_a_body_ends_the_read(served: ServedPeer, large) -> None:
    def fail_after_a_block(key, epoch, background):
        yield Block(memoryview(b"x"), large.encoded.size, key.content_id)
        raise MissingObjectError("the disk has failed")

    served.chunks.stream = fail_after_a_block
    with pytest.raises(UnreachableError):
        read(served.peer, large.expected, NEVER_S)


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


@pytest.mark.parametrize("address", ["127.0.0.1:9", "a..b:9"])
def test_no_connection(served: ServedPeer, large, address: str) -> None:
    with pytest.raises(UnreachableError):
        read(served.connect(address), large.expected)
    assert served.client.counts.errors["failed"] == 1


@pytest.mark.parametrize(
    ("response", "error"),
    [
        ("HTTP/1.1 200 OK|Content-Length: {size}0|Segue-Content-Id: {id}||", SizeMismatchError),
        ("HTTP/1.1 200 OK|Content-Length: 0|Segue-Content-Id: {id}||", SizeMismatchError),
        ("HTTP/1.1 200 OK|Content-Length: {size}|Segue-Content-Id: {id}||too little", UnreachableError),
        ("HTTP/1.1 200 OK|Content-Length: {size}||", ServerFailedError),
        ("HTTP/1.1 200 OK|Content-Length: {size}|Segue-Content-Id: " + "../" * 21 + "x||", ServerFailedError),
        ("HTTP/1.1 200 OK|Content-Length: {size}|Segue-Content-Id: " + "12" * 32 + "||", ServerFailedError),
        ("HTTP/1.1 200 OK|Transfer-Encoding: chunked|Segue-Content-Id: {id}||", ServerFailedError),
        ("HTTP/1.1 200 OK|Content-Length: -1|Segue-Content-Id: {id}||", ServerFailedError),
        ("HTTP/1.1 302 Found|Location: /||", ServerFailedError),
        ("no HTTP|", ServerFailedError),
        ("", UnreachableError),
    ],
)
def test_malformed_response_is_rejected(served: ServedPeer, large, response: str, error: type[TierError]) -> None:
    def answer(handler) -> None:
        text = response.format(size=large.encoded.size, id=large.encoded.content_id)
        handler.wfile.write(text.replace("|", "\r\n").encode())
        handler.close_connection = True

    with patch.object(listener._Handler, "do_GET", answer), pytest.raises(error):
        read(served.peer, large.expected)


async def test_least_recently_used_connection_is_closed(served: ServedPeer, link: FaultyLink, monkeypatch) -> None:
    monkeypatch.setattr(connections, "_MAX_IDLE_CONNECTIONS", 1)
    for address in (link.proxy.address, served.address, link.proxy.address):
        await served.client.probe(served.connect(address), TIMEOUT_S)
    assert link.proxy.accepted == 2
    wait_until(lambda: link.proxy.connections == 1)
