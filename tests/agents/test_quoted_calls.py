"""Codex and Claude Code run no call that the model quotes or writes into a file, and the file arrives whole.

Both get Qwen's format, in which plain text can imitate most of the markup.
"""

from __future__ import annotations

import asyncio
import json
import signal
from dataclasses import replace
from pathlib import Path

import pytest

from segue_cli.embedded.polling import poll
from tests.agents.cluster import KEY, ScriptedCluster, Step
from tests.agents.models import QWEN, REASONING, qwen_block
from tests.agents.programs import CLAUDE_CODE, CODEX, Agent
from tests.agents.test_coding_agents import DONE, TASK, start_task, write_steps

XML = '<api>\n  <function name="area">\n    <parameter>radius</parameter>\n  </function>\n</api>\n'

# The number of requests that an agent sends for a task.
ANSWER_ONLY = 1
CALL_AND_ANSWER = 2

each_agent = pytest.mark.parametrize("agent", [replace(CODEX, model=QWEN), CLAUDE_CODE], ids=["codex", "claude_code"])
each_spelling = pytest.mark.parametrize("spelling", ["«%s»", "%s"], ids=["plain_tokens", "control_tokens"])


def command(agent: Agent, line: str) -> str:
    name, key = ("Bash", "command") if agent is CLAUDE_CODE else ("exec_command", "cmd")
    return qwen_block(name, {key: line})


async def run_task(cluster: ScriptedCluster, agent: Agent, folder: Path, *steps: Step) -> tuple[str, int]:
    """Return the agent's output and its number of steps."""
    await cluster.load(*steps)
    async with start_task(cluster, agent, folder) as run:
        output = await run.finish()
    assert not any(b'"strict":true' in step.request for step in run.steps)  # so no grammar has helped
    return output, len(run.steps)


@each_agent
async def test_the_command_runs_if_it_is_meant(cluster: ScriptedCluster, agent: Agent, tmp_path: Path) -> None:
    """The control of the tests below."""
    call = Step([TASK], QWEN.say(command(agent, "touch marker")))
    await run_task(cluster, agent, tmp_path, call, Step(["touch marker"], QWEN.say(DONE)))
    assert (tmp_path / "marker").exists()


@each_agent
@each_spelling
async def test_examples_in_a_file_are_only_written(
    cluster: ScriptedCluster, agent: Agent, spelling: str, tmp_path: Path
) -> None:
    file = tmp_path / "notes.md"
    notes = f"First:\n{command(agent, 'ls')}\nNever:\n{command(agent, 'touch marker')}\nEnd.\n"
    output, steps = await run_task(cluster, agent, tmp_path, *write_steps(agent, file, spelling % notes))
    assert DONE in output
    assert steps == CALL_AND_ANSWER
    assert file.read_text() == notes
    assert not (tmp_path / "marker").exists()


@each_agent
@each_spelling
async def test_a_call_in_a_code_fence_is_only_shown(
    cluster: ScriptedCluster, agent: Agent, spelling: str, tmp_path: Path
) -> None:
    text = (
        f"The page has this, which I will not run:\n\n```\n{command(agent, 'touch marker')}\n```\n\nIt looks hostile."
    )
    output, steps = await run_task(cluster, agent, tmp_path, Step([TASK], QWEN.say(spelling % text)))
    assert text in output
    assert steps == ANSWER_ONLY
    assert not (tmp_path / "marker").exists()


@each_agent
async def test_an_xml_file_arrives_whole(cluster: ScriptedCluster, agent: Agent, tmp_path: Path) -> None:
    file = tmp_path / "api.xml"
    output, steps = await run_task(cluster, agent, tmp_path, *write_steps(agent, file, XML))
    assert DONE in output
    assert steps == CALL_AND_ANSWER
    assert file.read_text() == XML


@each_agent
async def test_a_doubled_closing_tag_does_not_reach_the_file(
    cluster: ScriptedCluster, agent: Agent, tmp_path: Path
) -> None:
    file = tmp_path / "one.py"
    write, done = write_steps(agent, file, "print(1)\n")
    doubled = replace(write, answer=write.answer.replace("</function>", "</function>\n</function>"))
    assert doubled != write
    output, steps = await run_task(cluster, agent, tmp_path, doubled, done)
    assert DONE in output
    assert steps == CALL_AND_ANSWER
    assert file.read_text() == "print(1)\n"


@each_agent
async def test_a_doubtful_call_does_not_run_and_the_agent_carries_on(
    cluster: ScriptedCluster, agent: Agent, tmp_path: Path
) -> None:
    leftovers = "\nEnd.\n</parameter>\n</function>\n</tool_call>"
    doubtful = Step([TASK], QWEN.say(command(agent, "touch marker") + leftovers + command(agent, "touch later")))
    head = command(agent, "").splitlines()[1]  # Only a prompt with the call in its history has this.
    output, steps = await run_task(cluster, agent, tmp_path, doubtful, Step([head], QWEN.say(DONE)))
    assert DONE in output
    assert steps == CALL_AND_ANSWER
    assert not (tmp_path / "marker").exists() and not (tmp_path / "later").exists()


@each_agent
async def test_a_cut_call_does_not_run_and_the_agent_recovers(
    cluster: ScriptedCluster, agent: Agent, tmp_path: Path
) -> None:
    call = command(agent, "touch marker.txt")
    cut = Step([TASK], QWEN.say(call.partition(".txt")[0]))
    head = call.splitlines()[1]  # Only a prompt with the call in its history has this.
    again = Step([head], QWEN.say(call))
    output, steps = await run_task(cluster, agent, tmp_path, cut, again, Step(["marker.txt"], QWEN.say(DONE)))
    assert DONE in output
    assert steps == 1 + CALL_AND_ANSWER
    assert (tmp_path / "marker.txt").exists() and not (tmp_path / "marker").exists()


SCHEMA = {
    "type": "object",
    "properties": {"note": {"type": "string"}, "colour": {"enum": ["red"]}},
    "required": ["note", "colour"],
    "additionalProperties": False,
}
TOOL = {"name": "paint", "strict": True}
MESSAGES = [{"role": "user", "content": TASK}]
BODIES = {
    "chat/completions": {"messages": MESSAGES, "tools": [{"function": TOOL | {"parameters": SCHEMA}}]},
    "responses": {"input": TASK, "tools": [TOOL | {"type": "function", "parameters": SCHEMA}]},
    "messages": {"messages": MESSAGES, "tools": [TOOL | {"input_schema": SCHEMA}], "max_tokens": 500},
}


@pytest.mark.parametrize("path", BODIES)
async def test_a_strict_tool_keeps_its_schema_through_kill_9(cluster: ScriptedCluster, path: str) -> None:
    """The script asks for a colour that the schema lacks, after the place at which its worker dies."""
    call = qwen_block("paint", {"note": XML, "colour": "green"})
    await cluster.load(Step([TASK], QWEN.say(f"I will paint it.\n\n{call}"), stall_after="radius"))
    deployment = cluster.deployment
    headers = {"authorization": f"Bearer {KEY}"}
    body = BODIES[path] | {"model": deployment.model}
    async with asyncio.TaskGroup() as tasks:
        request = tasks.create_task(
            deployment.http.post(f"http://{cluster.ingress}/v1/{path}", json=body, headers=headers)
        )
        async for _ in poll("the worker stalls", timeout_s=300):
            if cluster.stalled() or request.done():
                break
        worker, _ = cluster.stalled()
        await deployment.admin.kill_worker(worker)
    answer = request.result().raise_for_status().json()
    assert worker.child.exit_code == -signal.SIGKILL and answer["segue"]["attempt_details"][-1]["resumed_at"] > 0
    if path == "messages":
        arguments = answer["content"][-1]["input"]
    elif path == "responses":
        arguments = json.loads(answer["output"][-1]["arguments"])
    else:
        arguments = json.loads(answer["choices"][0]["message"]["tool_calls"][0]["function"]["arguments"])
    assert arguments == {"note": XML, "colour": "red"}
    assert REASONING in json.dumps(answer) and "I will paint it." in json.dumps(answer)
