"""Conversations go on while the object store is slow and refuses some requests, and answers while it refuses all."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import openai
import pytest

from segue_cli.embedded.children import ChildSpec
from segue_cli.embedded.services import service_spec
from tests.e2e.support import deploy_tiny
from tests.e2e.test_responses import client
from tests.support.fault_proxy import SlowDownProxy

pytestmark = [pytest.mark.slow, pytest.mark.long]

Site = tuple[openai.AsyncOpenAI, SlowDownProxy]


@pytest.fixture(scope="module")
async def site() -> AsyncIterator[Site]:
    """A client that never retries, of a cluster whose catalog and worker start and run behind the proxy."""
    async with SlowDownProxy("127.0.0.1", 0, share=0.05, latency_s=0.1) as proxy:

        def spec(service: str, address: Any, settings: dict[str, str], **options: Any) -> ChildSpec:
            endpoint = settings.get("s3_endpoint")
            if endpoint:
                proxy.targets = [("127.0.0.1", int(endpoint.rpartition(":")[2]))]
                settings = settings | {"s3_endpoint": f"http://{proxy.address}"}
            return service_spec(service, address, settings, **options)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("segue_cli.embedded.cluster.service_spec", spec)
            async with deploy_tiny(workers=1) as deployment, client(deployment.cluster.base_url) as api:
                patch.undo()  # Other clusters may start while this one runs.
                yield api, proxy


async def answer(api: openai.AsyncOpenAI, text: str, previous: str | None = None) -> Any:
    letters = {"structured_outputs": {"regex": "[a-z]{2}"}}
    return await api.responses.create(model="tiny", input=text, previous_response_id=previous, extra_body=letters)


async def test_twenty_conversations_of_ten_turns_succeed(site: Site) -> None:
    api, proxy = site

    async def converse(number: int) -> None:
        previous = None
        input_tokens = 0
        for _ in range(10):
            response = await answer(api, str(number), previous)
            assert response.status == "completed" and response.store
            assert response.usage.input_tokens > input_tokens
            previous = response.id
            input_tokens = response.usage.input_tokens

    proxy.slowed.clear()
    await asyncio.gather(*map(converse, range(20)))
    assert proxy.slowed["PUT"] and proxy.slowed["GET"]


async def test_an_answer_that_cannot_be_stored_is_delivered_and_marked(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    api, proxy = site
    monkeypatch.setattr(proxy, "share", 1.0)
    response = await answer(api, "hello")
    assert response.status == "completed" and response.output_text and response.store is False
