"""A burst of concurrent requests with one new prefix, on a real cluster."""

from __future__ import annotations

import asyncio

import pytest

from tests.e2e.support import random_prompt
from tests.support.deployment import Deployment


@pytest.mark.slow
async def test_a_shared_prefix_is_prefilled_at_most_twice(deployment: Deployment) -> None:
    prefix = random_prompt(768, seed=5_600)
    prompts = [prefix + random_prompt(17, seed=5_601 + index)[1:] for index in range(24)]
    answers = await asyncio.gather(*(deployment.api.complete(prompt, max_tokens=8) for prompt in prompts))
    prefilled = sum(max(0, len(prefix) - answer.served.cached_tokens) for answer in answers)
    assert len(prefix) <= prefilled <= 2 * len(prefix)
