"""Mutual TLS on real sockets: which clients are admitted, which files are rejected, and rotation under open streams."""

from __future__ import annotations

import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest

from segue.secrets.certificates import Authority, Issued
from segue.service.access import ALLOWED_ROLES, Role
from segue.service.auth.tls_files import TlsFileError
from segue.service.channel import open_channel
from segue.service.grpc_server import GrpcServer
from segue.service.transport import Transport
from tests.libs.service.test_grpc_server import Faulty, call, register
from tests.support.certificates import Pki, transport_in

pytestmark = pytest.mark.asyncio(loop_scope="module")

CA = Authority.create()
OTHER_CA = Authority.create()
WORKER = CA.issue_role(Role.WORKER)
EXPIRED = timedelta(minutes=-1)


@pytest.fixture(autouse=True)
def immediate_reloads_and_test_methods(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("segue.service.auth.tls_files.RELOAD_INTERVAL_S", 0)
    for kind in ("Unary", "Generator", "Writer", "Collect"):
        monkeypatch.setitem(ALLOWED_ROLES, f"/test.Faulty/{kind}", {Role.ROUTER})


@asynccontextmanager
async def served(transport: Transport, listen: str = "127.0.0.1:0") -> AsyncIterator[GrpcServer]:
    server = GrpcServer(listen, transport)
    server.add(Faulty(), register, "test.Faulty")
    await server.start()
    try:
        yield server
    finally:
        await server.stop(0)


async def echo(channel: grpc.aio.Channel) -> None:
    assert await channel.unary_unary("/test.Faulty/Unary")(b"hi", timeout=60, wait_for_ready=True) == b"hi"


async def connects(server: GrpcServer, issued: Issued) -> bool:
    """Make a new connection with fixed credentials, which bypass the checks that Segue's clients apply to them."""
    credentials = grpc.ssl_channel_credentials(issued.ca, issued.key or None, issued.certificate or None)
    options = [("grpc.ssl_target_name_override", "segue-worker"), ("grpc.use_local_subchannel_pool", 1)]
    async with grpc.aio.secure_channel(server.target, credentials, options) as channel:
        code = await channel.unary_unary("/test.Faulty/Unary")(b"hi", timeout=60).code()
    # A refused handshake is UNAVAILABLE. Any other error would mean that TLS had admitted the client.
    assert code in (grpc.StatusCode.OK, grpc.StatusCode.UNAVAILABLE)
    return code is grpc.StatusCode.OK


def mount(folder: Path, issued: Issued) -> Transport:
    """Create or update a folder as kubelet does for a Secret, by swapping the symlink `..data`."""
    folder.mkdir(exist_ok=True)
    version = Path(tempfile.mkdtemp(dir=folder))
    issued.write(version)
    (folder / "..new").symlink_to(version)
    (folder / "..new").replace(folder / "..data")
    for name in issued.files:
        if not (folder / name).is_symlink():
            (folder / name).symlink_to(f"..data/{name}")
    return transport_in(folder)


async def test_only_a_valid_certificate_connects(tmp_path: Path) -> None:
    async with served(transport_in(tmp_path, WORKER)) as server:
        assert await connects(server, CA.issue_role(Role.ROUTER))
        assert not await connects(server, Issued(b"", b"", CA.certificate))
        assert not await connects(server, CA.issue_role(Role.ROUTER, EXPIRED))
        assert not await connects(server, replace(OTHER_CA.issue_role(Role.ROUTER), ca=CA.certificate))
        viewer = CA.issue_role(Role.VIEWER)
        forged = Authority(viewer.certificate, viewer.key).issue_role(Role.ROUTER)
        assert not await connects(server, Issued(forged.certificate + viewer.certificate, forged.key, CA.certificate))


@pytest.mark.parametrize("role", sorted(set(Role) - {Role.CATALOG}))
async def test_client_refuses_a_server_of_another_role(tmp_path: Path, role: Role) -> None:
    pki = Pki(tmp_path)
    async with served(pki(role)) as server, open_channel(server.target, pki(Role.ROUTER), Role.CATALOG) as channel:
        with pytest.raises(grpc.aio.AioRpcError, match=r"(?i)verif|peer name"):
            await call(channel, "Unary", b"hi")


@pytest.mark.parametrize("kind", ["Unary", "Generator", "Writer", "Collect"])
async def test_unlisted_method_is_denied(tmp_path: Path, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    pki = Pki(tmp_path)
    async with (
        served(pki(Role.WORKER)) as server,
        open_channel(server.target, pki(Role.ROUTER), Role.WORKER) as channel,
    ):
        assert await call(channel, kind, b"hi")
        monkeypatch.delitem(ALLOWED_ROLES, f"/test.Faulty/{kind}")
        refused = channel.unary_stream(f"/test.Faulty/{kind}")(b"hi", timeout=60)
        assert await refused.code() is grpc.StatusCode.PERMISSION_DENIED
        assert server.access.counters[f"test.Faulty/{kind}", "router"].denied == 1


UNUSABLE = {
    "is not the key of": replace(WORKER, key=CA.issue_role(Role.WORKER).key),
    "no usable private key": replace(WORKER, key=WORKER.key[:80]),
    "tls.crt is incomplete": replace(WORKER, certificate=b""),
    "ca.crt is incomplete": replace(WORKER, ca=CA.certificate + OTHER_CA.certificate[:200]),
    "not issued by a CA": replace(WORKER, ca=OTHER_CA.certificate),
    "valid only from": CA.issue_role(Role.WORKER, EXPIRED),
    "not 'CN=worker'": CA.issue_role(Role.ROUTER),
    "lacks the DNS name segue-worker": CA.issue("worker", ["localhost"]),
}


@pytest.mark.parametrize("problem", UNUSABLE)
async def test_unusable_files_fail_a_start_but_not_a_running_server(
    tmp_path: Path, problem: str, caplog: pytest.LogCaptureFixture
) -> None:
    transport = transport_in(tmp_path, WORKER, Role.WORKER)
    assert transport.tls is not None
    async with served(transport) as server:
        with pytest.raises(TlsFileError, match=problem):
            _ = transport_in(tmp_path, UNUSABLE[problem], Role.WORKER).tls
        assert await connects(server, CA.issue_role(Role.ROUTER))
        assert transport.tls.counters().reload_failing == 1
        assert caplog.text.count("TLS files are unusable") == 1

        CA.issue_role(Role.WORKER, timedelta(days=1)).write(tmp_path)
        counters = transport.tls.counters()
        assert (counters.reload_failing, counters.reloads) == (0, 1)
        assert counters.expiry_timestamp_seconds["own"] == pytest.approx(time.time() + 86_400, abs=600)


async def test_missing_files_never_mean_plaintext(tmp_path: Path) -> None:
    with pytest.raises(TlsFileError, match=r"tls\.crt cannot be read"):
        await GrpcServer("127.0.0.1:0", transport_in(tmp_path)).start()
    with pytest.raises(TlsFileError, match="all three"):
        await GrpcServer("127.0.0.1:0", replace(transport_in(tmp_path, WORKER), ca_file=None)).start()
    with pytest.raises(TlsFileError, match="all three"):
        open_channel("127.0.0.1:1", Transport(ca_file=tmp_path / "ca.crt"), Role.WORKER)


async def test_replacing_the_ca_keeps_streams_and_locks_out_old_certificates(tmp_path: Path) -> None:
    old_router = CA.issue_role(Role.ROUTER)
    both = CA.certificate + OTHER_CA.certificate
    worker = mount(tmp_path / "worker", WORKER)
    router = mount(tmp_path / "router", old_router)
    async with served(worker) as server, open_channel(server.target, router, Role.WORKER) as channel:
        await echo(channel)
        first_channel_state = channel.get_state
        stub_method: Any = channel.unary_unary("/test.Faulty/Unary")
        stream: Any = channel.stream_stream("/test.Faulty/Writer")()
        for authority, bundle in ((CA, both), (OTHER_CA, both), (OTHER_CA, OTHER_CA.certificate)):
            assert await connects(server, replace(old_router, ca=both))
            for role in (Role.WORKER, Role.ROUTER):
                mount(tmp_path / role, replace(authority.issue_role(role), ca=bundle))
                await echo(channel)
                await stream.write(b"still open")
                assert await stream.read() == b"still open"
        assert not await connects(server, replace(old_router, ca=both))
        assert await connects(server, OTHER_CA.issue_role(Role.ROUTER))

        await stream.done_writing()
        assert await stream.code() is grpc.StatusCode.OK
        await echo(channel)
        assert first_channel_state() is grpc.ChannelConnectivity.SHUTDOWN

        await server.stop(0)
        async with served(worker, server.target):
            await stub_method(b"hi", timeout=60).code()  # This call may still go to the closed connection.
            assert await stub_method(b"hi", timeout=60, wait_for_ready=True) == b"hi"
