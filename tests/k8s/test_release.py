"""A release's files, and the guards of the commands that publish or install."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
import yaml

from k8s.render import PRESETS, VERSION, write_release
from tests.k8s.rendering import Rendering
from tests.support.paths import REPO_ROOT

JOBS = yaml.safe_load((REPO_ROOT / ".github/workflows/release.yml").read_text())["jobs"]


@pytest.mark.slow
def test_the_packaged_chart_names_only_images_that_the_workflow_pushes(tmp_path: Path) -> None:
    write_release(tmp_path, "example.org/team")
    pods = [pod for name in PRESETS for pod in Rendering((tmp_path / f"segue-{name}.yaml").read_text()).pods]
    pushed = set(JOBS["images"]["strategy"]["matrix"]["image"])
    pushed.remove("worker-cuda")  # No preset runs the native engine on a GPU.
    images = {container["image"] for pod in pods for container in pod.containers}
    assert images == {f"example.org/team/segue-{name}:{VERSION}" for name in pushed}


@pytest.mark.parametrize(
    ("tag", "date", "registry", "error"),
    [
        (f"v{VERSION}", "2027-01-31", "example.org/team", ""),
        ("v0.0.0", "2027-01-31", "example.org/team", "the tag is v0.0.0"),
        (f"v{VERSION}", "not yet published", "example.org/team", "CHANGELOG.md"),
        (f"v{VERSION}", "2027-01-31", "", "REGISTRY"),
    ],
)
def test_the_workflow_checks_a_tag_first(tag: str, date: str, registry: str, error: str, tmp_path: Path) -> None:
    (tmp_path / "Makefile").symlink_to(REPO_ROOT / "k8s/k8s.mk")
    (tmp_path / "pyproject.toml").symlink_to(REPO_ROOT / "pyproject.toml")
    (tmp_path / "CHANGELOG.md").write_text(f"## {VERSION} ({date})\n")
    env = {"PATH": os.environ["PATH"], "GITHUB_REF_NAME": tag, "REGISTRY": registry}
    script = JOBS["check"]["steps"][-1]["run"]
    result = subprocess.run(["bash", "-ec", script], cwd=tmp_path, env=env, capture_output=True, text=True)
    assert result.returncode == (1 if error else 0), result
    assert error in result.stdout, result


def test_the_cluster_tests_need_a_context_on_the_command_line() -> None:
    env = {"PATH": os.environ["PATH"], "CONTEXT": "production"}
    result = subprocess.run(["make", "--dry-run", "test-k8s"], cwd=REPO_ROOT, env=env, capture_output=True, text=True)
    assert result.returncode and "make test-k8s CONTEXT=NAME" in result.stderr
