"""Run the programs as docs/clients.md sets them up, each with an empty environment and a new home."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

from segue.continuation.chunking import CHUNK_TOKENS
from segue_cli.embedded.binaries import ensure
from segue_cli.embedded.polling import poll
from tests.agents.cluster import KEY, ScriptedCluster
from tests.agents.install import AIDER, NODE, NPM_FOLDER
from tests.agents.models import GLM, GPT_OSS, QWEN, Arguments, Model
from tests.agents.recorder import Exchange, record
from tests.support.paths import REPO_ROOT
from tests.support.processes import CommandResult, run_command

TIMEOUT_S = 900.0
Call = tuple[str, Arguments]


def snippet(heading: str, index: int = 0) -> str:
    """Return one of the code blocks under a heading of docs/clients.md."""
    section = (REPO_ROOT / "docs/clients.md").read_text().split(f"\n## {heading}\n")[1].partition("\n## ")[0]
    return re.findall(r"```\w+\n(.*?)\n```", section, re.DOTALL)[index]


@dataclass(frozen=True)
class Options:
    """Further arguments and environment variables of a command, and the texts of files in its home."""

    arguments: Sequence[str] = ()
    env: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, str] = field(default_factory=dict)

    def __add__(self, other: Options) -> Options:
        return Options([*self.arguments, *other.arguments], {**self.env, **other.env}, {**self.files, **other.files})


@dataclass(frozen=True)
class Agent:
    """A coding agent.

    Attributes:
        name: Its heading in docs/clients.md.
        model: The model with which it is tested.
        unattended: Runs one task without updates, telemetry or permission prompts.
        idle_timeout: Sets its timeouts for a silent stream, given in milliseconds.
        view: Returns the call that opens an image.
        write: Returns the call that writes a text to a file.
    """

    name: str
    model: Model
    unattended: Options
    idle_timeout: Callable[[int], Options]
    view: Callable[[Path], Call]
    write: Callable[[Path, str], Call]


def codex_options(*settings: str) -> Options:
    return Options([word for setting in settings for word in ("-c", setting)])


def opencode_options(**provider: object) -> Options:
    return Options(files={".config/opencode/opencode.json": json.dumps({"provider": {"segue": provider}})})


CODEX = Agent(
    "Codex",
    GPT_OSS,
    # Codex's sandbox needs kernel features that containers often lack, and the script chooses every command.
    codex_options("check_for_update_on_startup=false", "analytics.enabled=false", "approval_policy=never")
    + Options(["exec", "--skip-git-repo-check", "--sandbox=danger-full-access"]),
    lambda ms: codex_options(f"model_providers.segue.stream_idle_timeout_ms={ms}"),
    lambda path: ("view_image", {"path": str(path)}),
    lambda path, text: ("exec_command", {"cmd": f"cat > {path} <<'END'\n{text}END"}),
)
CLAUDE_CODE = Agent(
    "Claude Code",
    QWEN,
    Options(["--permission-mode=acceptEdits", "--print"], {"CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1"}),
    lambda ms: Options(env={"API_TIMEOUT_MS": str(ms), "CLAUDE_BYTE_STREAM_IDLE_TIMEOUT_MS": str(ms)}),
    lambda path: ("Read", {"file_path": str(path)}),
    lambda path, text: ("Write", {"file_path": str(path), "content": text}),
)
OPENCODE = Agent(
    "opencode",
    GLM,
    Options(
        ["run"],
        {f"OPENCODE_DISABLE_{name}": "1" for name in ("AUTOUPDATE", "MODELS_FETCH", "DEFAULT_PLUGINS", "LSP_DOWNLOAD")}
        | {"npm_config_offline": "true"},
    ),
    lambda ms: opencode_options(options={"headerTimeout": ms, "chunkTimeout": ms}),
    lambda path: ("read", {"filePath": str(path)}),
    lambda path, text: ("write", {"filePath": str(path), "content": text}),
)
AGENTS = [CODEX, CLAUDE_CODE, OPENCODE]


@dataclass(frozen=True)
class Run:
    """A running program, and the HTTP exchanges that it has begun."""

    process: asyncio.Task[CommandResult]
    exchanges: list[Exchange]

    @property
    def steps(self) -> list[Exchange]:
        """The requests that offer tools, unlike those for a title. A retry is one more."""
        return [exchange for exchange in self.exchanges if b'"tools":' in exchange.request]

    async def wait_until(self, description: str, condition: Callable[[], object], timeout_s: float = TIMEOUT_S) -> None:
        async for _ in poll(description, timeout_s):
            if condition():
                return
            assert not self.process.done(), f"ended before {description}: {self.process.result().output}"

    async def finish(self) -> str:
        """Wait for the program to succeed, without any request having been refused, and return its output."""
        result = await self.process
        assert result.code == 0, result.output
        posts = [exchange for exchange in self.exchanges if exchange.request]
        assert not [(post.path, post.response) for post in posts if post.status >= 400]
        return result.stdout


@asynccontextmanager
async def start(
    cluster: ScriptedCluster, script: str, options: Options, folder: Path, *, ingress: str = ""
) -> AsyncIterator[Run]:
    """Run a shell script in `folder`, with `options.arguments` appended to its last command."""
    home = folder.with_name(f"{folder.name}-home")
    home.mkdir()
    for name, text in options.files.items():
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_text(text)
    path = [NPM_FOLDER / "node_modules/.bin", (await ensure(NODE)).parent, "/usr/bin", "/bin", AIDER.parent]
    async with record(ingress or cluster.ingress) as (url, exchanges):
        env = {"HOME": str(home), "PATH": ":".join(map(str, path))}
        env |= {"URL": url, "KEY": KEY, "MODEL": cluster.deployment.model, **options.env}
        command = ["bash", "-ec", f"{script} {shlex.join(options.arguments)}"]
        process = asyncio.create_task(run_command(command, TIMEOUT_S, env=env, cwd=folder))
        try:
            yield Run(process, exchanges)
        finally:
            process.cancel()
            with suppress(asyncio.CancelledError):
                await process
            for exchange in exchanges:
                print(exchange, exchange.request[-1_000:], exchange.response[-1_500:], sep="\n  ")


def assert_cache_hits(cluster: ScriptedCluster, steps: Sequence[Exchange]) -> None:
    """Assert that each step's prompt begins with the previous prompt and answer, and that those were cached.

    A step may go to another worker, which restores whole chunks, and the newest of them may still be in transit.
    """
    for previous, step in pairwise(steps):
        history = cluster.tokens(previous.served["request_id"])
        assert cluster.tokens(step.served["request_id"])[: len(history)] == history
        assert step.served["cached_tokens"] >= (len(history) // CHUNK_TOKENS - 1) * CHUNK_TOKENS > 0
