"""Every request field of the `openai` package and of vLLM is honoured, neutral or refused by name.

Each field has a sample request, which is compared with the same request without the field. An honoured field changes
what the router receives or what the client gets back, and a neutral one changes neither.
"""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator, Iterator
from functools import reduce
from typing import Any, get_args, get_type_hints

import httpx2
import pytest
from typing_extensions import is_typeddict

from segue_ingress.http.fields import IGNORED_FIELDS_HEADER
from segue_ingress.openai.chat_fields import ChatBody
from segue_ingress.openai.completions import CompletionBody
from tests.services.ingress.support.fakes import generates
from tests.services.ingress.support.harness import Harness, parse_events, running
from tests.services.ingress.support.models import EOS, byte_level, write_folder

types = pytest.importorskip("openai.types")
chat_types = pytest.importorskip("openai.types.chat")

Json = dict[str, Any]
TEMPLATE = """{% for message in messages %}<start_of_turn>{{ message | tojson }}<end_of_turn>{% endfor %}
{{ reasoning_effort }} {{ enable_thinking }} {{ documents }} {{ mood }}
{%- if add_generation_prompt %}<start_of_turn>{% endif %}
{# Reasoning goes between <think> and </think>. #}"""
OUTPUT = '<think>hm</think>a<pad>b<tool_call>\n{"name": "f", "arguments": {}}\n</tool_call>'
USER = {"role": "user", "content": "hi"}
BASE: dict[str, Json] = {"chat/completions": {"messages": [USER]}, "completions": {"prompt": "hi"}}
SCHEMA = {"type": "object", "properties": {"x": {"type": "integer"}}}
FUNCTION = {"name": "f", "description": "d", "parameters": SCHEMA}
TOOLS = [{"type": "function", "function": FUNCTION | {"strict": True}}, {"type": "function", "function": {"name": "g"}}]
CALL = {"name": "f", "arguments": '{"x": 1}'}
CALLED = {"role": "assistant", "tool_calls": [{"id": "c1", "type": "function", "function": CALL}]}
CUSTOM_CALL = {"id": "c1", "type": "custom", "custom": {"name": "f", "input": "x"}}
GRAMMAR: Json = {"type": "grammar", "grammar": {"syntax": "regex", "definition": "a+"}}
CUSTOM = {"type": "custom", "custom": {"name": "c", "description": "d", "format": GRAMMAR}}
CUSTOM_CHOICE = {"type": "custom", "custom": {"name": "c"}}
ALLOWED = {"type": "allowed_tools", "allowed_tools": {"mode": "required", "tools": TOOLS[:1]}}
FORMAT = {"type": "json_schema", "json_schema": {"name": "n", "description": "d", "schema": SCHEMA, "strict": True}}
STREAM_OPTIONS = {"include_usage": True, "continuous_usage_stats": True, "include_obfuscation": False}


def alone(**values: Any) -> dict[str, Json]:
    """Return samples for fields that need no other field."""
    return {name: {name: value} for name, value in values.items()}


def within(parent: str, names: str, **sample: Any) -> dict[str, Json]:
    """Return one sample for several fields of the object `parent`."""
    return {f"{parent}.{name}".lstrip("."): sample for name in names.split()}


def assistant(**fields: Any) -> list[Json]:
    return [USER, {"role": "assistant", **fields}]


def part(kind: str, value: Any, **fields: Any) -> list[Json]:
    return assistant(content=[{"type": kind, kind: value, **fields}])


SHARED = {
    "honoured": {
        **alone(n=2, temperature=0.5, top_p=0.5, frequency_penalty=1, presence_penalty=1, logit_bias={"7": 5}, seed=9),
        **alone(stop=["h", "a"], stream=True, max_tokens=2, top_k=3, min_p=0.5, repetition_penalty=1.5, min_tokens=2),
        **alone(ignore_eos=True, stop_token_ids=[9], prompt_logprobs=1, return_token_ids=True, priority=1),
        **alone(guided_json=json.dumps(SCHEMA), guided_regex="a", guided_choice=["a"], guided_grammar='start: "a"'),
        **alone(cache_salt="s"),
        **within("", "skip_special_tokens", skip_special_tokens=False, max_tokens=99),
        **within("", "include_stop_str_in_output", include_stop_str_in_output=True, stop=["m", "b"]),
        **within("", "truncate_prompt_tokens truncation_side", truncate_prompt_tokens=2, truncation_side="right"),
        **within("stream_options", "include_usage continuous_usage_stats", stream=True, stream_options=STREAM_OPTIONS),
        **within("response_format.json_schema", "schema strict", response_format=FORMAT),
        "structured_outputs.json": {"structured_outputs": {"json": SCHEMA}},
        "structured_outputs.json_object": {"structured_outputs": {"json_object": True}},
        "structured_outputs.regex": {"structured_outputs": {"regex": "a"}},
        "structured_outputs.choice": {"structured_outputs": {"choice": ["a"]}},
        "structured_outputs.grammar": {"structured_outputs": {"grammar": 'start: "a"'}},
    },
    "neutral": {
        **alone(model="m"),  # It is the only model here.
        **alone(user="u", request_id="r", session_id="s", stream_interval=2, spaces_between_special_tokens=False),
        **alone(length_penalty=2, mm_payload="tensors", return_mm_kwargs=False, guided_decoding_backend="auto"),
        **alone(n=1, top_k=-1, repetition_penalty=1, logit_bias={}, stop=[], response_format={"type": "text"}),
        **alone(use_beam_search=False, bad_words=[], vllm_xargs={}, best_of=1, echo=False, stream_options={}),
        **within("stream_options", "include_obfuscation", stream=True, stream_options=STREAM_OPTIONS),
        **alone(allowed_token_ids=[], kv_transfer_params={"do_remote_decode": False, "host": None}),
    },
    "refused": {
        **alone(use_beam_search=True, allowed_token_ids=[7], bad_words=["a"], logprob_token_ids=[7]),
        **alone(logits_processors=["p"], vllm_xargs={"a": 1}, watermarking=True),
        **alone(repetition_detection={"min_count": 2}, return_token_offsets=True, routed_experts_prompt_start=1),
        **alone(kv_transfer_params={"a": 1}, ec_transfer_params={"a": 1}),
        **alone(guided_whitespace_pattern=" *", structural_tag="{}"),
        "structured_outputs.structural_tag": {"structured_outputs": {"structural_tag": "{}"}},
    },
}
CHAT = {
    "honoured": {
        **alone(max_completion_tokens=2, logprobs=True, reasoning_effort="low", documents=[{"text": "d"}]),
        **alone(add_generation_prompt=False, chat_template_kwargs={"mood": "calm"}, add_special_tokens=True),
        **alone(include_reasoning=False, return_prompt_text=True, thinking_token_budget=1),
        **alone(enable_thinking=False, thinking={"type": "disabled"}),
        **within("thinking", "budget_tokens", thinking={"type": "enabled", "budget_tokens": 1}),
        **within("response_format.json_schema", "name description", response_format=FORMAT),
        **within("", "top_logprobs", logprobs=True, top_logprobs=2),
        **within("", "return_tokens_as_token_ids", logprobs=True, return_tokens_as_token_ids=True),
        **within(
            "", "echo continue_final_message", messages=assistant(content="x"), echo=True, continue_final_message=True
        ),
        **within("messages", "role content name", messages=assistant(content="x", name="bob")),
        **within("messages", "refusal reasoning", messages=assistant(refusal="no", reasoning="r")),
        **within("messages", "reasoning_content", messages=assistant(reasoning_content="r")),
        **within("messages.content", "text", messages=part("text", "x")),
        **within("messages.content", "refusal", messages=part("refusal", "x")),
        **within("messages.function_call", "name arguments", messages=assistant(function_call=CALL)),
        **within("messages.tool_calls", "function.name function.arguments", messages=[USER, CALLED]),
        **within("messages.tool_calls.custom", "name input", messages=assistant(tool_calls=[CUSTOM_CALL])),
        **within("tools.function", "name description parameters", tools=TOOLS[:1]),
        **within("tools.function", "strict", tools=TOOLS[:1], tool_choice="required"),
        **within("tools.custom", "name description format.grammar.definition", tools=[CUSTOM]),
        **within("tool_choice.custom", "name", tools=[*TOOLS, CUSTOM], tool_choice=CUSTOM_CHOICE),
        **within("functions", "name description parameters", functions=[FUNCTION]),
        **within("", "function_call function_call.name", functions=[FUNCTION], function_call={"name": "f"}),
        **within("", "tool_choice tool_choice.function.name", tools=TOOLS, tool_choice=TOOLS[1]),
        **within("tool_choice.allowed_tools", "mode tools", tools=TOOLS, tool_choice=ALLOWED),
        **within("", "parallel_tool_calls", tools=TOOLS, tool_choice="required", parallel_tool_calls=False),
    },
    "neutral": {
        **alone(metadata={"a": "b"}, store=True, service_tier="flex", safety_identifier="s", prompt_cache_key="k"),
        **alone(prompt_cache_options={"ttl": "30m"}, prompt_cache_retention="24h", prediction={"content": "x"}),
        **alone(modalities=["text"], tools=[], functions=[], tool_choice="none", top_logprobs=0),
        **alone(audio={"voice": "v"}, chat_template="", moderation={}),
        **alone(thinking_token_budget=-1),
        **within("tools.custom.format.grammar", "syntax", tools=[CUSTOM]),
        **within("messages", "annotations parsed", messages=assistant(content="x", annotations=[], parsed={})),
        "messages.content.prompt_cache_breakpoint": {"messages": part("text", "x", prompt_cache_breakpoint={})},
        # The generic tool prompt pairs results with calls by their order.
        "messages.tool_calls.id": {"messages": [USER, CALLED]},
        "messages.tool_call_id": {"messages": [USER, CALLED, {"role": "tool", "content": "1", "tool_call_id": "c1"}]},
    },
    "refused": {
        **alone(modalities=["audio"], moderation={"model": "m"}),
        **alone(chat_template="x", best_of=2),
        **{
            f"messages.content.{kind}": {"messages": [USER | {"content": [{"type": kind, kind: {}}]}]}
            for kind in ("image_url", "input_audio", "file")
        },
    },
}
COMPLETION = {
    "honoured": {
        **alone(prompt="other", best_of=2, echo=True, logprobs=0, add_special_tokens=False),
        **within("", "return_tokens_as_token_ids", logprobs=1, return_tokens_as_token_ids=True),
    },
    "neutral": alone(suffix="", thinking_token_budget=1)
    | within("response_format.json_schema", "name description", response_format=FORMAT),
    "refused": alone(suffix="x", prompt_embeds="AAAA"),
}


def samples(api: str, verdict: str) -> dict[str, Json]:
    return SHARED[verdict] | (COMPLETION if api == "completions" else CHAT)[verdict]


def cases(verdict: str) -> list[tuple[str, str]]:
    return [(api, path) for api in BASE for path in samples(api, verdict)]


@pytest.fixture(scope="module")
async def harness(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Harness]:
    folder = write_folder(tmp_path_factory.mktemp("model"), byte_level(), chat_template=TEMPLATE)
    output = [*byte_level().encode(OUTPUT, add_special_tokens=False).ids, EOS]
    async with running(folder, generates(output, batch=99), token_cache_bytes=0) as shared:
        yield shared


async def observe(harness: Harness, api: str, fields: Json) -> tuple[httpx2.Response, object]:
    """Send a request. Return the response, and all that the router and the client saw except for ids and times."""
    harness.router.calls.clear()
    response = await harness.http.post(f"/v1/{api}", json={"seed": 1} | BASE[api] | fields)
    assert response.status_code in (200, 400), response.text  # Refused fields are observed too, but none may crash.
    requests = [call.submit.request for call in harness.router.calls]
    for request in requests:
        for name in ("request_id", "deadline_ms", "age_ms", "trace"):
            request.ClearField(name)
    bodies = [body | {"created": 0, "segue": None} for body in documents(response)]
    return response, (requests, re.sub(r'"id": "[^"]*"', "", json.dumps(bodies)))


def documents(response: httpx2.Response) -> list[Json]:
    return parse_events(response.text)[:-1] if response.text.startswith("data:") else [response.json()]


def without(sample: Json, path: str) -> Json:
    """Remove the field at `path`, which leads through the last item of each list."""
    copy: Json = json.loads(json.dumps(sample))
    *parents, name = path.split(".")
    del reduce(lambda node, key: node[key][-1] if isinstance(node[key], list) else node[key], parents, copy)[name]
    return copy


def assert_valid(response: httpx2.Response) -> None:
    assert response.status_code == 200, response.text
    assert IGNORED_FIELDS_HEADER not in response.headers
    models = {"chat.completion": chat_types.ChatCompletion, "chat.completion.chunk": chat_types.ChatCompletionChunk}
    for body in documents(response):
        if body["object"] == "text_completion" and response.text.startswith("data:"):
            for choice in body["choices"]:  # The package has no type for these chunks; OpenAI also sends null here.
                choice["finish_reason"] = choice["finish_reason"] or "stop"
        models.get(body["object"], types.Completion).model_validate(body, strict=True)


@pytest.mark.matrix
@pytest.mark.parametrize(("api", "path"), cases("honoured"))
async def test_honoured_field_has_an_effect(harness: Harness, api: str, path: str) -> None:
    sample = samples(api, "honoured")[path]
    response, seen = await observe(harness, api, sample)
    assert_valid(response)
    if path.endswith(".strict"):  # It decides whether a keyword that no grammar can enforce is refused or ignored.
        sample = json.loads(json.dumps(sample).replace('{"type": "integer"}', '{"type": "array", "uniqueItems": true}'))
        response, seen = await observe(harness, api, sample)
        assert response.json()["error"]["code"] == "invalid_schema"
    assert seen != (await observe(harness, api, without(sample, path)))[1]


@pytest.mark.matrix
@pytest.mark.parametrize(("api", "path"), cases("neutral"))
async def test_neutral_field_has_no_effect(harness: Harness, api: str, path: str) -> None:
    sample = samples(api, "neutral")[path]
    response, seen = await observe(harness, api, sample)
    assert_valid(response)
    assert seen == (await observe(harness, api, without(sample, path)))[1]


@pytest.mark.matrix
@pytest.mark.parametrize(("api", "path"), cases("refused"))
async def test_refused_field_is_named(harness: Harness, api: str, path: str) -> None:
    response, _ = await observe(harness, api, samples(api, "refused")[path])
    error = response.json()["error"]
    assert (response.status_code, error["code"]) == (400, "unsupported_parameter")
    assert error["param"].startswith(path.split(".")[0])
    assert all(name in error["message"] for name in path.split("."))
    assert not harness.router.calls


@pytest.mark.parametrize(
    ("alternative", "standard"),
    [
        ({"model": ""}, {"model": "m"}),
        ({"max_tokens": 2.0, "top_k": 4.0, "seed": 7.0}, {"max_tokens": 2, "top_k": 4, "seed": 7}),
        ({"messages": assistant(content=["a", "b"])}, {"messages": assistant(content="a\nb")}),
        ({"messages": assistant(content=[{"type": "input_text", "text": "a"}])}, {"messages": part("text", "a")}),
        ({"messages": assistant(content=[{"type": "output_text", "text": "a"}])}, {"messages": part("text", "a")}),
        ({"enable_thinking": False}, {"chat_template_kwargs": {"enable_thinking": False}}),
        ({"thinking": {"type": "disabled"}}, {"enable_thinking": False}),
        ({"thinking": {"type": "adaptive"}}, {"enable_thinking": True}),
        ({"thinking": {"type": "enabled", "budget_tokens": 1}}, {"enable_thinking": True, "thinking_token_budget": 1}),
        ({"enable_thinking": False, "chat_template_kwargs": {"enable_thinking": True}}, {"enable_thinking": True}),
        (
            {"tools": [{"type": "custom", "name": "c", "format": GRAMMAR["grammar"] | {"type": "grammar"}}]},
            {"tools": [{"type": "custom", "custom": {"name": "c", "format": GRAMMAR}}]},
        ),
        ({"messages": part("thinking", "r")}, {"messages": assistant(reasoning="r")}),
        (
            {"messages": assistant(tool_calls=[{"id": "c1", "function": CALL | {"arguments": {"x": 1}}}])},
            {"messages": [USER, CALLED]},
        ),
    ],
)
async def test_alternative_spelling_equals_the_standard_one(
    harness: Harness, alternative: Json, standard: Json
) -> None:
    response, seen = await observe(harness, "chat/completions", alternative)
    assert_valid(response)
    assert seen == (await observe(harness, "chat/completions", standard))[1]


@pytest.mark.parametrize(
    ("api", "alternative", "standard"),
    [
        ("chat/completions", {"logprobs": 0}, {}),
        ("chat/completions", {"logprobs": 1}, {"logprobs": True}),
        ("completions", {"logprobs": False}, {}),
        ("completions", {"logprobs": True}, {"logprobs": 1}),
        *((api, {"stream": True, "prompt_logprobs": 0}, {"stream": True}) for api in BASE),
    ],
)
async def test_logprobs_are_spelt_as_loosely_as_in_vllm(
    harness: Harness, api: str, alternative: Json, standard: Json
) -> None:
    response, seen = await observe(harness, api, alternative)
    assert_valid(response)
    assert seen == (await observe(harness, api, standard))[1]


def field_paths(annotation: Any, prefix: str = "") -> Iterator[str]:
    """Walk one of the package's request types. A union's `type` tag is tested with the field that it selects."""
    if is_typeddict(annotation):
        for name, child in get_type_hints(annotation).items():
            if name != "type":
                yield prefix + name
                yield from field_paths(child, f"{prefix}{name}.")
    for argument in get_args(annotation):
        yield from field_paths(argument, prefix)


@pytest.mark.parametrize(
    ("api", "package", "body"), [("chat/completions", chat_types, ChatBody), ("completions", types, CompletionBody)]
)
async def test_every_field_has_a_sample_and_may_be_null(harness: Harness, api: str, package: Any, body: Any) -> None:
    paths = set(field_paths(package.CompletionCreateParams))
    assert "stream_options.include_usage" in paths
    tested = [f"{path}." for verdict in SHARED for path in samples(api, verdict)]
    tested += ["verbosity.", "web_search_options.", "messages.audio."]  # A header names them (http/test_omissions.py).
    honoured = [f"{path}." for path in samples(api, "honoured")]
    whole_objects = tuple(path for path in tested if not any(other.startswith(path) for other in honoured))
    without_sample = [
        path
        for path in paths | set(body.model_fields)
        if not path.startswith(whole_objects) and not any(other.startswith(f"{path}.") for other in tested)
    ]
    assert not without_sample, "add a sample of each of these fields to SHARED"
    response, seen = await observe(harness, api, dict.fromkeys(body.model_fields) | BASE[api] | {"seed": 1})
    assert_valid(response)
    assert seen == (await observe(harness, api, {}))[1]


async def test_allowed_tools_narrow_the_grammar_but_not_the_prompt(harness: Harness) -> None:
    for tools, choice in ((TOOLS, "required"), (TOOLS[:1], "required"), (TOOLS, ALLOWED)):
        assert_valid(await harness.chat(tools=tools, tool_choice=choice))
    both, first, allowed = (call.submit.request for call in harness.router.calls[-3:])
    assert allowed.tokens == both.tokens
    assert allowed.sampling.grammar == first.sampling.grammar != both.sampling.grammar


@pytest.mark.parametrize(
    ("fields", "reason"), [({"tools": TOOLS}, "tool_calls"), ({"functions": [FUNCTION]}, "function_call")]
)
async def test_the_packages_stream_helper_rebuilds_the_whole_response(
    harness: Harness, fields: Json, reason: str
) -> None:
    fields = fields | {"n": 2, "logprobs": True, "top_logprobs": 1}
    whole = await harness.chat(**fields)
    streamed = await harness.chat(stream=True, **fields)
    assert_valid(whole)
    assert_valid(streamed)
    state = pytest.importorskip("openai.lib.streaming.chat").ChatCompletionStreamState()
    for chunk in documents(streamed):
        state.handle_chunk(chat_types.ChatCompletionChunk.model_validate(chunk))
    choices = [*chat_types.ChatCompletion.model_validate(whole.json()).choices, *state.get_final_completion().choices]
    assert [choice.index for choice in choices] == [0, 1, 0, 1]
    for choice in choices:
        message = choice.message
        call = message.function_call if reason == "function_call" else message.tool_calls[0].function
        assert (message.reasoning, message.content, call.name, call.arguments) == ("hm", "ab", "f", "{}")
        assert choice.finish_reason == reason
        assert choice.logprobs.model_dump() == choices[0].logprobs.model_dump()
