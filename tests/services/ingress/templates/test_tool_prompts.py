"""Tools, calls and template options are rendered as in transformers, or by the generic prompt."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from datetime import date
from pathlib import Path
from typing import Any

import pytest

from segue_ingress.conversation.messages import Conversation, Message, Tool, ToolCall
from segue_ingress.errors import ApiError
from segue_ingress.templates.jinja import TemplateRenderError
from segue_ingress.templates.model_files import BundleError
from segue_ingress.tokenizing.tokenizer import LocalTokenizer
from tests.services.ingress.support.models import byte_level, load_model, write_folder
from tests.services.ingress.support.tool_templates import (
    HERMES,
    LLAMA,
    MISTRAL,
    NATIVE,
    NO_SYSTEM,
    TEMPLATES,
    tool_model,
)

SCHEMA = {"type": "object", "properties": {"z": {"type": "string"}, "a": {"type": "array"}}}
ARGUMENTS = {"z": "é <i>", "a": [1.0]}
TOOL = Tool("find", "Find it.", SCHEMA)
CALL = ToolCall("abcDEF123", "find", json.dumps(ARGUMENTS))
USER = Message("user", "Where?")
RESULT = Message("tool", "[here]", tool_call_id=CALL.id)
HISTORY = [Message("system", "Be brief."), USER, Message("assistant", "", (CALL,), reasoning="Hm."), RESULT]


def render(model: LocalTokenizer, *arguments: Any, **options: Any) -> str:
    assert model.template is not None
    return model.template.render(Conversation(*arguments, **options))


@pytest.mark.slow
@pytest.mark.parametrize("name", NATIVE)
def test_named_templates_render_as_in_transformers(name: str, tmp_path: Path) -> None:
    reference = pytest.importorskip("transformers").PreTrainedTokenizerFast(tokenizer_object=byte_level())
    reference.chat_template = {"default": "default" + NATIVE[name], "tool_use": NATIVE[name]}
    messages: list[dict[str, Any]] = [{"role": m.role, "content": m.content} for m in HISTORY]
    call = {"id": CALL.id, "type": "function", "function": {"name": "find", "arguments": ARGUMENTS}}
    messages[2] |= {"tool_calls": [call], "reasoning_content": "Hm."}
    messages[3] |= {"tool_call_id": CALL.id}
    tools = [{"type": "function", "function": {"name": "find", "description": "Find it.", "parameters": SCHEMA}}]
    for as_files in (False, True):
        reference.save_pretrained(tmp_path / str(as_files), save_jinja_files=as_files)
        model = load_model(tmp_path / str(as_files))
        assert model.template is not None
        assert model.template.call_format == name
        assert render(model, HISTORY, [TOOL]) == reference.apply_chat_template(
            messages, tools=tools, add_generation_prompt=True, tokenize=False
        )
        for start in ("It is", "It is ", ""):
            expected = reference.apply_chat_template(
                [*messages, {"role": "assistant", "content": start}], continue_final_message=True, tokenize=False
            )
            assert render(model, [*HISTORY, Message("assistant", start)], continue_final_message=True) == expected


def test_generic_prompt_needs_neither_a_tool_role_nor_a_system_role() -> None:
    messages = [*HISTORY[:2], Message("assistant", "Wait.", (CALL, CALL)), RESULT, RESULT, USER]
    _, question, calls, results, _ = render(tool_model(NO_SYSTEM), messages, [TOOL]).split("<start_of_turn>")
    assert question.startswith("user\nYou can call")
    assert question.endswith("plain text.\n\nBe brief.\n\nWhere?<end_of_turn>\n")
    assert json.dumps(SCHEMA) in question
    call = '\n<tool_call>\n{"name": "find", "arguments": {"z": "é <i>", "a": [1.0]}}\n</tool_call>'
    assert calls == f"model\nWait.{call}{call}<end_of_turn>\n"
    assert results == "user\n" + "<tool_response>\n[here]\n</tool_response>\n" * 2 + "Where?<end_of_turn>\n"


def test_a_template_that_requires_tools_keeps_its_system_role() -> None:
    assert "system:\nBe brief." in render(tool_model(HERMES.replace(" or []", "")), HISTORY, [TOOL])


def test_mistral_gets_matching_ids_of_nine_characters() -> None:
    ids = ["1", "toolu_01A09q90qw90lq917835lq9"]
    calls = Message("assistant", tool_calls=tuple(replace(CALL, id=i) for i in ids))
    text = render(tool_model(MISTRAL), [USER, calls, *(replace(RESULT, tool_call_id=i) for i in ids)], [TOOL])
    short = re.findall(r'"id": "(\w{9})"', text)
    assert len(set(short)) == 2
    assert re.findall(r"\[INST\](\w{9})", text) == short


@pytest.mark.parametrize("name", TEMPLATES)
@pytest.mark.parametrize("arguments", ["", '{"cut": "of', '"\\ud800"', "[" * 999], ids=lambda text: text[:9])
async def test_parallel_calls_bare_tools_and_broken_arguments_render(name: str, arguments: str) -> None:
    model = tool_model(TEMPLATES[name])
    call = replace(CALL, arguments=arguments)
    for tools in ([Tool("other")], []):
        text = render(model, [USER, Message("assistant", "", (call, call)), RESULT, RESULT], tools)
        assert text.count('"find"') == text.count("[here]") == 2
        assert await model.encode(text)


@pytest.mark.parametrize("name", ["messages", "tools", "bos_token", "strftime_now", "range"])
def test_template_kwargs_cannot_replace_the_servers_variables(name: str) -> None:
    with pytest.raises(ApiError, match=name):
        render(tool_model(HERMES), [USER], template_kwargs={name: 1})


def test_input_that_would_expand_is_refused() -> None:
    deep = json.loads("[" * 150 + "1," * 9_999 + "1" + "]" * 150)
    for messages, tools in (
        ([Message("user", "<eos>" * 600_000)], []),
        ([Message("assistant", "", (replace(CALL, arguments="[" + "[]," * 600_000),))], []),
        ([USER], [Tool("f", "", {"default": deep})]),
    ):
        with pytest.raises(ApiError, match="Shorten"):
            render(tool_model(LLAMA), messages, tools)
    with pytest.raises(TemplateRenderError, match="shorten"):
        repeats = "{% for m in messages %}{{ m.content }}{{ x }}{% endfor %}"
        render(tool_model(repeats), [USER] * 999, [], {"x": "a" * 99_999})


def test_the_date_can_be_pinned(tmp_path: Path) -> None:
    folder = write_folder(tmp_path, byte_level(), chat_template="{{ strftime_now('%d %b %Y %H') }} {{ messages }}")
    assert render(load_model(folder, chat_template_date=date(2024, 7, 26)), [USER]).startswith("26 Jul 2024 00 [")


def test_sampling_defaults_are_read_and_checked(tmp_path: Path) -> None:
    path = write_folder(tmp_path, byte_level()) / "generation_config.json"
    path.write_text('{"temperature": 0.6, "top_k": 20, "top_p": null, "num_beams": 4}')
    assert load_model(tmp_path).sampling_defaults == {"temperature": 0.6, "top_k": 20}
    path.write_text('{"top_p": 7}')
    with pytest.raises(BundleError, match=r"generation_config\.json, top_p is 7"):
        load_model(tmp_path)
