"""The official `openai` client works against a real cluster, and invalid requests get clear errors."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import openai
import pytest

from tests.e2e.support import random_prompt
from tests.support.deployment import Deployment

pytestmark = pytest.mark.slow

MESSAGES = [{"role": "user", "content": "Tell me about the sea."}]
MAX_TOKENS = 24


@pytest.fixture
async def client(deployment: Deployment) -> AsyncIterator[openai.AsyncOpenAI]:
    async with openai.AsyncOpenAI(base_url=deployment.cluster.base_url, api_key="none", max_retries=0) as client:
        yield client


async def test_models_are_listed_and_retrieved(client: openai.AsyncOpenAI) -> None:
    assert [model.id async for model in client.models.list()] == ["tiny"]
    await client.responses.input_tokens.count(model="tiny", input="Hi")  # This loads the bundle.
    model = await client.models.retrieve("tiny")
    assert model.id == "tiny" and "--engine vllm" in model.segue["text_only_reason"]
    with pytest.raises(openai.NotFoundError):
        await client.models.retrieve("no-such-model")


@pytest.mark.parametrize(
    "sampling", [{"temperature": 0}, {"temperature": 1, "top_p": 0.9, "seed": 7}], ids=["greedy", "sampled"]
)
@pytest.mark.parametrize("chat", [True, False], ids=["chat", "completion"])
async def test_streamed_and_whole_responses_agree(
    client: openai.AsyncOpenAI, chat: bool, sampling: dict[str, Any]
) -> None:
    if chat:
        create = partial(client.chat.completions.create, messages=MESSAGES, max_completion_tokens=MAX_TOKENS)
    else:
        create = partial(client.completions.create, prompt="The old man looked at the sea and", max_tokens=MAX_TOKENS)

    response = await create(model="tiny", **sampling)
    choice = response.choices[0]
    usage = response.usage
    text = choice.message.content if chat else choice.text
    assert text and usage.prompt_tokens > 0 and 0 < usage.completion_tokens <= MAX_TOKENS
    assert choice.finish_reason == ("length" if usage.completion_tokens == MAX_TOKENS else "stop")
    assert usage.total_tokens == usage.prompt_tokens + usage.completion_tokens

    stream = await create(model="tiny", stream=True, stream_options={"include_usage": True}, **sampling)
    chunks = [chunk async for chunk in stream]
    parts = [part for chunk in chunks for part in chunk.choices]
    assert "".join((part.delta.content or "") if chat else part.text for part in parts) == text
    assert parts[-1].finish_reason == choice.finish_reason
    counts = {"prompt_tokens", "completion_tokens", "total_tokens"}
    assert chunks[-1].usage.model_dump(include=counts) == usage.model_dump(include=counts)


async def test_errors_become_the_clients_exception_types(client: openai.AsyncOpenAI) -> None:
    with pytest.raises(openai.NotFoundError) as unknown:
        await client.chat.completions.create(model="no-such-model", messages=MESSAGES)
    assert (unknown.value.code, unknown.value.param) == ("model_not_found", "model")
    with pytest.raises(openai.BadRequestError) as too_long:
        await client.completions.create(model="tiny", prompt="a", max_tokens=10_000_000)
    assert (too_long.value.code, too_long.value.param) == ("context_length_exceeded", "max_tokens")


async def test_invalid_requests_name_the_problem_and_disturb_no_stream(deployment: Deployment) -> None:
    base_url = deployment.cluster.base_url
    context = (await deployment.http.get(base_url + "/models/tiny")).json()["segue"]["max_context"]
    chat = {"model": "tiny", "messages": MESSAGES}
    cases = [
        (chat | {"model": "nope"}, 404, ["nope", "/v1/models"]),
        (chat | {"messages": []}, 400, ["messages"]),
        ({"model": "tiny", "prompt": "a", "max_tokens": context}, 400, [str(context), "reduce"]),
        (chat | {"max_tokens": -1}, 400, ["max_tokens", "greater than or equal to 1"]),
        (chat | {"max_tokens": "8"}, 400, ["max_tokens", "integer"]),
        (chat | {"cache_salt": ""}, 400, ["cache_salt"]),
        (chat | {"temperature": 9}, 400, ["temperature", "2"]),
        ({"model": "tiny"}, 400, ["messages"]),
        ({"model": "tiny", "prompt": []}, 400, ["prompt"]),
        ({"model": "tiny", "prompt": [2**31]}, 400, [str(2**31)]),
        ('{"model": "x", ', 400, ["json"]),
        ("[1]", 400, ["object"]),
    ]
    prompt = random_prompt(100, seed=9)
    expected = await deployment.api.complete(prompt, max_tokens=200)
    streaming = asyncio.create_task(deployment.api.complete(prompt, max_tokens=200))
    for body, status, phrases in cases:
        response = await deployment.http.post(
            base_url + ("/completions" if "prompt" in body else "/chat/completions"),
            content=body if isinstance(body, str) else json.dumps(body),
            headers={"content-type": "application/json"},
        )
        message = response.json()["error"]["message"].lower()
        assert response.status_code == status and all(phrase in message for phrase in phrases), (body, message)
    assert (await streaming).served.token_ids == expected.served.token_ids
