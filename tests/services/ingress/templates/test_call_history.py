"""A call that comes back as history is shown to the model as it wrote it, even by an ingress that never saw it."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from segue_ingress.conversation.messages import ToolCall
from segue_ingress.errors import ApiError
from segue_ingress.parsing.parser import OutputParser
from segue_ingress.parsing.retraction import retraction
from segue_ingress.templates.broken_arguments import is_retracted, undo_retraction
from tests.services.ingress.parsing.test_retraction import WRITER_OF_FORMAT
from tests.services.ingress.parsing.test_written_calls import plan_for, write
from tests.services.ingress.support.fakes import fake_catalog, generates
from tests.services.ingress.support.harness import Harness, running
from tests.services.ingress.support.parsing import Token, feed, tokenize, total, with_tokens
from tests.services.ingress.support.real_templates import FAMILIES
from tests.services.ingress.templates.test_families import MODELS, TOOLS, history, load, render
from tests.services.ingress.tokenizing import test_tool_loops as tool_loops

SCHEMA = {"properties": {"note": {"type": ["string", "null"]}, "path": {"type": "string"}}}
CUT_CALLS = [  # The text that was sent before the retraction, and the arguments that the model is then shown.
    ("", {}),
    ('{"pa', {}),
    ('{"path": "a.py", "text": "x =', {"path": "a.py", "text": "x ="}),
    ('{"path": "a.py", ', {"path": "a.py"}),
    ('{"path": "a.py", "te', {"path": "a.py"}),
    ('{"path": "a.py", "text": ', {"path": "a.py"}),
    ('{"path": "a.py", "": "', {"path": "a.py"}),
    ('{"depth": -12', {"depth": -12}),
    ('{"note": "a', {"note": "a"}),  # The retraction adds `path`.
    ('{"note": null, "path": "a', {"note": None, "path": "a"}),
    ('{"only": [null, {"k": null, "n": 1}, ', {"only": [None, {"k": None, "n": 1}]}),
    ('{"only": {"k": [1], ', {"only": {"k": [1]}}),
    ('{"only": {"k": 1, "n', {"only": {"k": 1}}),
    ('{"only": [[', {"only": [[]]}),
    (r'{"p\u0061th": "\\\", \"path\": null', {"path": r'\", "path": null'}),
    (r'{"path": "Zürich \ud83d\ude42\ud83d', {"path": "Zürich 🙂"}),
    (r'{"path": "\udffd \ud800 a', {"path": "\ufffd \ufffd a"}),  # Lone surrogates would forge images.
    ('{"force": true, "path": "a" b, "c', {"force": True, "path": '"a" b'}),
]
NESTED = {"note": None, "path": '/é "b\\', "only": [{"k": None, "n": "x],"}, [False, "y"]], "force": True}


def render_call(name: str, arguments: str) -> str:
    user, call, result = history("user call result")
    call = replace(call, tool_calls=(ToolCall(call.tool_calls[0].id, "read", arguments),))
    return render(load(name), [user, call, result], TOOLS)


@pytest.mark.matrix
@pytest.mark.parametrize("name", MODELS)
def test_a_retracted_call_renders_like_a_whole_call_with_the_written_values(name: str) -> None:
    for sent, written in CUT_CALLS:
        expected = render_call(name, json.dumps(written, ensure_ascii=False))
        assert render_call(name, sent + retraction(sent, SCHEMA)) == expected, sent
    assert render_call(name, retraction("", schema={})) == render_call(name, "{}")


def is_beginning(part: Any, whole: Any) -> bool:
    """Return whether `part` is `whole`, cut at some point."""
    if isinstance(part, dict) and isinstance(whole, dict):
        return list(part) == list(whole)[: len(part)] and is_beginning([*part.values()], [*whole.values()])
    if isinstance(part, list) and isinstance(whole, list):
        last = len(part) - 1
        return not part or (part[:last] == whole[:last] and is_beginning(part[last], whole[last]))
    return whole.startswith(part) if isinstance(whole, str) and isinstance(part, str) else bool(part == whole)


@pytest.mark.matrix
@pytest.mark.parametrize("name", WRITER_OF_FORMAT.values())
def test_wherever_the_parser_retracts_a_call_only_written_values_come_back(name: str) -> None:
    calls = [("remove", NESTED)]
    plan = with_tokens(plan_for(name, calls))
    pieces = tokenize(plan, write(name, calls))
    tokens = [part for piece in pieces for part in ([piece] if isinstance(piece, Token) else piece)]

    def arguments_after(length: int) -> list[str]:
        parser = OutputParser(plan)
        deltas = feed(parser, tokens[:length]) + parser.finish(cut_short=length < len(tokens))
        return [arguments for _, arguments in total(deltas).calls]

    whole = json.loads(*arguments_after(len(tokens)))  # Some templates sort the keys.
    recovered = []
    for length in range(len(tokens)):
        for sent in arguments_after(length):
            if not is_retracted(sent):
                assert json.loads(sent) == NESTED
                continue
            shown = undo_retraction(sent)
            if not is_beginning(shown, whole):
                # Between tags, a cut key such as `pa` or a cut constant such as `nul` stays the text that it was.
                key, text = shown.popitem()
                assert key and any(name.startswith(key) for name in whole), sent
                assert "".join(tokens[:length]).rstrip().endswith(text.rstrip()), sent
                assert is_beginning(shown, whole), sent
            recovered.append(shown)
    assert len(recovered) > 50
    assert any("note" in arguments and "only" in arguments for arguments in recovered)


@pytest.mark.parametrize(
    ("arguments", "shown"),
    [
        ('{"path": "a.py", "text": "x =', {"path": "a.py", "text": "x ="}),
        ('{"path": "a" "b", "n": 1}', {"path": '"a" "b"', "n": 1}),
        ("{path: a}", {"arguments": "{path: a}"}),
    ],
)
def test_other_invalid_json_keeps_its_keys_if_it_has_any(arguments: str, shown: dict[str, Any]) -> None:
    assert render_call("inkling", arguments) == render_call("inkling", json.dumps(shown))
    assert arguments in render_call("qwen3", arguments)  # This template takes any text.


@pytest.mark.parametrize("ending", ["", ', "path": null'])
def test_a_flood_of_closing_brackets_is_refused(ending: str) -> None:
    with pytest.raises(ApiError, match="brackets and JSON values"):
        render_call("inkling", '{"path": 1' + "]" * 300_000 + ending)


QUESTION = {"role": "user", "content": "Go."}
FUNCTION: Any = tool_loops.TOOLS[0]["function"]


async def prompt_of(harness: Harness, path: str, **fields: Any) -> str:
    """Send a request, and return its prompt."""
    response = await harness.http.post(path, json={"model": "m", **fields})
    assert response.status_code == 200, response.text
    prompt = response.json()["tokens"] if path == "/tokenize" else harness.router.calls[-1].prompt
    tokenizer = (await harness.ingress.api.directory.find("m")).tokenizer
    return b"".join(map(tokenizer.token_bytes.spelling, prompt)).decode()


async def prompts_after_call(harness: Harness, arguments: str, reasoning: str = "", **fields: Any) -> list[str]:
    """Return the prompts for each way in which chat and Responses can send back a message with only a call."""
    prompts = []
    call = {"id": "call12345", "type": "function", "function": {"name": "write", "arguments": arguments}}
    result = {"role": "tool", "tool_call_id": "call12345", "content": "Done."}
    content: dict[str, Any]
    for content in ({}, {"content": None}, {"content": ""}, {"content": []}):
        reply = {"role": "assistant", "tool_calls": [call], "reasoning": reasoning, **content}
        messages = [QUESTION, reply, result]
        body = {"messages": messages, "tools": tool_loops.TOOLS, **fields}
        prompts += [await prompt_of(harness, path, **body) for path in ("/v1/chat/completions", "/tokenize")]

    thought = {"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": reasoning}]}
    call_items = [
        {"type": "function_call", "call_id": "call12345", "name": "write", "arguments": arguments},
        {"type": "function_call_output", "call_id": "call12345", "output": "Done."},
    ]
    tools = [{"type": "function", **FUNCTION}]
    for text_items in ([], [{"role": "assistant", "content": ""}]):
        items = [QUESTION, *([thought] if reasoning else []), *text_items, *call_items]
        prompts.append(await prompt_of(harness, "/v1/responses", input=items, tools=tools, store=False, **fields))
    return prompts


async def messages_prompts_after_call(harness: Harness, arguments: Any, reasoning: str, **fields: Any) -> list[str]:
    """Like `prompts_after_call`, for the Messages API."""
    prompts = []
    thoughts = [{"type": "thinking", "thinking": reasoning, "signature": ""}] if reasoning else []
    call = {"type": "tool_use", "id": "call12345", "name": "write", "input": arguments}
    result = {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "call12345", "content": "Done."}]}
    tools = [{"name": "write", "input_schema": FUNCTION["parameters"]}]
    for texts in ([], [{"type": "text", "text": ""}]):
        messages = [QUESTION, {"role": "assistant", "content": [*thoughts, *texts, call]}, result]
        prompts.append(await prompt_of(harness, "/v1/messages", messages=messages, tools=tools, max_tokens=9, **fields))
    return prompts


def without_padding(text: str) -> str:
    """Remove whitespace and empty reasoning, which `tool_loops.answer` does not write as each template does."""
    return re.sub(r"</?(ifm\|)?think(_faster|:opensource)?>|\s", "", text)


@pytest.mark.matrix
@pytest.mark.parametrize("name", [pytest.param(n, marks=() if n == "inkling" else pytest.mark.slow) for n in FAMILIES])
async def test_a_message_with_only_calls_continues_the_models_output_in_every_api(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    family = FAMILIES[name]
    arguments = {"text": "Zürich"}
    monkeypatch.setattr(tool_loops, "ARGUMENTS", arguments)
    folder = family.write_folder(tmp_path)
    script = generates(family.encode(""))  # The ingress never sees the call, so it cannot remember its ids.
    async with fake_catalog(folder, 8_192) as catalog, running(folder, script, shared_catalog=catalog) as harness:
        for reasons in (False,) if name in tool_loops.WITHOUT_REASONING else (False, True):
            reasoning = "Plan the step." if reasons else ""
            fields = {"chat_template_kwargs": {"enable_thinking": reasons}}
            prompts = await prompts_after_call(harness, json.dumps(arguments, ensure_ascii=False), reasoning, **fields)
            prompts += await messages_prompts_after_call(harness, arguments, reasoning, **fields)
            assert prompts == [prompts[0]] * len(prompts)

            first = await prompt_of(
                harness, "/v1/chat/completions", messages=[QUESTION], tools=tool_loops.TOOLS, **fields
            )
            written = without_padding(first + tool_loops.answer(family, first, reasons=reasons, text="", calls=1))
            if name == "gpt_oss":  # Its template orders a call's header differently from the model.
                header = "to=functions.write<|channel|>commentaryjson"
                written = written.replace("<|channel|>commentaryto=functions.write<|constrain|>json", header)
            assert without_padding(prompts[0])[: len(written)] == written


async def test_a_retracted_call_comes_back_without_an_invented_parameter(tmp_path: Path) -> None:
    family = FAMILIES["qwen3_5"]
    written = "<tool_call>\n<function=write>\n<parameter=force>\ntrue\n</parameter>\n<parameter=text>\nx ="
    async with running(family.write_folder(tmp_path), generates(family.encode("</think>" + written))) as harness:
        choice = (await harness.chat(tools=tool_loops.TOOLS)).json()["choices"][0]
        arguments = choice["message"]["tool_calls"][0]["function"]["arguments"]
        assert arguments == '{"force": true, "text": "x =", "force": null, "text": null'
        for prompt in await prompts_after_call(harness, arguments):
            assert f"{written}\n</parameter>\n</function>" in prompt.replace("True", "true")
