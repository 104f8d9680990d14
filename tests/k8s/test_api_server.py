"""`segue secrets` and every overlay, against a real kube-apiserver and controller-manager."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner

from k8s.check import folders, render
from segue_cli.__main__ import app
from segue_cli.embedded.binaries import BinaryNotFoundError, find
from segue_cli.embedded.polling import poll
from tests.k8s.control_plane import API_SERVER, ControlPlane, control_plane

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    try:
        find(API_SERVER)
    except BinaryNotFoundError as error:
        pytest.skip(f"unsupported here: {error}")
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as running:
        yield running


def segue_secrets(plane: ControlPlane, folder: Path, namespace: str, *options: str, exit_code: int = 0) -> str:
    env = {"KUBECONFIG": str(plane.kubeconfig), "KUBECACHEDIR": str(plane.kubeconfig.parent)}
    result = CliRunner().invoke(app, ["secrets", f"--dir={folder}", "-n", namespace, *options], env=env)
    assert result.exit_code == exit_code, result.output
    return result.output


@pytest.mark.parametrize("overlay", folders()[1:], ids=lambda folder: folder.name)
async def test_overlay_creates_its_pods(plane: ControlPlane, overlay: Path, tmp_path: Path) -> None:
    namespace = overlay.name
    wrapper = {"namespace": namespace, "resources": [os.path.relpath(overlay, tmp_path)]}  # noqa: ASYNC240
    (tmp_path / "kustomization.yaml").write_text(json.dumps(wrapper))
    kinds = {(manifest["apiVersion"], manifest["kind"]) for manifest in render(overlay)}
    for api_version, kind in kinds:
        if "." in api_version and ".k8s.io/" not in api_version:
            plane.define(api_version, kind)
    async for _ in poll("the server knows every kind", interval_s=0.5):
        if {kind for _, kind in kinds} <= set(plane.kubectl("api-resources").split()):
            break

    options = ["--production"] if ("cert-manager.io/v1", "Certificate") in kinds else []
    segue_secrets(plane, tmp_path / "secrets", namespace, *options)
    plane.kubectl("apply", "-k", str(tmp_path))
    expected = sum(workload["spec"]["replicas"] for workload in plane.get(namespace, "deployments,statefulsets"))
    assert expected >= 4
    async for _ in poll(f"{expected} pods exist", interval_s=1):
        if len(plane.get(namespace, "pods")) == expected:
            break
    with pytest.raises(AssertionError, match='forbidden: violates PodSecurity "restricted'):
        plane.kubectl("run", "unrestricted", "--image=none", f"--namespace={namespace}")


def test_secrets_in_the_cluster_are_replaced_only_by_name(plane: ControlPlane, tmp_path: Path) -> None:
    def stored() -> dict[tuple[str, str], str]:
        items = plane.get("rerun", "secrets")
        return {(item["metadata"]["name"], key): value for item in items for key, value in item["data"].items()}

    folder = tmp_path / "mine"
    assert "secret/segue-tenant created" in segue_secrets(plane, folder, "rerun")
    first = stored()
    assert all(line.endswith(" unchanged") for line in segue_secrets(plane, folder, "rerun").splitlines())

    refusal = segue_secrets(plane, tmp_path / "other", "rerun", "--renew", "--replace=segue-keys", exit_code=1)
    assert all(name in refusal for name, _ in first if name != "segue-keys")
    CliRunner().invoke(app, ["keys", "create", "alice", f"--file={folder}/keys.toml"])
    assert "other values for segue-keys, so" in segue_secrets(plane, folder, "rerun", exit_code=1)
    assert stored() == first

    assert "rollout restart" in segue_secrets(plane, folder, "rerun", "--renew", "--replace=segue-keys")
    assert {key for (_, key), _ in stored().items() - first.items()} == {"tls.crt", "tls.key", "keys.toml"}


def test_secrets_can_be_uploaded_after_kubectl_failed(plane: ControlPlane, tmp_path: Path) -> None:
    assert "check KUBECONFIG" in segue_secrets(plane, tmp_path, "retry", "--production", "--context=no", exit_code=1)
    segue_secrets(plane, tmp_path, "retry", "--production")
    plane.kubectl("delete", "secret/segue-keys", "--namespace=retry")
    output = segue_secrets(plane, tmp_path, "retry", "--production")
    assert output == "secret/segue-tenant unchanged\nsecret/segue-keys created\n"
