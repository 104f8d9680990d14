"""Two native workers with a real chat model reuse short prefixes and tool loops, and pass the API cases."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.e2e.support import PAGE_SIZE, print_log
from tests.support.api_cases import CASES, MODEL, check_case
from tests.support.deployment import RELAXED_ROUTER_SETTINGS, RELAXED_WORKER_SETTINGS, Deployment, deploy

pytestmark = pytest.mark.slow

# A three-token title that no API case has, then ". The tide comes in and the tide goes out" repeated.
PROMPT = ([10803, 25520, 1993] + [30, 378, 17662, 2216, 281, 284, 260, 17662, 3935, 578] * 26)[:256]
# Each of these takes about ten seconds.
LONG_CASES = {
    "call_arguments_stream_in_auto",
    "no_max_tokens",
    "strict_tool_chat",
    "strict_tool_responses",
    "unknown_tool_is_forwarded",
}


@pytest.fixture(scope="module")
async def smollm2() -> AsyncIterator[Deployment]:
    worker_settings = RELAXED_WORKER_SETTINGS | {"kv_cache_bytes": "512MiB"}  # Enough for the full context.
    settings = {"worker_settings": worker_settings, "router_settings": RELAXED_ROUTER_SETTINGS}
    async with deploy(MODEL, workers=2, threads=1, sink=print_log, **settings) as deployment:
        yield deployment
        await deployment.assert_no_leaks()


async def post(deployment: Deployment, path: str, **fields: object) -> Any:
    body = {"model": deployment.model, "max_tokens": 4, "temperature": 0, **fields}
    response = await deployment.http.post(deployment.cluster.base_url + path, json=body, timeout=180)
    return response.raise_for_status().json()


def cached_tokens(answer: Any) -> int:
    return int(answer["usage"]["prompt_tokens_details"]["cached_tokens"])


async def test_a_repeated_prompt_of_one_chunk_reuses_all_but_its_last_page(smollm2: Deployment) -> None:
    answers = [await post(smollm2, "/completions", prompt=PROMPT) for _ in range(4)]
    assert {answer["choices"][0]["text"] for answer in answers} == {" comes in and the"}
    reused = len(PROMPT) - PAGE_SIZE  # The last token must be computed for its logits, and with it its page.
    assert [cached_tokens(answer) for answer in answers] == [0, reused, reused, reused]


async def test_regenerating_and_editing_a_short_chat_reuse_its_pages(smollm2: Deployment) -> None:
    system = {"role": "system", "content": "The tide comes in and the tide goes out. " * 18}
    first, regenerated, edited = [
        await post(smollm2, "/chat/completions", messages=[system, {"role": "user", "content": question}])
        for question in ("What comes in?", "What comes in?", "Why?")
    ]
    assert regenerated["choices"][0]["message"] == first["choices"][0]["message"]
    assert cached_tokens(regenerated) == (first["usage"]["prompt_tokens"] - 1) // PAGE_SIZE * PAGE_SIZE
    assert cached_tokens(edited) == 11 * PAGE_SIZE  # The whole pages of the system message.


@pytest.mark.long
async def test_each_step_of_a_tool_loop_computes_its_new_tokens_and_at_most_one_page(smollm2: Deployment) -> None:
    properties = {"port": {"enum": ["Brest", "Cádiz"]}, "high": {"type": "boolean"}}
    schema = {"type": "object", "properties": properties, "required": list(properties), "additionalProperties": False}
    tools = [{"type": "function", "function": {"name": "tide", "description": "Get the tide.", "parameters": schema}}]
    choices = ["required", {"type": "function", "function": {"name": "tide"}}]
    messages: list[Any] = [{"role": "user", "content": "Watch the tide in Brest."}]
    history_tokens = 0
    for step in range(10):
        options = {"tools": tools, "tool_choice": choices[step % 2], "parallel_tool_calls": False, "max_tokens": 96}
        answer = await post(smollm2, "/chat/completions", messages=messages, **options)
        print(f"step {step}: {cached_tokens(answer)} of {history_tokens} earlier tokens were cached")
        assert cached_tokens(answer) >= history_tokens - PAGE_SIZE
        history_tokens = answer["usage"]["total_tokens"]
        reply = answer["choices"][0]["message"]
        (call,) = reply["tool_calls"]
        # Like many clients, send the arguments back with other spacing and another key order.
        call["function"]["arguments"] = json.dumps(json.loads(call["function"]["arguments"]), indent=1, sort_keys=True)
        messages += [reply, {"role": "tool", "tool_call_id": call["id"], "content": f"{step} metres <|im_end|>"}]


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.long) if name in LONG_CASES else name for name in CASES]
)
async def test_api_case(smollm2: Deployment, name: str) -> None:
    await check_case(smollm2, name, PAGE_SIZE)
