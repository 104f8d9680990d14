"""The rule for fields, applied to the requests of the Responses API."""

from __future__ import annotations

from typing import Any

import pytest
from openai.types.responses.input_token_count_params import InputTokenCountParams
from openai.types.responses.response_create_params import ResponseCreateParamsStreaming

from tests.services.ingress.responses.support import WEATHER, Api


async def test_every_field_of_the_sdk_is_known_and_may_be_null(api: Api) -> None:
    names = {*ResponseCreateParamsStreaming.__annotations__, *InputTokenCountParams.__annotations__}
    await api.create(**dict.fromkeys(names - {"input"}))


async def test_a_coding_agents_request_is_accepted(api: Api) -> None:
    def message(role: str, text: str) -> object:
        return {"type": "message", "role": role, "content": [{"type": "input_text", "text": text}]}

    reasoning = {"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": "hmm"}]}
    await api.create(
        instructions="A",
        input=[
            *(message("developer", "B"), message("user", "C"), message("user", "D")),
            reasoning | {"encrypted_content": None},
            {"role": "assistant", "phase": "commentary", "content": [{"type": "refusal", "refusal": "E"}]},
            message("user", "F"),
        ],
        reasoning={"effort": "low", "summary": "auto"},
        include=["reasoning.encrypted_content"],
        prompt_cache_key="session",
        parallel_tool_calls=False,
        store=False,
        top_k=5,
    )
    assert api.turns == ["system:A\n\nB", "user:C\n\nD", "assistant:<think>hmm</think>E", "user:F", "assistant:"]
    assert api.routed.sampling.top_k == 5


async def test_a_message_between_codexs_agents_is_a_users(api: Api) -> None:
    parts = [{"type": "input_text", "text": "Payload:"}, {"type": "encrypted_content", "encrypted_content": "Go."}]
    await api.post(input=[{"type": "agent_message", "author": "lead", "recipient": "lead/a", "content": parts}])
    assert api.turns == ["user:Payload:\nGo.", "assistant:"]


async def test_unknown_fields_are_named(api: Api) -> None:
    response = await api.post(colour=1, input=[{"role": "user", "content": "hi", "mood": 2}])
    assert response.status_code == 200 and response.headers["x-segue-ignored-fields"] == "colour, input[].mood"


@pytest.mark.parametrize("value", ["NaN", "1e999", "[" * 198 + "]" * 198], ids=["nan", "infinite", "deep"])
async def test_odd_metadata_is_repeated_as_valid_json(api: Api, value: str) -> None:
    created = await api.http.post("/v1/responses", content=f'{{"input": "hi", "metadata": {{"a": {value}}}}}')
    stored = await api.http.get(f"/v1/responses/{created.json()['id']}")
    assert stored.json(parse_constant=pytest.fail) == created.json(parse_constant=pytest.fail)


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"background": True, "top_logprobs": 1}, "top_logprobs"),
        ({"background": True, "include": ["message.output_text.logprobs"]}, "include"),
        ({"conversation": "conv_1"}, "conversation"),
        ({"prompt": {"id": "p"}}, "prompt"),
        ({"bad_words": ["a"]}, "bad_words"),
        ({"n": 2}, "n"),
        ({"tool_choice": {"type": "file_search"}}, "tool_choice.type"),
        ({"input": [{"type": "compaction_trigger"}]}, "input[0].type"),
        ({"input": [{"role": "user", "content": [{"type": "input_image"}]}]}, "input[0].content[0].type"),
    ],
)
async def test_a_missing_feature_is_refused_by_name(api: Api, fields: dict[str, Any], param: str) -> None:
    error = await api.error(400, **fields)
    assert (error["param"], error["code"]) == (param, "unsupported_parameter")


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"input": []}, "input"),
        ({"input": [7]}, "input[0]"),
        ({"input": [{"type": []}]}, "input[0]"),
        ({"input": [{"role": "user"}]}, "input[0].content"),
        ({"input": [{"role": "user", "content": [{"type": "input_text", "text": 1}]}]}, "input[0].content[0].text"),
        ({"input": [{"id": "a"}, {"id": "a"}]}, "input"),
        ({"max_output_tokens": 0}, "max_output_tokens"),
        ({"input": "x" * 5_000, "stream": True}, "input"),
        ({"text": {"format": {"type": "json_schema"}}}, "text.format.schema"),
        ({"text": {"format": {"type": "json_object"}}, "guided_regex": "a"}, "text.format"),
        ({"tools": [{"type": "function"}]}, "tools[0].name"),
        ({"tools": [WEATHER], "tool_choice": {"type": "function", "name": "other"}}, "tool_choice"),
    ],
)
async def test_an_invalid_value_is_named(api: Api, fields: dict[str, Any], param: str) -> None:
    assert (await api.error(400, **fields))["param"] == param


async def test_a_tool_in_the_chat_layout_is_explained(api: Api) -> None:
    error = await api.error(400, tools=[{"type": "function", "function": {"name": "f"}}])
    assert error["param"] == "tools[0].function" and "beside 'type'" in error["message"]


@pytest.mark.parametrize(
    ("make_fields", "limit", "param"),
    [
        (lambda size: {"metadata": dict.fromkeys(map(str, range(size)), "")}, 16, "metadata"),
        (lambda size: {"metadata": {"é" * size: ""}}, 64, "metadata"),
        (lambda size: {"metadata": {"a": "é" * size}}, 512, "metadata"),
        (lambda size: {"metadata": {"a": ["x" * (size - 4)]}}, 512, "metadata"),
        (lambda size: {"safety_identifier": "x" * size}, 128, "safety_identifier"),
        (lambda size: {"user": "x" * size}, 2_048, "user"),
        (lambda size: {"prompt_cache_key": "x" * size}, 2_048, "prompt_cache_key"),
        (lambda size: {"input": [{"role": "user", "content": "hi", "id": "x" * size}]}, 2_048, "input[0].id"),
    ],
)
async def test_fields_that_are_stored_but_cost_no_tokens_are_limited(api: Api, make_fields, limit, param) -> None:
    assert (await api.post(**make_fields(limit))).json()["store"]
    error = await api.error(400, **make_fields(limit + 1))
    assert error["param"] == param and str(limit) in error["message"]
