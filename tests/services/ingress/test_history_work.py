"""Reading an agent's history takes a small, fixed number of Python calls for each of its tool calls, in every API."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

import pytest

from segue.request_ids import new_response_id
from segue_ingress.anthropic.conversation import to_conversation
from segue_ingress.anthropic.request_fields import PromptBody
from segue_ingress.http.fields import Body, parse_object, validate_body
from segue_ingress.http.ignored_fields import collect_ignored
from segue_ingress.http.json_limits import measure_json
from segue_ingress.openai.chat_fields import ChatBody
from segue_ingress.responses.chat_messages import to_messages
from segue_ingress.responses.history import _extend
from segue_ingress.responses.request_fields import ResponsesBody

Json = dict[str, Any]
FUNCTION = {"name": "read", "arguments": '{"path": "a"}'}
RESULT = 'print("done ✅")\n'
CHAT_STEP = [
    {"role": "assistant", "content": "Next.", "tool_calls": [{"id": "a", "type": "function", "function": FUNCTION}]},
    {"role": "tool", "tool_call_id": "a", "content": RESULT},
]
TOOL_USE = {"type": "tool_use", "id": "a", "name": "read", "input": {"path": "a"}}
MESSAGES_STEP = [
    {"role": "assistant", "content": [{"type": "text", "text": "Next."}, TOOL_USE]},
    {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "a", "content": RESULT}]},
]
RESPONSES_STEP = [
    {"role": "assistant", "content": "Next."},
    {"type": "function_call", "call_id": "a", **FUNCTION},
    {"type": "function_call_output", "call_id": "a", "output": RESULT},
]


def responses_messages(body: ResponsesBody) -> object:
    return to_messages(None, _extend([], body.input_items, {}, new_response_id()))


def python_calls(schema: type[Body], content: Json, convert: Callable[[Any], object]) -> int:
    raw = json.dumps({"model": "m", **content}).encode()
    calls = 0

    def count(_frame: FrameType, event: str, _argument: object) -> None:
        nonlocal calls
        calls += event == "call"

    previous = sys.getprofile()
    sys.setprofile(count)
    try:
        measure_json(raw)
        body = validate_body(schema, parse_object(raw))
        collect_ignored(body)
        convert(body)
    finally:
        sys.setprofile(previous)
    return calls


@pytest.mark.parametrize(
    ("schema", "field", "step", "convert", "max_calls"),
    [
        (ChatBody, "messages", CHAT_STEP, ChatBody.to_request, 35),
        (PromptBody, "messages", MESSAGES_STEP, to_conversation, 58),
        (ResponsesBody, "input", RESPONSES_STEP, responses_messages, 76),
    ],
    ids=["chat", "messages", "responses"],
)
def test_each_tool_call_in_a_history_takes_few_python_calls(
    schema: type[Body], field: str, step: list[Json], convert: Callable[[Any], object], max_calls: int
) -> None:
    question = {"role": "user", "content": "Go."}
    _, short, long = (python_calls(schema, {field: [question, *step * steps]}, convert) for steps in (1, 50, 500))
    assert (long - short) / 450 <= max_calls
