"""Background responses count against the limits of their tenant and their ingress."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from segue.continuation.tenancy import DEFAULT_TENANT
from segue_ingress.tenants import Tenants, grants
from tests.services.ingress.responses.background.support import LONG_INPUT, BackgroundApi, Cluster, text_of
from tests.support.keys import hashed
from tests.support.polling import until

Start = Callable[..., Awaitable[BackgroundApi]]


@dataclass
class Clock:
    """The time of the rate limits, which stands still unless a test advances it."""

    now: float = 0.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr("segue_ingress.server.Tenants", partial(Tenants, clock=lambda: clock.now))
    monkeypatch.setattr(grants, "_RECHECK_S", 0.005)
    return clock


@pytest.fixture
def start(cluster: Cluster, clock: Clock, tmp_path: Path) -> Start:
    """Start an ingress with two tenants, and return a client of the one that has these limits."""

    def write_keys(limits: dict[str, int]) -> Path:
        keys = tmp_path / "keys.json"
        keys.write_text(json.dumps({"keys": hashed({"alice": "alice", "bob": "bob"}), "limits": {"alice": limits}}))
        return keys

    async def start(limits: dict[str, int], **settings: Any) -> BackgroundApi:
        api = await cluster.add_ingress(keys_file=write_keys(limits), **settings)
        api.http.headers["x-api-key"] = "alice"
        return api

    return start


async def test_responses_at_the_concurrency_limit_leave_it_to_interactive_requests(start: Start) -> None:
    api = await start({"concurrent_requests": 1})
    stream, _ = await api.start_stalled("hel")
    assert "concurrent requests" in (await api.error(429, background=True))["message"]
    api.reply_with("ok")
    await api.create()
    assert (await api.poll(stream.id))["status"] == "in_progress"
    assert (await api.cancel(stream.id))["status"] == "cancelled"
    await stream.read()
    await api.wait_idle()
    await api.result(await api.start())


async def test_readers_polls_and_cancellations_need_no_request_slot(cluster: Cluster) -> None:
    api = await cluster.add_ingress(max_requests=1)
    stream, _ = await api.start_stalled("hel")
    interactive = await api.harness.start_stream()
    assert interactive.status_code == 200 and (await api.harness.chat()).status_code == 429
    assert (await api.poll(stream.id))["status"] == "in_progress"
    assert (await api.cancel(stream.id))["status"] == "cancelled"
    await stream.read()
    await interactive.aclose()


async def test_a_response_has_a_lower_priority_unless_it_names_one(api: BackgroundApi) -> None:
    await api.create()
    await api.result(await api.start())
    await api.result(await api.start(priority=0))
    assert [call.submit.request.priority for call in api.harness.router.calls] == [0, 1, 0]


@pytest.mark.slow
async def test_responses_leave_memory_for_large_interactive_requests(cluster: Cluster) -> None:
    cluster.catalog.max_context = 200_000
    api = await cluster.add_ingress(request_memory_bytes=64 << 20)
    ids = await api.fill(LONG_INPUT)
    assert len(ids) > 1 and api.harness.ingress.api.memory.reserved <= 32 << 20
    api.reply_with("ok")
    await api.create(input=LONG_INPUT)
    await asyncio.gather(*map(api.cancel, ids))


async def test_a_response_that_a_takeover_might_not_fit_is_refused(cluster: Cluster) -> None:
    cluster.catalog.max_context = 200_000
    api = await cluster.add_ingress(request_memory_bytes=6 << 20)
    assert "without 'background'" in (await api.error(413, background=True, input=LONG_INPUT))["message"]
    await api.create(input=LONG_INPUT, store=False)


async def test_polls_and_cancellations_need_neither_free_memory_nor_the_prompt(cluster: Cluster) -> None:
    holder = await cluster.add_ingress()
    other = await cluster.add_ingress()
    stream, _ = await holder.start_stalled("hel")
    await stream.close()
    budgets = [api.harness.ingress.api.memory for api in cluster.apis]
    with ExitStack() as stack:
        for budget in budgets:
            budget.add(DEFAULT_TENANT, budget.capacity)
            stack.callback(budget.add, DEFAULT_TENANT, -budget.capacity)
        whole_reads = cluster.catalog.calls["whole GetResponse"]
        for api in cluster.apis:
            assert (await api.error(429))["code"] == "overloaded"
            assert (await api.poll(stream.id))["status"] == "in_progress"
        response = await other.cancel(stream.id)
        assert (response["status"], text_of(response)) == ("cancelled", "hel")
        assert await holder.poll(stream.id) == await holder.cancel(stream.id) == response
        assert cluster.catalog.calls["whole GetResponse"] == whole_reads > 0


async def test_held_responses_leave_capacity_to_hold_interactive_requests(cluster: Cluster) -> None:
    cluster.catalog.bundles["other"] = cluster.catalog.bundles["m"]
    cluster.catalog.without_workers = {"m"}
    api = await cluster.add_ingress(max_requests=4)
    ids = [await api.start() for _ in range(4)]
    await api.error(429, background=True)
    await until(lambda: api.harness.ingress.api.demand._background["m"] == 4, "all wait for a worker")
    api.reply_with("ok")
    await api.create()
    await asyncio.gather(*map(api.cancel, ids))


async def test_a_tenant_keeps_to_its_share_of_the_ingress_and_to_its_own_responses(start: Start) -> None:
    api = await start({}, max_requests=3)
    api.stall_after("")
    ids = [await api.start(), await api.start()]
    assert "2 background responses" in (await api.error(429, background=True))["message"]

    api.http.headers["x-api-key"] = "bob"
    for method, suffix in (("GET", ""), ("GET", "?stream=true"), ("POST", "/cancel"), ("DELETE", "")):
        assert (await api.http.request(method, f"/v1/responses/{ids[0]}{suffix}")).status_code == 404
    await api.cancel(await api.start())
    api.http.headers["x-api-key"] = "alice"
    assert [(await api.cancel(response_id))["status"] for response_id in ids] == ["cancelled"] * 2


async def test_output_waits_for_the_tokens_per_minute(start: Start, clock: Clock) -> None:
    api = await start({"tokens_per_minute": 100})
    api.reply_with("a" * 150)
    response_id = await api.start()
    tenants = api.harness.ingress.api.tenants
    await until(
        lambda: bool(tenants.quota(tenants.authenticate("Bearer alice")).grants._background), "a throttled answer"
    )
    assert 25 <= tenants.quota(tenants.authenticate("Bearer alice"))._tokens._used <= 50 + 25  # Half, and a grant.
    assert "tokens per minute" in (await api.error(429, background=True))["message"]
    api.reply_with("ok")
    await api.create(input="", max_output_tokens=5)  # An interactive request still finds allowance.
    api.reply_with("a" * 150)
    result = asyncio.create_task(api.result(response_id))
    while not (await asyncio.wait([result], timeout=0.01))[0]:
        clock.now += 60
    assert text_of(result.result()) == "a" * 150


async def test_a_request_that_could_not_be_stored_is_refunded(start: Start, cluster: Cluster) -> None:
    api = await start({"requests_per_minute": 1})
    with cluster.catalog.failing("StartBackground"):
        await api.error(503, background=True)
    assert (await api.result(await api.start()))["status"] == "completed"
    await api.error(429, background=True)


async def test_the_storage_quota_refuses_new_responses_but_lets_accepted_ones_end(
    start: Start, cluster: Cluster
) -> None:
    api = await start({}, stored_response_bytes=1_024)
    assert text_of(await api.result(await api.start())) == "hello there"
    early = await api.post(background=True)
    with cluster.catalog.failing("GetResponseUsage"):
        late = await api.post(background=True)
    for refused in (early, late):
        assert (refused.status_code, refused.json()["error"]["code"]) == (429, "insufficient_quota")
        assert refused.headers["x-should-retry"] == "false"
