"""A killed scripted server leaves no connection open, like a killed process."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from urllib.parse import urlsplit

import pytest

from tests.services.worker.engines.remote.scripted_server import ScriptedServer
from tests.support.polling import TIMEOUT_S


@pytest.mark.parametrize("loop_iterations", range(8))
async def test_a_kill_ends_a_connection_at_any_point_of_its_acceptance(
    server: ScriptedServer, loop_iterations: int
) -> None:
    address = ("127.0.0.1", urlsplit(server.url).port)
    with socket.create_connection(address) as connection:
        connection.setblocking(False)
        for _ in range(loop_iterations):
            await asyncio.sleep(0)
        server.kill()
        with suppress(ConnectionResetError):
            async with asyncio.timeout(TIMEOUT_S):
                assert await asyncio.get_running_loop().sock_recv(connection, 1) == b""
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(address)
