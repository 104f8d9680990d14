"""How a background response meets the errors of routers, and its deadline."""

from __future__ import annotations

from unittest.mock import patch

import grpc
import pytest

from segue.protocol.common import TaskStep
from segue.request_ids import answer_id_of, to_request_id
from segue.tunnel import CloseReason
from segue_ingress.errors import model_not_found
from segue_ingress.responses.background import producer, timing
from tests.services.ingress.responses.background.support import BackgroundApi, Cluster, text_of
from tests.services.ingress.support.fakes import VARIANT, WEIGHTS_HASH, RouterCall
from tests.support.polling import until

Code = grpc.StatusCode


@pytest.mark.parametrize("code", [Code.UNAVAILABLE, Code.RESOURCE_EXHAUSTED, Code.DEADLINE_EXCEEDED])
async def test_a_temporary_error_is_retried_from_the_last_token(api: BackgroundApi, code: Code) -> None:
    stream, first = await api.start_stalled("hel")
    api.reply_with("hello")
    first.fail(code, "not now", retry_after_ms=1)
    response = (await stream.read())[-1]["response"]
    assert (response["status"], text_of(response)) == ("completed", "hello")
    _, second = api.harness.router.calls
    assert (second.submit.delivered, second.submit.fingerprint) == (3, VARIANT) and second.id != first.id
    assert (first.submit.request.weights_hash, second.submit.request.weights_hash) == ("", WEIGHTS_HASH)


async def test_every_submission_can_be_found_by_the_ids_that_the_client_sees(api: BackgroundApi) -> None:
    api.stall_after("hel")
    created = await api.post(background=True)
    request_id = created.headers["x-request-id"]
    calls = api.harness.router.calls
    await until(lambda: calls, "the submission")
    api.reply_with("hello")
    calls[0].fail(Code.UNAVAILABLE, "not now", retry_after_ms=1)
    response = await api.result(created.json()["id"])
    assert [answer_id_of(call.id) for call in calls] == [request_id] * 2
    seen = [response["id"], response["output"][0]["id"], response["segue"]["request_id"]]
    assert set(map(to_request_id, seen)) == {request_id}


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_response_is_not_submitted_while_its_model_has_no_worker(cluster: Cluster, is_cancelled: bool) -> None:
    cluster.catalog.without_workers = {"m"}
    api = await cluster.add_ingress()
    directory = api.harness.ingress.api.directory
    with patch.object(producer, "_WORKER_POLL_S", 0.01):
        response_id = await api.start()
        with patch.object(directory, "find_listed", wraps=directory.find_listed) as find:
            await until(lambda: find.call_count >= 3 or api.harness.router.calls, "the response waits")
        assert not api.harness.router.calls
        if is_cancelled:
            assert (await api.cancel(response_id))["status"] == "cancelled"
            return
        cluster.catalog.without_workers = set()
        await directory._refresh()
        assert (await api.result(response_id))["status"] == "completed"
    assert len(api.harness.router.calls) == 1


async def test_a_response_is_not_submitted_again_while_its_model_is_unlisted(cluster: Cluster) -> None:
    api = await cluster.add_ingress()
    directory = api.harness.ingress.api.directory
    stream, first = await api.start_stalled("hel")
    api.reply_with("hello")
    with patch.object(directory, "find_listed", side_effect=model_not_found("m")) as find:
        first.fail(Code.UNAVAILABLE, "the workers have been replaced", retry_after_ms=1)
        await until(lambda: find.call_count >= 3 or len(api.harness.router.calls) > 1, "the response waits")
        assert api.harness.router.calls == [first]
    assert text_of((await stream.read())[-1]["response"]) == "hello"


async def test_every_submission_has_the_step_of_the_agents_task(api: BackgroundApi) -> None:
    call = {"type": "function_call", "call_id": "call_1", "name": "weather"}
    result = {"type": "function_call_output", "call_id": "call_1", "output": "rain"}
    stream, first = await api.start_stalled("hel", input=[{"role": "user", "content": "hi"}, call, result])
    api.reply_with("hello")
    first.fail(Code.UNAVAILABLE, "not now", retry_after_ms=1)
    await stream.read()
    assert [call.submit.request.task_step for call in api.harness.router.calls] == [TaskStep.LATER] * 2


@pytest.mark.parametrize(
    ("code", "reported"),
    [
        (Code.INVALID_ARGUMENT, "invalid_prompt"),
        (Code.INTERNAL, "server_error"),
        (Code.FAILED_PRECONDITION, "server_error"),
    ],
)
async def test_a_permanent_error_is_stored_as_a_failure(api: BackgroundApi, code: Code, reported: str) -> None:
    stream, call = await api.start_stalled("hel")
    call.fail(code, "broken")
    *_, error, failed = await stream.read()
    assert (error["type"], failed["response"]["error"]["code"]) == ("error", reported)
    assert await api.events(stream.id) == stream.events and await api.poll(stream.id) == failed["response"]
    assert len(api.harness.router.calls) == 1


async def test_a_response_that_loses_every_router_without_advancing_fails(
    api: BackgroundApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(producer, "_MAX_ROUTER_LOSSES", 3)

    async def crashes(call: RouterCall) -> None:
        if len(api.harness.router.calls) > 20:
            call.fail(Code.INTERNAL, "retried for too long")
        elif len(api.harness.router.calls) % 2:
            call.route.close(CloseReason.SHUTDOWN)
        else:
            call.fail(Code.UNAVAILABLE, "starting", retry_after_ms=1)

    api.harness.router.script = crashes
    assert "lost its router 3 times" in (await api.result(await api.start()))["error"]["message"]


async def test_lost_routers_still_count_after_a_new_lease(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A request that crashes all routers makes its ingress give up the lease."""
    monkeypatch.setattr(producer, "_MAX_ROUTER_LOSSES", 2)
    api = await cluster.add_ingress()

    async def crashes(call: RouterCall) -> None:
        number = len(api.harness.router.calls)
        # The router is lost once before and once after the lease, and is then still starting each time.
        if number in (1, 4):
            call.route.close(CloseReason.SHUTDOWN)
        elif number in (2, 5):
            call.fail(Code.UNAVAILABLE, "starting", retry_after_ms=1)
        elif number == 3:
            cluster.catalog.etcd.expire_leases()
        else:
            call.fail(Code.INTERNAL, "retried for too long")

    api.harness.router.script = crashes
    assert "lost its router 2 times" in (await api.result(await api.start()))["error"]["message"]


async def test_a_response_that_advances_survives_any_number_of_routers(
    api: BackgroundApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(producer, "_MAX_ROUTER_LOSSES", 1)

    async def crashes_after_a_token(call: RouterCall) -> None:
        call.tokens([70], call.submit.delivered)
        call.route.close(CloseReason.SHUTDOWN)

    monkeypatch.setattr("segue_ingress.upstream.router_client._MAX_ROUTER_LOSSES", 1)
    api.harness.router.script = crashes_after_a_token
    response = await api.result(await api.start(max_output_tokens=3))
    assert (response["status"], response["usage"]["output_tokens"]) == ("incomplete", 3)


async def test_a_response_fails_at_its_deadline(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    api = await cluster.add_ingress(background_deadline_s=3_600)
    # The response was accepted almost an hour ago.
    monkeypatch.setattr("segue_ingress.responses.background.handlers.unix_ms", lambda: timing.unix_ms() - 3_599_900)
    api.stall_after("hel")
    *_, error, failed = await api.events(await api.start())
    assert (error["code"], failed["response"]["status"]) == ("deadline_exceeded", "failed")
    await until(lambda: all(call.ended.is_set() for call in api.harness.router.calls), "the router stopped")
