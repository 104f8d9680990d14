"""Invalid requests and upstream failures produce errors in OpenAI's format and leak nothing."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from segue.contracts.v1.router_pb2 import CancelledDelivery
from segue_ingress.inference.request import MAX_STOP_CHARACTERS
from tests.services.ingress.support.fakes import RouterCall, generates
from tests.services.ingress.support.harness import Harness, parse_events, running
from tests.services.ingress.support.models import CONTEXT, byte_level

MESSAGES = [{"role": "user", "content": "hi"}]
CHAT: dict[str, Any] = {"model": "m", "messages": MESSAGES}
COMPLETION: dict[str, Any] = {"model": "m", "prompt": "hi"}


@pytest.fixture(scope="module")
async def harness(folder: Path) -> AsyncIterator[Harness]:
    async with running(folder, generates([50, 51]), request_memory_bytes=192 << 20) as shared:
        yield shared
        assert shared.router.calls == [], "a refused request reached the router"


def error_of(response: Any, status: int = 400) -> dict[str, Any]:
    """Check the status and format of an error response and return its `error` object."""
    assert response.status_code == status, response.text
    assert response.headers["x-request-id"].startswith("req-")
    body = response.json()
    assert set(body) == {"error"}
    assert set(body["error"]) == {"message", "type", "param", "code"}
    error: dict[str, Any] = body["error"]
    return error


BAD_VALUES: list[tuple[str, Any]] = [
    ("max_tokens", -1), ("max_tokens", 0), ("max_tokens", 1.5), ("max_tokens", "3"), ("max_tokens", True),
    ("temperature", -0.1), ("temperature", 2.1), ("temperature", "1"), ("top_p", 1.1), ("top_p", -1),
    ("frequency_penalty", 3), ("presence_penalty", -3), ("seed", 1.5), ("seed", 2**64), ("seed", "x"),
    ("stop", ["a", ""]), ("stop", ["a"] * 33), ("stop", 3), ("n", 129), ("n", 0), ("stream", "yes"),
    ("stream_options", True), ("model", 3), ("top_k", -2), ("min_p", 2),
    ("repetition_penalty", 0), ("repetition_penalty", 1e300), ("min_tokens", 2**40), ("stop_token_ids", [600]),
    ("logit_bias", {"600": 1}), ("logit_bias", {"x": 1}), ("logit_bias", dict.fromkeys(range(1_025), 1)),
    ("logprobs", 21), ("prompt_logprobs", -1), ("guided_json", "{"), ("guided_choice", [1]),
    ("response_format", {"type": "json_schema"}), ("structured_outputs", {"regex": "a", "json_object": True}),
]  # fmt: skip


@pytest.mark.matrix
@pytest.mark.parametrize(("name", "value"), BAD_VALUES)
async def test_invalid_value_is_named(harness: Harness, name: str, value: Any) -> None:
    for path, body in (("/v1/chat/completions", CHAT), ("/v1/completions", COMPLETION)):
        error = error_of(await harness.http.post(path, json=body | {name: value}))
        assert error["param"].split("[")[0].split(".")[0] == name
        assert error["type"] == "invalid_request_error"


@pytest.mark.parametrize(
    ("messages", "param"),
    [
        ([], "messages"),
        (None, "messages"),
        ("hi", "messages"),
        ([{"role": "user"}], "messages[0].content"),
        ([{"role": "user", "content": None}], "messages[0].content"),
        ([{"role": "user", "content": []}], "messages[0].content"),
        ([{"role": "robot", "content": "x"}], "messages[0].role"),
        ([{"role": "user", "content": "x", "name": 3}], "messages[0].name"),
        ([*MESSAGES, {"role": "assistant", "content": "x", "tool_calls": [{}]}], "messages[1].tool_calls[0].function"),
        ([{"role": "user", "content": [{"type": "image_url", "image_url": {}}]}], "messages[0].content[0].type"),
    ],
)
async def test_invalid_message_is_reported_with_its_path(harness: Harness, messages: Any, param: str) -> None:
    assert (
        error_of(await harness.http.post("/v1/chat/completions", json=CHAT | {"messages": messages}))["param"] == param
    )


@pytest.mark.parametrize("prompt", [None, [], [[]], {}, [1, "a"], [-1], [2**40], [600], ["a"] * 129, [[1], ["a"]]])
async def test_bad_prompts(harness: Harness, prompt: Any) -> None:
    error = error_of(await harness.http.post("/v1/completions", json=COMPLETION | {"prompt": prompt}))
    assert error["param"].split("[")[0] == "prompt"


@pytest.mark.parametrize(
    "raw",
    [
        b"",
        b"{",
        b"[]",
        b'"x"',
        b"\xff\xfe\x00",
        b"[" * 100_000,
        b'{"model": NaN}',
        b'{"model":"m","prompt":"\xed\xbf\xbf"}',
    ],
)
async def test_malformed_json(harness: Harness, raw: bytes) -> None:
    for path in ("/v1/chat/completions", "/v1/completions", "/tokenize"):
        error_of(await harness.http.post(path, content=raw))


async def test_a_compressed_body_is_refused_by_its_encoding(harness: Harness) -> None:
    response = await harness.http.post("/tokenize", content=b"\x1f\x8b", headers={"content-encoding": "gzip"})
    assert response.status_code == 415 and "'gzip'" in response.json()["error"]["message"]


async def test_a_wrong_type_is_described_without_class_names(harness: Harness) -> None:
    error = error_of(await harness.http.post("/v1/chat/completions", json=CHAT | {"response_format": "json"}))
    assert error["message"] == "Invalid 'response_format': Input should be an object."


async def test_a_bad_value_of_the_right_type_is_not_blamed_on_its_type(harness: Harness) -> None:
    body = CHAT | {"stop": "x" * (MAX_STOP_CHARACTERS + 1)}
    error = error_of(await harness.http.post("/v1/chat/completions", json=body))
    assert error["message"] == f"Invalid 'stop': String should have at most {MAX_STOP_CHARACTERS} characters."


async def test_missing_fields(harness: Harness) -> None:
    assert error_of(await harness.http.post("/v1/chat/completions", json={"model": "m"}))["param"] == "messages"
    assert error_of(await harness.http.post("/v1/completions", json={"model": "m"}))["param"] == "prompt"
    assert error_of(await harness.http.post("/tokenize", json={"model": "m"}))["param"] == "prompt"


@pytest.mark.parametrize(
    ("body", "param"),
    [
        (CHAT | {"top_logprobs": 2}, "top_logprobs"),
        (CHAT | {"min_tokens": 5, "max_tokens": 4}, "min_tokens"),
        (CHAT | {"continue_final_message": True, "add_generation_prompt": True}, "continue_final_message"),
        (CHAT | {"functions": [{"name": "f"}], "tools": [{"function": {"name": "f"}}]}, "functions"),
        (CHAT | {"guided_regex": "a", "response_format": {"type": "json_object"}}, "guided_regex"),
        (CHAT | {"tool_choice": {"type": "function"}}, "tool_choice.function"),
        (COMPLETION | {"best_of": 2, "n": 3}, "best_of"),
        (COMPLETION | {"best_of": 2, "stream": True}, "best_of"),
        (COMPLETION | {"prompt_logprobs": 1, "stream": True}, "prompt_logprobs"),
        (COMPLETION | {"prompt": ["a", "b"], "n": 65}, "n"),
    ],
)
async def test_conflicting_fields(harness: Harness, body: dict[str, Any], param: str) -> None:
    path = "/v1/completions" if "prompt" in body else "/v1/chat/completions"
    assert error_of(await harness.http.post(path, json=body))["param"] == param


@pytest.mark.parametrize("fields", [{"prompt_logprobs": 20, "n": 8}, {"echo": True, "logprobs": 0, "n": 128}])
async def test_a_response_too_large_for_memory_is_refused_before_it_runs(
    harness: Harness, fields: dict[str, Any]
) -> None:
    error_of(await harness.http.post("/v1/completions", json={"prompt": [50] * 4_000, **fields}), 413)
    await harness.wait_idle()


async def test_unknown_model_and_paths(harness: Harness) -> None:
    for path, body in (("/v1/chat/completions", CHAT), ("/v1/completions", COMPLETION), ("/tokenize", COMPLETION)):
        error = error_of(await harness.http.post(path, json=body | {"model": "nope"}), 404)
        assert (error["param"], error["code"]) == ("model", "model_not_found")
    error_of(await harness.http.get("/v1/models/org/nope"), 404)
    error_of(await harness.http.get("/v1/nothing"), 404)
    error_of(await harness.http.get("/v1/completions"), 405)


@pytest.mark.parametrize("path", ["/chat/completions", "/v1/v1/messages"])
async def test_a_wrong_base_url_is_explained(harness: Harness, path: str) -> None:
    assert "base URL" in error_of(await harness.http.post(path, json=CHAT), 404)["message"]


async def test_a_prompt_and_the_budget_of_a_completion_must_fit_the_context(harness: Harness) -> None:
    error = error_of(await harness.http.post("/v1/completions", json=COMPLETION | {"max_tokens": CONTEXT}))
    assert (error["code"], error["param"]) == ("context_length_exceeded", "max_tokens")
    assert str(CONTEXT) in error["message"]
    long = CHAT | {"messages": [{"role": "user", "content": "x" * CONTEXT}]}
    assert error_of(await harness.http.post("/v1/chat/completions", json=long))["code"] == "context_length_exceeded"


async def test_bodies_are_bounded(folder: Path) -> None:
    async with running(folder, generates([50]), max_body_bytes=2_000) as harness:
        error_of(await harness.chat("x" * 3_000), 413)

        async def chunked_body() -> AsyncIterator[bytes]:
            for _ in range(10):
                yield b"x" * 500

        error_of(await harness.http.post("/v1/completions", content=chunked_body()), 413)
        assert (await harness.chat("x")).status_code == 200


async def test_requests_beyond_max_requests_get_429(folder: Path) -> None:
    async def never_responds(call: RouterCall) -> None:
        await call.cancelled.wait()

    async with running(folder, never_responds, max_requests=1) as harness:
        first = asyncio.create_task(harness.chat())
        await harness.router.next()
        response = await harness.chat()
        assert error_of(response, 429)["code"] == "overloaded"
        assert int(response.headers["retry-after"]) >= 1
        assert (await harness.http.get("/healthz")).status_code == 200
        first.cancel()
        await asyncio.gather(first, return_exceptions=True)
        await harness.wait_idle()


Code = grpc.StatusCode


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("code", "status", "name"),
    [
        (Code.INVALID_ARGUMENT, 400, None),
        (Code.OUT_OF_RANGE, 400, "context_length_exceeded"),
        (Code.NOT_FOUND, 404, "model_not_found"),
        (Code.RESOURCE_EXHAUSTED, 429, "overloaded"),
        (Code.UNAVAILABLE, 503, "service_unavailable"),
        (Code.DEADLINE_EXCEEDED, 504, "deadline_exceeded"),
        (Code.INTERNAL, 500, "internal_error"),
        (Code.UNKNOWN, 500, "internal_error"),
    ],
)
async def test_router_status_maps_to_http_status(
    folder: Path, code: grpc.StatusCode, status: int, name: str | None
) -> None:
    async def fail_immediately(call: RouterCall) -> None:
        call.fail(code, "injected failure", 2_300)

    async def fail_after_tokens(call: RouterCall) -> None:
        call.tokens(byte_level().encode("the", add_special_tokens=False).ids, 0)
        call.fail(code, "injected failure")

    async with running(folder, fail_immediately) as harness:
        for stream in (False, True):
            response = await harness.chat(stream=stream)
            error = error_of(response, status)
            assert error["code"] == name
            if status == 500:
                assert response.headers["x-request-id"] in error["message"]
            if status in (429, 503):
                assert response.headers["retry-after"] == "3"
        await harness.wait_idle()
        harness.router.script = fail_after_tokens
        events = parse_events((await harness.chat(stream=True, max_tokens=9)).text)
        assert "[DONE]" not in events
        assert events[-1]["error"]["code"] == name
        assert error_of(await harness.chat(max_tokens=9), status)["code"] == name
        await harness.wait_idle()


async def test_deadline_applies_when_the_router_is_unresponsive(folder: Path) -> None:
    async def silent(call: RouterCall) -> None:
        if call.submit.request.sampling.seed == 1:
            call.tokens([60], 0)
        await call.cancelled.wait()

    async with running(folder, silent, request_deadline_s=0.2) as harness:
        assert error_of(await harness.chat(), 504)["code"] == "deadline_exceeded"
        events = parse_events((await harness.chat(stream=True, seed=1)).text)
        assert events[-1]["error"]["code"] == "deadline_exceeded"
        for call in harness.router.calls:
            await call.ended.wait()
            assert call.cancelled.is_set()
        await harness.wait_idle()


async def test_operator_cancellation_is_reported(folder: Path) -> None:

    async def cancelled(call: RouterCall) -> None:
        call.send(cancelled=CancelledDelivery(usage=call.usage(0)))

    async with running(folder, cancelled) as harness:
        assert error_of(await harness.chat(), 503)["code"] == "cancelled"
        await harness.wait_idle()


async def test_no_router_is_a_503_in_bounded_time(folder: Path) -> None:
    async with running(folder, router_wait_s=0.1) as harness:
        response = await harness.chat()
        assert error_of(response, 503)["code"] == "service_unavailable"
        assert "retry-after" in response.headers
        assert (await harness.http.get("/readyz")).status_code == 503
        assert (await harness.http.get("/v1/models")).status_code == 200
