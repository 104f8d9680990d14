"""Invalid requests and upstream failures produce errors in OpenAI's format and leak nothing."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from libs.contracts.segue.v1.router_pb2 import CancelledDelivery
from tests.services.ingress.support.fakes import RouterCall, generates
from tests.services.ingress.support.harness import Harness, parse_events, running
from tests.services.ingress.support.models import CONTEXT, byte_level

MESSAGES = [{"role": "user", "content": "hi"}]
CHAT: dict[str, Any] = {"model": "m", "messages": MESSAGES}
COMPLETION: dict[str, Any] = {"model": "m", "prompt": "hi"}


@pytest.fixture(scope="module")
async def harness(folder: Path) -> AsyncIterator[Harness]:
    async with running(folder, generates([50, 51])) as shared:
        yield shared
        assert shared.router.calls == [], "a refused request reached the router"


UNSUPPORTED_CHAT_FIELDS = {
    "audio": {}, "echo": True, "function_call": "auto", "functions": [], "frobnicate": 1, "guided_json": {},
    "logit_bias": {}, "logprobs": True, "metadata": {}, "min_p": 0.1, "modalities": ["text"], "prediction": {},
    "parallel_tool_calls": True, "prompt": "x", "prompt_cache_key": "x", "reasoning_effort": "low", "top_k": 5,
    "repetition_penalty": 1.1, "response_format": {}, "safety_identifier": "x", "service_tier": "auto", "store": True,
    "tool_choice": "none", "tools": [], "top_logprobs": 2, "verbosity": "low", "web_search_options": {},
}  # fmt: skip
UNSUPPORTED_COMPLETION_FIELDS = {
    "best_of": 2, "echo": False, "logit_bias": {}, "logprobs": 1, "max_completion_tokens": 3, "messages": MESSAGES,
    "suffix": "x", "top_k": 5,
}  # fmt: skip


def error_of(response: Any, status: int = 400) -> dict[str, Any]:
    """Check the status and format of an error response and return its `error` object."""
    assert response.status_code == status, response.text
    assert response.headers["x-request-id"].startswith("req-")
    body = response.json()
    assert set(body) == {"error"}
    assert set(body["error"]) == {"message", "type", "param", "code"}
    error: dict[str, Any] = body["error"]
    return error


@pytest.mark.parametrize("name", UNSUPPORTED_CHAT_FIELDS)
async def test_unsupported_chat_field_is_named(harness: Harness, name: str) -> None:
    for value in (UNSUPPORTED_CHAT_FIELDS[name], None):
        error = error_of(await harness.http.post("/v1/chat/completions", json=CHAT | {name: value}))
        assert (error["param"], error["code"]) == (name, "unsupported_parameter")
        assert f"'{name}'" in error["message"]


@pytest.mark.parametrize("name", UNSUPPORTED_COMPLETION_FIELDS)
async def test_unsupported_completion_field_is_named(harness: Harness, name: str) -> None:
    error = error_of(
        await harness.http.post("/v1/completions", json=COMPLETION | {name: UNSUPPORTED_COMPLETION_FIELDS[name]})
    )
    assert (error["param"], error["code"]) == (name, "unsupported_parameter")


BAD_VALUES: list[tuple[str, Any]] = [
    ("max_tokens", -1), ("max_tokens", 0), ("max_tokens", 1.5), ("max_tokens", "3"), ("max_tokens", True),
    ("temperature", -0.1), ("temperature", 2.1), ("temperature", "1"), ("top_p", 1.1), ("top_p", -1),
    ("frequency_penalty", 3), ("presence_penalty", -3), ("seed", 1.5), ("seed", 2**64), ("seed", "x"),
    ("stop", ""), ("stop", ["a", ""]), ("stop", ["a"] * 5), ("stop", 3), ("n", 2), ("n", 0), ("stream", "yes"),
    ("stream_options", {"include_usage": True}), ("model", ""), ("model", 3), ("model", None), ("user", 3),
]  # fmt: skip


@pytest.mark.parametrize(("name", "value"), BAD_VALUES)
async def test_invalid_value_is_named(harness: Harness, name: str, value: Any) -> None:
    for path, body in (("/v1/chat/completions", CHAT), ("/v1/completions", COMPLETION)):
        error = error_of(await harness.http.post(path, json=body | {name: value}))
        assert error["param"].split("[")[0] == name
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
        ([{"role": "tool", "content": "x"}], "messages[0].role"),
        ([{"role": "user", "content": "x", "name": "bob"}], "messages[0].name"),
        ([*MESSAGES, {"role": "assistant", "content": "x", "tool_calls": [{}]}], "messages[1].tool_calls"),
        ([{"role": "user", "content": [{"type": "image_url", "image_url": {}}]}], "messages[0].content[0].image_url"),
        ([*MESSAGES, *MESSAGES], "messages"),  # the template wants turns to alternate
    ],
)
async def test_invalid_message_is_reported_with_its_path(harness: Harness, messages: Any, param: str) -> None:
    assert (
        error_of(await harness.http.post("/v1/chat/completions", json=CHAT | {"messages": messages}))["param"] == param
    )


@pytest.mark.parametrize("prompt", [None, [], [[]], {}, [1, "a"], [-1], [2**40], [600], ["a"] * 17, [[1], ["a"]]])
async def test_bad_prompts(harness: Harness, prompt: Any) -> None:
    error = error_of(await harness.http.post("/v1/completions", json=COMPLETION | {"prompt": prompt}))
    assert error["param"].split("[")[0] == "prompt"


@pytest.mark.parametrize(
    "raw",
    [b"", b"{", b"[]", b'"x"', b"\xff\xfe\x00", b"[" * 100_000, b'{"model": NaN}', b'{"model":"m","prompt":"\\ud800"}'],
)
async def test_malformed_json(harness: Harness, raw: bytes) -> None:
    for path in ("/v1/chat/completions", "/v1/completions", "/tokenize"):
        error_of(await harness.http.post(path, content=raw))


async def test_missing_fields(harness: Harness) -> None:
    assert error_of(await harness.http.post("/v1/chat/completions", json={"model": "m"}))["param"] == "messages"
    assert error_of(await harness.http.post("/v1/chat/completions", json={"messages": MESSAGES}))["param"] == "model"
    assert error_of(await harness.http.post("/v1/completions", json={"model": "m"}))["param"] == "prompt"
    assert error_of(await harness.http.post("/tokenize", json={"model": "m"}))["param"] == "prompt"
    both = CHAT | {"max_tokens": 3, "max_completion_tokens": 3}
    assert error_of(await harness.http.post("/v1/chat/completions", json=both))["param"] == "max_tokens"


async def test_unknown_model_and_paths(harness: Harness) -> None:
    for path, body in (("/v1/chat/completions", CHAT), ("/v1/completions", COMPLETION), ("/tokenize", COMPLETION)):
        error = error_of(await harness.http.post(path, json=body | {"model": "nope"}), 404)
        assert (error["param"], error["code"]) == ("model", "model_not_found")
    error_of(await harness.http.get("/v1/models/org/nope"), 404)
    error_of(await harness.http.get("/v1/nothing"), 404)
    error_of(await harness.http.get("/v1/completions"), 405)


async def test_prompt_plus_max_tokens_must_fit_the_context(harness: Harness) -> None:
    for path, body, name in (
        ("/v1/chat/completions", CHAT, "max_completion_tokens"),
        ("/v1/chat/completions", CHAT, "max_tokens"),
        ("/v1/completions", COMPLETION, "max_tokens"),
    ):
        error = error_of(await harness.http.post(path, json=body | {name: CONTEXT}))
        assert (error["code"], error["param"]) == ("context_length_exceeded", name)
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
        events = parse_events((await harness.chat(stream=True)).text)
        assert "[DONE]" not in events
        assert events[-1]["error"]["code"] == name
        assert error_of(await harness.chat(), status)["code"] == name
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
