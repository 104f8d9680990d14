"""Only a worker's certificate from the cluster's own CA may read or serve chunks, and certificates renew."""

import socket
import ssl
from contextlib import closing, suppress
from dataclasses import replace
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from segue.secrets.certificates import Authority
from segue.service import logs
from segue.service.access import Role
from segue.service.auth import tls_files
from segue_worker.kv_transfer.tiers.errors import AccessRefusedError, TierError, UnreachableError
from segue_worker.kv_transfer.tiers.peer.client import PeerClient
from segue_worker.kv_transfer.tiers.peer.connections import Request
from tests.services.worker.kv_transfer.tiers.support.background import NEVER_S, TIMEOUT_S
from tests.services.worker.kv_transfer.tiers.support.memory import commit, delivers, new_ram
from tests.services.worker.kv_transfer.tiers.support.peers import EPOCH, ServedPeer
from tests.services.worker.kv_transfer.tiers.support.samples import sample
from tests.support.certificates import Pki, transport_in

OBJECT = sample(seed=0)
OTHER_ROLES = sorted(set(Role) - {Role.WORKER})


@pytest.fixture
def pki(tmp_path):
    return Pki(tmp_path / "cluster")


@pytest.fixture
def serve(request):
    def start(tls) -> ServedPeer:
        ram = new_ram()
        commit(ram, OBJECT.encoded).release()
        served = ServedPeer(None, ram, tls=tls)
        request.addfinalizer(served.close)
        return served

    return start


@pytest.fixture
def outsider(pki, tmp_path, monkeypatch):
    """A worker that trusts the cluster's CA, but has its certificate from a CA that only the system trusts."""
    system = Pki(tmp_path / "system")
    monkeypatch.setenv("SSL_CERT_FILE", str(system.folder / "worker/ca.crt"))
    pems = system(Role.WORKER).tls.current()
    assert ssl.PEM_cert_to_DER_cert(pems.ca.decode()) in ssl.create_default_context().get_ca_certs(binary_form=True)
    return Mock(current=Mock(return_value=replace(pems, ca=pki(Role.WORKER).tls.current().ca)))


def read_as(tls, served: ServedPeer) -> bool:
    with closing(PeerClient(tls, NEVER_S)) as client:
        return delivers(client.peer(served.address, EPOCH), *OBJECT)


def test_only_a_worker_may_read(pki, serve):
    served = serve(pki(Role.WORKER).tls)
    for role in OTHER_ROLES:
        with pytest.raises(AccessRefusedError, match=role):
            read_as(pki(role).tls, served)
        assert served.listener.access.counters["peer_port", role].denied == 1

    without_certificate = ssl.create_default_context(cafile=pki.folder / "worker/ca.crt")
    for tls in (None, Mock(current=lambda: Mock(client_context=without_certificate))):
        with pytest.raises(TierError):
            read_as(tls, served)
    assert served.chunks.counts.served_bytes == 0
    assert read_as(pki(Role.WORKER).tls, served)


def test_only_a_worker_may_ask_for_a_standby_copy(pki, serve):
    served = serve(pki(Role.WORKER).tls)
    served.listener.on_copy_request = Mock(side_effect=len)
    for role in OTHER_ROLES:
        with closing(PeerClient(pki(role).tls, NEVER_S)) as client, pytest.raises(TierError):
            client.request_copy(client.peer(served.address, EPOCH), b"request", NEVER_S)
        assert served.listener.access.counters["peer_port", role].denied == 1
    served.listener.on_copy_request.assert_not_called()
    assert served.client.request_copy(served.peer, bytes(400_000), NEVER_S) == 400_000


def test_only_a_worker_may_have_an_object_verified(pki, serve):
    served = serve(pki(Role.WORKER).tls)
    served.chunks.verify = Mock()

    def post_as(role: Role) -> None:
        with closing(PeerClient(pki(role).tls, NEVER_S)) as client:
            client._exchange(Request("POST", served.address, EPOCH, OBJECT.expected.key), NEVER_S)

    for role in OTHER_ROLES:
        with pytest.raises(AccessRefusedError, match=role):
            post_as(role)
    served.chunks.verify.assert_not_called()
    post_as(Role.WORKER)
    served.chunks.verify.assert_called_once()


def send_until_closed(served: ServedPeer, data: bytes) -> None:
    """Send bytes without TLS, and wait for the listener's close, which follows anything that it logs."""
    with socket.create_connection(("127.0.0.1", served.listener.port), TIMEOUT_S) as client:
        client.sendall(data)
        with suppress(ConnectionResetError):
            while client.recv(4_096):
                pass


def test_failed_handshakes_are_logged_once_for_each_reason(pki, serve, caplog, monkeypatch):
    monkeypatch.setattr(logs, "_WARNING_INTERVAL_S", 3_600)
    served = serve(pki(Role.WORKER).tls)
    for _ in range(20):
        send_until_closed(served, b"GET / HTTP/1.1\r\n\r\n")
        send_until_closed(served, b"SSH-2.0-scanner\r\n")
    assert [record.getMessage() for record in caplog.records] == ["TLS failed on the peer port"] * 2
    assert len({record.segue_fields["error"].reason for record in caplog.records}) == 2


def test_malformed_requests_to_a_port_without_tls_are_not_logged(serve, caplog):
    served = serve(None)
    requests = [
        b"\x16\x03\x01\xff\xfe",
        b"GET / HTTP/9.9",
        b"DELETE / HTTP/1.0",
        b"GET /\xff/../x HTTP/1.0",
        b"POST /x HTTP/1.0\r\nSegue-Epoch: \xb2",
        b"PUT /standby HTTP/1.0\r\nContent-Length: -1",
        b"PUT /standby HTTP/1.0\r\nContent-Length: 0",
    ]
    for request in requests:
        send_until_closed(served, request + b"\r\n\r\n")
    assert not caplog.records


def test_only_a_worker_may_serve(pki, serve):
    for role in OTHER_ROLES:
        with pytest.raises(UnreachableError, match="CERTIFICATE_VERIFY_FAILED"):
            read_as(pki(Role.WORKER).tls, serve(pki(role).tls))


def test_a_ca_that_only_the_system_trusts_is_refused_in_both_directions(pki, serve, outsider):
    worker = pki(Role.WORKER).tls
    with pytest.raises(UnreachableError, match="CERTIFICATE_VERIFY_FAILED"):
        read_as(worker, serve(outsider))

    served = serve(worker)
    with pytest.raises(UnreachableError) as refusal:
        read_as(outsider, served)
    assert "CERTIFICATE_VERIFY_FAILED" not in str(refusal.value), "the refusal must be the server's"
    assert served.chunks.counts.served_bytes == 0


def test_both_ends_follow_a_change_of_the_ca(pki, serve, monkeypatch):
    monkeypatch.setattr(tls_files, "RELOAD_INTERVAL_S", 0)
    old = Mock(current=Mock(return_value=pki(Role.WORKER).tls.current()))
    served = serve(pki(Role.WORKER).tls)
    not_renewed = served.connect(serve(old).address)
    assert delivers(served.peer, *OBJECT) and delivers(not_renewed, *OBJECT) and read_as(old, served)

    Authority.create().issue_role(Role.WORKER).write(pki.folder / Role.WORKER)
    assert delivers(served.peer, *OBJECT)
    with pytest.raises(UnreachableError):
        read_as(old, served)
    with pytest.raises(UnreachableError):  # The idle connection from before is not used either.
        delivers(not_renewed, *OBJECT)


def test_a_key_that_openssl_refuses_fails_the_start(pki, tmp_path, monkeypatch):
    monkeypatch.setattr(ec, "generate_private_key", lambda curve: rsa.generate_private_key(65_537, 1_024))
    weak = pki.authority.issue_role(Role.WORKER)
    with pytest.raises(tls_files.TlsFileError, match="KEY_TOO_SMALL"):
        _ = transport_in(tmp_path / "weak", weak, Role.WORKER).tls
