"""What the sampling, stopping and log probability options do. The fake router gives token `t` the logprob -t / 8."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from segue_ingress.http.fields import IGNORED_FIELDS_HEADER
from tests.services.ingress.support.fakes import RouterCall, generates
from tests.services.ingress.support.harness import Harness, parse_events, running, streamed_text
from tests.services.ingress.support.models import BOS, CONTEXT, EOS, byte_level, write_folder


def encode(text: str) -> list[int]:
    return byte_level().encode(text, add_special_tokens=False).ids


OUTPUT = encode("x,é,y<eos>")


@pytest.fixture(scope="module")
async def shared(folder: Path) -> AsyncIterator[Harness]:
    async with running(folder, generates(OUTPUT)) as harness:
        yield harness
        await harness.wait_idle()


@pytest.fixture
def harness(shared: Harness) -> Harness:
    shared.router.script = generates([*OUTPUT, *encode("z")], batch=2)
    shared.router.calls.clear()
    return shared


async def complete(harness: Harness, **fields: Any) -> Any:
    response = await harness.http.post("/v1/completions", json={"prompt": "hi", **fields})
    assert response.status_code == 200, response.text
    return parse_events(response.text)[:-1] if fields.get("stream") else response.json()


@pytest.mark.parametrize(
    ("fields", "text", "stop_reason"),
    [
        ({"stop": [*map(str, range(31)), ","]}, "x", ","),
        ({"stop": ",", "include_stop_str_in_output": True}, "x,", ","),
        ({"stop": [",", ",q"], "min_tokens": 2}, "x,é", ","),
        ({"stop": ",é", "min_tokens": 2}, "x", ",é"),
        ({"stop_token_ids": OUTPUT[1:2]}, "x", OUTPUT[1]),
        ({"stop_token_ids": OUTPUT[1:2], "include_stop_str_in_output": True}, "x,", OUTPUT[1]),
        ({"ignore_eos": True}, "x,é,yz", None),
        ({"ignore_eos": True, "skip_special_tokens": False}, "x,é,y<eos>z", None),
        ({"ignore_eos": True, "guided_regex": ".*"}, "x,é,y", None),
        ({"echo": True, "stop": "i"}, "hix,é,y", None),
        ({"echo": True, "max_tokens": 0, "prompt": encode("<bos>é")}, "<bos>é", None),
    ],
)
async def test_where_the_text_ends(harness: Harness, fields: dict[str, Any], text: str, stop_reason: object) -> None:
    (choice,) = (await complete(harness, **fields))["choices"]
    chunks = await complete(harness, stream=True, **fields)
    assert choice["text"] == streamed_text(chunks) == text
    assert choice.get("stop_reason") == chunks[-1]["choices"][0].get("stop_reason") == stop_reason


async def test_chat_logprobs_have_the_bytes_of_partial_characters(harness: Harness) -> None:
    content = (await harness.chat(logprobs=True, top_logprobs=2)).json()["choices"][0]["logprobs"]["content"]
    assert b"".join(bytes(entry["bytes"]) for entry in content).decode() == "x,é,y<eos>"
    assert [entry["logprob"] for entry in content] == [-token / 8 for token in OUTPUT]
    assert content[0]["top_logprobs"] == [
        {"token": "a", "logprob": -1, "bytes": [97]},
        {"token": "b", "logprob": -2, "bytes": [98]},
    ]


async def test_echo_reports_the_prompts_logprobs(harness: Harness) -> None:
    logprobs = (await complete(harness, echo=True, logprobs=1))["choices"][0]["logprobs"]
    assert logprobs["token_logprobs"] == [None, *(-token / 8 for token in encode("hi") + OUTPUT)]
    assert logprobs["top_logprobs"][:2] == [None, {"a": -1, "h": -encode("h")[0] / 8}]
    assert logprobs["text_offset"] == [0, 0, 1, 2, 3, 4, 4, 5, 6, 7]
    chunks = await complete(harness, echo=True, logprobs=1, stream=True)
    for name, values in logprobs.items():
        assert [value for chunk in chunks for value in chunk["choices"][0]["logprobs"][name]] == values

    scored = await complete(harness, echo=True, logprobs=1, max_tokens=0)
    assert scored["choices"][0]["logprobs"] == {name: values[:3] for name, values in logprobs.items()}
    assert (scored["choices"][0]["finish_reason"], scored["usage"]["completion_tokens"]) == ("length", 0)


async def test_prompt_logprobs_have_vllms_format(harness: Harness) -> None:
    (choice,) = (await complete(harness, prompt=[BOS, 72], prompt_logprobs=1))["choices"]
    actual = {"logprob": -9, "rank": None, "decoded_token": "c"}
    likeliest = {"logprob": -1, "rank": 1, "decoded_token": "a"}
    assert choice["prompt_logprobs"] == [None, {"72": actual, "70": likeliest}]


async def test_choices_are_ordered_by_prompt_and_best_of_keeps_the_likeliest(harness: Harness) -> None:
    async def script(call: RouterCall) -> None:
        await generates(encode("cab"[call.submit.request.choice_index]))(call)

    harness.router.script = script
    body = await complete(harness, prompt=["1", "2"], n=2, echo=True)
    assert [choice["text"] for choice in body["choices"]] == ["1c", "1a", "2c", "2a"]
    assert (body["usage"]["prompt_tokens"], body["usage"]["completion_tokens"]) == (4, 4)
    body = await complete(harness, prompt=["1", "2"], n=2, best_of=3, echo=True)
    assert [(choice["index"], choice["text"]) for choice in body["choices"]] == [*enumerate(["1a", "1b", "2a", "2b"])]
    assert (body["usage"]["prompt_tokens"], body["usage"]["completion_tokens"]) == (4, 6)
    assert body["choices"][0]["logprobs"] is None


async def test_chunks_carry_token_ids_and_usage_so_far(harness: Harness) -> None:
    options = {"include_usage": True, "continuous_usage_stats": True}
    chunks = parse_events((await harness.chat(stream=True, stream_options=options, return_token_ids=True)).text)[:-1]
    assert chunks[0]["prompt_token_ids"] == harness.router.calls[0].prompt
    assert [token for chunk in chunks[:-1] for token in chunk["choices"][0]["token_ids"]] == OUTPUT
    assert [chunk["usage"]["completion_tokens"] for chunk in chunks] == [0, 1, 2, 4, 5, 6, 7, 7]


async def test_stream_options_are_accepted_without_a_stream(harness: Harness) -> None:
    options = {"stream_options": {"include_usage": True, "continuous_usage_stats": True}}
    for response in (
        await harness.chat(**options),
        await harness.http.post("/v1/completions", json={"prompt": "hi", **options}),
        await harness.http.post("/v1/responses", json={"input": "hi", **options}),
    ):
        assert response.status_code == 200, response.text
        assert response.json()["usage"]["total_tokens"]


async def test_truncation_admits_a_prompt_beyond_the_context(harness: Harness) -> None:
    prompt = "a " * CONTEXT + "yz"
    await complete(harness, prompt=prompt, truncate_prompt_tokens=2)
    await complete(harness, prompt=prompt, truncate_prompt_tokens=2, truncation_side="right")
    await complete(harness, prompt=prompt, truncate_prompt_tokens=-1, max_tokens=10)
    left, right, fitted = (call.prompt for call in harness.router.calls)
    assert (left, right, len(fitted)) == (encode("yz"), encode("<bos>a"), CONTEXT - 10)


async def test_extreme_values_are_clamped_and_low_priority_values_go_first(harness: Harness) -> None:
    await harness.chat(priority=-(2**63), top_k=2**40, logit_bias={"7": -1e99}, max_tokens=9, max_completion_tokens=3)
    request = harness.router.calls[0].submit.request
    assert (request.priority, request.sampling.top_k, request.sampling.logit_bias[7]) == (-(2**31 - 1), 0, -100)
    assert request.max_new_tokens == 3


async def test_a_chat_without_max_tokens_runs_to_the_end_of_the_context(harness: Harness) -> None:
    harness.router.script = generates([50] * CONTEXT, batch=512)
    body = (await harness.chat()).json()
    assert (body["usage"]["total_tokens"], body["choices"][0]["finish_reason"]) == (CONTEXT, "length")
    assert (await complete(harness))["usage"]["completion_tokens"] == 16


async def test_defaults_come_from_the_generation_config(tmp_path: Path) -> None:
    defaults = {"temperature": 0.5, "top_p": 0.75, "top_k": 20, "min_p": 0.125, "repetition_penalty": 1.25}
    overrides = {"temperature": 0, "top_p": 1, "top_k": 0, "min_p": 0, "repetition_penalty": 1}
    config = write_folder(tmp_path, byte_level()) / "generation_config.json"
    config.write_text(json.dumps(defaults | {"max_new_tokens": 7}))
    async with running(tmp_path, generates([EOS])) as harness:
        await harness.chat()
        await harness.chat("hi", max_tokens=9, **overrides)
        for call, expected, limit in zip(harness.router.calls, (defaults, overrides), (7, 9), strict=True):
            assert {name: getattr(call.submit.request.sampling, name) for name in expected} == expected
            assert call.submit.request.max_new_tokens == limit


@pytest.mark.parametrize("stream", [False, True])
async def test_unknown_fields_are_named_in_a_header(harness: Harness, stream: bool) -> None:
    messages = [{"role": role, "content": "x", "mood": 1} for role in ("system", "user")]
    response = await harness.chat("", stream=stream, messages=messages, **{"top_q": None, "é\r\n": 1})
    assert response.status_code == 200
    assert response.headers[IGNORED_FIELDS_HEADER] == "top_q, %C3%A9%0D%0A, messages[].mood"
    flooded = await harness.chat("", stream=stream, **{f"{index}{'😀' * 99}": 1 for index in range(999)})
    assert len(flooded.headers[IGNORED_FIELDS_HEADER]) < 2_000


async def test_an_unknown_field_is_named_after_a_part_that_is_a_string(harness: Harness) -> None:
    content = ["a", {"type": "text", "text": "b", "mood": 1}]
    response = await harness.chat("", messages=[{"role": "user", "content": content}])
    assert response.headers[IGNORED_FIELDS_HEADER] == "messages[].content[].mood"


async def test_detokenize_inverts_tokenize(harness: Harness) -> None:
    tokenized = (await harness.http.post("/tokenize", json={"prompt": "the é", "return_token_strs": True})).json()
    assert (tokenized["token_strs"][:2], tokenized["max_model_len"]) == (["<bos>", "the"], CONTEXT)
    response = await harness.http.post("/detokenize", json={"tokens": tokenized["tokens"]})
    assert response.json() == {"prompt": "<bos>the é"}
    assert (await harness.http.post("/detokenize", json={"tokens": [600]})).json()["error"]["param"] == "tokens"


async def test_a_prompt_beyond_the_context_can_be_counted_and_decoded(harness: Harness) -> None:
    text = "x y " * CONTEXT
    tokenized = (await harness.http.post("/tokenize", json={"prompt": text, "add_special_tokens": False})).json()
    assert tokenized["count"] > CONTEXT
    assert (await harness.http.post("/detokenize", json={"tokens": tokenized["tokens"]})).json() == {"prompt": text}
    counted = await harness.http.post("/v1/responses/input_tokens", json={"input": text})
    assert counted.json()["input_tokens"] > CONTEXT
    turns = [{"role": "user", "content": text}, {"role": "assistant", "content": "a"}, {"role": "user", "content": "b"}]
    truncated = await harness.http.post("/v1/responses/input_tokens", json={"input": turns, "truncation": "auto"})
    assert truncated.json()["input_tokens"] < CONTEXT
