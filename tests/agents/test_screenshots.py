"""Agents resend every screenshot in each turn. It reaches a model that can see, and ends no other conversation."""

from __future__ import annotations

import base64
import json
import re
import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from segue.images import Image, find_image_spans
from segue.token_ids import TokenIds
from segue_ingress.http.fields import IGNORED_FIELDS_HEADER, MEDIA_NOTE
from tests.agents.cluster import ScriptedCluster, Step
from tests.agents.models import QWEN_VISION
from tests.agents.programs import (
    CLAUDE_CODE,
    CODEX,
    OPENCODE,
    Agent,
    Options,
    assert_cache_hits,
    opencode_options,
    snippet,
    start,
)
from tests.agents.recorder import Exchange
from tests.agents.test_coding_agents import DONE, PNG, TASK, start_task, view_step
from tests.support.vision_models import picture

QUESTIONS = ["What does my screenshot show?", "Then name a colour.", "Now name an animal."]
ANSWERS = ["I cannot see it.", "Vermilion.", "An okapi."]
SCREEN = (640, 400)
_CODEX_ATTACHES = f"{shlex.quote(QUESTIONS[0])} --image shot.png"
_CLAUDE_CODE_ATTACHES = "--input-format=stream-json --output-format=stream-json --verbose <pasted"


def write_attachment(folder: Path, file: bytes) -> None:
    """Write a user's screenshot as Codex takes it, and as Claude Code does."""
    source = {"type": "base64", "media_type": "image/png", "data": base64.b64encode(file).decode()}
    content = [{"type": "image", "source": source}, {"type": "text", "text": QUESTIONS[0]}]
    (folder / "shot.png").write_bytes(file)
    (folder / "pasted").write_text(json.dumps({"type": "user", "message": {"role": "user", "content": content}}) + "\n")


async def assert_the_worker_got_the_screenshot(cluster: ScriptedCluster, step: Exchange) -> None:
    """An agent may encode a screenshot anew, so the file is taken from its request."""
    (text,) = re.findall(rb'(?:"data":"|;base64,)([\w+/=]+)"', step.request)
    file = base64.b64decode(text)
    runs = find_image_spans(TokenIds(cluster.tokens(step.served["request_id"])))
    assert [run.image for run in runs] == [Image(cluster.digest(file), *SCREEN)]
    assert await cluster.stored_image(runs[0].image.digest) == file
    assert "image" not in step.headers.get(IGNORED_FIELDS_HEADER, "")


@pytest.mark.parametrize(
    ("agent", "attach"),
    [
        (replace(CODEX, model=QWEN_VISION), _CODEX_ATTACHES),
        (replace(CLAUDE_CODE, model=QWEN_VISION), _CLAUDE_CODE_ATTACHES),
    ],
    ids=["codex", "claude_code"],
)
async def test_a_users_screenshot_reaches_the_worker(
    cluster: ScriptedCluster, agent: Agent, attach: str, tmp_path: Path
) -> None:
    write_attachment(tmp_path, picture(*SCREEN, seed=len(agent.name)))
    await cluster.load(Step([QUESTIONS[0]], agent.model.say(DONE)))
    script = f"{snippet(agent.name)} {shlex.join(agent.unattended.arguments)} {attach}"
    async with start(cluster, script, Options(env=agent.unattended.env), tmp_path) as run:
        assert DONE in await run.finish()
    (step,) = run.steps
    await assert_the_worker_got_the_screenshot(cluster, step)


@pytest.mark.parametrize(
    "agent",
    [replace(agent, model=QWEN_VISION) for agent in (CODEX, CLAUDE_CODE, OPENCODE)],
    ids=["codex", "claude_code", "opencode"],
)
async def test_a_screenshot_that_a_tool_opens_reaches_the_worker(
    cluster: ScriptedCluster, agent: Agent, tmp_path: Path
) -> None:
    image = tmp_path / "shot.png"
    await cluster.load(view_step(agent, image), Step([TASK, image.name], agent.model.say(DONE)))
    image.write_bytes(picture(*SCREEN, seed=100 + len(agent.name)))
    options = None
    if agent.name == OPENCODE.name:
        options = opencode_options(models={agent.model.family: json.loads(snippet(agent.name, 1))})
    async with start_task(cluster, agent, tmp_path, options) as run:
        assert DONE in await run.finish()
    _, last = run.steps
    await assert_the_worker_got_the_screenshot(cluster, last)
    assert_cache_hits(cluster, run.steps)


@pytest.mark.parametrize(
    ("agent", "attach", "resume", "first_status"),
    [
        # Codex keeps a refused message apart from the next one. Claude Code would merge the two.
        (CODEX, _CODEX_ATTACHES, "resume --last", 400),
        (CLAUDE_CODE, _CLAUDE_CODE_ATTACHES, "--continue", 200),
    ],
    ids=["codex", "claude_code"],
)
async def test_a_conversation_continues_after_a_screenshot(
    cluster: ScriptedCluster, agent: Agent, attach: str, resume: str, first_status: int, tmp_path: Path
) -> None:
    write_attachment(tmp_path, base64.b64decode(PNG))
    steps = zip(QUESTIONS, ANSWERS, strict=True)
    await cluster.load(*(Step([MEDIA_NOTE, question], agent.model.say(answer)) for question, answer in steps))
    command = f"{snippet(agent.name)} {shlex.join(agent.unattended.arguments)}"
    later = [f"{command} {resume} {shlex.quote(question)}" for question in QUESTIONS[1:]]
    # The first command fails if its image is refused. `first_status` says whether it must be.
    script = "\n".join([f"{command} {attach} || true", *later])

    async with start(cluster, script, Options(env=agent.unattended.env), tmp_path) as run:
        result = await run.process

    assert result.code == 0 and all(answer in result.stdout for answer in ANSWERS[1:]), result.output
    turns = [step for step in run.steps if b'"type":"image"' in step.request or b'"input_image"' in step.request]
    assert [turn.status for turn in turns] == [first_status, 200, 200]
    assert all("image" in turn.headers[IGNORED_FIELDS_HEADER] for turn in turns[1:])
