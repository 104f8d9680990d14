"""Run the commands of docs/tutorial.md, as written, and check what the page says about each."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from segue.continuation.chunking import CHUNK_TOKENS
from segue_cli.embedded.polling import poll
from tests.support.paths import REPO_ROOT
from tests.support.processes import CommandResult, alive, descendants, run_command, start_process

TIMEOUT_S = 900.0
# The test itself runs from .venv, so make must not install that again.
MAKE = 'make() { command make --old-file .venv/.runtime "$@"; }\n'
LOG = "first-terminal.log"


class Attempt(NamedTuple):
    worker: str
    tier: str
    cached: int
    computed: int


def attempts(chat: CommandResult) -> list[Attempt]:
    """Parse the status lines of `segue chat`."""
    lines = re.findall(r"(worker-\d) · tier (\w+) · (\d+) cached, (\d+) computed", chat.stderr)
    return [Attempt(worker, tier, int(cached), int(computed)) for worker, tier, cached, computed in lines]


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A folder with links to everything in the repository, apart from the developer's own run of the tutorial."""
    for entry in REPO_ROOT.iterdir():
        if entry.name not in (".segue", ".venv-tutorial"):
            (tmp_path / entry.name).symlink_to(entry)
    return tmp_path


@asynccontextmanager
async def first_terminal(command: str, checkout: Path) -> AsyncIterator[str]:
    """Start the cluster, yield the URL that it prints, and press Ctrl-C."""
    log = checkout / LOG
    log.touch()
    async with start_process(["bash", "-c", f"{MAKE}exec &> {LOG}\n{command}"], cwd=checkout) as process:
        try:
            async for _ in poll("Segue is ready", TIMEOUT_S):
                assert process.returncode is None
                ready = re.search(r"Segue is ready.*API +(\S+)/v1", log.read_text(), re.DOTALL)
                if ready:
                    break
            yield ready[1]
            children = descendants(process.pid)
            os.killpg(process.pid, signal.SIGINT)
            await asyncio.wait_for(process.wait(), TIMEOUT_S)
            assert children and not [command for pid, command in children.items() if alive(pid)]
        finally:
            print(log.read_text())


@pytest.mark.usefixtures("no_cluster")
async def test_the_tutorial_works_word_for_word(checkout: Path) -> None:
    page = (REPO_ROOT / "docs/tutorial.md").read_text()
    steps = page.partition("\n## Run the demo\n")[0]  # tests/e2e/test_demo.py runs the demo.
    up, exports, request, chat, cache_ls, story, install, agent = re.findall(r"```sh\n(.*?)```", steps, re.DOTALL)
    async with first_terminal(up, checkout) as url:
        # The page asks for this change if the usual port was taken.
        exports = exports.replace("http://127.0.0.1:8000", url)

        async def run(commands: str, env: Mapping[str, str] | None = None) -> CommandResult:
            script = f"set -e -o pipefail\n{MAKE}{exports}{commands}"
            result = await run_command(["bash", "-c", script], TIMEOUT_S, env=env, cwd=checkout)
            print(commands, result.output, sep="")
            assert result.code == 0
            return result

        answer = json.loads((await run(request)).stdout)
        assert answer["choices"][0]["message"]["content"] and answer["segue"]["worker"]

        first, second = attempts(await run(chat))
        assert first.cached < 32 and first.computed > CHUNK_TOKENS
        assert (second.worker, second.tier) == (first.worker, "device")
        assert second.cached >= first.computed and second.computed < 32

        async for _ in poll("the conversation is stored", TIMEOUT_S):
            if re.search(r"^[0-9a-f]{32} +[2-9] ", (await run(cache_ls)).stdout, re.MULTILINE):
                break

        failover = await run(story)
        interrupted, resumed = attempts(failover)
        killed = interrupted.worker
        assert killed == second.worker != resumed.worker
        assert f"[kill -9 {killed}]" in failover.stderr and f"[moved to {resumed.worker} after token" in failover.stderr
        assert resumed.cached >= CHUNK_TOKENS
        async for _ in poll(f"the first terminal shows the restart of {killed}", TIMEOUT_S):
            if f"{killed}   | supervisor: is ready again" in (checkout / LOG).read_text():
                break
        assert f"{killed}   | supervisor: was killed by SIGKILL; starting it again" in (checkout / LOG).read_text()

        await run(install)
        # The SDK is someone else's program, so it gets none of the developer's variables.
        result = await run(agent, {"HOME": str(checkout), "PATH": os.defpath})
        call, reply = result.stdout.splitlines()
        assert call == "get_weather('Paris')"
        assert "23 degrees" in reply
        assert f"```text\n{result.stdout}```" in page
