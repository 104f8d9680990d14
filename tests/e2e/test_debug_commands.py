"""Run the debugging commands of docs/runbook.md, and further calls, with real grpcurl, buf and curl."""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
from pathlib import Path

import pytest

from segue_cli.embedded.binaries import GRPCURL, ensure
from tests.e2e.support import TIMEOUT_S, cli_environment, recorded_attempts
from tests.support.deployment import Deployment
from tests.support.paths import REPO_ROOT
from tests.support.processes import run_command, start_process

DOCUMENT = REPO_ROOT / "docs" / "runbook.md"
FURTHER_COMMANDS = Path(__file__).with_name("debug_commands.sh")
BUF_TLS = (
    '--cacert "$SEGUE_TLS_CA_FILE" --cert "$SEGUE_TLS_CERT_FILE" --key "$SEGUE_TLS_KEY_FILE" --servername segue-ROLE'
)
EXPECTED = {
    " list": "grpc.health.v1.Health",
    "--list-services": "grpc.health.v1.Health",
    " describe ": r"rpc Explain \(",
    "/readyz": "200 OK",
    "Health/Check": '"SERVING"',
    "/ListWorkers": "worker-1",
    "/Explain": '"ttft(_ms|Ms)"',
    "/Lookup": '"chunk"',
    "/ListModels": '"tiny"',
    "/Describe": '"pages"',
    "/WatchEndpoints": "worker-1",
    "/GetPool": "worker-1",
    "/SetPoolPolicy": '"close_covered"',
    "/SwapGeneration": '"generation"',
    "/Generate": '"completed"',
    "segue top": "worker-1",
    "segue decisions": "worker-[01]",
}
"""Maps a part of a command to a pattern that its output must contain."""


def shell_commands(markdown: str) -> list[str]:
    """Return the commands that call the services by hand and the further ones, with continuation lines joined."""
    (section,) = re.findall(r"## Call the services by hand\n(.*?)### With a certificate", markdown, re.DOTALL)
    blocks = [*re.findall(r"^```sh\n(.*?)^```$", section, re.MULTILINE | re.DOTALL), FURTHER_COMMANDS.read_text()]
    lines = (line.partition("# ")[0] for block in blocks for line in block.replace("\\\n", " ").splitlines())
    return [line for line in lines if line.strip()]


def with_certificate(command: str, page: str) -> str:
    """Adapt a command to a cluster with TLS, for grpcurl as the page says."""
    (grpcurl_tls,) = re.findall(r"replace `-plaintext` with `(.+?)`", page)
    server = re.search(r"\$(ROUTER|WORKER|CATALOG)", command)
    if server:
        for plain, secure in ("-plaintext", grpcurl_tls), ("--http2-prior-knowledge", BUF_TLS), ("http://", "https://"):
            command = command.replace(plain, secure.replace("ROLE", server[1].lower()))
    return command


async def run(command: str, env: dict[str, str]) -> str:
    """Return a shell command's output, or the first message if the command is an endless watch."""
    argv = ["bash", "-eu", "-o", "pipefail", "-c", command]
    if "/Watch" in command:
        async with start_process(argv, env=env, cwd=REPO_ROOT, show_stderr=True) as process, asyncio.timeout(TIMEOUT_S):
            assert process.stdout is not None
            return (await process.stdout.readuntil(b"\n}")).decode()
    result = await run_command(argv, TIMEOUT_S, env=env, cwd=REPO_ROOT)
    assert result.code == 0, f"{command}\n{result.output}"
    return result.stdout


@pytest.mark.slow
async def test_every_command_gives_the_documented_answer(deployment: Deployment) -> None:
    await check_every_command(deployment)


async def check_every_command(deployment: Deployment) -> None:
    """Run the page against a cluster with or without TLS."""
    page = DOCUMENT.read_text(encoding="utf-8")
    cluster = deployment.cluster
    folders = Path(sys.executable).parent, (await ensure(GRPCURL)).parent, *os.get_exec_path()
    env = cli_environment(deployment) | {
        "PATH": os.pathsep.join(map(str, folders)),
        "COLUMNS": "200",
        "ROUTER": cluster.router_target,
        "CATALOG": cluster.catalog_target,
        "WORKER": cluster.workers["worker-0"].target,
        "INGRESS": cluster.base_url.removeprefix("http://").removesuffix("/v1"),
        "MODEL": deployment.model,
        "STATE": str(cluster.spec.state),
        # Longer than one chunk, so that Lookup has something to find.
        "TEXT": "Tell me about the sea. " * 50,
    }
    calls = []
    for command in shell_commands(page):
        if cluster.spec.tls_dir:
            command = with_certificate(command, page)
        assignment = re.match(r"([A-Z]+)=", command)
        if assignment:
            env[assignment[1]] = await run(f'{command}\nprintf %s "${assignment[1]}"', env)
        else:
            calls.append(command)

    answer = await deployment.api.complete(json.loads(env["TOKENS"]), max_tokens=8)
    await deployment.admin.wait_until_durable(answer.processed)
    await recorded_attempts(deployment, answer.served.request_id)
    inline = [f"{command} --once" for command in sorted(set(re.findall(r"`(segue top[^`]*)`", page)))]
    inline += [f"{command} {answer.served.request_id}" for command in re.findall(r"`(segue decisions[^`]*) ID`", page)]

    used = set()
    for command in inline + calls:
        parts = [part for part in EXPECTED if part in command]
        assert len(parts) == 1, f"add the expected output of this command to EXPECTED: {command}"
        output = await run(command, env)
        assert re.search(EXPECTED[parts[0]], output), f"{command}\n{output}"
        used.update(parts)
    assert used == set(EXPECTED)
