"""Response objects and their stream events."""

from __future__ import annotations

from itertools import groupby
from typing import Any

import grpc
import openai
import pytest
from pydantic import BaseModel

from tests.services.ingress.responses.support import WEATHER, Api, spelt_out, tool_call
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


async def test_a_failure_in_mid_stream_is_reported_and_not_stored(api: Api) -> None:
    async def fails(call: RouterCall) -> None:
        call.tokens(spelt_out("he"), 0)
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
