"""Prefixes shorter than a chunk are reused on a two-worker cluster that serves a real chat model."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from cli.embedded.models import DEMO_MODEL
from tests.support.deployment import RELAXED_WORKER_SETTINGS, Deployment, deploy

pytestmark = pytest.mark.slow

# A three-token title, then ". The tide comes in and the tide goes out" repeated.
PROMPT = ([25520, 10803, 1993] + [30, 378, 17662, 2216, 281, 284, 260, 17662, 3935, 578] * 26)[:256]


@pytest.fixture(scope="module")
async def chat_cluster() -> AsyncIterator[Deployment]:
    async with deploy(DEMO_MODEL, workers=2, threads=1, worker_settings=RELAXED_WORKER_SETTINGS) as deployment:
        yield deployment


async def post(deployment: Deployment, path: str, **fields: object) -> Any:
    body = {"model": deployment.model, "max_tokens": 4, "temperature": 0, **fields}
    response = await deployment.http.post(deployment.cluster.base_url + path, json=body, timeout=180)
    return response.raise_for_status().json()


def cached_tokens(answer: Any) -> int:
    return int(answer["usage"]["prompt_tokens_details"]["cached_tokens"])


async def test_a_repeated_prompt_of_one_chunk_reuses_all_but_its_last_page(chat_cluster: Deployment) -> None:
    answers = [await post(chat_cluster, "/completions", prompt=PROMPT) for _ in range(4)]
    assert {answer["choices"][0]["text"] for answer in answers} == {" comes in and the"}
    assert [cached_tokens(answer) for answer in answers] == [0, 240, 240, 240]


async def test_regenerating_and_editing_a_short_chat_reuse_its_pages(chat_cluster: Deployment) -> None:
    system = {"role": "system", "content": "The tide comes in and the tide goes out. " * 18}
    first, regenerated, edited = [
        await post(chat_cluster, "/chat/completions", messages=[system, {"role": "user", "content": question}])
        for question in ("What comes in?", "What comes in?", "Why?")
    ]
    assert regenerated["choices"][0]["message"] == first["choices"][0]["message"]
    assert cached_tokens(regenerated) == (first["usage"]["prompt_tokens"] - 1) // 16 * 16
    assert cached_tokens(edited) == 176  # the whole pages of the system message
