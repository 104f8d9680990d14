"""Response objects and their stream events."""

from __future__ import annotations

from itertools import groupby
from typing import Any

import grpc
import openai
import pytest
from openai.types.responses import ResponseItemList
from pydantic import BaseModel

from tests.services.ingress.responses.support import (
    WEATHER,
    Api,
    accumulate_response,
    check_response,
    spelt_out,
    tool_call,
)
from tests.services.ingress.support.fakes import RouterCall


def kinds(events: list[Any]) -> list[str]:
    return [kind.removeprefix("response.") for kind, _ in groupby(event["type"] for event in events)]


def without_ids(response: Any) -> list[Any]:
    return [{**item, "id": None, "call_id": None} for item in response["output"]]


async def test_reasoning_text_and_calls_stream_in_order_and_match_the_whole_response(api: Api) -> None:
    api.reply_with(f"<think>hmm</think>Wait.{tool_call('weather', city='Oslo')}{tool_call('weather', city='Köln')}")
    events = await api.stream(tools=[WEATHER])

    def text_item(name: str) -> list[str]:
        inner = ["content_part.added", f"{name}.delta", f"{name}.done", "content_part.done"]
        return ["output_item.added", *inner, "output_item.done"]

    call = ["output_item.added", "function_call_arguments.delta", "function_call_arguments.done", "output_item.done"]
    items = text_item("reasoning_text") + text_item("output_text") + 2 * call
    assert kinds(events) == ["created", "in_progress", *items, "completed"]
    response = events[-1]["response"]
    assert response["output"] == [event["item"] for event in events if event["type"] == "response.output_item.done"]
    for index, item in enumerate(response["output"]):
        deltas = [event for event in events if "delta" in event and event["item_id"] == item["id"]]
        assert {event["output_index"] for event in deltas} == {index}
        assert "".join(event["delta"] for event in deltas) == (item.get("arguments") or item["content"][0]["text"])
    assert response["usage"]["output_tokens_details"]["reasoning_tokens"] > 0
    assert without_ids(await api.create(tools=[WEATHER])) == without_ids(response)
    assert without_ids(await api.create(tools=[WEATHER], include_reasoning=False)) == without_ids(response)[1:]


async def test_the_stream_helper_parses_calls_and_structured_output(api: Api) -> None:
    class Place(BaseModel):
        city: str

    api.reply_with(tool_call("Place", city="Oslo"))
    tools = [openai.pydantic_function_tool(Place)]
    async with api.sdk.stream(model="m", input="hi", tools=tools, tool_choice="required") as stream:
        deltas = [event async for event in stream if event.type == "response.function_call_arguments.delta"]
        (call,) = (await stream.get_final_response()).output
    assert call.parsed_arguments == Place(city="Oslo") and len(deltas) > 1 and api.routed.sampling.grammar

    api.reply_with('{"city": "Rome"}')
    async with api.sdk.stream(model="m", input="hi", text_format=Place) as stream:
        assert (await stream.get_final_response()).output_parsed == Place(city="Rome")
    assert api.routed.sampling.grammar


async def test_custom_and_namespaced_tools_make_a_round_trip(api: Api) -> None:
    tools = [
        {"type": "custom", "name": "patch"},
        {"type": "namespace", "name": "geo", "description": "", "tools": [WEATHER]},
    ]
    text = tool_call("patch", input='a\n"b"') + "\n" + tool_call("geo__weather", city="Oslo")
    api.reply_with(text)
    patch, weather = (await api.stream(tools=tools))[-1]["response"]["output"]
    assert (patch["type"], patch["input"]) == ("custom_tool_call", 'a\n"b"')
    assert (weather["namespace"], weather["name"]) == ("geo", "weather")

    results = [
        {"type": f"{call['type']}_output", "call_id": call["call_id"], "output": "ok"} for call in (patch, weather)
    ]
    added = {"type": "additional_tools", "role": "developer", "tools": tools}
    await api.create(input=[added, {"role": "user", "content": "hi"}, patch, weather, *results])
    assert "geo__weather" in api.turns[0] and f"assistant:{text}" in api.turns


async def test_a_response_at_the_token_limit_is_incomplete_and_can_be_continued(api: Api) -> None:
    last = (await api.stream(max_output_tokens=3))[-1]
    response = last["response"]
    assert last["type"] == "response.incomplete" and response["incomplete_details"] == {"reason": "max_output_tokens"}
    assert response["status"] == response["output"][0]["status"] == "incomplete"
    api.reply_with("lo")
    rest = await api.create(previous_response_id=response["id"], input=[])
    assert api.turns == ["user:hi", "assistant:hel"]
    await api.create(previous_response_id=rest["id"])
    assert api.turns[1] == "assistant:hello"


async def test_an_empty_answer_has_a_message_and_prewarming_has_none(api: Api) -> None:
    warmed = await api.create(prompt_cache_options={"prewarm": True})
    assert (warmed["status"], warmed["output"]) == ("completed", [])
    api.reply_with("")
    assert (await api.create())["output"][0]["content"][0]["text"] == ""


@pytest.mark.parametrize("fields", [{"store": False}, {"include": ["reasoning.encrypted_content"]}])
async def test_encrypted_content_alone_keeps_the_prefix(api: Api, fields: dict[str, Any]) -> None:
    api.reply_with("<think>hé?</think>Yes.")
    reasoning, answer = (await api.stream(**fields))[-1]["response"]["output"]
    user = {"role": "user", "content": "hi"}
    item = {"type": "reasoning", "id": reasoning["id"], "summary": []}
    for packed, thought in (
        (reasoning["encrypted_content"], "<think>hé?</think>"),
        ("gAAAAAB", ""),
        ("segue:/w==", ""),
    ):
        await api.create(input=[user, item | {"encrypted_content": packed}, answer, user], **fields)
        assert api.turns[1] == f"assistant:{thought}Yes."
    assert "encrypted_content" not in (await api.create())["output"][0]


async def test_a_requested_summary_repeats_the_reasoning_and_streams_in_its_place(api: Api) -> None:
    api.reply_with("<think>hmm, I wonder</think>Yes.")
    events = await api.stream(reasoning={"summary": "auto"}, include=["reasoning.encrypted_content"])
    inner = [f"reasoning_summary_{name}" for name in ("part.added", "text.delta", "text.done", "part.done")]
    assert kinds(events)[2:8] == ["output_item.added", *inner, "output_item.done"]
    deltas = [event["delta"] for event in events if event["type"] == "response.reasoning_summary_text.delta"]
    response = accumulate_response(events)
    assert (
        "".join(deltas) == response.output[0].summary[0].text == response.output[0].content[0].text == "hmm, I wonder"
    )
    second = await api.create(previous_response_id=response.id)
    assert api.turns[1] == "assistant:<think>hmm, I wonder</think>Yes."
    assert "encrypted_content" not in (await api.http.get(f"/v1/responses/{second['id']}/input_items")).text


@pytest.mark.parametrize(
    "fields",
    [
        {"input": [], "instructions": "A", "presence_penalty": 0.5, "reasoning": {"effort": "low", "summary": "none"}},
        {"text": {"format": {"type": "json_schema", "schema": {"type": "object"}}}},
        {"tools": [{"type": "function", "name": "f"}, {"type": "namespace", "name": "n", "tools": [WEATHER]}]},
        {"tools": [{"type": "custom", "name": "c"}], "tool_choice": {"type": "allowed_tools", "tools": []}},
        {"top_logprobs": 2, "max_output_tokens": 1},
    ],
)
async def test_the_response_to_an_abbreviated_request_has_every_required_key(api: Api, fields: dict[str, Any]) -> None:
    api.reply_with("{}")
    streamed = (await api.stream(**fields))[-1]["response"]
    assert (streamed["presence_penalty"], streamed["frequency_penalty"]) == (fields.get("presence_penalty", 0), 0)
    url = f"/v1/responses/{streamed['id']}"
    check_response((await api.http.get(url)).json())
    ResponseItemList.model_validate((await api.http.get(f"{url}/input_items")).json(), strict=True)


async def test_a_failure_in_mid_stream_is_reported_and_not_stored(api: Api) -> None:
    async def fails(call: RouterCall) -> None:
        call.tokens(spelt_out("he"), index=0)
        call.fail(grpc.StatusCode.INTERNAL, "broken")

    api.harness.router.script = fails
    assert kinds(await api.stream())[-2:] == ["error", "failed"]
    with pytest.raises(openai.APIError, match="failed"):
        async with api.sdk.stream(model="m", input="hi") as stream:
            await stream.until_done()
    assert not api.harness.catalog.responses


@pytest.mark.parametrize("stop", ["\n", "Oslo"], ids=["in the markup", "in the arguments"])
async def test_a_stop_string_does_not_cut_a_forced_call(api: Api, stop: str) -> None:
    api.reply_with(tool_call("weather", city="Oslo"))
    (call,) = (await api.create(tools=[WEATHER], tool_choice="required", stop=stop))["output"]
    assert call["arguments"] == '{"city": "Oslo"}'
