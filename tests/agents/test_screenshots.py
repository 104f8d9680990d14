"""Codex and Claude Code continue a conversation that begins with a user's screenshot, which they resend every turn."""

from __future__ import annotations

import base64
import json
import shlex
from pathlib import Path

import pytest

from segue_ingress.http.fields import IGNORED_FIELDS_HEADER, MEDIA_NOTE
from tests.agents.cluster import ScriptedCluster, Step
from tests.agents.programs import CLAUDE_CODE, CODEX, Agent, Options, snippet, start
from tests.agents.test_coding_agents import PNG

QUESTIONS = ["What does my screenshot show?", "Then name a colour.", "Now name an animal."]
ANSWERS = ["I cannot see it.", "Vermilion.", "An okapi."]
_IMAGE = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": PNG}}
_PASTED = {"type": "user", "message": {"role": "user", "content": [_IMAGE, {"type": "text", "text": QUESTIONS[0]}]}}


@pytest.mark.parametrize(
    ("agent", "attach", "resume", "first_status"),
    [
        # Codex keeps a refused message apart from the next one. Claude Code would merge the two.
        (CODEX, f"{shlex.quote(QUESTIONS[0])} --image shot.png", "resume --last", 400),
        (CLAUDE_CODE, "--input-format=stream-json --output-format=stream-json --verbose <pasted", "--continue", 200),
    ],
    ids=["codex", "claude_code"],
)
async def test_a_conversation_continues_after_a_screenshot(
    cluster: ScriptedCluster, agent: Agent, attach: str, resume: str, first_status: int, tmp_path: Path
) -> None:
    (tmp_path / "shot.png").write_bytes(base64.b64decode(PNG))
    (tmp_path / "pasted").write_text(f"{json.dumps(_PASTED)}\n")
    steps = zip(QUESTIONS, ANSWERS, strict=True)
    await cluster.load(*(Step([MEDIA_NOTE, question], agent.model.say(answer)) for question, answer in steps))
    command = f"{snippet(agent.name)} {shlex.join(agent.unattended.arguments)}"
    later = [f"{command} {resume} {shlex.quote(question)}" for question in QUESTIONS[1:]]
    script = "\n".join([f"{command} {attach} || true", *later])

    async with start(cluster, script, Options(env=agent.unattended.env), tmp_path) as run:
        result = await run.process

    assert result.code == 0 and all(answer in result.stdout for answer in ANSWERS[1:]), result.output
    turns = [step for step in run.steps if b'"type":"image"' in step.request or b'"input_image"' in step.request]
    assert [turn.status for turn in turns] == [first_status, 200, 200]
    assert all("image" in turn.headers[IGNORED_FIELDS_HEADER] for turn in turns[1:])
