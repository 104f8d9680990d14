"""The built wheel: what it installs, and that it runs without the repository."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import subprocess
import sys
import venv
import zipfile
from pathlib import Path

import httpx2
import pytest

from tests.e2e.support import TIMEOUT_S
from tests.support.paths import REPO_ROOT
from tests.support.processes import start_process

pytestmark = pytest.mark.slow

SOURCES = ("libs", "services", "cli")
PACKAGES = {"segue", "segue_router", "segue_worker", "segue_catalog", "segue_ingress", "segue_cli"}
PIP = (sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check")


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the sources, because a build leaves files behind and would pack those of an earlier one."""
    copy = tmp_path_factory.mktemp("source")
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(REPO_ROOT / name, copy)
    for name in SOURCES:
        shutil.copytree(REPO_ROOT / name, copy / name, ignore=shutil.ignore_patterns("__pycache__", "*.md", ".*"))
    return copy


@pytest.fixture(scope="module")
def wheel(source: Path) -> Path:
    subprocess.run([*PIP, "wheel", "--no-deps", "--no-build-isolation", "--no-index", "."], cwd=source, check=True)
    (path,) = source.glob("*.whl")
    return path


@pytest.fixture
def segue(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The `segue` command of a new environment, which has the wheel and borrows only its dependencies."""
    environment = tmp_path_factory.mktemp("environment")
    venv.create(environment, symlinks=True)
    subprocess.run([*PIP, "--python", environment / "bin/python", "install", "--no-deps", wheel], check=True)
    # Python does not read the .pth files of a folder that is added this way, so the editable install stays hidden.
    (site_packages,) = environment.glob("lib/python*/site-packages")
    (site_packages / "dependencies.pth").write_text(str(Path(httpx2.__file__).parents[1]))
    return environment / "bin/segue"


def test_it_installs_only_names_that_begin_with_segue(wheel: Path) -> None:
    names = {name.partition("/")[0] for name in zipfile.ZipFile(wheel).namelist()}
    assert {name for name in names if not re.fullmatch(r"segue-.*\.dist-info", name)} == PACKAGES


def test_it_has_every_file_of_its_packages(source: Path, wheel: Path) -> None:
    packages = [*source.glob("libs/segue"), *source.glob("services/*/segue_*"), *source.glob("cli/segue_cli")]
    assert {package.name for package in packages} == PACKAGES
    files = {str(path.relative_to(root.parent)) for root in packages for path in root.rglob("*") if path.is_file()}
    assert files - set(zipfile.ZipFile(wheel).namelist()) == set()


@pytest.mark.long
async def test_segue_up_answers_a_chat_and_imports_nothing_from_the_users_folder(segue: Path, tmp_path: Path) -> None:
    for name in (*SOURCES, *PACKAGES, "grpc", "asyncio"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "__init__.py").write_text(f"raise SystemExit('{name} came from the current folder')")
    env = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "SEGUE_"))}
    command = [str(segue), "up", "--model", "tiny", "--workers", "1", "--port", "0"]
    async with start_process(command, env=env, cwd=tmp_path, show_stderr=True) as up, asyncio.timeout(TIMEOUT_S):
        url = await api_url(up.stdout)
        chat = {"model": "tiny", "messages": [{"role": "user", "content": "Hello"}], "max_tokens": 4, "min_tokens": 4}
        async with httpx2.AsyncClient(trust_env=False, timeout=TIMEOUT_S) as http:
            reply = await http.post(url, json=chat)
    assert reply.status_code == 200, reply.text
    assert reply.json()["usage"]["completion_tokens"] == 4


async def api_url(output: asyncio.StreamReader) -> str:
    """Return the URL of the example that `segue up` prints when it is ready."""
    async for line in output:
        match = re.search(r"curl (\S+/chat/completions)", line.decode())
        if match:
            return match[1]
    pytest.fail("segue up exited before it was ready")
