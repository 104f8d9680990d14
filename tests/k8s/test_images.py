"""Static checks of the Dockerfiles. tests/images builds and runs the images."""

from __future__ import annotations

import re
import subprocess
import tomllib
from pathlib import Path

import pytest

from k8s.check import ROOT
from k8s.rules import known_variables
from segue.service.settings import SERVICES

IMAGES = {service: f"services/{service}/Dockerfile" for service in SERVICES} | {
    "vllm": "services/worker/vllm.Dockerfile"
}


def instructions(image: str) -> list[str]:
    """Return a Dockerfile's instructions, without comments and with continuation lines joined."""
    text = (ROOT / IMAGES[image]).read_text()
    kept = [line for line in text.splitlines() if not line.startswith("#")]
    return [line for line in "\n".join(kept).replace("\\\n", " ").splitlines() if line]


def arguments_of(image: str, instruction: str) -> list[str]:
    return [line.partition(" ")[2] for line in instructions(image) if line.startswith(instruction + " ")]


@pytest.mark.parametrize(("image", "service"), [(image, Path(path).parent.name) for image, path in IMAGES.items()])
class TestImage:
    def test_runs_python_as_pid_1_without_root(self, image: str, service: str) -> None:
        assert arguments_of(image, "USER") == ["65532:65532"]
        python = "/venv/bin/python" if image == "vllm" else "python"
        # The exec form is needed because a shell as PID 1 would not forward SIGTERM.
        assert arguments_of(image, "ENTRYPOINT") == [f'["{python}", "-m", "segue_{service}"]']
        assert arguments_of(image, "HEALTHCHECK") == ["NONE"]
        assert not arguments_of(image, "CMD")

    def test_installs_this_services_extra_at_locked_versions(self, image: str, service: str) -> None:
        runs = " ".join(arguments_of(image, "RUN"))
        assert re.findall(r"optional-dependencies'\]\['(\w+)'\]", runs) == [service]
        installs = re.findall(r"pip install (?:(?!;|&&).)*", runs)
        assert installs
        assert all("-c requirements.lock" in entry or "--no-deps ." in entry for entry in installs), installs

    def test_copies_its_own_code_only_and_nothing_that_is_ignored(self, image: str, service: str) -> None:
        sources = [
            part for line in arguments_of(image, "COPY") for part in line.split()[:-1] if not part.startswith("--from")
        ]
        sources = [source for source in sources if not source.startswith("/venv")]
        included = [line[1:] for line in (ROOT / ".dockerignore").read_text().splitlines() if line.startswith("!")]
        assert [entry for entry in sources if entry.startswith("services/")] == [f"services/{service}"]
        for source in sources:
            assert (ROOT / source).exists(), source
            assert Path(source).parts[0] in included, source

    def test_variables_are_settings(self, image: str, service: str) -> None:
        named = re.findall(r"(SEGUE_\w+)=", " ".join(arguments_of(image, "ENV")))
        assert named
        assert set(named) <= known_variables(service)


def test_all_images_share_one_base() -> None:
    assert {base.split()[0] for service in SERVICES for base in arguments_of(service, "FROM")} == {
        "docker.io/library/python:3.11-slim"
    }


def test_only_the_worker_brings_torch() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    with_torch = {
        service for service in SERVICES if any(re.match("torch|transformers", entry) for entry in extras[service])
    }
    assert with_torch == {"worker"}
    assert {service for service in SERVICES if "torch" in " ".join(arguments_of(service, "RUN"))} == {"worker"}


def test_make_builds_every_image_that_the_manifests_name() -> None:
    command = ["make", "--dry-run", "images", "image-worker-vllm", "BUILDER=buildah", "REGISTRY=example.org"]
    output = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout
    builds = dict(re.findall(r"buildah build -f (\S+) -t example.org/(\S+)", output))
    assert all((ROOT / dockerfile).is_file() for dockerfile in builds)
    assert builds.pop(IMAGES["vllm"]) == builds[IMAGES["worker"]].replace("worker", "worker-vllm")
    manifests = "".join(path.read_text() for path in (ROOT / "k8s").rglob("*.yaml"))
    assert set(builds.values()) == set(re.findall(r"image: (segue-\S+)", manifests))
