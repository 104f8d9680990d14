"""A connection is attributed only to the process that has it."""

from __future__ import annotations

import os
import socket
import sys

import pytest

from tests.chaos.sockets import has_connection


@pytest.mark.skipif(sys.platform != "linux", reason="unsupported here: only Linux has sock_diag")
@pytest.mark.parametrize("host", ["127.0.0.1", "::ffff:127.0.0.1"])  # gRPC uses the second form where it can.
def test_a_connection_belongs_to_its_process_until_it_is_closed(host: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server_port = server.getsockname()[1]
        try:
            client = socket.create_connection((host, server_port))
        except OSError as error:
            pytest.skip(f"unsupported here: connecting to {host} fails ({error})")
        with client:
            client_port = client.getsockname()[1]
            assert has_connection(os.getpid(), client_port, server_port)
            assert not has_connection(os.getppid(), client_port, server_port)
            assert not has_connection(None, client_port, server_port)
        assert not has_connection(os.getpid(), client_port, server_port)
