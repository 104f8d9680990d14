"""A release's files, and the guards of the commands that publish or install."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
import yaml
from packaging.version import Version

from k8s.render import CHART, PRESETS, VERSION, helm, write_release
from segue.service.settings import SERVICES
from tests.k8s.rendering import Rendering
from tests.k8s.test_images import arguments_of
from tests.support.paths import REPO_ROOT

JOBS = yaml.safe_load((REPO_ROOT / ".github/workflows/release.yml").read_text())["jobs"]


@pytest.mark.slow
@pytest.mark.parametrize("tag", [VERSION, f"{VERSION}-g0123456789.d01234567", "build-1"])
def test_the_packaged_chart_names_only_images_that_the_workflow_pushes(tag: str, tmp_path: Path) -> None:
    write_release(tmp_path, "example.org/team", tag)
    pods = [pod for name in PRESETS for pod in Rendering((tmp_path / f"segue-{name}.yaml").read_text()).pods]
    pushed = set(JOBS["images"]["strategy"]["matrix"]["image"])
    pushed.remove("worker-cuda")  # No preset runs the native engine on a GPU.
    images = {container["image"] for pod in pods for container in pod.containers}
    assert images == {f"example.org/team/segue-{name}:{tag}" for name in pushed}


def output(folder: Path, *command: str) -> str:
    env = {"PATH": os.environ["PATH"], "GIT_CONFIG_GLOBAL": os.devnull}
    return subprocess.run(command, cwd=folder, env=env, check=True, capture_output=True, text=True).stdout.strip()


def commit(folder: Path) -> None:
    output(folder, "git", "add", "--all")
    output(folder, "git", "-c", "user.name=a", "-c", "user.email=a@example.org", "commit", "--allow-empty", "-m", "a")


@pytest.fixture
def sources(tmp_path: Path) -> Path:
    """The files that `make version` reads, and one module, outside any repository."""
    for name in ("pyproject.toml", "k8s/stamp.sh", "libs/segue/__init__.py"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(REPO_ROOT / name, tmp_path / name)
    shutil.copy(REPO_ROOT / "k8s/k8s.mk", tmp_path / "Makefile")
    return tmp_path


def test_the_tag_changes_with_every_commit_and_every_edit_of_the_images_sources(sources: Path) -> None:
    def tag() -> str:
        return output(sources, "make", "--silent", "version")

    assert tag() == VERSION, "a release's archive has no repository"
    output(sources, "git", "init")
    commit(sources)
    first = tag()
    assert first == f"{VERSION}-g{output(sources, 'git', 'rev-parse', 'HEAD')[:10]}"
    (sources / "my-values.yaml").touch()
    assert tag() == first, "an operator's own files are in no image"
    output(sources, "git", "tag", f"v{VERSION}")
    tags = [first, tag()]
    assert tags[-1] == VERSION

    for name in ("libs/segue/__init__.py", "libs/segue/new.py"):
        for text in ("a = 1", "a = 2"):
            (sources / name).write_text(text)
            tags.append(tag())
    commit(sources)
    tags.append(tag())
    assert len(set(tags)) == len(tags) and tags[-1] == tag()


def test_a_repository_that_git_cannot_read_stops_the_build(sources: Path) -> None:
    (sources / ".git").write_text("gitdir: missing")
    with pytest.raises(subprocess.CalledProcessError) as raised:
        output(sources, "make", "--silent", "version")
    assert "cannot name this checkout's commit" in raised.value.stderr


@pytest.mark.parametrize(("target", "image"), [("image-router", "router"), ("image-worker-vllm", "vllm")])
@pytest.mark.parametrize("stamp", ["", "g0123456789.d01234567"])
def test_an_images_package_has_the_stamp_of_its_tag(target: str, image: str, stamp: str, sources: Path) -> None:
    build = output(REPO_ROOT, "make", "--dry-run", target, "BUILDER=buildah", f"STAMP={stamp}")
    (tag, suffix), *_ = re.findall(r"-t \S+:(\S+) .*--build-arg VERSION_SUFFIX=(\S*)", build)
    assert "VERSION_SUFFIX" in arguments_of(image, "ARG")
    output(sources, "sh", "-c", f"pip() {{ :; }}; VERSION_SUFFIX={suffix}; {arguments_of(image, 'RUN')[-1]}")
    version = Version(tomllib.loads((sources / "pyproject.toml").read_text())["project"]["version"])
    assert (version.public, version.local or "", str(version).replace("+", "-")) == (VERSION, stamp, tag)


@pytest.mark.slow
def test_the_guides_upgrade_restarts_every_service(sources: Path) -> None:
    pages = "".join(path.read_text() for path in (REPO_ROOT / "docs").glob("*.md"))
    commands = re.findall(r"helm (?:install|upgrade) segue k8s/chart .*", pages)
    (option,) = {re.search(r"--set images.tag=.*\)|$", command)[0] for command in commands}

    output(sources, "git", "init")
    templates = []
    for _ in range(2):
        commit(sources)
        words = output(sources, "sh", "-c", f"echo {option}").split()
        rendering = Rendering(helm("template", CHART, f"--values={PRESETS['production']}", *words))
        templates.append([rendering.pod(service).template for service in SERVICES])
    assert all(old != new for old, new in zip(*templates, strict=True))


@pytest.mark.parametrize(
    ("tag", "date", "registry", "error"),
    [
        (f"v{VERSION}", "2027-01-31", "example.org/team", ""),
        ("v0.0.0", "2027-01-31", "example.org/team", "the tag is v0.0.0"),
        (f"v{VERSION}", "not yet published", "example.org/team", "CHANGELOG.md"),
        (f"v{VERSION}", "2027-01-31", "", "REGISTRY"),
    ],
)
def test_the_workflow_checks_a_tag_first(tag: str, date: str, registry: str, error: str, sources: Path) -> None:
    (sources / "CHANGELOG.md").write_text(f"## {VERSION} ({date})\n")
    output(sources, "git", "init")
    commit(sources)
    output(sources, "git", "tag", tag)
    env = {"PATH": os.environ["PATH"], "GITHUB_REF_NAME": tag, "REGISTRY": registry}
    script = JOBS["check"]["steps"][-1]["run"]
    result = subprocess.run(["bash", "-ec", script], cwd=sources, env=env, capture_output=True, text=True)
    assert result.returncode == (1 if error else 0), result
    assert error in result.stdout, result


def test_the_cluster_tests_need_a_context_on_the_command_line() -> None:
    env = {"PATH": os.environ["PATH"], "CONTEXT": "production"}
    result = subprocess.run(["make", "--dry-run", "test-k8s"], cwd=REPO_ROOT, env=env, capture_output=True, text=True)
    assert result.returncode and "make test-k8s CONTEXT=NAME" in result.stderr
