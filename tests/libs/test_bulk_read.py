"""Large bodies arrive intact in few native calls, and a damaged or stalled connection ends the read."""

import gc
import http.client
import os
import random
import socket
import ssl
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from unittest.mock import patch

import pytest

from segue.bulk_read import openssl, response
from segue.bulk_read.response import BulkResponse
from segue.service.access import Role
from tests.support.certificates import Pki

TIMEOUT_S = 60
RECORD_BYTES = 16 << 10
BODY = random.Random(0).randbytes(4 << 20)

only_tls = pytest.mark.parametrize("link", ["TLSv1_3"], indirect=True)


class Link:
    """Both ends of a TCP connection. The server's end sends on a thread."""

    def __init__(self, client: socket.socket, server: socket.socket, thread: ThreadPoolExecutor) -> None:
        self.client = client
        self.server = server
        self.thread = thread

    def respond(self, body: bytes, header: str = "") -> BulkResponse:
        header = header or f"Content-Length: {len(body)}"
        self.thread.submit(self.server.sendall, f"HTTP/1.1 200 OK\r\n{header}\r\n\r\n".encode() + body)
        answer = BulkResponse(self.client)
        answer.begin()
        return answer


@pytest.fixture(params=["plaintext", "TLSv1_2", "TLSv1_3"])
def link(request, tmp_path):
    with ThreadPoolExecutor(1) as thread, ExitStack() as stack, socket.create_server(("127.0.0.1", 0)) as listener:
        client = socket.create_connection(listener.getsockname(), TIMEOUT_S)
        server, _ = listener.accept()
        server.settimeout(TIMEOUT_S)
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if request.param != "plaintext":
            pems = Pki(tmp_path)(Role.WORKER).tls.current()
            for context in (pems.client_context, pems.server_context):
                context.minimum_version = context.maximum_version = ssl.TLSVersion[request.param]
            pems.server_context.num_tickets = 2  # These arrive before the response, as S3's do.
            accepting = thread.submit(pems.server_context.wrap_socket, server, server_side=True)
            client = pems.client_context.wrap_socket(client, server_hostname=Role.WORKER.server_name)
            server = accepting.result()
        yield Link(stack.enter_context(client), stack.enter_context(server), thread)


@pytest.fixture
def needs_openssl():
    if not hasattr(openssl._ssl, "__file__") and openssl._load_library() is None:
        pytest.skip("this build of Python has linked OpenSSL statically")


def read_blocks(answer: http.client.HTTPResponse, block_bytes: int = 1 << 20) -> list[bytes]:
    """Read to the end, and check that no read writes beyond the bytes that it reports."""
    blocks = []
    with answer:
        while True:
            buffer = bytearray(block_bytes + 64)
            count = answer.readinto(memoryview(buffer)[:block_bytes])
            assert buffer.count(0, count) == len(buffer) - count
            if not count:
                return blocks
            blocks.append(bytes(buffer[:count]))


def test_bodies_and_blocks_of_any_size_share_a_connection(link):
    rng = random.Random(0)
    edges = [size + offset for size in (4 << 10, 8 << 10, 16 << 10, 32 << 10, 128 << 10) for offset in (-1, 0, 1)]
    for size in (0, 1, *edges, *(rng.randrange(1 << 20) for _ in range(30))):
        for block_bytes in (rng.choice(edges), rng.randrange(1_000, 300_000)):
            identical = b"".join(read_blocks(link.respond(BODY[:size]), block_bytes)) == BODY[:size]
            assert identical, (size, block_bytes)


def test_other_methods_continue_where_a_read_has_stopped(link):
    with link.respond(BODY) as answer:
        buffer = bytearray(200_001)
        received = answer.read(10)
        received += buffer[: answer.readinto(buffer)]
        identical = received + answer.read() == BODY
    assert identical


@pytest.mark.usefixtures("needs_openssl")
def test_a_slow_sender_does_not_wake_the_reader_for_each_record(link, monkeypatch):
    monkeypatch.setattr(response, "_MAX_WAIT_MS", 1_000 * TIMEOUT_S)

    def send_slowly() -> None:
        for start in range(0, len(BODY), RECORD_BYTES):
            link.server.sendall(BODY[start : start + RECORD_BYTES])
            time.sleep(0.001)

    answer = link.respond(b"", f"Content-Length: {len(BODY)}")
    link.thread.submit(send_slowly)
    with patch.object(socket.SocketIO, "readinto", autospec=True, side_effect=socket.SocketIO.readinto) as in_python:
        identical = b"".join(read_blocks(answer)) == BODY
    assert identical and 0 < in_python.call_count < len(BODY) / RECORD_BYTES / 4


def test_a_chunked_body_is_read(link):
    answer = link.respond(b"3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n", "Transfer-Encoding: chunked")
    assert b"".join(read_blocks(answer)) == b"abcde"


def test_a_body_outlives_a_connection_that_will_not_be_reused(link):
    answer = link.respond(BODY, f"Content-Length: {len(BODY)}\r\nConnection: close")
    link.client.close()  # `HTTPConnection.getresponse` does this.
    identical = b"".join(read_blocks(answer)) == BODY
    assert identical and link.client.fileno() == -1


def test_a_stalled_body_times_out(link):
    answer = link.respond(BODY[:50_000], f"Content-Length: {len(BODY)}")
    link.client.settimeout(0.1)
    with pytest.raises(TimeoutError):
        read_blocks(answer)


@only_tls
@pytest.mark.usefixtures("needs_openssl")
def test_a_forged_record_is_an_error(link):
    answer = link.respond(BODY[:20_000], f"Content-Length: {len(BODY)}")
    link.thread.submit(os.write, link.server.fileno(), b"\x17\x03\x03\x00\x40" + bytes(64)).result()
    with pytest.raises(ConnectionError, match="OpenSSL error"):
        read_blocks(answer)
    assert openssl._load_library().ERR_peek_error() == 0


@only_tls
@pytest.mark.usefixtures("needs_openssl")
def test_a_reader_is_freed_with_its_socket(link):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        plain = socket.create_connection(listener.getsockname())
        with link.client.context.wrap_socket(plain, server_hostname="name", do_handshake_on_connect=False) as sock:
            reader = weakref.ref(openssl.record_reader(sock))
    del sock
    gc.collect()
    assert reader() is None


@only_tls
@pytest.mark.parametrize("obstacle", ["hidden functions", "other layout"])
def test_another_build_of_python_reads_record_by_record_and_warns(link, monkeypatch, caplog, obstacle):
    if obstacle == "hidden functions":
        monkeypatch.setitem(openssl._SIGNATURES, "hidden_function", (None,))
        monkeypatch.setattr(openssl, "_load_library", openssl._load_library.__wrapped__)
    else:
        from_address = openssl._SocketFields.from_address
        monkeypatch.setattr(openssl._SocketFields, "from_address", lambda address: from_address(address + 8))
    openssl._warn_once.cache_clear()
    identical = b"".join(read_blocks(link.respond(BODY))) == BODY
    assert identical and caplog.text.count("hides its OpenSSL") == 1
