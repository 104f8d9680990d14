"""Static checks of the Dockerfiles. tests/images builds and runs the images."""

from __future__ import annotations

import os
import re
import subprocess
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from k8s.render import MANIFESTS
from segue.service.settings import SERVICES
from tests.support.paths import REPO_ROOT
from tests.support.settings import known_variables

IMAGES = dict.fromkeys(SERVICES, "services/Dockerfile") | {
    "vllm": "services/worker/vllm.Dockerfile",
    "minio": "k8s/images/minio.Dockerfile",
}


def instructions(image: str) -> list[str]:
    """Return the instructions that build an image, without comments and with continuation lines joined."""
    stages = re.split(r"(?m)^(?=FROM )", (REPO_ROOT / IMAGES[image]).read_text().replace("$SERVICE", image))
    other_services = tuple(f"FROM runtime AS {service}\n" for service in SERVICES if service != image)
    text = "".join(stage for stage in stages if not stage.startswith(other_services))
    kept = [line for line in text.splitlines() if not line.startswith("#")]
    return [line for line in "\n".join(kept).replace("\\\n", " ").splitlines() if line]


def arguments_of(image: str, instruction: str) -> list[str]:
    return [line.partition(" ")[2] for line in instructions(image) if line.startswith(instruction + " ")]


@pytest.mark.parametrize(("image", "service"), [*zip(SERVICES, SERVICES, strict=True), ("vllm", "worker")])
class TestImage:
    def test_runs_python_as_pid_1_without_root(self, image: str, service: str) -> None:
        assert arguments_of(image, "USER")[-1] == "65532:65532"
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

    def test_a_mirror_reaches_every_pip_command_but_not_the_image(self, image: str, service: str) -> None:
        lines = instructions(image)
        declaration = lines.index("ARG PIP_INDEX_URL")
        installs = [number for number, line in enumerate(lines) if "pip install" in line]
        build_stage, next_stage, *_ = (number for number, line in enumerate(lines) if line.startswith("FROM "))
        # An argument lasts until the end of its stage. Its URL may have a password, so no later stage may declare it.
        assert build_stage < declaration < min(installs) <= max(installs) < next_stage
        assert not [line for line in lines[next_stage:] if "PIP_INDEX_URL" in line]

    def test_copies_the_code_of_the_command_too_and_nothing_that_is_ignored(self, image: str, service: str) -> None:
        sources = [
            part for line in arguments_of(image, "COPY") for part in line.split()[:-1] if not part.startswith("--from")
        ]
        sources = [source for source in sources if not source.startswith("/venv")]
        included = [line[1:] for line in (REPO_ROOT / ".dockerignore").read_text().splitlines() if line.startswith("!")]
        assert {"libs", "services", "cli"} <= set(sources)
        for source in sources:
            assert (REPO_ROOT / source).exists(), source
            assert Path(source).parts[0] in included, source

    def test_variables_are_settings(self, image: str, service: str) -> None:
        named = re.findall(r"(SEGUE_\w+)=", " ".join(arguments_of(image, "ENV")))
        assert named
        assert set(named) <= known_variables(service)


@pytest.mark.parametrize("service", SERVICES)
def test_an_image_ends_with_its_services_stage_on_the_shared_base(service: str) -> None:
    base = "docker.io/library/python:3.14-slim"
    stages = [f"{base} AS build", f"{base} AS runtime", f"runtime AS {service}", service]
    assert arguments_of(service, "FROM") == stages


@pytest.mark.parametrize("torch", ["cpu", "cuda", "none"])
def test_only_a_worker_for_the_native_engine_brings_torch(torch: str) -> None:
    extras = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    native = {Requirement(entry).name for entry in extras["native"]}
    assert "torch" in native
    for service in SERVICES:
        assert not native & {Requirement(entry).name for entry in extras[service]}, service
        runs = [run for run in arguments_of(service, "RUN") if "torch" in run]
        script = "\n".join(['pip() { echo "$@"; }', f"TORCH={torch}", *runs])
        output = subprocess.run(["sh", "-c", script], check=True, capture_output=True, text=True).stdout
        if service == "worker" and torch != "none":
            assert native <= set(output.split())
        else:
            assert not output, service


@pytest.mark.parametrize("missing", ["", "licenses/LICENSE", "recipe/meta.yaml"])
def test_minios_image_builds_only_with_its_licence_and_source(missing: str, tmp_path: Path) -> None:
    files = {
        "licenses/LICENSE": "GNU AFFERO GENERAL PUBLIC LICENSE",
        "recipe/meta.yaml": "source:\n  sha256: 00\n  url: https://example.org/source.tar.gz\n",
    }
    for name, text in (files | {missing or "other": ""}).items():
        path = tmp_path / "pkgs/minio-server-1/info" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    script = arguments_of("minio", "RUN")[-1].replace("/tmp/doc", "doc")
    code = subprocess.call(["sh", "-c", script], cwd=tmp_path, env={"MAMBA_ROOT_PREFIX": ".", "PATH": os.defpath})
    assert bool(code) == bool(missing)
    if not missing:  # A failed build need not write the file.
        assert "example.org/source.tar.gz" in (tmp_path / "doc/SOURCE").read_text()
    assert any(line.endswith(" /tmp/doc /usr/share/doc/minio") for line in arguments_of("minio", "COPY"))


def test_make_builds_every_image_that_the_manifests_name() -> None:
    command = ["make", "--dry-run", "images", "image-worker-vllm", "BUILDER=buildah", "REGISTRY=example.org"]
    command.append("STAMP=")  # The committed manifests are a release's.
    output = subprocess.run(command, cwd=REPO_ROOT, check=True, capture_output=True, text=True).stdout
    builds = re.findall(r"buildah build -f (\S+) -t example.org/segue-(\S+):(\S+) (.*)", output)
    assert all((REPO_ROOT / dockerfile).is_file() for dockerfile, *_ in builds)
    tags = {name: tag for _, name, tag, _ in builds}
    manifests = "".join(path.read_text() for path in MANIFESTS.iterdir())
    assert set(tags.items()) == set(re.findall(r"image: segue-(\S+):(\S+)", manifests))
    assert all(f"SERVICE={name} " in options for _, name, _, options in builds if name in SERVICES)
