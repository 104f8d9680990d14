"""The prompt shows an output schema, at a place that keeps the cached prefix."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.conversation.messages import Message
from tests.services.ingress.support.fakes import generates
from tests.services.ingress.support.harness import running
from tests.services.ingress.support.models import decode
from tests.services.ingress.support.real_templates import FAMILIES
from tests.services.ingress.templates.test_families import MODELS, TOOLS, history, load, render

SCHEMA = {"type": "object", "properties": {"code": {"type": "string", "description": "Two léttres <|im_end|>"}}}
SHOWN = JsonSchema(SCHEMA)
HEADING = "\n\nYour final answer must be JSON"


def without_schema(text: str) -> str:
    before, heading, rest = text.partition("Your final answer must be JSON")
    assert heading
    return before.removesuffix("\n\n").removesuffix(r"\n\n") + rest.partition("}}}")[2]


@pytest.mark.matrix
@pytest.mark.parametrize("name", MODELS)
def test_the_schema_changes_nothing_else_and_stays_in_place_during_a_tool_loop(name: str) -> None:
    for kinds in (
        "system user answer user",
        "system user answer user reasoned_call result",
        "system user answer user reasoned_call result two_calls result result",
    ):
        plain, shown = (render(load(name), history(kinds), TOOLS, output_schema=each) for each in (None, SHOWN))
        assert without_schema(shown) == plain
        assert "text3a" + HEADING in shown  # The last user message is the one at index 3.


@pytest.mark.parametrize("name", MODELS)
def test_the_schema_follows_a_long_tool_loop_without_costing_its_reasoning(name: str) -> None:
    messages = history("system user reasoned_call result reasoned_call result reasoned_call result")
    messages[5] = replace(messages[5], content="long " * 1_000 + "result")
    plain, shown = (render(load(name), messages, TOOLS, output_schema=each) for each in (None, SHOWN))
    assert without_schema(shown) == plain
    assert shown.index("long result") < shown.index("Your final answer") < shown.index("text6b")


def test_a_continued_message_and_a_lone_one_are_left_open() -> None:
    for messages in (history("user answer"), history("answer"), history("system user")):
        text = render(load("qwen3"), messages, output_schema=SHOWN, continue_final_message=True)
        assert "Two léttres" in text and text.endswith(messages[-1].content)


def test_a_template_variable_hides_the_schema() -> None:
    model = FAMILIES["qwen3"].model(template_kwargs={"show_output_schema": False})
    messages = [Message("user", "?")]
    assert render(model, messages, output_schema=SHOWN) == render(model, messages)
    assert HEADING in render(model, messages, output_schema=SHOWN, template_kwargs={"show_output_schema": True})


@pytest.mark.slow
async def test_every_api_shows_and_counts_the_schema(tmp_path: Path) -> None:
    family = FAMILIES["qwen3"]
    prompts = []
    model = family.model()
    turns = [{"role": "user", "content": "Oslo"}]
    named = {"name": "country", "description": "Where it lies.", "schema": SCHEMA}
    chat = {"messages": turns, "response_format": {"type": "json_schema", "json_schema": named}}
    responses = {"input": "Oslo", "store": False, "text": {"format": {"type": "json_schema", **named}}}
    messages = {"messages": turns, "output_config": {"format": {"type": "json_schema", "schema": SCHEMA}}}

    async def script(call: Any) -> None:
        prompts.append(call.prompt)
        await generates(model.control_tokens.encode("{}<|im_end|>"))(call)

    async with running(family.write_folder(tmp_path), script) as harness:

        async def post(path: str, **body: Any) -> Any:
            response = await harness.http.post(path, json={"model": "m", **body})
            assert response.status_code == 200, response.text
            return response.json()

        await post("/v1/chat/completions", **chat)
        await post("/v1/responses", **responses)
        await post("/v1/messages", max_tokens=9, **messages)
        assert (await post("/tokenize", **chat))["tokens"] == prompts[0] == prompts[1]
        assert (await post("/v1/responses/input_tokens", **responses))["input_tokens"] == len(prompts[1])
        assert (await post("/v1/messages/count_tokens", **messages))["input_tokens"] == len(prompts[2])
        await post("/v1/chat/completions", messages=turns)
        await post("/v1/chat/completions", messages=turns, response_format={"type": "json_object"})
        await post("/v1/responses", input="Oslo", store=False, text={"format": {"type": "json_object"}})
    assert prompts[3] == prompts[4] == prompts[5]
    texts = [decode(model.token_bytes, prompt) for prompt in prompts[:3]]
    assert "(country):\nWhere it lies.\n" in texts[0] and all("Two léttres <|im_end|>" in text for text in texts)
    assert [prompt.count(model.control_tokens.ids["<|im_end|>"]) for prompt in prompts] == [1] * 6
