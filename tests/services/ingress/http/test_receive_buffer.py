"""A tenant uploads at its link's speed, and a client without a key gets only a small receive buffer."""

from __future__ import annotations

import asyncio
import os
import select
import shutil
import socket
import sys
from pathlib import Path

import pytest

from segue_ingress.http import connection
from tests.services.ingress.http.test_connection import SCRIPT, read_until, server_side
from tests.services.ingress.support.hostile import TOKENIZE
from tests.services.ingress.support.tenants import TwoTenants, raw_post, two_tenants
from tests.support.polling import until
from tests.support.processes import run_command

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="unsupported here: relies on Linux's socket buffers")

LIMITED_BYTES = 60_001  # The kernel never chooses this size by itself.
HEALTH = b"GET /healthz HTTP/1.1\r\nhost: x\r\n\r\n"
UPLOAD = raw_post(TOKENIZE, {"prompt": "a", "x": "a" * 470_000}, "alice")
STRANGER = raw_post(TOKENIZE, {}, "mallory", missing_bytes=1 << 20)
# Each case has a first request, and the bytes that follow its response.
LIMITED = {
    "body with its head": (STRANGER + bytes(20_000), b""),
    "body after the refusal": (STRANGER, bytes(20_000)),
    "closing": (STRANGER.replace(b"host: x", b"host: x\r\nconnection: close"), bytes(20_000)),
    "unknown path": (raw_post("/unknown", "a" * 20_000, "mallory"), b""),
    "pipelining tenant": (UPLOAD, HEALTH * 2),
}


@pytest.fixture(autouse=True)
def recognizable_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "_LIMITED_RECEIVE_BUFFER_BYTES", LIMITED_BYTES)


def is_limited(tenants: TwoTenants, client: socket.socket) -> bool:
    accepted = server_side(tenants, client).transport.get_extra_info("socket")
    return accepted.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) == 2 * LIMITED_BYTES  # Linux doubles the size.


@pytest.mark.parametrize("case", LIMITED)
async def test_a_client_that_has_no_key_or_pipelines_gets_a_small_buffer(folder: Path, case: str) -> None:
    request, rest = LIMITED[case]
    async with two_tenants(folder, SCRIPT) as tenants:
        client = await tenants.connect(request)
        await read_until(client, b"HTTP/1.1")
        await asyncio.get_running_loop().sock_sendall(client, rest)
        await until(lambda: is_limited(tenants, client), "buffer limited")


async def test_a_client_that_fills_its_buffer_with_pipelined_requests_is_evicted(folder: Path, monkeypatch) -> None:
    monkeypatch.setattr(connection, "_MAX_UNREAD_BYTES", 1_000)
    async with two_tenants(folder, SCRIPT) as tenants:
        client = await tenants.connect(UPLOAD)
        await read_until(client, b"200 OK")
        accepted = server_side(tenants, client)
        client.send(HEALTH * 100)  # These stay in the kernel, because the event loop does not run meanwhile.
        assert select.select([accepted.transport.get_extra_info("socket").fileno()], [], [], 60)[0]
        accepted.data_received(HEALTH * 2)
        await asyncio.sleep(0)
        assert accepted.flow.lost


async def test_health_checks_without_a_key_do_not_limit_a_tenants_connection(folder: Path) -> None:
    async with two_tenants(folder, SCRIPT) as tenants:
        client = await tenants.connect()
        for request in (HEALTH, UPLOAD, HEALTH, UPLOAD):
            await asyncio.get_running_loop().sock_sendall(client, request)
            await read_until(client, b"200 OK")
        assert not is_limited(tenants, client)


@pytest.mark.slow
@pytest.mark.skipif(not all(map(shutil.which, ("ip", "unshare"))), reason="unsupported here: no iproute2")
@pytest.mark.skipif(not os.access("/dev/net/tun", os.W_OK), reason="unsupported here: no TUN device")
async def test_a_distant_client_uploads_in_few_round_trips(folder: Path) -> None:
    if (await run_command(["unshare", "--net", "true"], 60)).code:
        pytest.skip("unsupported here: network namespaces need root")
    program = [sys.executable, "-m", "tests.services.ingress.support.distant_link", str(folder)]
    result = await run_command(["unshare", "--net", *program, *["470000"] * 2, *["3000000"] * 2], 180)
    assert result.code == 0, result.output

    # The first upload of each size includes TCP's slow start.
    _, small, _, large = map(float, result.stdout.split())
    assert small <= 3
    assert large <= 6
