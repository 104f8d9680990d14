"""Background responses count against the limits of their tenant and their ingress."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from segue_ingress.tenants import Tenants, quota
from tests.services.ingress.responses.background.support import BackgroundApi, Cluster, text_of
from tests.services.ingress.support.harness import eventually

Start = Callable[..., Awaitable[BackgroundApi]]


@dataclass
class Clock:
    """The time of the rate limits, which stands still unless a test advances it."""

    now: float = 0.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr("segue_ingress.server.Tenants", partial(Tenants, clock=lambda: clock.now))
    monkeypatch.setattr(quota, "_RECHECK_S", 0.005)
    return clock


@pytest.fixture
def start(cluster: Cluster, clock: Clock, tmp_path: Path) -> Start:
    """Start an ingress with two tenants, and return a client of the one that has these limits."""

    def write_keys(limits: dict[str, int]) -> Path:
        keys = tmp_path / "keys.json"
        keys.write_text(json.dumps({"keys": {"alice": "alice", "bob": "bob"}, "limits": {"alice": limits}}))
        return keys

    async def start(limits: dict[str, int], **settings: Any) -> BackgroundApi:
        api = await cluster.add_ingress(keys_file=write_keys(limits), **settings)
        api.http.headers["x-api-key"] = "alice"
        return api

    return start


async def test_a_tenant_at_its_concurrency_limit_can_still_read_and_cancel(start: Start) -> None:
    api = await start({"concurrent_requests": 1})
    stream, _ = await api.start_stalled("hel")
    for background in (True, False):
        assert "concurrent requests" in (await api.error(429, background=background))["message"]
    assert (await api.poll(stream.id))["status"] == "in_progress"
    assert (await api.cancel(stream.id))["status"] == "cancelled"
    await stream.read()
    await api.wait_idle()
    api.reply_with("ok")
    await api.create()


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
    response_id, tenants = await api.start(), api.harness.ingress.api.tenants
    await eventually(lambda: bool(tenants.quota(tenants.authenticate("Bearer alice"))._continuing), "a waiting slice")
    assert api.routed.max_new_tokens == 25 and len(api.routed.tokens) <= 100
    assert "tokens per minute" in (await api.error(429, background=True))["message"]
    clock.now += 120
    assert text_of(await api.result(response_id)) == "a" * 150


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
