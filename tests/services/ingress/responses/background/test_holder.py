"""Storing tokens, losing the lease, and taking responses over."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import Mock, patch

import httpx2
import pytest

from segue.continuation.tenancy import cache_salt_digest
from segue.contracts.v1.common_pb2 import FinishReason
from segue_ingress.responses.background import holder, transcript
from tests.services.ingress.inference.test_demand import Demand, demand
from tests.services.ingress.responses.background.support import (
    LEASE_S,
    LONG_INPUT,
    BackgroundApi,
    Cluster,
    Stream,
    text_of,
)
from tests.services.ingress.responses.support import spelt_out
from tests.services.ingress.support.fakes import VARIANT, WEIGHTS_HASH, stalls_after
from tests.services.ingress.support.harness import TIMEOUT_S
from tests.services.ingress.support.models import END
from tests.support.polling import until


async def drain(api: BackgroundApi, stream: Stream) -> None:
    """Drain an ingress, which must break its reader's connection without a further event."""
    events = len(stream.events)
    await api.harness.ingress.drain(TIMEOUT_S)
    with pytest.raises(httpx2.TransportError):
        await stream.read()
    assert len(stream.events) == events


async def test_tokens_that_were_not_stored_are_never_seen_and_may_change(cluster: Cluster) -> None:
    first = await cluster.add_ingress()
    catalog = cluster.catalog
    stream, call = await first.start_stalled("hel")
    second = await cluster.add_ingress("???p me")
    with catalog.failing("SyncBackground"):
        call.tokens([*spelt_out("lo"), END], index=3)
        call.complete(FinishReason.FINISH_REASON_STOP, generated=6)
        await until(lambda: first.harness.metric("background_write_failures_total") > 0, "a failed write")
        await catalog.wait_for_calls("ReadBackground")
        assert (await first.poll(stream.id))["status"] == "in_progress"
        await drain(first, stream)

    rest = await (await second.follow(stream.id, stream.events[-1]["sequence_number"])).read()
    assert stream.events + rest == await second.events(stream.id)
    assert text_of(rest[-1]["response"]) == "help me"
    assert second.harness.metric("background_claims_total") == 1


async def test_a_takeover_keeps_the_cache_salt_and_stores_only_its_digest(cluster: Cluster) -> None:
    first = await cluster.add_ingress()
    stream, call = await first.start_stalled("hel", cache_salt="the secret of alice")
    tenant_salt = call.submit.request.tenant_salt
    digest = cache_salt_digest(tenant_salt, "the secret of alice")
    stored = b"".join(each.body for each in cluster.catalog.bucket.objects.values())
    assert digest.encode() in stored and tenant_salt.encode() not in stored and b"the secret of" not in stored

    second = await cluster.add_ingress()
    await drain(first, stream)
    assert "the secret of" not in str(await second.result(stream.id))
    (resumed,) = second.harness.router.calls
    assert call.submit.request.cache_salt == resumed.submit.request.cache_salt == digest


async def test_a_takeover_ends_a_response_whose_tenant_has_a_new_salt(cluster: Cluster) -> None:
    first = await cluster.add_ingress()
    stream, _ = await first.start_stalled("hel")
    second = await cluster.add_ingress()
    with patch.object(second.harness.ingress.api.tenants, "_secret", b"s" * 32):
        await drain(first, stream)
        await until(lambda: second.harness.metric("background_claims_total") == 1, "the takeover")
        await second.wait_idle()
    assert (await second.poll(stream.id))["status"] == "failed" and not second.harness.router.calls


@pytest.mark.slow
async def test_a_takeover_submits_the_same_request_after_the_stored_tokens(cluster: Cluster) -> None:
    first = await cluster.add_ingress()
    stream, call = await first.start_stalled('{"a', text={"format": {"type": "json_object"}}, presence_penalty=0.5)
    second = await cluster.add_ingress('{"a": 1}')
    await drain(first, stream)
    response = await second.result(stream.id)

    before = call.submit.request
    (resumed,) = second.harness.router.calls
    after = resumed.submit.request
    assert before.sampling.seed and before.sampling.grammar and before.tenant_salt
    for name in ("sampling", "tenant", "tenant_salt", "tokenizer", "output_start", "stop_token_ids"):
        assert getattr(after, name) == getattr(before, name), name
    assert after.tokens == [*before.tokens, *spelt_out('{"a')]
    assert not after.interrupted and after.priority > 0  # Either would put it before interactive requests.
    assert (resumed.submit.delivered, resumed.submit.fingerprint, after.weights_hash) == (3, VARIANT, WEIGHTS_HASH)
    assert (text_of(response), response["segue"]["attempt_details"][0]["resumed_at"]) == ('{"a": 1}', 3)
    assert response["usage"]["input_tokens_details"]["cached_tokens"] == call.usage(generated=0).cached_tokens


@pytest.mark.slow
async def test_a_full_ingress_leaves_responses_for_later_and_still_polls_and_cancels_them(cluster: Cluster) -> None:
    cluster.catalog.max_context = 200_000
    first, second = [await cluster.add_ingress(request_memory_bytes=64 << 20) for _ in range(2)]
    left = await first.fill(LONG_INPUT)
    own = await second.fill(LONG_INPUT)
    await first.harness.ingress.drain(TIMEOUT_S)
    await cluster.catalog.wait_for_calls("SyncBackground", count=6)
    assert len(left) > 3 and second.harness.metric("background_claims_total") == 1
    assert second.harness.ingress.api.memory.reserved < 48 << 20
    assert {(await second.poll(response_id))["status"] for response_id in left + own} == {"queued"}

    claimed = second.harness.ingress.api.holder._runs
    cancelled, *unclaimed = [response_id for response_id in left if response_id not in claimed]
    assert (await second.cancel(cancelled))["status"] == "cancelled"
    third = await cluster.add_ingress("late", request_memory_bytes=64 << 20)
    for response_id in unclaimed:
        assert text_of(await third.result(response_id)) == "late"
    assert {response["status"] for response in await asyncio.gather(*map(third.cancel, own))} == {"cancelled"}
    await asyncio.gather(*map(third.cancel, left))


async def test_a_response_whose_bundle_is_lost_counts_as_demand(cluster: Cluster) -> None:
    first = await cluster.add_ingress()
    catalog = cluster.catalog
    stream, _ = await first.start_stalled("hel")
    await drain(first, stream)
    catalog.without_workers, catalog.lost_bundles = {"m"}, {catalog.bundles["m"][0].digest}
    second = await cluster.add_ingress("hello")
    await until(lambda: demand(second.harness) == Demand(in_flight=1), "the response counts")
    assert not second.harness.router.calls
    catalog.without_workers = set()  # A worker has started, and has published the bundle again.
    catalog.lost_bundles = set()
    await until(lambda: demand(second.harness) == Demand(admitted=1), "the response has ended")
    assert text_of(await second.result(stream.id)) == "hello"


async def test_a_response_counts_as_demand_once_and_only_at_its_holder(cluster: Cluster) -> None:
    first = await cluster.add_ingress()
    stream, _ = await first.start_stalled("hel")
    await first.poll(stream.id)
    assert demand(first.harness) == Demand(in_flight=1)
    second = await cluster.add_ingress()
    second.harness.router.script = stalls_after([])
    await drain(first, stream)
    call = await second.harness.router.next()
    assert (demand(first.harness), demand(second.harness)) == (Demand(), Demand(in_flight=1))
    call.tokens([END], index=3)
    call.complete(FinishReason.FINISH_REASON_STOP, generated=4)
    await second.result(stream.id)
    assert demand(second.harness) == Demand(admitted=1)


async def test_a_response_whose_ending_is_stored_is_finished_without_a_router(cluster: Cluster) -> None:
    first = await cluster.add_ingress()
    catalog = cluster.catalog
    with catalog.failing("FinishBackground"):
        response_id = await first.start()
        await catalog.wait_for_calls("FinishBackground", count=1)
        second = await cluster.add_ingress()
        await first.harness.ingress.drain(TIMEOUT_S)
    response = await second.result(response_id)
    assert (response["status"], text_of(response)) == ("completed", "hello there")
    assert not second.harness.router.calls


async def test_a_response_ends_even_if_the_next_holder_parses_fewer_of_its_tokens(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = await cluster.add_ingress()
    stream, _ = await first.start_stalled("one two")
    await drain(first, stream)
    request = transcript.InferenceRequest
    monkeypatch.setattr(transcript, "InferenceRequest", lambda **fields: request(**fields | {"stop": (" ",)}))
    second = await cluster.add_ingress()
    assert text_of(await second.result(stream.id)) == "one"


async def test_a_non_preemptible_response_continues_after_a_takeover(cluster: Cluster) -> None:
    cluster.catalog.non_preemptible_features = ["penalties"]
    first = await cluster.add_ingress()
    stream, call = await first.start_stalled("hel", presence_penalty=0.5)
    assert call.submit.request.non_preemptible
    await drain(first, stream)
    second = await cluster.add_ingress("hello")
    assert text_of(await second.result(stream.id)) == "hello"
    [resumed] = second.harness.router.calls
    assert resumed.submit.delivered > 0
    assert resumed.submit.request.non_preemptible


async def test_an_ingress_that_loses_its_lease_stops_and_claims_under_a_new_one(cluster: Cluster) -> None:
    api = await cluster.add_ingress()
    stream, call = await api.start_stalled("hel")
    api.reply_with("hello")
    cluster.catalog.etcd.expire_leases()
    assert await stream.read() == await api.events(stream.id) and stream.text == "hello"
    await until(call.ended.is_set, "the first submission ended")
    assert api.harness.metric("background_leases_lost_total") == api.harness.metric("background_claims_total") == 1


async def test_an_ingress_that_cannot_renew_its_lease_stops_once_it_has_expired(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Mock(return_value=0.0)
    monkeypatch.setattr(holder, "time", Mock(monotonic=clock))
    api = await cluster.add_ingress()
    catalog = cluster.catalog
    stream, call = await api.start_stalled("hel")
    await stream.close()
    with catalog.failing("RenewBackgroundLease"):
        for now_s, leases_lost in ((0, 0), (LEASE_S - 1, 0), (LEASE_S + 1, 1)):
            clock.return_value = now_s
            await catalog.wait_for_calls("RenewBackgroundLease")
            assert api.harness.metric("background_leases_lost_total") == leases_lost
        await until(call.ended.is_set, "the submission ended")


async def test_an_ingress_without_a_router_leaves_its_responses_to_another(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Mock(return_value=0.0)
    monkeypatch.setattr(holder, "time", Mock(monotonic=clock))
    first = await cluster.add_ingress()
    catalog = cluster.catalog
    stream, _ = await first.start_stalled("hel")
    second = await cluster.add_ingress("hello")
    await first.harness.router.kill()
    await until(lambda: not first.harness.ingress.tunnels.any_up, "the router is lost")
    clock.return_value = TIMEOUT_S  # This is the ingress's `router_wait_s`.
    await catalog.wait_for_calls("RenewBackgroundLease", count=6)
    assert not catalog.calls["ReleaseBackgroundLease"]
    clock.return_value = LEASE_S - 1
    await stream.read()
    assert stream.text == "hello" and second.harness.metric("background_claims_total") == 1
    assert catalog.calls["ReleaseBackgroundLease"] == 1 and not first.harness.metric("background_claims_total")


async def test_a_new_response_is_not_counted_as_a_claim(api: BackgroundApi, monkeypatch: pytest.MonkeyPatch) -> None:
    store = api.harness.ingress.api.background_store
    start = store.start

    async def replies_late(*arguments: Any) -> bool:
        stored = await start(*arguments)
        await api.harness.catalog.wait_for_calls("SyncBackground")
        return stored

    monkeypatch.setattr(store, "start", replies_late)
    assert text_of(await api.result(await api.start())) == "hello there"
    assert len(api.harness.router.calls) == 1 and not api.harness.metric("background_claims_total")


@pytest.mark.parametrize("lease_ends", [False, True])
async def test_a_response_whose_client_got_503_is_deleted(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, lease_ends: bool
) -> None:
    api = await cluster.add_ingress()
    catalog = cluster.catalog
    store = api.harness.ingress.api.background_store
    start = store.start

    async def loses_the_reply(*arguments: Any) -> bool:
        await start(*arguments)
        raise store.failure("start", "the connection broke")

    monkeypatch.setattr(store, "start", loses_the_reply)
    with catalog.failing("DeleteResponse"):
        assert (await api.post(background=True)).status_code == 503 and catalog.bucket.objects
        if lease_ends:
            catalog.etcd.expire_leases()
            await catalog.wait_for_calls("RenewBackgroundLease")
        await catalog.wait_for_calls("SyncBackground")
        assert not api.harness.metric("background_claims_total")
        await catalog.wait_for_calls("DeleteResponse", count=2)
    await until(lambda: not api.harness.ingress.api.holder._not_to_start, "the deletion")
    await catalog.wait_for_calls("SyncBackground")
    assert not catalog.bucket.objects and not api.harness.router.calls


async def test_readers_wait_during_an_outage_and_new_calls_get_503(api: BackgroundApi) -> None:
    catalog = api.harness.catalog
    stream, call = await api.start_stalled("hel")
    with catalog.failing("SyncBackground", "ReadBackground", "CancelBackground", "StartBackground"):
        call.tokens([*spelt_out("lo"), END], index=3)
        call.complete(FinishReason.FINISH_REASON_STOP, generated=6)
        url = f"/v1/responses/{stream.id}"
        refused = await asyncio.gather(api.post(background=True), api.http.get(url), api.http.post(f"{url}/cancel"))
        assert [response.status_code for response in refused] == [503] * 3
        await catalog.wait_for_calls("ReadBackground")
    assert await stream.read() == await api.events(stream.id) and stream.text == "hello"


async def test_a_response_fails_if_etcd_loses_its_data(cluster: Cluster) -> None:
    api = await cluster.add_ingress()
    stream, _ = await api.start_stalled("hel")
    seen = stream.events[-1]["sequence_number"]
    cluster.catalog.etcd.keys = {}
    *_, error, failed = await stream.read()
    assert (error["code"], error["sequence_number"]) == ("response_lost", seen + 1)
    assert await (await api.follow(stream.id, seen)).read() == [error, failed]
    assert (await api.poll(stream.id))["error"] == (await api.cancel(stream.id))["error"] == failed["response"]["error"]
