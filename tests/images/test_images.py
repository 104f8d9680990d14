"""The real Dockerfiles build, and their programs start. tests/cluster runs the images as pods."""

from __future__ import annotations

import os
import shutil
import subprocess

import pytest

from segue.service.settings import SERVICES
from tests.images.builds import BUILDAH, build_images, can_get_cpu_torch, make_images, run
from tests.support.paths import REPO_ROOT

pytestmark = pytest.mark.timeout(3_600)


@pytest.fixture(scope="module", autouse=True)
def images() -> None:
    if os.geteuid() != 0 or not all(map(shutil.which, ("buildah", "debootstrap"))):
        pytest.skip("unsupported here: the image tests need root, buildah and debootstrap")
    build_images()


def tag() -> str:
    return run("make", "--silent", f"--directory={REPO_ROOT}", "version")


def run_in(image: str, *command: str) -> str:
    container = run(*BUILDAH, "from", "--pull-never", f"docker.io/library/segue-{image}:{tag()}")
    try:
        return run(*BUILDAH, "run", "--isolation=chroot", container, *command)
    finally:
        run(*BUILDAH, "rm", container)


@pytest.mark.parametrize("service", SERVICES)
def test_a_service_starts_with_only_its_own_dependencies(service: str) -> None:
    assert f"SEGUE_{service.upper()}_LISTEN" in run_in(service, "python", "-m", f"segue_{service}", "--help")


@pytest.mark.parametrize("service", SERVICES)
def test_a_service_knows_its_commit(service: str) -> None:
    script = "from importlib.metadata import version; print(version('segue'))"
    assert run_in(service, "python", "-c", script).replace("+", "-") == tag()


@pytest.mark.parametrize("store", ["etcd", "minio"])
def test_a_store_starts(store: str) -> None:
    assert run_in(store, store, "--version").startswith(store)


def test_the_stores_carry_their_licences_and_minio_offers_its_source() -> None:
    assert "Apache-2.0" in run_in("etcd", "cat", "/usr/share/doc/etcd-server/copyright")
    assert "GNU AFFERO" in run_in("minio", "cat", "/usr/share/doc/minio/LICENSE")
    release = run_in("minio", "minio", "--version").split()[2]
    assert f"/archive/{release}.tar.gz" in run_in("minio", "cat", "/usr/share/doc/minio/SOURCE")


def test_the_default_worker_image_never_gets_cuda_libraries() -> None:
    if not can_get_cpu_torch():
        build = subprocess.run(make_images(target="image-worker"), capture_output=True, text=True)
        assert build.returncode != 0
        assert "No index supplied the CPU build of torch. TORCH=cuda also runs on a CPU." in build.stderr.splitlines()
        return

    packages = run_in("worker", "pip", "list", "--format=freeze").split()
    assert any(package.startswith("torch==") for package in packages)
    assert not [package for package in packages if package.startswith("nvidia")]
