"""The choice of a cluster, with the real kubectl and no cluster."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from segue_cli.kubernetes.kubectl import Kubectl

pytestmark = pytest.mark.slow

PRINT_SERVER = ("config", "view", "--minify", "--output=jsonpath={.clusters[0].cluster.server}")


@pytest.fixture(autouse=True)
def kubeconfig(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    names = ("staging", "production")
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "staging",
        "clusters": [{"name": name, "cluster": {"server": f"https://{name}.invalid"}} for name in names],
        "contexts": [{"name": name, "context": {"cluster": name}} for name in names],
    }
    path = tmp_path / "config"
    path.write_text(json.dumps(config))
    monkeypatch.setenv("KUBECONFIG", str(path))
    return path


async def test_use_context_moves_only_the_commands_that_start_later() -> None:
    running = Kubectl("segue", context=None)
    assert running.run(*PRINT_SERVER) == "https://staging.invalid"

    Kubectl("segue", context=None).run("config", "use-context", "production")
    assert Kubectl("segue", context=None).run(*PRINT_SERVER) == "https://production.invalid"
    assert running.run(*PRINT_SERVER) == "https://staging.invalid"
    async with running.start(*PRINT_SERVER) as output:
        assert await output.read() == b"https://staging.invalid"


def test_a_given_context_overrides_the_current_one() -> None:
    assert Kubectl("segue", context="production").run(*PRINT_SERVER) == "https://production.invalid"


def test_kubectl_runs_without_a_kubeconfig_as_in_a_pod(kubeconfig: Path) -> None:
    kubeconfig.unlink()
    assert "Client Version" in Kubectl("segue", context=None).run("version", "--client")
