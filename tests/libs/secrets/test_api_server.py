"""The Job's client and process against a scripted HTTPS server. tests/k8s/test_secrets.py uses a real API server."""

import os
import signal
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import TCPServer
from threading import Thread

import pytest

from segue.secrets.api_server import ApiServer
from segue.secrets.certificates import Authority
from segue.secrets.definitions import SecretsError

HOST = "127.0.0.1"
DISCONNECT = 0


@pytest.fixture
def account(tmp_path: Path) -> Path:
    Authority.create().issue("api", [HOST, "::1"]).write(tmp_path)
    (tmp_path / "token").write_text("token")
    (tmp_path / "namespace").write_text("segue")
    return tmp_path


@contextmanager
def serve(account: Path, *statuses: int, host: str = HOST) -> Iterator[int]:
    """Yield the port of a server that answers with `statuses` in order, and then repeats the last."""
    script = iter(statuses)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            status = next(script, statuses[-1])
            if status != DISCONNECT:
                self.send_response_only(status)
                self.end_headers()
                self.wfile.write(b'{"data": {"key": "c3RvcmVk"}}')

        do_POST = do_GET

    class Server(TCPServer):
        address_family = socket.AF_INET6 if ":" in host else socket.AF_INET

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(account / "tls.crt", account / "tls.key")
    with Server((host, 0), Handler) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


@pytest.mark.parametrize("failure", [DISCONNECT, 401, 403, 429, 503])
def test_create_is_retried_and_adopts_the_stored_secret(account: Path, failure: int) -> None:
    with serve(account, failure, 409, 200) as port:
        assert ApiServer(HOST, port, account, timeout_s=60).create("name", {"key": b"new"}) == {"key": b"stored"}


@pytest.mark.parametrize(
    ("statuses", "remedy"),
    [((DISCONNECT,), "NetworkPolicies"), ((403,), "RoleBinding"), ((422, 201), "admission"), ((409, 404), "again")],
)
def test_lasting_failure_gives_a_remedy_and_no_value(account: Path, statuses: tuple[int, ...], remedy: str) -> None:
    with serve(account, *statuses) as port, pytest.raises(SecretsError, match=remedy) as failure:
        ApiServer(HOST, port, account, timeout_s=0.3).create("name", {"key": b"stored"})
    assert "c3RvcmVk" not in str(failure.value)


def test_server_of_another_ca_is_refused(account: Path) -> None:
    (account / "ca.crt").write_bytes(Authority.create().certificate)
    with serve(account, 200) as port, pytest.raises(SecretsError, match="CERTIFICATE_VERIFY_FAILED"):
        ApiServer(HOST, port, account, timeout_s=0).get("name")


def test_server_may_have_an_ipv6_address(account: Path) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("unsupported here: no IPv6 loopback address")
    with serve(account, 404, host="::1") as port:
        assert ApiServer("::1", port, account, timeout_s=0).get("name") is None


@pytest.mark.slow
def test_waiting_program_handles_sigterm(account: Path) -> None:
    command = [sys.executable, "-c", "import pathlib, segue.secrets.__main__ as job; job.main(pathlib.Path())"]
    with serve(account, 403) as port:
        env = os.environ | {"KUBERNETES_SERVICE_HOST": HOST, "KUBERNETES_SERVICE_PORT": str(port)}
        with subprocess.Popen(command, cwd=account, env=env, stderr=subprocess.PIPE, text=True) as process:
            assert process.stderr
            first_line = process.stderr.readline()
            process.terminate()
            assert "HTTP 403" in first_line
            assert process.wait(30) == 128 + signal.SIGTERM
