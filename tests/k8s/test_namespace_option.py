"""`segue -n` against a real kube-apiserver. It runs no pod, so a stand-in answers `kubectl port-forward`."""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import shlex
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TextIO
from urllib.parse import urlsplit

import pytest
from typer.testing import CliRunner

from segue.continuation import tenancy
from segue.secrets.api_keys import key_digest
from segue.secrets.certificates import Authority
from segue.secrets.definitions import Secret, secret_manifest
from segue.service.access import Role
from segue_cli.__main__ import app
from segue_cli.connection import ConnectionOptions
from segue_cli.embedded.binaries import KUBECTL, find
from segue_cli.embedded.polling import poll
from segue_cli.keys.editor import Draft
from segue_cli.kubernetes import certificate, forward
from segue_cli.kubernetes.connection import KubernetesConnection
from segue_cli.kubernetes.keys import KeysInSecret
from segue_cli.kubernetes.kubectl import Kubectl
from tests.k8s.control_plane import ControlPlane
from tests.support.processes import start_process

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

TIMEOUT_S = 120
# It logs its arguments, and refuses those that match $FORBIDDEN as Kubernetes would.
WRAPPER = """#!/bin/sh
echo "$@" >> {log}
case "$*" in
  ${{FORBIDDEN:-nothing}}) echo "Error from server (Forbidden): $4 is forbidden: User cannot $3 it" >&2; exit 1 ;;
  *port-forward*) {python} -S {stand_in} "$@" ;;
  *) exec {kubectl} "$@" ;;
esac
"""


@dataclass
class Namespace:
    """A namespace with the Service by which Segue is recognized."""

    plane: ControlPlane
    name: str
    log: Path

    def kubectl(self, *arguments: str, document: object = None) -> str:
        return self.plane.kubectl(f"--namespace={self.name}", *arguments, document=document)

    def segue(self, command: str, exit_code: int = 0) -> str:
        result = CliRunner().invoke(app, f"{command} -n {self.name}", catch_exceptions=False)
        assert result.exit_code == exit_code, result.output
        return result.stdout.strip() or result.stderr

    def put_secret(self, name: str, secret: Secret) -> None:
        self.kubectl("apply", "--filename=-", document=secret_manifest(name, secret, self.name))

    def add_pod(self, name: str, service: str, *, ready: bool = True) -> None:
        """Create a running pod. Its finalizer keeps it terminating after a deletion."""
        metadata = {"name": name, "labels": {"app.kubernetes.io/name": service}, "finalizers": ["example.org/test"]}
        spec = {"containers": [{"name": "main", "image": "none"}]}
        self.kubectl(
            "create", "--filename=-", document={"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}
        )
        self.set_ready(name, ready)

    def set_ready(self, pod: str, ready: bool) -> None:
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(ready)}]}
        self.kubectl("patch", "pod", pod, "--subresource=status", f"--patch={json.dumps({'status': status})}")

    def connect(self) -> closing[KubernetesConnection]:
        return closing(KubernetesConnection(ConnectionOptions(), Kubectl(self.name, None)))

    def processes(self) -> list[str]:
        """Return the command lines of the running kubectl processes, and of their helpers."""
        lines = []
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with suppress(OSError):
                lines.append(path.read_text(errors="replace").replace("\0", " "))
        return [line for line in lines if f"--namespace={self.name}" in line]


@pytest.fixture
def namespace(plane: ControlPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Namespace:
    created = Namespace(plane, f"test-{secrets.token_hex(4)}", tmp_path / "log")
    created.kubectl("create", "namespace", created.name)
    created.kubectl("create", "service", "clusterip", "segue-catalog", "--tcp=7000")
    created.kubectl("wait", "--for=create", "serviceaccount/default")

    paths = {
        "log": created.log,
        "python": sys.executable,
        "stand_in": Path(__file__).with_name("kubectl_stand_in.py"),
        "kubectl": find(KUBECTL),
    }
    wrapper = tmp_path / "kubectl"
    wrapper.write_text(WRAPPER.format_map({name: shlex.quote(str(path)) for name, path in paths.items()}))
    wrapper.chmod(0o755)
    # The control plane's own commands keep the real program, so that `processes` and the log show only the command's.
    monkeypatch.setattr("tests.k8s.control_plane.find", lambda _program: paths["kubectl"])
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("KUBECONFIG", str(plane.kubeconfig))
    monkeypatch.setenv("KUBECACHEDIR", str(plane.kubeconfig.parent))
    return created


@contextmanager
def open_stream(url: str) -> Iterator[TextIO]:
    address = ("127.0.0.1", urlsplit(url).port)
    with socket.create_connection(address, TIMEOUT_S) as client, client.makefile("rw") as stream:
        yield stream


def ask(stream: TextIO, line: str = "name") -> str:
    print(line, file=stream, flush=True)
    return stream.readline().strip()


async def wait_for_pod(url: str, pod: str) -> None:
    async for _ in poll(f"new connections reach {pod}"):
        with suppress(ConnectionError), open_stream(url) as stream:
            if ask(stream) == pod:
                break


@pytest.mark.long
def test_keys_are_edited_in_their_secret_and_no_concurrent_edit_is_lost(namespace: Namespace, tmp_path: Path) -> None:
    folder = tmp_path / "secrets"
    namespace.segue(f"secrets --production --dir {folder}")
    key = namespace.segue("keys create alice")
    namespace.segue("keys limit alice --concurrent-requests 4")
    namespace.segue("keys revoke --tenant default")

    drafts = []

    def add_bob(draft: Draft) -> None:
        drafts.append(draft)
        if len(drafts) == 1:
            namespace.segue("keys create carol")
        draft.keys[key_digest("bob's key")] = "bob"

    KeysInSecret(Kubectl(namespace.name, None)).edit(add_bob)
    assert len(drafts) == 2
    # Another run of this command must not bring the revoked key back.
    assert "segue-keys kept" in namespace.segue(f"secrets --production --dir {folder}")
    tenants = {row["tenant"]: row for row in json.loads(namespace.segue("keys list --json"))}
    assert set(tenants) == {"alice", "bob", "carol"}
    assert tenants["alice"]["keys"] == [key_digest(key)[:12]] and tenants["alice"]["concurrent_requests"] == 4

    tenant_secret = (folder / "tenant.secret").read_text().strip()
    owner = namespace.segue("cache owner bob")
    assert owner == tenancy.owner(tenancy.salt("bob", bytes.fromhex(tenant_secret)))
    assert [row["tenant"] for row in json.loads(namespace.segue(f"keys list --json --owner {owner}"))] == ["bob"]
    arguments = namespace.log.read_text()
    assert "replace" in arguments and not any(text in arguments for text in (key, key_digest(key), tenant_secret))


@pytest.mark.long
def test_errors_name_their_cause(namespace: Namespace, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, cause in (("missing", "there is no namespace missing"), ("default", "Segue is not installed")):
        for command in ("top", "keys list"):
            assert cause in Namespace(namespace.plane, name, namespace.log).segue(command, exit_code=1)
    assert "check KUBECONFIG and --context" in namespace.segue("models ls --context other", exit_code=1)
    assert "has no secret segue-keys" in namespace.segue("keys create alice", exit_code=1)
    assert "segue-secrets/operator" in namespace.segue("top", exit_code=1)

    namespace.put_secret("segue-operator-tls", Authority.create().issue_role(Role.OPERATOR).files)
    assert "no pod of segue-router is running" in namespace.segue("top", exit_code=1)
    namespace.add_pod("router", "segue-router")
    for refused in ("*get secret*", "*get pods*", "*port-forward*"):
        monkeypatch.setenv("FORBIDDEN", refused)
        assert "ask for that permission" in namespace.segue("top", exit_code=1)
    assert not namespace.processes()


@pytest.mark.long
async def test_an_optional_service_may_get_its_first_pod_later(
    namespace: Namespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forward, "_RETRY_S", 0.1)
    namespace.put_secret("segue-operator-tls", Authority.create().issue_role(Role.OPERATOR).files)
    assert "no pod of segue-catalog is running" in namespace.segue("models ls", exit_code=1)
    with namespace.connect() as cluster:
        assert "no pod of segue-catalog is running" in cluster.optional_catalog().problem()
        url = cluster.optional_api_url()
        namespace.add_pod("late", "segue-ingress")
        await wait_for_pod(url, "late")


@pytest.mark.long
async def test_a_forward_follows_a_rollout_and_lets_streams_finish(
    namespace: Namespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forward, "_RETRY_S", 0.1)
    namespace.add_pod("a-terminating", "segue-ingress")
    namespace.kubectl("delete", "pod", "a-terminating", "--wait=false")
    namespace.add_pod("b-starting", "segue-ingress", ready=False)
    namespace.add_pod("c-old", "segue-ingress")
    with namespace.connect() as cluster:
        url = cluster.api_url()
        with open_stream(url) as running:
            assert ask(running) == "c-old"
            namespace.set_ready("b-starting", True)
            namespace.kubectl("delete", "pod", "c-old", "--wait=false")
            await wait_for_pod(url, "b-starting")
            assert ask(running) == "c-old"
        async for _ in poll("the old pod's kubectl has ended"):
            if not any("c-old" in line for line in namespace.processes()):
                break

        with open_stream(url) as stream:
            assert ask(stream, "exit") == ""
        await wait_for_pod(url, "b-starting")
        assert namespace.log.read_text().count("pod/b-starting") == 2

        # Without a pod, a connection waits for the next one. An unready pod is better than none.
        namespace.kubectl("delete", "pod", "b-starting", "--wait=false")
        async for _ in poll("no pod is in use"):
            if not any("b-starting" in line for line in namespace.processes()):
                break
        with open_stream(url) as waiting:
            namespace.add_pod("d-unready", "segue-ingress", ready=False)
            assert ask(waiting) == "d-unready"
    assert not namespace.processes()


async def test_a_renewed_certificate_is_used_and_the_viewers_stands_in_for_the_operators(
    namespace: Namespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(certificate, "_REFRESH_S", 0.5)
    monkeypatch.setenv("FORBIDDEN", "*segue-operator-tls*")
    authority = Authority.create()
    first, renewed = (authority.issue_role(Role.VIEWER).files for _ in range(2))
    namespace.put_secret("segue-viewer-tls", first)
    namespace.add_pod("router", "segue-router")
    with namespace.connect() as cluster:
        tls = cluster.router().transport.tls
        assert tls.current().key == first["tls.key"]
        namespace.put_secret("segue-viewer-tls", renewed)
        async for _ in poll("the renewed certificate is in use"):
            if tls.current().key == renewed["tls.key"]:
                break


async def test_no_kubectl_survives_a_killed_command(namespace: Namespace) -> None:
    namespace.put_secret("segue-operator-tls", Authority.create().issue_role(Role.OPERATOR).files)
    for service in ("segue-router", "segue-catalog", "segue-ingress"):
        namespace.add_pod(service, service)
    async with start_process([sys.executable, "-m", "segue_cli", "dashboard", "-n", namespace.name]) as process:
        assert b"The dashboard is at" in await asyncio.wait_for(process.stdout.readline(), TIMEOUT_S)
        assert any("pod/segue-ingress" in line for line in namespace.processes())
        process.send_signal(signal.SIGKILL)
        async for _ in poll("every kubectl has ended"):
            if not namespace.processes():
                break
