"""What agents send and Segue cannot serve does not end their runs: hosted tools, images and oversized budgets."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from typing import Any

import httpx2
import pytest

from segue_ingress.http.fields import IGNORED_FIELDS_HEADER, MEDIA_NOTE
from segue_ingress.openai.chat_fields import ChatMessage
from tests.services.ingress.support.fakes import RouterCall, generates
from tests.services.ingress.support.harness import Harness, running
from tests.services.ingress.support.models import CONTEXT, END, byte_level, write_folder

Json = dict[str, Any]

CHAT, RESPONSES, MESSAGES = APIS = "/v1/chat/completions", "/v1/responses", "/v1/messages"
COUNTERS = {CHAT: "/tokenize", RESPONSES: "/v1/responses/input_tokens", MESSAGES: "/v1/messages/count_tokens"}
TEMPLATE = "{% for m in messages %}<start_of_turn>{{ m.role }}:{{ m.content }}<end_of_turn>{% endfor %}"
USER = {"role": "user", "content": "Look — now."}
ANSWER = {"role": "assistant", "content": "Done."}
FUNCTION = {
    CHAT: {"type": "function", "function": {"name": "look"}},
    RESPONSES: {"type": "function", "name": "look"},
    MESSAGES: {"name": "look", "input_schema": {}},
}
SEARCH = {"type": "web_search_20250305", "name": "web_search", "max_uses": 8}
CALL = {
    CHAT: {"role": "assistant", "tool_calls": [{"id": "c", "function": {"name": "look"}}]},
    RESPONSES: {"type": "function_call", "call_id": "c", "name": "look", "arguments": "{}"},
    MESSAGES: {"role": "assistant", "content": [{"type": "tool_use", "id": "c", "name": "look", "input": {}}]},
}


def result(api: str, *parts: Json) -> Json:
    return {
        CHAT: {"role": "tool", "tool_call_id": "c", "content": parts},
        RESPONSES: {"type": "function_call_output", "call_id": "c", "output": parts},
        MESSAGES: {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c", "content": parts}]},
    }[api]


def image(api: str, data: str = "AAAA") -> Json:
    return {
        CHAT: {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{data}"}},
        RESPONSES: {"type": "input_image", "image_url": f"data:image/png;base64,{data}"},
        MESSAGES: {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": data}},
    }[api]


def text(value: str) -> Json:
    return {"type": "text", "text": value}


@pytest.fixture(scope="module")
async def harness(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Harness]:
    folder = write_folder(tmp_path_factory.mktemp("model"), byte_level(), chat_template=TEMPLATE)
    async with running(folder, generates([50, END]), token_cache_bytes=0) as shared:
        yield shared


async def post(harness: Harness, path: str, *history: Json, **fields: Any) -> httpx2.Response:
    body = {"model": "m", "input" if path.startswith(RESPONSES) else "messages": history or [USER]}
    return await harness.http.post(path, json=body | ({"max_tokens": 9} if path == MESSAGES else {}) | fields)


async def served(harness: Harness, api: str, *history: Json, **fields: Any) -> tuple[list[int], str | None]:
    """Return the prompt that reached the router, and the header that names what was ignored."""
    response = await post(harness, api, *history, **fields)
    assert response.status_code == 200, response.text
    return list(harness.router.calls[-1].submit.request.tokens), response.headers.get(IGNORED_FIELDS_HEADER)


@pytest.mark.parametrize("api", APIS)
async def test_hosted_tools_are_left_out_and_named(harness: Harness, api: str) -> None:
    hosted = [SEARCH, {"type": "new"}]
    names = "tools[].web_search_20250305, tools[].new"
    for functions in ([], [FUNCTION[api]]):
        prompt, _ = await served(harness, api, tools=functions)
        assert await served(harness, api, tools=hosted + functions) == (prompt, names)


@pytest.mark.parametrize(
    ("api", "fields", "name"),
    [
        (CHAT, {"web_search_options": {}}, "web_search_options"),
        (MESSAGES, {"mcp_servers": [{"type": "url", "name": "a", "url": "https://example.com"}]}, "mcp_servers"),
        (RESPONSES, {"tools": [FUNCTION[RESPONSES] | {"defer_loading": True}]}, "tools[].defer_loading"),
        (RESPONSES, {"context_management": [{"type": "compaction", "compact_threshold": 1}]}, "context_management"),
        (MESSAGES, {"context_management": {"edits": [{"type": "compact"}]}}, "context_management.edits[].compact"),
        (RESPONSES, {"context_management": [], "personality": "none"}, None),
        (MESSAGES, {"tools": [FUNCTION[MESSAGES] | {"allowed_callers": ["code_execution", "direct"]}]}, None),
        (CHAT, {"verbosity": "low"}, "verbosity"),
        (CHAT, {"thinking": {"type": "auto"}, "enable_thinking": "no"}, "thinking, enable_thinking"),
        (CHAT, {"thinking": {"type": "enabled", "budget_tokens": -1}}, "thinking.budget_tokens"),
        (CHAT, {"thinking": {}, "enable_thinking": ""}, None),
        (RESPONSES, {"text": {"verbosity": "low"}}, "text.verbosity"),
        (RESPONSES, {"reasoning": {"context": "all_turns"}}, "reasoning.context"),
    ],
)
async def test_hints_and_options_of_hosted_tools_are_named(
    harness: Harness, api: str, fields: Json, name: str | None
) -> None:
    assert (await served(harness, api, **fields))[1] == name


@pytest.mark.parametrize(
    ("api", "choice"),
    [
        (CHAT, "required"),
        (CHAT, {"type": "allowed_tools", "allowed_tools": {"mode": "required", "tools": [SEARCH]}}),
        (RESPONSES, "required"),
        (RESPONSES, {"type": SEARCH["type"]}),
        (RESPONSES, {"type": "allowed_tools", "mode": "required", "tools": [SEARCH]}),
        (MESSAGES, {"type": "any"}),
        (MESSAGES, {"type": "tool", "name": "web_search"}),
    ],
)
async def test_a_demand_for_a_hosted_tool_is_refused(harness: Harness, api: str, choice: object) -> None:
    takes_any = choice in ("required", {"type": "any"})
    response = await post(harness, api, tools=[SEARCH] if takes_any else [SEARCH, FUNCTION[api]], tool_choice=choice)
    message = response.json()["error"]["message"]
    assert response.status_code == 400 and all(word in message for word in ("tool_choice", SEARCH["type"], "; use"))
    if takes_any:
        await served(harness, api, tools=[SEARCH, FUNCTION[api]], tool_choice=choice)
        assert "look" in harness.router.calls[-1].submit.request.sampling.grammar


async def test_a_response_repeats_and_stores_only_what_the_model_saw(harness: Harness) -> None:
    tools = [SEARCH, FUNCTION[RESPONSES]]
    history = [{"type": "additional_tools", "tools": tools}, USER, CALL[RESPONSES]]
    output = result(RESPONSES, image(RESPONSES)) | {"type": "custom_tool_call_output"}
    choice = {"type": "allowed_tools", "mode": "auto", "tools": tools}
    response = (await post(harness, RESPONSES, *history, output, tools=tools, tool_choice=choice)).json()
    items = (await harness.http.get(f"{RESPONSES}/{response['id']}/input_items")).json()["data"]
    assert items[0]["output"] == [{"type": "input_text", "text": MEDIA_NOTE}]
    for holder in (response, response["tool_choice"], items[-1]):
        assert [tool["name"] for tool in holder["tools"]] == ["look"]
    prompt, _ = await served(harness, RESPONSES, previous_response_id=response["id"])
    assert MEDIA_NOTE in byte_level().decode(prompt)


@pytest.mark.parametrize("api", APIS)
async def test_a_function_of_a_mistyped_type_is_refused(harness: Harness, api: str) -> None:
    tool = FUNCTION[api] | {"type": "Function", "parameters": {}}
    body = {"model": "m", "input" if api == RESPONSES else "messages": [USER], "max_tokens": 1, "tools": [tool]}
    response = await harness.http.post(api, json=body)
    assert response.status_code == 400 and "tools[0]" in response.text


async def test_earlier_uses_of_hosted_tools_are_left_out(harness: Harness) -> None:
    prompt, _ = await served(harness, RESPONSES, USER, ANSWER, USER)
    kinds = ["web_search_call", "mcp_list_tools", "tool_search_output", "computer_call_output"]
    items = [{"type": kind, "id": "a"} for kind in kinds]
    names = ", ".join(f"input[].{kind}" for kind in kinds)
    assert await served(harness, RESPONSES, USER, *items, ANSWER, USER) == (prompt, names)
    kinds = ["server_tool_use", "web_search_tool_result"]
    answer = {"role": "assistant", "content": [*({"type": kind} for kind in kinds), text("Done.")]}
    names = ", ".join(f"messages[].content[].{kind}" for kind in kinds)
    assert await served(harness, MESSAGES, USER, answer, USER) == (prompt, names)


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("api", "part"),
    [
        *((api, image(api)) for api in APIS),
        (CHAT, {"type": "input_audio", "input_audio": {"data": "AAAA", "format": "wav"}}),
        (RESPONSES, {"type": "input_file", "file_id": "f"}),
        (MESSAGES, {"type": "document", "source": {"type": "base64", "data": "AAAA"}}),
        (MESSAGES, {"type": "document", "source": {"type": "content", "content": [image(MESSAGES)]}}),
    ],
)
@pytest.mark.parametrize("place", ["in the result", "after the result"])
async def test_a_tools_media_becomes_a_note(harness: Harness, api: str, part: Json, place: str) -> None:
    def history(media: Json) -> list[Json]:
        if place == "in the result":
            return [USER, CALL[api], result(api, text("a"), media), ANSWER, USER]
        return [USER, CALL[api], result(api, text("a")), *[{"role": "user", "content": [media]}] * 2, ANSWER, USER]

    prompt, header = await served(harness, api, *history(part))
    assert (prompt, None) == await served(harness, api, *history(text(MEDIA_NOTE)))
    assert header and header.endswith((f"[].{part['type']}", "[].source.content[].image"))
    counted = (await post(harness, COUNTERS[api], *history(part))).json()
    assert counted.get("input_tokens", counted.get("count")) == len(prompt)


@pytest.mark.parametrize("api", [CHAT, RESPONSES])
async def test_an_image_in_the_users_new_message_is_refused(harness: Harness, api: str) -> None:
    history = [USER, CALL[api], result(api, text("a")), ANSWER, {"role": "user", "content": [text("b"), image(api)]}]
    for path in (api, COUNTERS[api]):
        response = await post(harness, path, *history)
        assert response.status_code == 400 and "[4].content[1]" in response.text
        assert "only text (its engine takes only text)" in response.text


async def test_the_messages_api_refuses_no_image(harness: Harness) -> None:
    prompt, header = await served(harness, MESSAGES, USER | {"content": [image(MESSAGES)]}, system=[image(MESSAGES)])
    assert byte_level().decode(prompt).count(MEDIA_NOTE) == 2
    assert header == "system[].image, messages[].content[].image"


@pytest.mark.matrix
@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("role", ["user", "system", "assistant"])
async def test_media_in_a_history_becomes_a_note(harness: Harness, api: str, role: str) -> None:
    for later in ([USER], [ANSWER, USER], [CALL[api], result(api, text("a"))]):
        prompt, header = await served(harness, api, USER, {"role": role, "content": [image(api)]}, *later)
        assert MEDIA_NOTE in byte_level().decode(prompt) and header and header.endswith(image(api)["type"])


CITED = {"type": "document", "source": {"type": "text", "data": "shown"}, "citations": {"enabled": True}}
RUNNING = {"type": "tool_result", "tool_use_id": "c", "content": "shown", "status": "running"}
CUSTOM_CALL = {"id": "c", "type": "custom", "custom": {"name": "patch", "input": "shown"}}


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("api", "entry", "shown", "named"),
    [
        *((api, {"role": "user", "content": [{"type": "new"}]}, '{"type": "new"}', "") for api in APIS),
        *((api, {"role": "assistant", "content": None}, "", "") for api in APIS),
        *((api, {"role": role, "content": []}, "", "") for api in APIS for role in ("user", "system")),
        *((api, {"role": "user", "content": [text("") | {"text": None}, text("shown")]}, "shown", "") for api in APIS),
        (CHAT, {"role": "assistant", "content": [{"type": "thinking", "thinking": [text("x")]}]}, "", ""),
        (CHAT, {"role": "user", "content": [{"image_url": "http://x"}]}, MEDIA_NOTE, "content[].image_url"),
        (CHAT, {"role": "user", "content": [{"text": "shown"}]}, "shown", ""),
        (CHAT, {"role": "assistant", "content": "shown", "function_call": {}}, "shown", ""),
        (CHAT, result(CHAT) | {"content": {"é": 1}}, '{"é": 1}', ""),
        (RESPONSES, CALL[RESPONSES] | {"arguments": {"é": 1}}, '{"é": 1}', ""),
        (RESPONSES, result(RESPONSES) | {"output": {"é": 1}}, '{"é": 1}', ""),
        (MESSAGES, {"role": "user", "content": [RUNNING | {"content": {"é": 1}}]}, '{"é": 1}', ""),
        (CHAT, {"role": "assistant", "audio": {"id": "a"}}, MEDIA_NOTE, "messages[].audio"),
        (CHAT, {"role": "assistant", "tool_calls": [CUSTOM_CALL]}, '{"input": "shown"}', ""),
        (CHAT, {"role": "assistant", "tool_calls": [{"type": "new"}]}, "", "tool_calls[].new"),
        (CHAT, {"role": "assistant", "tool_calls": [{"type": "", "function": {"name": "shown"}}]}, "shown", ""),
        (RESPONSES, {"type": "compaction", "encrypted_content": "a"}, "", "input[].compaction"),
        (RESPONSES, {"type": "compaction_trigger"}, "", "input[].compaction_trigger"),
        (RESPONSES, {"type": "reasoning", "summary": [{"type": "new"}]}, "", "summary[].new"),
        (RESPONSES, {"type": "function_call", "call_id": "c", "name": ""}, "", ""),
        (RESPONSES, {"type": "function_call_output", "output": "shown", "status": "failed"}, "shown", ""),
        (MESSAGES, {"role": "user", "content": [CITED]}, "shown", "content[].citations"),
        (MESSAGES, {"role": "user", "content": [RUNNING]}, "shown", ""),
        (MESSAGES, {"role": "assistant", "content": [{"type": "compaction", "content": "shown"}]}, "shown", ""),
        (MESSAGES, {"role": "assistant", "content": [{"type": "fallback"}]}, "", "content[].fallback"),
    ],
)
async def test_no_entry_of_a_history_is_refused(
    harness: Harness, api: str, entry: Json, shown: str, named: str
) -> None:
    prompt, header = await served(harness, api, USER, entry, USER)
    assert shown in byte_level().decode(prompt)
    if named:
        assert header and header.endswith(named)
    else:
        assert header is None


def test_nested_thinking_is_kept_as_reasoning() -> None:
    content = [{"type": "thinking", "thinking": [text("a"), text("b")]}, text("c")]
    message = ChatMessage.model_validate({"role": "assistant", "content": content}).to_message()
    assert (message.reasoning, message.content) == ("ab", "c")


@pytest.mark.parametrize(
    ("api", "fields"),
    [
        (CHAT, {"stop": "", "response_format": {}, "tool_choice": "", "reasoning_effort": ""}),
        (CHAT, {"stop": [""], "guided_regex": "", "guided_choice": [], "guided_grammar": "", "guided_json": ""}),
        (CHAT, {"structured_outputs": {"regex": ""}, "tool_choice": {}}),
        (MESSAGES, {"thinking": {}, "tool_choice": {}, "output_config": {"format": {}}, "stop_sequences": [""]}),
        (RESPONSES, {"truncation": "", "reasoning": {"effort": ""}, "tool_choice": ""}),
    ],
)
async def test_an_empty_value_that_is_not_allowed_counts_as_omitted(harness: Harness, api: str, fields: Json) -> None:
    assert await served(harness, api) == await served(harness, api, **fields)
    assert not harness.router.calls[-1].submit.request.sampling.grammar


async def test_an_empty_schema_or_input_keeps_its_meaning(harness: Harness) -> None:
    await served(harness, CHAT, guided_json={})
    assert harness.router.calls[-1].submit.request.sampling.grammar
    assert await served(harness, RESPONSES, input="") == await served(harness, RESPONSES, USER | {"content": ""})


@pytest.mark.parametrize("api", APIS)
async def test_half_an_emoji_is_replaced(harness: Harness, api: str) -> None:
    history = [USER, CALL[api], result(api, text("a\ud83d b\udfff"))]
    body = {"model": "m", "input" if api == RESPONSES else "messages": history, "max_tokens": 9}
    assert (await harness.http.post(api, content=json.dumps(body))).status_code == 200
    assert "a\ufffd b\ufffd" in byte_level().decode(harness.router.calls[-1].submit.request.tokens)


async def test_half_an_emoji_is_replaced_in_arguments(harness: Harness) -> None:
    prompt, _ = await served(harness, RESPONSES, USER, CALL[RESPONSES] | {"arguments": r'{"a": "b\udfff"}'}, USER)
    assert '{"a": "b\ufffd"}' in byte_level().decode(prompt)


@pytest.mark.slow
@pytest.mark.parametrize("api", APIS)
async def test_screenshots_fit_the_default_limits_and_hold_no_memory(harness: Harness, api: str) -> None:
    script = harness.router.script
    reserved = []

    async def measure(call: RouterCall) -> None:
        reserved.append(harness.ingress.api.memory.reserved)
        await script(call)

    await harness.wait_idle()
    harness.router.script = measure
    try:
        await served(harness, api, USER, *[CALL[api], result(api, image(api, "A" * (2 << 20)))] * 10)
    finally:
        harness.router.script = script
    assert reserved[0] < 1 << 20


@pytest.mark.slow
async def test_text_cannot_pass_as_a_screenshot(harness: Harness) -> None:
    body = {"messages": [USER, CALL[CHAT], result(CHAT, text("😀"), text("A" * (32 << 20)))]}
    assert (await harness.http.post(CHAT, content=json.dumps(body))).status_code == 413


@pytest.mark.parametrize(
    ("api", "field"),
    [(CHAT, "max_tokens"), (CHAT, "max_completion_tokens"), (RESPONSES, "max_output_tokens"), (MESSAGES, "max_tokens")],
)
async def test_an_output_budget_is_clipped_but_a_prompt_must_fit(harness: Harness, api: str, field: str) -> None:
    budget: Json = {field: 10**12}
    prompt, _ = await served(harness, api, **budget)
    assert harness.router.calls[-1].submit.request.max_new_tokens == CONTEXT - len(prompt)
    for excess in (0, 1):
        full = USER | {"content": USER["content"] + "x" * (CONTEXT - len(prompt) + excess)}
        response = await post(harness, api, full, **budget)
        assert response.status_code == 400 and f"maximum context length is {CONTEXT}" in response.text
        assert ("prompt is too long" if api == MESSAGES else "context_length_exceeded") in response.text


async def test_a_clipped_budget_does_not_truncate_the_prompt(harness: Harness) -> None:
    assert await served(harness, CHAT, max_tokens=CONTEXT, truncate_prompt_tokens=-1) == await served(harness, CHAT)
