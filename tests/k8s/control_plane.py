"""A Kubernetes control plane without nodes, on loopback. It validates objects and creates pods, but runs none."""

from __future__ import annotations

import json
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx2

from segue.secrets.certificates import Authority
from segue_cli.embedded.binaries import KUBECTL, Program, find
from segue_cli.embedded.children import ChildSpec
from segue_cli.embedded.etcd import EtcdServer
from segue_cli.embedded.ports import free_ports
from tests.support.servers import BackgroundSupervisor

_MANAGER = "kube-controller-manager"
API_SERVER = Program("kube-apiserver", "kubernetes-server", lambda path: path.with_name(_MANAGER).exists())


@dataclass(frozen=True)
class ControlPlane:
    kubeconfig: Path

    def kubectl(self, *arguments: str, document: object = None) -> str:
        """Run kubectl with `document` as its input. An error or a warning from the server raises AssertionError."""
        options = (f"--kubeconfig={self.kubeconfig}", f"--cache-dir={self.kubeconfig.parent}", "--warnings-as-errors")
        command = [find(KUBECTL), *options, *arguments]
        result = subprocess.run(command, input=json.dumps(document), capture_output=True, text=True, timeout=120)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def get(self, namespace: str, kinds: str) -> list[dict[str, Any]]:
        return json.loads(self.kubectl("get", kinds, f"--namespace={namespace}", "--output=json"))["items"]

    def define(self, api_version: str, kind: str) -> None:
        """Define a custom resource that accepts any fields."""
        group, version = api_version.split("/")
        plural = f"{kind.lower()}s"
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        definition = {
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": f"{plural}.{group}"},
            "spec": {
                "group": group,
                "scope": "Namespaced",
                "names": {"kind": kind, "plural": plural},
                "versions": [{"name": version, "served": True, "storage": True, "schema": schema}],
            },
        }
        self.kubectl("apply", "--server-side", "--filename=-", document=definition)


@contextmanager
def control_plane(folder: Path) -> Iterator[ControlPlane]:
    """Run etcd, kube-apiserver and kube-controller-manager, with their files in `folder`."""
    binary = find(API_SERVER)
    etcd = EtcdServer.in_dir(folder / "etcd")
    (port,) = free_ports(1)
    url = f"https://127.0.0.1:{port}"
    # One key pair serves the server, its clients and the service account tokens.
    Authority.create().issue("admin", ["127.0.0.1"]).write(folder)
    plane = ControlPlane(_write_kubeconfig(folder, url))
    tls = ssl.create_default_context(cafile=folder / "ca.crt")
    tls.load_cert_chain(folder / "tls.crt", folder / "tls.key")

    async def ready() -> bool:
        async with httpx2.AsyncClient(verify=tls, trust_env=False) as http:
            return (await http.get(f"{url}/readyz")).is_success

    server = (
        str(binary),
        f"--etcd-servers=http://{etcd.endpoint}",
        f"--secure-port={port}",
        "--bind-address=127.0.0.1",
        "--advertise-address=127.0.0.1",
        "--endpoint-reconciler-type=none",
        "--anonymous-auth=false",
        "--tls-cert-file=tls.crt",
        "--tls-private-key-file=tls.key",
        "--client-ca-file=ca.crt",
        "--service-account-key-file=tls.crt",
        "--service-account-signing-key-file=tls.key",
        "--service-account-issuer=test",
        "--service-cluster-ip-range=10.96.0.0/16",
    )
    manager = (
        str(binary.with_name(_MANAGER)),
        f"--kubeconfig={plane.kubeconfig}",
        "--secure-port=0",
        "--leader-elect=false",
        "--controllers=deployment,replicaset,statefulset,job,serviceaccount",
    )
    with BackgroundSupervisor() as supervisor:
        supervisor.start(etcd.spec())
        supervisor.start(ChildSpec("api", server, cwd=folder, probe=ready, probe_interval_s=0.5, ready_timeout_s=180))
        supervisor.start(ChildSpec("controllers", manager))
        yield plane


def _write_kubeconfig(folder: Path, url: str) -> Path:
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": {"server": url, "certificate-authority": "ca.crt"}}],
        "users": [{"name": "test", "user": {"client-certificate": "tls.crt", "client-key": "tls.key"}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    path = folder / "kubeconfig"
    path.write_text(json.dumps(config))
    return path
