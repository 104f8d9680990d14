"""Strict output that passes its grammar but not its schema never looks finished."""

from __future__ import annotations

import json
import logging
from collections.abc import AsyncIterator

import pytest

from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.conversation.formats import CALL_FORMATS, CallFormat
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.inference import generation
from segue_ingress.inference.strict_calls import StrictCalls
from segue_ingress.parsing.deltas import ToolCallArguments, ToolCallStart
from segue_ingress.parsing.parser import OutputParser
from tests.services.ingress.anthropic.test_routes import create as create_message
from tests.services.ingress.responses.support import TEMPLATE, Api, tool_call
from tests.services.ingress.support.fakes import generates
from tests.services.ingress.support.harness import running
from tests.services.ingress.support.models import byte_level, write_folder
from tests.services.ingress.support.tool_schemas import record

# The grammar allows 4, although it matches both alternatives.
SCHEMA = record(text={"type": "string"}, n={"type": "integer", "oneOf": [{"maximum": 5}, {"minimum": 3}]})
TOOL = {"name": "f", "parameters": SCHEMA, "strict": True}
VALID = {"text": 'a}"}\\', "n": 2}
INVALID = VALID | {"n": 4}
RETRACTED = json.dumps(INVALID)[:-1] + ', "text": null, "n": null'


@pytest.fixture(scope="module")
async def api(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Api]:
    folder = write_folder(tmp_path_factory.mktemp("calls"), byte_level(), chat_template=TEMPLATE)
    async with running(folder, generates([])) as harness:
        yield Api(harness)


async def test_an_invalid_strict_call_is_retracted(api: Api) -> None:
    api.reply_with("\n".join(tool_call("f", **arguments) for arguments in (VALID, INVALID, VALID | {"n": 1})))

    response = await api.harness.chat(tools=[{"type": "function", "function": TOOL}])
    (choice,) = response.json()["choices"]
    arguments = [call["function"]["arguments"] for call in choice["message"]["tool_calls"]]
    assert (arguments, choice["finish_reason"]) == ([json.dumps(VALID), RETRACTED], "length")
    assert api.harness.metric("tool_calls_refused_total") == 1

    message = await create_message(api.harness, True, tools=[{"name": "f", "input_schema": SCHEMA, "strict": True}])
    assert message["stop_reason"] == "max_tokens"

    events = await api.stream(tools=[{"type": "function", **TOOL}])
    items = [(item["arguments"], item["status"]) for item in events[-1]["response"]["output"]]
    assert items == [(json.dumps(VALID), "completed"), (RETRACTED, "incomplete")]


async def test_a_violation_is_logged_without_the_users_text(api: Api, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING, generation.__name__)
    tools = [{"type": "function", "function": TOOL}]
    output_format = {"type": "json_schema", "json_schema": {"name": "a", "schema": SCHEMA, "strict": True}}
    for value in (VALID, INVALID):
        api.reply_with(tool_call("f", **value))
        call = await api.harness.chat(tools=tools)
        api.reply_with(json.dumps(value))
        content = await api.harness.chat(response_format=output_format)

    assert [line.segue_fields for line in caplog.records if line.name == generation.__name__] == [
        {
            "request_id": answer.headers["x-request-id"],
            "model": answer.json()["model"],
            "part": part,
            "keyword": "oneOf",
        }
        for part, answer in {"tool call": call, "content": content}.items()
    ]


async def test_a_call_that_cannot_be_checked_reaches_the_client(api: Api) -> None:
    path = {"oneOf": [{"type": "string", "pattern": pattern} for pattern in ("^[^/]{1,255}$", "^/.+$")]}
    api.reply_with(tool_call("f", path="/etc/hosts"))
    tool = {"type": "function", "function": TOOL | {"parameters": record(path=path)}}
    (choice,) = (await api.harness.chat(tools=[tool])).json()["choices"]
    (call,) = choice["message"]["tool_calls"]
    assert (call["function"]["arguments"], choice["finish_reason"]) == ('{"path": "/etc/hosts"}', "tool_calls")


async def test_a_call_that_is_not_strict_is_not_checked(api: Api) -> None:
    api.reply_with(tool_call("g", **INVALID))
    tools = [{"type": "function", "function": tool} for tool in (TOOL, TOOL | {"name": "g", "strict": False})]
    (choice,) = (await api.harness.chat(tools=tools)).json()["choices"]
    assert choice["finish_reason"] == "tool_calls"


@pytest.mark.parametrize(
    ("value", "strict", "reason"), [(VALID, True, "stop"), (INVALID, True, "length"), (INVALID, False, "stop")]
)
async def test_invalid_strict_content_is_unfinished(api: Api, value: object, strict: bool, reason: str) -> None:
    api.reply_with(json.dumps(value))
    output_format = {"type": "json_schema", "json_schema": {"name": "a", "schema": SCHEMA, "strict": strict}}
    (choice,) = (await api.harness.chat(response_format=output_format)).json()["choices"]
    assert (choice["message"]["content"], choice["finish_reason"]) == (json.dumps(value), reason)


@pytest.mark.parametrize("call_format", CALL_FORMATS.values(), ids=CALL_FORMATS)
def test_calls_are_checked_in_every_format(call_format: CallFormat) -> None:
    plan = OutputPlan(tools={"f": JsonSchema(SCHEMA, strict=True)}, forced=True, call_format=call_format)
    for arguments in (VALID, INVALID):
        parser = OutputParser(plan)
        calls = StrictCalls(plan.tools)
        for character in call_format.spell([("f", arguments)]):
            calls.check(parser.feed(character))
        calls.check(parser.finish())
        assert not parser.call_incomplete and calls.retracted == (arguments is INVALID)


def test_only_the_last_brace_ends_the_arguments() -> None:
    calls = StrictCalls({"f": JsonSchema({"required": ["c"]}, strict=True)})
    calls.check([ToolCallStart(0, "call_0", "f")])
    for piece in ('{"a": {}', r', "b": "\"}', r"\\}", '"'):
        assert calls.check([ToolCallArguments(0, piece)]) == [ToolCallArguments(0, piece)]
    assert calls.check([ToolCallArguments(0, "}")]) == [ToolCallArguments(0, ', "a": null, "b": null')]
