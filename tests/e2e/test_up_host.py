"""`segue up --host` serves the API, and nothing else, to another machine. The machines are network namespaces."""

from __future__ import annotations

import re
import shutil
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from tests.e2e.support import SEGUE, TIMEOUT_S
from tests.e2e.test_up import segue_up
from tests.support.processes import run_command, start_process

SERVER_ADDRESS = "10.9.0.1"
PRINT_OPEN_PORTS = f"""
import socket, sys
for port in sys.argv[1:]:
    with socket.socket() as probe:
        if probe.connect_ex(({SERVER_ADDRESS!r}, int(port))) == 0:
            print(port)
"""


@asynccontextmanager
async def namespace() -> AsyncIterator[int]:
    """Yield the id of a process that is in a new network namespace."""
    async with start_process(
        ["unshare", "--net", "sh", "-c", "ip link set lo up && echo && exec sleep 3600"]
    ) as holder:
        if not await holder.stdout.readline():
            pytest.skip("unsupported here: network namespaces need root")
        yield holder.pid


def inside(pid: int) -> tuple[str, ...]:
    return ("nsenter", f"--net=/proc/{pid}/ns/net")


async def run(pid: int, *command: str) -> str:
    result = await run_command([*inside(pid), *command], TIMEOUT_S)
    assert result.code == 0, result.output
    return result.stdout


async def connect(server: int, client: int) -> None:
    await run(server, "ip", "link", "add", "name", "v0", "type", "veth", "peer", "name", "v1", "netns", str(client))
    await run(server, "sh", "-c", f"ip address add {SERVER_ADDRESS}/24 dev v0 && ip link set v0 up")
    await run(client, "sh", "-c", "ip address add 10.9.0.2/24 dev v1 && ip link set v1 up")


async def listening_ports(pid: int) -> set[str]:
    """Return every TCP port on which something listens in a namespace, at whatever address."""
    tables = await run(pid, "sh", "-c", "cat /proc/net/tcp*")
    return {str(int(port, 16)) for port in re.findall(r"^ *\d+: \w+:(\w+) \w+:\w+ 0A ", tables, re.MULTILINE)}


@pytest.mark.slow
@pytest.mark.skipif(not all(map(shutil.which, ("ip", "unshare", "nsenter"))), reason="unsupported here: no iproute2")
async def test_another_machine_reaches_only_the_api_and_only_with_the_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SEGUE_API_KEY", raising=False)
    monkeypatch.setenv("no_proxy", "*")
    async with namespace() as server, namespace() as client:
        await connect(server, client)
        command = (*inside(server), *SEGUE, "up", "--model", "tiny", "--workers", "1", "--host", "0.0.0.0")
        async with segue_up(command=command) as up:
            await up.wait_for_output("caddy reverse-proxy --from YOUR.DOMAIN --to 127.0.0.1:8000")
            key = (await up.wait_for_output(r"key +(sk-\S+)"))[1]
            assert (tmp_path / ".segue/api.key").read_text() == f"{key}\n"

            request = ["curl", "-sS", f"http://{SERVER_ADDRESS}:8000/v1/completions"]
            request += ["-H", "Content-Type: application/json", "-d", '{"prompt": "Hello", "max_tokens": 3}']
            assert "choices" in await run(client, *request, "-H", f"Authorization: Bearer {key}")
            assert "invalid_api_key" in await run(client, *request, "-H", "Authorization: Bearer none")
            assert "invalid_api_key" in await run(client, *request)

            ports = await listening_ports(server)
            # Two for each service, etcd and the dashboard, and one each for the worker's peers and MinIO.
            assert len(ports) >= 13
            assert (await run(client, sys.executable, "-c", PRINT_OPEN_PORTS, *ports)).split() == ["8000"]

            # The tools on the same machine need no key from the user.
            assert await run(server, "sh", "-c", 'echo Hello | "$@" chat --max-tokens 4', "-", *SEGUE)
            assert "worker-0" in await run(server, *SEGUE, "top", "--once")
            dashboard = await up.wait_for_output(r"dashboard +(\S+)#(\w+)")
            models = await run(server, "curl", "-sS", f"{dashboard[1]}api/models", "-H", f"x-token: {dashboard[2]}")
            assert '"tiny"' in models
            assert await up.stop(signal.SIGINT) == 0
    assert not [log.name for log in (tmp_path / ".segue/logs").iterdir() if key in log.read_text()]
