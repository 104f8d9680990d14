"""`make k8s-check` accepts the repository's manifests and rejects broken copies."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from k8s.check import ROOT, check, folders, main, render


@pytest.mark.slow
def test_base_and_every_overlay_are_valid(capsys: pytest.CaptureFixture[str]) -> None:
    assert main() == 0
    printed = capsys.readouterr().out.splitlines()
    assert [line.partition(":")[0] for line in printed] == [
        "k8s/base",
        "k8s/overlays/cuda",
        "k8s/overlays/embedded",
        "k8s/overlays/production",
    ]
    assert all("no problems" in line and not line.startswith("0 ") for line in printed)


def test_overlay_that_cannot_be_rendered_is_a_problem(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "k8s", tmp_path / "k8s")
    broken = tmp_path / "k8s" / "overlays" / "cuda" / "kustomization.yaml"
    broken.write_text(broken.read_text().replace("../../base", "../../bas"))
    assert broken.parent in folders(tmp_path / "k8s")
    count, (problem,) = check(broken.parent)
    assert count == 0
    assert problem.startswith("cuda cannot be rendered")


@pytest.mark.slow
def test_misspelt_setting_in_a_file_is_a_problem(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "k8s", tmp_path / "k8s")
    settings = tmp_path / "k8s" / "base" / "settings.env"
    settings.write_text(settings.read_text() + "SEGUE_WORKER_LANE=4\n")
    _, problems = check(tmp_path / "k8s" / "base")
    assert any("SEGUE_WORKER_LANE" in problem for problem in problems)


@pytest.mark.parametrize("folder", folders(), ids=lambda folder: folder.name)
def test_objects_are_in_the_namespace_of_the_documented_secrets(folder: Path) -> None:
    assert {
        manifest["metadata"].get("namespace") for manifest in render(folder) if manifest["kind"] != "Namespace"
    } == {"segue"}


@pytest.mark.parametrize(("base", "image"), [("../../base", "segue-worker"), ("../production", "segue-worker-vllm")])
def test_documented_overlay_selects_the_worker_image_for_its_device(tmp_path: Path, base: str, image: str) -> None:
    page = (ROOT / "docs" / "deploy.md").read_text()
    example = page.partition("```yaml\n")[2].partition("```")[0]
    overlay = shutil.copytree(ROOT / "k8s", tmp_path / "k8s") / "overlays" / "mine"
    overlay.mkdir()
    (overlay / "kustomization.yaml").write_text(example.replace("../production", base))
    (worker,) = (manifest for manifest in render(overlay) if manifest["kind"] == "StatefulSet")
    assert worker["spec"]["template"]["spec"]["containers"][0]["image"] == f"YOUR-REGISTRY/{image}:0.0.1"
    builds = [
        subprocess.check_output([*line.partition("#")[0].split(), "--dry-run", "BUILDER=docker"], cwd=ROOT, text=True)
        for line in page.splitlines()
        if line.startswith("make images")
    ]
    assert any(f"/{image}:0.0.1" in build for build in builds), "the page must say how to build that image"
