"""aider applies an edit, and the Vercel AI SDK runs a tool loop through each of the three APIs."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from tests.agents.cluster import ScriptedCluster, Step
from tests.agents.install import NPM_FOLDER
from tests.agents.models import REASONING
from tests.agents.programs import Options, assert_cache_hits, snippet, start

TASK = "Write the greeting."
CODE = 'def greet(name):\n    return f"Hello, {name}!\\n"\n' * 5


async def test_aider_applies_an_edit(cluster: ScriptedCluster, tmp_path: Path) -> None:
    file = tmp_path / "greeter.py"
    file.write_text("pass\n")
    await cluster.load(Step([TASK], cluster.model.say(f"{file.name}\n```\n{CODE}```")))
    quiet = ["--no-analytics", "--no-check-update", "--no-show-release-notes", "--no-show-model-warnings"]
    arguments = [*quiet, "--no-git", "--yes-always", "--message", TASK, file.name]
    options = Options(arguments, {"LITELLM_LOCAL_MODEL_COST_MAP": "True"})
    async with start(cluster, snippet("aider"), options, tmp_path) as run:
        await run.finish()
    assert file.read_text() == CODE


@pytest.mark.parametrize("provider", ["chat", "messages", "responses"])
async def test_the_ai_sdk_keeps_the_prefix(cluster: ScriptedCluster, provider: str, tmp_path: Path) -> None:
    (tmp_path / "node_modules").symlink_to(NPM_FOLDER / "node_modules")
    (tmp_path / "providers.mjs").write_text(snippet("Vercel AI SDK"))
    shutil.copy(Path(__file__).with_name("ai_sdk_loop.mjs"), tmp_path)
    save = cluster.model.call("save", {"path": "greeter.py", "text": CODE})
    await cluster.load(Step([TASK], save), Step(["Saved."], cluster.model.say("Done.")))
    # Each provider has a prompt of its own, of several chunks, so that it cannot hit the cache of another.
    async with start(
        cluster, "node ai_sdk_loop.mjs", Options([provider, f"{provider} " * 600 + TASK]), tmp_path
    ) as run:
        output = json.loads(await run.finish())
    assert (tmp_path / "greeter.py").read_text() == CODE
    assert output["text"] == "Done." and len(run.steps) == 2
    assert_cache_hits(cluster, run.steps)
    if provider == "responses":
        body = run.steps[1].body
        (reasoning,) = (item for item in body["input"] if item.get("type") == "reasoning")
        assert body["store"] is False and reasoning["encrypted_content"]
    else:
        assert [text.strip() for text in output["reasoning"]] == [REASONING, REASONING]
