"""A stopped ingress refuses some requests on a kept connection. The SDK's default retries get past that."""

from __future__ import annotations

import asyncio

import httpx2
import openai
import pytest

from segue.contracts.v1.common_pb2 import FinishReason
from segue_ingress.http import connection
from tests.services.ingress.responses.background.support import Cluster
from tests.services.ingress.support.harness import TIMEOUT_S
from tests.services.ingress.support.models import END
from tests.support.polling import until


@pytest.mark.parametrize("case", ["after an aborted stream", "background"])
async def test_the_first_retry_reaches_the_next_ingress(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    monkeypatch.setattr(connection, "_LINGER_S", 600)
    old = await cluster.add_ingress()
    ingress = old.harness.ingress
    old.stall_after("hel")
    stream = await old.harness.start_stream()
    call = await old.harness.router.next()

    # A new connection reaches the next ingress, as it would through a load balancer.
    draining = asyncio.create_task(ingress.drain(grace_s=1_800))
    await until(lambda: not ingress.server._server.servers[0].is_serving(), "the port is closed")
    await cluster.add_ingress(listen=ingress.server.target)
    if case == "background":
        call.tokens([END], index=3)
        call.complete(FinishReason.FINISH_REASON_STOP, generated=4)
    else:
        ingress.api.abort_requests()
    await stream.aread()

    statuses = []

    async def record(response: httpx2.Response) -> None:
        statuses.append(response.status_code)

    old.http.event_hooks["response"].append(record)
    sdk = openai.AsyncOpenAI(base_url=f"{old.harness.base_url}/v1", api_key="none", http_client=old.http)
    await sdk.responses.create(model="m", input="hi", background=case == "background")
    assert statuses == [503, 200]
    await asyncio.wait_for(draining, TIMEOUT_S)
