"""The translation of Anthropic's messages and content blocks."""

from __future__ import annotations

import json
from typing import Any

import pytest

from segue_ingress.anthropic.conversation import to_conversation
from segue_ingress.anthropic.request_fields import MessagesBody
from segue_ingress.conversation.messages import Conversation, Message, Tool, ToolCall
from segue_ingress.errors import ApiError
from segue_ingress.http.fields import validate_body
from segue_ingress.inference.packed_reasoning import pack_reasoning

CALL = {"type": "tool_use", "id": "toolu_1", "name": "f", "input": {"city": "Köln"}, "caller": {"type": "direct"}}
RESULT = {"type": "tool_result", "tool_use_id": "toolu_1"}
DOCUMENT = {"type": "document", "title": "Title", "source": {"type": "text", "media_type": "text/plain", "data": "x"}}


def text(value: str) -> dict[str, Any]:
    return {"type": "text", "text": value, "citations": None, "cache_control": {"type": "ephemeral"}}


def translate(*turns: tuple[str, object], **fields: Any) -> Conversation:
    messages = [{"role": role, "content": content} for role, content in turns or [("user", "hi")]]
    body = {"model": "m", "max_tokens": 1, "messages": messages, **fields}
    return to_conversation(validate_body(MessagesBody, json.loads(json.dumps(body))))


def test_system_blocks_are_joined_without_the_billing_header() -> None:
    system = [text("x-anthropic-billing-header: cc_version=2.1.358.79a;"), text("One."), text("Two.")]
    assert translate(system=system).messages[0] == Message("system", "One.\n\nTwo.")


def test_tool_loop_with_consecutive_messages_of_one_role() -> None:
    conversation = translate(
        ("user", "a"),
        ("user", [text("b")]),
        ("assistant", [{"type": "thinking", "thinking": "hm"}, {"type": "redacted_thinking", "data": "?"}]),
        ("assistant", [text("Wait."), CALL]),
        ("user", [text("Go on."), RESULT | {"content": [text("closed")], "is_error": True}]),
        tools=[{"name": "f", "input_schema": {"type": "object"}, "strict": True, "input_examples": [{"city": "Rome"}]}],
    )
    assert conversation.messages == [
        Message("user", "a\n\nb"),
        Message("assistant", "Wait.", (ToolCall("toolu_1", "f", '{"city": "Köln"}'),), reasoning="hm"),
        Message("tool", "Error: closed", tool_call_id="toolu_1"),
        Message("user", "Go on."),
    ]
    assert conversation.tools == [Tool("f", 'Example input: {"city": "Rome"}', {"type": "object"}, strict=True)]


def test_documents_and_search_results_become_text() -> None:
    found = {"type": "search_result", "title": "Sea", "source": "wiki", "content": [text("Salty.")]}
    assert translate(("user", [DOCUMENT, found])).messages == [Message("user", "Title\n\nx\n\nSea (wiki)\n\nSalty.")]


def test_a_temporary_system_message_lasts_until_the_next_user_message() -> None:
    turn = [{"role": "user", "content": "q"}, {"role": "system", "content": "s", "clear_at": "next_user_message"}]
    conversation = translate(messages=[*turn, {"role": "assistant", "content": "a"}, *turn])
    assert [message.content for message in conversation.messages] == ["q", "a", "q", "s"]


@pytest.mark.parametrize(("signature", "reasoning"), [(pack_reasoning("é"), "é"), ("aG0=", None), ("segue:é", None)])
def test_omitted_reasoning_is_read_from_our_own_signatures(signature: str, reasoning: str | None) -> None:
    thinking = {"type": "thinking", "thinking": "", "signature": signature}
    assert translate(("user", "q"), ("assistant", [thinking, text("a")])).messages[1].reasoning == reasoning


@pytest.mark.parametrize("kind", ["enabled", "adaptive", "disabled"])
def test_thinking_and_effort_reach_the_template(kind: str) -> None:
    conversation = translate(thinking={"type": kind}, output_config={"effort": "low"})
    assert conversation.template_kwargs == {"enable_thinking": kind != "disabled", "reasoning_effort": "low"}


def test_messages_add_and_remove_tools() -> None:
    def tool(name: str) -> dict[str, Any]:
        return {"name": name, "input_schema": {}}

    def change(kind: str, name: str, reference: str = "tool_reference") -> dict[str, Any]:
        return {"type": f"tool_{kind}", "tool": {"type": reference, "name": name}}

    defined = {"type": "tool_addition", "tool": {"type": "tool_definition", "definition": tool("d")}}
    first = [change("removal", "a"), change("removal", "b"), change("removal", "c", "mcp_tool_reference"), defined]
    turns = [("system", first), ("user", [text("hi"), change("addition", "b")])]
    conversation = translate(*turns, tools=[tool(name) for name in "abc"])
    assert [tool.name for tool in conversation.tools] == ["b", "c", "d"]
    assert conversation.messages == [Message("user", "hi")]


def test_an_empty_prefill_is_dropped() -> None:
    assert translate(("user", "hi"), ("assistant", "")) == translate(("user", "hi"))


@pytest.mark.parametrize(
    ("role", "block", "phrase"),
    [
        ("user", {"type": "text", "text": 1}, "'messages[0].content[0].text'"),
        ("user", {"type": []}, "'messages[0].content[0]'"),
        ("user", {"type": "tool_result"}, "'messages[0].content[0].tool_use_id'"),
        ("assistant", CALL, "add its tool_result"),
        ("assistant", text(""), "all empty"),
        ("tool", text("x"), "'user', 'assistant', 'system'"),
    ],
)
def test_a_bad_block_is_named(role: str, block: object, phrase: str) -> None:
    with pytest.raises(ApiError) as raised:
        translate((role, [block]))
    assert raised.value.status == 400 and phrase in raised.value.message
