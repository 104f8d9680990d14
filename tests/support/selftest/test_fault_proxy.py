"""Each fault of the proxy has the documented effect on a real TCP connection."""

import asyncio
import gc
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest

from segue_cli.embedded.polling import poll
from segue_cli.embedded.ports import free_ports
from tests.support.fault_proxy import Direction, FaultProxy
from tests.support.listeners import close_server

TIMEOUT_S = 60.0
# How long to wait before concluding that no reply is coming.
SILENCE_S = 0.15


class Echo:
    """An echo server that records how each connection ended."""

    def __init__(self) -> None:
        self.received = bytearray()
        self.ends: asyncio.Queue[str] = asyncio.Queue()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(65536):
                self.received += data
                writer.write(data)
                await writer.drain()
            self.ends.put_nowait("eof")
            writer.write(b"bye")
        except ConnectionResetError:
            self.ends.put_nowait("reset")
        finally:
            writer.close()


@asynccontextmanager
async def proxied_echo() -> AsyncIterator[tuple[Echo, FaultProxy]]:
    echo = Echo()
    server = await asyncio.start_server(echo.serve, "127.0.0.1", 0)
    try:
        async with FaultProxy("127.0.0.1", server.sockets[0].getsockname()[1]) as proxy:
            yield echo, proxy
    finally:
        await close_server(server)


async def exchange(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, data: bytes, timeout_s: float = TIMEOUT_S
) -> bytes:
    writer.write(data)
    async with asyncio.timeout(timeout_s):
        return await reader.readexactly(len(data))


async def test_passes_bytes_unchanged_both_ways() -> None:
    async with proxied_echo() as (_, proxy):
        reader, writer = await asyncio.open_connection(proxy.host, proxy.port)
        data = bytes(range(256)) * 8192
        assert await exchange(reader, writer, data) == data
        assert proxy.accepted == 1 and proxy.connections == 1
        assert proxy.passed == {Direction.UP: len(data), Direction.DOWN: len(data)}
        writer.write_eof()
        async with asyncio.timeout(TIMEOUT_S):
            assert await reader.read() == b"bye"
        writer.close()


async def test_delay_applies_in_both_directions_until_healed() -> None:
    async with proxied_echo() as (_, proxy):
        reader, writer = await asyncio.open_connection(proxy.host, proxy.port)
        proxy.delay(0.15)
        start = time.monotonic()
        await exchange(reader, writer, b"x")
        # 0.15 s in each direction.
        assert time.monotonic() - start >= 0.3
        proxy.delay(3_600)
        proxy.heal()
        assert await exchange(reader, writer, b"y") == b"y"
        writer.close()


@pytest.mark.parametrize("direction", list(Direction))
async def test_blackhole_is_silent_in_one_direction(direction: Direction) -> None:
    async with proxied_echo() as (echo, proxy):
        reader, writer = await asyncio.open_connection(proxy.host, proxy.port)
        assert await exchange(reader, writer, b"before") == b"before"
        proxy.blackhole(directions=frozenset({direction}))
        with pytest.raises(TimeoutError):
            await exchange(reader, writer, b"lost", SILENCE_S)
        async for _ in poll("the proxy has discarded the bytes"):
            if proxy.discarded == len(b"lost"):
                break
        assert (b"lost" in echo.received) is (direction is Direction.DOWN)
        assert proxy.connections == 1 and echo.ends.empty()
        proxy.heal()
        assert await exchange(reader, writer, b"after") == b"after"
        writer.close()


async def test_a_partition_holds_back_only_the_chosen_clients_until_it_ends() -> None:
    async with proxied_echo() as (echo, proxy):
        spared = await asyncio.open_connection(proxy.host, proxy.port)
        spared_port = spared[1].get_extra_info("sockname")[1]
        old_reader, old_writer = await asyncio.open_connection(proxy.host, proxy.port)
        await exchange(old_reader, old_writer, b"x")
        assert proxy.active_client_ports(TIMEOUT_S) == [old_writer.get_extra_info("sockname")[1]]
        with proxy.partition(lambda port: port != spared_port):
            new_reader, new_writer = await asyncio.open_connection(proxy.host, proxy.port)
            old_writer.write(b"old")
            old_writer.write_eof()
            with pytest.raises(TimeoutError):
                await exchange(new_reader, new_writer, b"new", SILENCE_S)
            assert await exchange(*spared, b"y") == b"y"
            assert echo.received == b"xy" and echo.ends.empty()
        async with asyncio.timeout(TIMEOUT_S):
            assert await old_reader.read() == b"oldbye"
            assert await new_reader.readexactly(3) == b"new"
        for writer in (spared[1], old_writer, new_writer):
            writer.close()


async def test_a_dropped_connection_stays_silent_while_new_ones_work() -> None:
    async with proxied_echo() as (echo, proxy):
        reader, writer = await asyncio.open_connection(proxy.host, proxy.port)
        await exchange(reader, writer, b"x")
        with proxy.drop_connections():
            with proxy.partition(lambda _port: True):
                pass  # The end of a partition must not revive the connection.
            with pytest.raises(TimeoutError):
                await exchange(reader, writer, b"lost", SILENCE_S)
            assert proxy.unnoticed_drops == 1
            writer.close()
            async for _ in poll("the proxy has seen the client close"):
                if not proxy.unnoticed_drops:
                    break
            reader, writer = await asyncio.open_connection(proxy.host, proxy.port)
            assert await exchange(reader, writer, b"y") == b"y"
            assert echo.ends.empty()
        async with asyncio.timeout(TIMEOUT_S):
            assert await echo.ends.get() == "reset"
        assert await exchange(reader, writer, b"z") == b"z"
        assert echo.received == b"xyz"
        writer.close()


async def test_reset_aborts_both_sides() -> None:
    async with proxied_echo() as (echo, proxy):
        reader, writer = await asyncio.open_connection(proxy.host, proxy.port)
        await exchange(reader, writer, b"x")
        proxy.reset()
        async with asyncio.timeout(TIMEOUT_S):
            with pytest.raises(ConnectionResetError):
                await reader.readexactly(1)
            assert await echo.ends.get() == "reset"


async def test_half_close_ends_one_direction_only() -> None:
    async with proxied_echo() as (echo, proxy):
        reader, writer = await asyncio.open_connection(proxy.host, proxy.port)
        await exchange(reader, writer, b"x")
        proxy.half_close(Direction.UP)
        async with asyncio.timeout(TIMEOUT_S):
            assert await echo.ends.get() == "eof"
            # The server's direction still works.
            assert await reader.read() == b"bye"
        writer.close()


async def test_cut_after_lets_exactly_that_many_bytes_pass() -> None:
    async with proxied_echo() as (echo, proxy):
        reader, writer = await asyncio.open_connection(proxy.host, proxy.port)
        await exchange(reader, writer, b"x")
        before = len(echo.received)
        proxy.cut_after(1000, frozenset({Direction.UP}))
        writer.write(b"y" * 5000)
        async with asyncio.timeout(TIMEOUT_S):
            with pytest.raises(ConnectionResetError):
                while await reader.read(65536):
                    pass
            assert await echo.ends.get() == "reset"
        # The reset may discard bytes that the server has not read yet. The proxy also counts the first b"x".
        assert len(echo.received) - before <= 1000
        assert proxy.passed[Direction.UP] == 1001


async def test_refuse_then_heal() -> None:
    async with proxied_echo() as (_, proxy):
        proxy.refuse = True
        reader, writer = await asyncio.open_connection(proxy.host, proxy.port)
        async with asyncio.timeout(TIMEOUT_S):
            with pytest.raises(ConnectionResetError):
                await reader.readexactly(1)
        writer.close()
        proxy.heal()
        reader, writer = await asyncio.open_connection(proxy.host, proxy.port)
        assert await exchange(reader, writer, b"ok") == b"ok"
        writer.close()


async def test_a_peer_port_shares_the_faults_and_its_drops_count_once_they_are_used() -> None:
    port, peer_port = free_ports(2)
    server = await asyncio.start_server(Echo().serve, "127.0.0.2", peer_port)
    async with server, FaultProxy("127.0.0.2", port) as proxy:
        await proxy.forward_peer_port(peer_port)
        reader, writer = await asyncio.open_connection(proxy.host, peer_port)
        assert await exchange(reader, writer, b"ok") == b"ok"
        with proxy.drop_connections():
            assert proxy.unnoticed_drops == 0
            writer.write(b"lost")
            async for _ in poll("the drop counts", TIMEOUT_S):
                if proxy.unnoticed_drops == 1:
                    break
        with pytest.raises(ConnectionResetError):
            await asyncio.wait_for(reader.readexactly(1), TIMEOUT_S)


async def test_a_dead_target_resets_the_client() -> None:
    server = await asyncio.start_server(lambda _r, _w: None, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    server.close()
    await server.wait_closed()
    async with FaultProxy("127.0.0.1", port) as proxy:
        reader, _ = await asyncio.open_connection(proxy.host, proxy.port)
        async with asyncio.timeout(TIMEOUT_S):
            with pytest.raises(ConnectionResetError):
                await reader.readexactly(1)


@pytest.mark.parametrize("loop_iterations", range(6))
async def test_a_client_that_connects_while_the_proxy_exits_is_disconnected(loop_iterations: int) -> None:
    with socket.socket() as client:
        async with proxied_echo() as (_, proxy):
            client.connect((proxy.host, proxy.port))
            for _ in range(loop_iterations):
                await asyncio.sleep(0)
        gc.collect()  # The finalizer of an abandoned transport would fail this test, and not a later one.
        client.setblocking(False)
        with suppress(ConnectionResetError):
            assert await asyncio.wait_for(asyncio.get_running_loop().sock_recv(client, 1), TIMEOUT_S) == b""
