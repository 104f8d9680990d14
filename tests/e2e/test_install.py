"""An install outside the checkout, with the newest packages that pip finds and without transformers, serves a chat."""

from __future__ import annotations

import asyncio
import re
import shlex
import shutil
import sys
from pathlib import Path

import httpx2
import pytest

from tests.e2e.support import TIMEOUT_S
from tests.e2e.test_up import CURL_EXAMPLE, segue_up
from tests.support.paths import REPO_ROOT
from tests.support.processes import run_command

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_200)]

SOURCE_FOLDERS = ("cli", "libs", "services")
SOURCE_FILES = ("pyproject.toml", "README.md", "LICENSE")


def copy_source(folder: Path) -> None:
    """Copy what the wheel is built from, because the build would leave its files in the checkout."""
    for name in SOURCE_FOLDERS:
        shutil.copytree(REPO_ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in SOURCE_FILES:
        shutil.copy(REPO_ROOT / name, folder)


async def succeed(*command: str) -> None:
    result = await run_command(command, 900)
    assert result.code == 0, result.output


async def test_the_printed_pip_command_completes_an_install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    monkeypatch.setenv("PIP_NO_COMPILE", "0")  # pip reads this as `--no-compile`, which halves the time.
    await asyncio.to_thread(copy_source, tmp_path / "source")
    await succeed(sys.executable, "-m", "venv", "env")
    await succeed("env/bin/pip", "install", "./source")

    up = ("env/bin/segue", "up", "--echo", "--port", "0")
    advice = re.search(r"run (\S+ -m pip install .*)", (await run_command(up, TIMEOUT_S)).output)
    assert advice
    await succeed(*shlex.split(advice[1]))
    assert (await run_command(["env/bin/pip", "show", "transformers"], TIMEOUT_S)).code

    async with segue_up(command=up) as cluster, httpx2.AsyncClient(timeout=TIMEOUT_S) as http:
        url = (await cluster.wait_for_output(CURL_EXAMPLE))["url"]
        chat = {"messages": [{"role": "user", "content": "Hello"}], "max_tokens": 8}
        response = await http.post(f"{url}/chat/completions", json=chat)
    assert response.raise_for_status().json()["choices"][0]["message"]["content"]
