"""With keys, the machine's other users cannot bypass them at the internal ports of `segue up`."""

from __future__ import annotations

import asyncio
import re
import signal
import ssl
import stat
from pathlib import Path

import grpc
import httpx2
import pytest

from segue.service.transport import IGNORE_PROXY
from tests.e2e.support import SEGUE, TIMEOUT_S
from tests.e2e.test_up import UpProcess, in_empty_folder, run_chat, segue_up  # noqa: F401
from tests.support.processes import descendants, run_command

pytestmark = pytest.mark.slow


async def answers_plain_grpc(address: str) -> bool:
    async with grpc.aio.insecure_channel(address, [IGNORE_PROXY]) as channel:
        try:
            await channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            return error.code() is not grpc.StatusCode.UNAVAILABLE
    return True


async def answers_http(url: str, certificate: Path | None = None) -> bool:
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if certificate:
        context.load_cert_chain(certificate / "tls.crt", certificate / "tls.key")
    async with httpx2.AsyncClient(verify=context, trust_env=False, timeout=TIMEOUT_S) as http:
        try:
            return (await http.get(f"{url}/version")).is_success
        except httpx2.TransportError, ssl.SSLError:
            return False


async def grpc_addresses(up: UpProcess) -> list[str]:
    await up.wait_for_output("Try these")
    rows = re.findall(r"^  \S+ +(.*) \(gRPC\)", up.output, re.MULTILINE)
    return [address for row in rows for address in row.split(", ")]


def etcd_addresses(up: UpProcess) -> list[str]:
    commands = " ".join(descendants(up.process.pid).values())
    return re.findall(r"--listen-(?:client|peer)-urls=\w+://(\S+)", commands)


async def test_a_cluster_is_open_without_keys_and_closed_once_it_has_them(tmp_path: Path) -> None:
    async with segue_up("--workers", "1") as up:
        assert await asyncio.gather(*map(answers_plain_grpc, await grpc_addresses(up))) == [True] * 3
        assert [await answers_http(f"http://{address}") for address in etcd_addresses(up)] == [True] * 2
        assert await up.stop(signal.SIGINT) == 0

    tls = tmp_path / ".segue/tls"
    async with segue_up("--host", "127.0.0.1", "--routers", "2") as up:
        addresses = await grpc_addresses(up)
        assert await asyncio.gather(*map(answers_plain_grpc, addresses)) == [False] * 5
        client, peer = etcd_addresses(up)
        for address in (client, peer):
            assert not await answers_http(f"http://{address}")
            assert not await answers_http(f"https://{address}")
            assert not await answers_http(f"https://{address}", tls / "viewer")
            assert await answers_http(f"https://{address}", tls / "etcd")
        assert [stat.S_IMODE(folder.stat().st_mode) for folder in (tls, tls.with_name("logs"))] == [0o700] * 2

        # The owner's commands need no option, even for an address that is typed.
        second_router = addresses[1].replace("127.0.0.1", "localhost")
        for command in (("top", "--once"), ("top", "--once", "--router", second_router)):
            result = await run_command([*SEGUE, *command], TIMEOUT_S)
            assert "worker-1" in result.stdout, result.output
        listing = await run_command([*SEGUE, "cache", "ls"], TIMEOUT_S)
        assert listing.code == 0, listing.output
        chat = await run_chat(["/kill", "Tell me about the sea."], "--max-tokens", "1000")
        assert chat.code == 0 and "[kill -9 worker-" in chat.stderr, chat.output
        assert await up.stop(signal.SIGINT) == 0


@pytest.mark.long
async def test_keys_from_a_config_file_close_the_cluster_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert (await run_command([*SEGUE, "keys", "create", "team"], TIMEOUT_S)).code == 0
    (tmp_path / "segue.toml").write_text('[ingress]\nkeys_file = "keys.toml"\n')
    monkeypatch.setenv("SEGUE_CONFIG", "segue.toml")
    async with segue_up("--workers", "1") as up:
        assert await asyncio.gather(*map(answers_plain_grpc, await grpc_addresses(up))) == [False] * 3
        assert await up.stop(signal.SIGINT) == 0
