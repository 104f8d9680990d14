"""Codex, Claude Code and opencode finish their tasks despite images, killed workers and long silences."""

from __future__ import annotations

import asyncio
import base64
import json
import signal
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import pytest

from segue.continuation.chunking import CHUNK_TOKENS
from segue_ingress.http.fields import IGNORED_FIELDS_HEADER
from tests.agents.cluster import IDLE_TIMEOUT_S, ScriptedCluster, Step
from tests.agents.models import GLM
from tests.agents.programs import (
    AGENTS,
    CLAUDE_CODE,
    CODEX,
    OPENCODE,
    Agent,
    Options,
    Run,
    assert_cache_hits,
    codex_options,
    opencode_options,
    snippet,
    start,
)

TASK = "Carry out the scripted task."
DONE = "The scripted task is complete."
PNG = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mP8z8BQDwAEhQGAhKmMIQAAAABJRU5ErkJggg=="
FUNCTION = '''\
    def step_NUMBER(self, names: list[str]) -> str:
        """Say "héllo" to <everyone> & 世界 🙂."""
        if not names or NUMBER < len(names):
\t        return '{"path": "C:\\\\new", "sum": $TOTAL}\\n'

'''
CODE = "".join(FUNCTION.replace("NUMBER", str(number)) for number in range(40)) + "    # <think> is only text here.\n"
"""About 3,000 tokens, for which a reservation must grow. Claude Code would strip spaces at the end of a line."""

DEFAULT_IDLE_TIMEOUT_S = 300

each_agent = pytest.mark.parametrize("agent", AGENTS, ids=lambda agent: agent.name.lower().replace(" ", "_"))
each_silence = pytest.mark.parametrize("stall_after", ["", "step_0"], ids=["before_the_first_token", "inside_a_call"])


def start_task(
    cluster: ScriptedCluster, agent: Agent, folder: Path, options: Options | None = None, *, ingress: str = ""
) -> AbstractAsyncContextManager[Run]:
    options = (options or Options()) + agent.unattended + Options([TASK])
    return start(cluster, snippet(agent.name), options, folder, ingress=ingress)


def view_step(agent: Agent, image: Path) -> Step:
    """Create an image, and return the step that opens it."""
    image.write_bytes(base64.b64decode(PNG))
    name, arguments = agent.view(image)
    return Step([TASK, name, *arguments], agent.model.call(name, arguments))


def write_steps(agent: Agent, file: Path, text: str, cue: str = TASK, stall_after: str | None = None) -> list[Step]:
    """Return the steps that write a file and end the task. The tools' definitions are a cue that titles lack."""
    name, arguments = agent.write(file, text)
    write = Step([cue, name, *arguments], agent.model.call(name, arguments), stall_after)
    return [write, Step([file.name], agent.model.say(DONE))]


@each_agent
async def test_a_task_with_an_image_survives_kill_9_inside_a_long_call(
    cluster: ScriptedCluster, agent: Agent, tmp_path: Path
) -> None:
    image = tmp_path / "sketch.png"
    file = tmp_path / "greeter.py"
    steps = write_steps(agent, file, CODE, cue=image.name, stall_after="def step_20(self")
    await cluster.load(view_step(agent, image), *steps)

    async with start_task(cluster, agent, tmp_path) as run:
        await run.wait_until("the worker stalls", cluster.stalled)
        await run.wait_until("half of the call has arrived", lambda: "step_20" in run.steps[-1].streamed_arguments)
        assert "step_21" not in run.steps[-1].streamed_arguments and not file.exists()
        worker, tokens = cluster.stalled()
        # All whole chunks but the newest, which the stalled engine may not have captured yet.
        stored = len(tokens) - CHUNK_TOKENS - len(tokens) % CHUNK_TOKENS
        await cluster.deployment.admin.wait_until_durable(tokens[:stored])
        await cluster.deployment.admin.kill_worker(worker)
        assert worker.child.exit_code == -signal.SIGKILL
        assert DONE in await run.finish()

    assert file.read_bytes() == CODE.encode()
    assert len(run.steps) == 3, "the agent retried"
    _, write, last = run.steps
    assert json.loads(write.streamed_arguments) == agent.write(file, CODE)[1]
    attempts = write.served["attempt_details"]
    moved = next(attempt for attempt in attempts if attempt["resumed_at"] and attempt["worker"] != worker.name)
    assert write.served["prompt_tokens"] + moved["resumed_at"] == len(tokens)
    assert moved["restored_tokens"] > 0 and moved["cached_tokens"] >= stored
    assert_cache_hits(cluster, run.steps)
    for step in (write, last):
        if agent is OPENCODE:  # Unless it is told that the model takes images, it sends a note of its own.
            assert PNG.encode() not in step.request and b"does not support image input" in step.request
        else:
            assert PNG.encode() in step.request and "image" in step.headers[IGNORED_FIELDS_HEADER]


@each_agent
@each_silence
async def test_keep_alives_outlast_the_idle_timeout(
    cluster: ScriptedCluster, agent: Agent, stall_after: str, tmp_path: Path, soak: bool
) -> None:
    """With --soak the timeouts keep their defaults. Claude Code's timeout between events cannot be lowered."""
    file = tmp_path / "greeter.py"
    text = FUNCTION.replace("NUMBER", "0")
    await cluster.load(*write_steps(agent, file, text, stall_after=stall_after))
    async with start_task(
        cluster, agent, tmp_path, None if soak else agent.idle_timeout(1_000 * IDLE_TIMEOUT_S)
    ) as run:
        await run.wait_until("the worker stalls", cluster.stalled)
        await asyncio.sleep(DEFAULT_IDLE_TIMEOUT_S + 60 if soak else 2.5 * IDLE_TIMEOUT_S)
        assert not file.exists()
        cluster.resume()
        assert DONE in await run.finish()
    assert file.read_text() == text
    assert len(run.steps) == 2, "the agent retried"


@each_agent
@each_silence
async def test_the_idle_timeout_ends_a_stream_whose_keep_alives_are_late(
    cluster: ScriptedCluster, agent: Agent, stall_after: str, tmp_path: Path
) -> None:
    """The control of the test above. Late keep-alives still begin the response, before which Codex has no timeout."""
    await cluster.load(*write_steps(agent, tmp_path / "greeter.py", CODE, stall_after=stall_after))
    options = agent.idle_timeout(1_000 * IDLE_TIMEOUT_S)
    async with start_task(cluster, agent, tmp_path, options, ingress=cluster.slow_ingress) as run:
        await run.wait_until("the worker stalls", cluster.stalled)
        await run.wait_until("the agent gives up", lambda: run.steps[0].closed, DEFAULT_IDLE_TIMEOUT_S / 3)
        assert not run.steps[0].complete, "the server ended the response"


@pytest.mark.parametrize(
    ("agent", "window"),
    [
        (CODEX, codex_options("model_context_window=16000", "model_auto_compact_token_limit=11000")),
        (OPENCODE, opencode_options(models={GLM.family: {"limit": {"context": 16_000, "output": 6_000}}})),
    ],
    ids=["codex", "opencode"],
)
async def test_an_agent_that_knows_the_context_window_compacts(
    cluster: ScriptedCluster, agent: Agent, window: Options, tmp_path: Path
) -> None:
    """The long call fills the window. The request for a summary gets `DONE` too, which then stands for the history."""
    file = tmp_path / "greeter.py"
    await cluster.load(*write_steps(agent, file, CODE), Step([DONE], agent.model.say(DONE)))
    async with start_task(cluster, agent, tmp_path, window) as run:
        assert DONE in await run.finish()
    assert file.read_bytes() == CODE.encode()
    last = run.steps[-1].request
    assert DONE.encode() in last and b"step_20" not in last


@pytest.mark.parametrize("agent", [OPENCODE], ids=["opencode"])
async def test_an_image_that_opencode_attaches_is_replaced(
    cluster: ScriptedCluster, agent: Agent, tmp_path: Path
) -> None:
    await cluster.load(view_step(agent, tmp_path / "sketch.png"), Step(["sketch.png"], agent.model.say(DONE)))
    options = opencode_options(models={GLM.family: {"modalities": {"input": ["text", "image"], "output": ["text"]}}})
    async with start_task(cluster, agent, tmp_path, options) as run:
        assert DONE in await run.finish()
    _, last = run.steps
    assert PNG.encode() in last.request and "image" in last.headers[IGNORED_FIELDS_HEADER]


async def test_claude_code_needs_no_model_name_with_an_alias(cluster: ScriptedCluster, tmp_path: Path) -> None:
    file = tmp_path / "greeter.py"
    await cluster.load(*write_steps(CLAUDE_CODE, file, FUNCTION))
    options = CLAUDE_CODE.unattended + Options([TASK], {"MODEL": ""})
    async with start(cluster, snippet(CLAUDE_CODE.name, 1), options, tmp_path) as run:
        assert DONE in await run.finish()
    assert file.read_text() == FUNCTION
    assert all(step.body["model"].startswith("claude-") for step in run.steps)
    assert_cache_hits(cluster, run.steps)


async def test_claude_code_loads_a_deferred_tool(cluster: ScriptedCluster, tmp_path: Path) -> None:
    """Tool search is on unless it is turned off, as the page's first set-up does."""
    model = cluster.model
    query = "select:NotebookEdit"
    await cluster.load(
        Step([TASK], model.call("ToolSearch", {"query": query})), Step([query, "new_source"], model.say(DONE))
    )
    options = CLAUDE_CODE.unattended + Options([TASK])
    async with start(cluster, snippet(CLAUDE_CODE.name, 1), options, tmp_path) as run:
        assert DONE in await run.finish()
    assert len(run.steps) == 2 and b'"tool_reference"' in run.steps[1].request
