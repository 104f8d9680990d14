"""An operator's day with one Helm release, and a `segue` that was installed from the wheel without extras."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx2
import pytest
from openai import AuthenticationError, NotFoundError

from segue_cli.embedded.binaries import KUBECTL, ensure
from segue_cli.embedded.polling import poll
from tests.cluster.installation import TIMEOUT_S, Cluster, Installation, wait_for_model
from tests.support.deployment import RELAXED_WORKER_SETTINGS
from tests.support.paths import REPO_ROOT
from tests.support.processes import run_command, start_process

pytestmark = pytest.mark.timeout(1_800)

MODEL = "first"
VALUES = {
    "worker": {
        "resources": {"requests": {"cpu": "50m"}, "limits": {"memory": "1280Mi"}},
        "settings": {name: int(text) if text.isdigit() else text for name, text in RELAXED_WORKER_SETTINGS.items()},
    },
    "models": {"smollm": None, MODEL: {"name": MODEL, "source": "tiny"}},
}
QUESTION = {"model": MODEL, "messages": [{"role": "user", "content": "Hello"}], "max_tokens": 4}


@dataclass(frozen=True)
class Command:
    """Runs `segue` with nothing but the installation's namespace and context."""

    program: Path
    installation: Installation
    environment: dict[str, str]

    def argv(self, arguments: str) -> list[str]:
        options = ("-n", self.installation.namespace, "--context", self.installation.cluster.context)
        return [str(self.program), *arguments.split(), *options]

    async def __call__(self, arguments: str, exit_code: int = 0) -> str:
        """Assert the exit code, and return standard output or, if that is empty, standard error."""
        result = await run_command(self.argv(arguments), TIMEOUT_S, env=self.environment)
        assert result.code == exit_code, result.output
        return result.stdout.strip() or result.stderr

    async def json(self, arguments: str) -> Any:
        return json.loads(await self(f"{arguments} --json"))

    @asynccontextmanager
    async def dashboard(self) -> AsyncIterator[httpx2.AsyncClient]:
        """Start the dashboard, and yield a client of its page's API."""
        async with start_process(self.argv("dashboard"), env=self.environment, show_stderr=True) as process:
            line = await asyncio.wait_for(process.stdout.readline(), TIMEOUT_S)
            link = re.search(r"(http://\S+)#(\w+)", line.decode())
            assert link, "the dashboard did not start"
            options = {"base_url": f"{link[1]}api/", "headers": {"x-token": link[2]}}
            async with httpx2.AsyncClient(**options, trust_env=False, timeout=TIMEOUT_S) as http:
                yield http


@pytest.fixture(scope="module")
async def plain_segue(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the wheel, and install it into a new environment."""
    given = pytestconfig.getoption("--segue")
    if given:
        return given
    folder = tmp_path_factory.mktemp("plain")
    # A build in the checkout would leave a folder `build`, and take up deleted modules from an earlier one.
    source = folder / "source"
    for name in ("libs", "services", "cli"):
        shutil.copytree(REPO_ROOT / name, source / name)
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(REPO_ROOT / name, source)

    async def run(*argv: str | Path) -> None:
        result = await run_command([str(part) for part in argv], TIMEOUT_S)
        assert result.code == 0, result.output

    await run(sys.executable, "-m", "pip", "wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", folder, source)
    await run(sys.executable, "-m", "venv", folder / "venv")
    (wheel,) = folder.glob("*.whl")
    await run(folder / "venv/bin/pip", "install", "--constraint", REPO_ROOT / "requirements.lock", wheel)
    return folder / "venv/bin/segue"


@pytest.fixture(scope="module")
async def segue(cluster: Cluster) -> AsyncIterator[Installation]:
    async with cluster.installation() as installation:
        await installation.install(VALUES)
        async with installation.client() as client:
            await wait_for_model(client, MODEL)
        yield installation


@pytest.fixture(scope="module")
async def command(plain_segue: Path, segue: Installation) -> Command:
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("SEGUE_", "PYTHON"))}
    environment["PATH"] = os.pathsep.join([str((await ensure(KUBECTL)).parent), *os.get_exec_path()])
    return Command(plain_segue, segue, environment)


async def test_top_decisions_and_cache_show_a_request(segue: Installation, command: Command) -> None:
    (worker,) = await segue.pods(f"segue/model={MODEL}")
    assert worker in await command("top --once")
    async with segue.client() as client:
        answer = await client.completions.with_raw_response.create(model=MODEL, prompt=[7] * 600, max_tokens=4)
    request_id = answer.headers["x-request-id"]
    async for _ in poll("the decision is stored", TIMEOUT_S, interval_s=1):
        if await command.json(f"decisions list --request {request_id}"):
            break
    assert request_id in [row["request_id"] for row in (await command.json("top"))["traffic"]["requests"]]

    owner = await command("cache owner default")
    async for _ in poll("the tenant's KV cache is stored", TIMEOUT_S, interval_s=1):
        if owner in [row["owner"] for row in await command.json("cache ls")]:
            break
    assert (await command.json("cache verify --facts-only"))["chunks"]


async def test_a_key_works_from_its_creation_to_its_revocation(segue: Installation, command: Command) -> None:
    key = await command("keys create alice")
    assert [row["tenant"] for row in await command.json("keys list")] == ["alice", "default"]
    async with segue.client() as client:

        async def wait_until_key_works(expected: bool) -> None:
            async for _ in poll("the kubelet has delivered the keys", TIMEOUT_S, interval_s=1):
                works = False
                with suppress(AuthenticationError):
                    works = bool(await client.with_options(api_key=key).chat.completions.create(**QUESTION))
                if works == expected:
                    break

        await wait_until_key_works(True)
        await command("keys revoke --tenant alice")
        await wait_until_key_works(False)


async def test_the_ids_of_refused_requests_are_in_the_log(segue: Installation) -> None:
    async with segue.client() as client:
        with pytest.raises(AuthenticationError) as wrong_key:
            await client.with_options(api_key="wrong").chat.completions.create(**QUESTION)
        with pytest.raises(NotFoundError) as wrong_model:
            await client.chat.completions.create(**QUESTION | {"model": "missing"})

    async def logged(request_id: str | None) -> tuple[int, str | None, str]:
        async for _ in poll(f"the log has {request_id}", interval_s=1):
            log = await segue.kubectl("logs", "--selector=app.kubernetes.io/name=segue-ingress", "--tail=-1")
            lines = [json.loads(line) for line in log.splitlines() if f'"{request_id}"' in line]
            if lines:
                break
        (line,) = lines
        return line["status"], line["tenant_id"], line["error_code"]

    assert await logged(wrong_key.value.request_id) == (401, None, "invalid_api_key")
    assert await logged(wrong_model.value.request_id) == (404, "default", "model_not_found")


async def test_a_misspelt_upgrade_breaks_no_request_and_shows_its_cause(segue: Installation) -> None:
    misspelt = "HuggingFaceTB/SmolLM2-135M-Instrcut"
    (old_worker,) = await segue.pods(f"segue/model={MODEL}")
    async with segue.client() as client:

        async def answering_worker() -> str:
            return (await client.chat.completions.create(**QUESTION)).segue["worker"]

        await segue.start_upgrade({"models": {MODEL: {"source": f"{misspelt}@main"}}})
        async for _ in poll("the new worker has failed and restarted", TIMEOUT_S, interval_s=1):
            assert await answering_worker() == old_worker
            failed = [pod for (pod, _), status in (await segue.containers()).items() if status["restartCount"]]
            if failed:
                break

        # The pod's variables have the misspelt name too, so look only at the message of its last exit.
        description = await segue.kubectl("describe", "pod", *failed)
        message = re.search(r"Last State:.*?Message:(.*?)Exit Code:", description, re.DOTALL)
        assert message and misspelt in message[1], description

        await segue.upgrade({"models": {MODEL: {"source": "tiny"}}})
        assert await answering_worker() == old_worker


async def test_the_dashboard_outlives_a_rollout(segue: Installation, command: Command) -> None:
    async def wait_until_working(dashboard: httpx2.AsyncClient) -> None:
        async for _ in poll("the dashboard reaches the router and the catalog", TIMEOUT_S, interval_s=1):
            overview = (await dashboard.get("overview")).json()
            if overview["traffic"] and overview["fleet"] and overview["fleet"]["workers"]:
                break
        # The chat has no retry, so its first connection must find the new pod.
        (await dashboard.post("chat/completions", json=QUESTION)).raise_for_status()

    services = ("segue-router", "segue-catalog", "segue-ingress")
    selector = f"app.kubernetes.io/name in ({','.join(services)})"
    async with command.dashboard() as dashboard:
        await wait_until_working(dashboard)
        before = set(await segue.pods(selector))
        await segue.kubectl("rollout", "restart", "deployment", *services)
        await segue.settle()
        assert before and not before & set(await segue.pods(selector))
        await wait_until_working(dashboard)


async def test_a_retired_model_is_removed(segue: Installation, command: Command) -> None:
    await segue.upgrade({"models": {"retired": {"name": "retired", "source": "tiny"}}})
    async with segue.client() as client:
        await wait_for_model(client, "retired")
        assert "would register it again" in await command("models rm retired", exit_code=1)
        await segue.upgrade({"models": {"retired": None}})
        async for _ in poll("the worker's pod is gone", TIMEOUT_S, interval_s=1):
            if not await segue.pods("segue/model=retired"):
                break

        await command("models rm retired")
        assert [model["name"] for model in await command.json("models ls")] == [MODEL]
        async for _ in poll("the ingress has dropped the model", interval_s=1):
            if [model.id async for model in client.models.list()] == [MODEL]:
                break
        with pytest.raises(NotFoundError):
            await client.chat.completions.create(**QUESTION | {"model": "retired"})
