"""Connections that do not read hold little memory and cannot lock out other clients."""

from __future__ import annotations

import asyncio
import fcntl
import socket
import sys
import termios
from pathlib import Path
from typing import Any

import pytest

from segue_ingress.http import connection
from segue_ingress.http import server as http_server
from tests.services.ingress.support.fakes import generates
from tests.services.ingress.support.hostile import TEXT, TOKENIZE
from tests.services.ingress.support.tenants import TwoTenants, raw_post, two_tenants
from tests.support.polling import until

OPENAPI = b"GET /openapi.json HTTP/1.1\r\nhost: x\r\n\r\n"
LONG_STREAM = {"model": "m", "prompt": [50], "max_tokens": 1_000, "logprobs": 20, "stream": True}
SCRIPT = generates([80] * 1_000, batch=100)
UNREAD = {
    "pipelined": OPENAPI * 12,
    "unknown paths": (b"GET /" + b"a" * 1_000 + b" HTTP/1.1\r\nhost: x\r\n\r\n") * 120,
    "large response": raw_post(TOKENIZE, {"prompt": "a " * 30_000}, "alice"),
    "stream": raw_post(TEXT, LONG_STREAM, "alice"),
}


def connections(tenants: TwoTenants) -> set[Any]:
    return tenants.harness.ingress.server._server.server_state.connections


def server_side(tenants: TwoTenants, client: socket.socket) -> Any:
    return next((other for other in connections(tenants) if other.client == client.getsockname()), None)


async def connect_blocked(tenants: TwoTenants, data: bytes) -> socket.socket:
    client = await tenants.connect(data)
    await until(lambda: (other := server_side(tenants, client)) and other.flow.write_paused, "writing blocked")
    return client


async def read_until(client: socket.socket, marker: bytes, times: int = 1) -> None:
    received = b""
    while received.count(marker) < times:
        more = await asyncio.get_running_loop().sock_recv(client, 1 << 16)
        assert more, "the connection was closed"
        received += more


@pytest.mark.matrix
@pytest.mark.parametrize("attack", UNREAD)
async def test_unread_connections_are_evicted_at_the_limit(
    folder: Path, monkeypatch: pytest.MonkeyPatch, attack: str
) -> None:
    monkeypatch.setattr(http_server, "_SPARE_CONNECTIONS", -12)  # 16 - 12 connections run out before the slots do.
    async with two_tenants(folder, SCRIPT, max_requests=16) as tenants:
        clients = [await connect_blocked(tenants, UNREAD[attack]) for _ in range(4)]
        assert (await tenants.post("bob")).status_code == 200
        assert [server_side(tenants, client) is None for client in clients] == [True, False, False, False]


@pytest.mark.parametrize("attack", UNREAD)
async def test_unread_connections_time_out(folder: Path, monkeypatch: pytest.MonkeyPatch, attack: str) -> None:
    monkeypatch.setattr(connection, "_STALL_TIMEOUT_S", 0.01)
    async with two_tenants(folder, SCRIPT) as tenants:
        client = await tenants.connect(UNREAD[attack])
        await read_until(client, b"HTTP")
        await until(lambda: not connections(tenants), "connection dropped")


async def test_a_flood_evicts_neither_a_slow_stream_nor_another_tenants_upload(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_server, "_SPARE_CONNECTIONS", 0)
    async with two_tenants(folder, SCRIPT, max_requests=8) as tenants:
        stream = await connect_blocked(tenants, raw_post(TEXT, LONG_STREAM, "bob"))
        upload = await tenants.connect(raw_post(TOKENIZE, {"prompt": "a"}, "bob", missing_bytes=1))
        for _ in range(8):
            await connect_blocked(tenants, UNREAD["pipelined"])
            await tenants.connect(raw_post(TOKENIZE, {}, "alice", missing_bytes=1))
        await asyncio.get_running_loop().sock_sendall(upload, b" ")
        await read_until(upload, b"200 OK")
        await read_until(stream, b"[DONE]")


@pytest.mark.skipif(sys.platform != "linux", reason="unsupported here: asks Linux for the size of a send queue")
async def test_few_unread_connections_are_kept_and_their_buffers_are_small(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "_MAX_BUFFERING_CONNECTIONS", 3)
    async with two_tenants(folder, SCRIPT) as tenants:
        stream = await connect_blocked(tenants, raw_post(TEXT, LONG_STREAM, "bob"))
        for _ in range(8):
            await connect_blocked(tenants, UNREAD["pipelined"])
        assert len(connections(tenants)) == 1 + 3  # Bob's stream, and the limit on the others.
        for transport in (other.transport for other in connections(tenants)):
            queue = fcntl.ioctl(transport.get_extra_info("socket").fileno(), termios.TIOCOUTQ, bytes(4))
            assert int.from_bytes(queue, sys.byteorder) + transport.get_write_buffer_size() < 128 << 10
        await read_until(stream, b"[DONE]")


async def test_pipelined_requests_are_answered_from_a_bounded_backlog(folder: Path) -> None:
    async with two_tenants(folder, SCRIPT) as tenants:
        client = await tenants.connect()
        request = raw_post(TOKENIZE, {"prompt": "a", "x": "a" * 20_000}, "alice")
        sending = asyncio.create_task(asyncio.get_running_loop().sock_sendall(client, request * 100))
        reading = asyncio.create_task(read_until(client, b"200 OK", times=100))
        backlog = 0
        while not reading.done():
            other = server_side(tenants, client)
            if other:
                backlog = max(backlog, len(other.conn.trailing_data[0]))
            await asyncio.sleep(0)
        await asyncio.gather(sending, reading)
        assert len(request) < backlog < 256 << 10
