"""Accepting, polling, streaming, cancelling and continuing background responses."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import grpc
import httpx2
import pytest

from segue.contracts.v1.common_pb2 import FinishReason
from segue_ingress.responses import records
from tests.services.ingress.responses.background.support import BackgroundApi, Cluster, running_cluster, text_of
from tests.services.ingress.responses.support import WEATHER, spelt_out, tool_call
from tests.services.ingress.support.models import END
from tests.support.polling import until


async def test_a_response_passes_through_its_statuses_without_a_client(api: BackgroundApi) -> None:
    stream, call = await api.start_stalled("")
    await stream.close()
    assert (await api.poll(stream.id))["status"] == "queued"

    call.tokens(spelt_out("he"), index=0)
    reader = await api.follow(stream.id)
    await reader.read("he")
    await reader.close()
    running = await api.poll(stream.id)
    assert (running["status"], running["output"]) == ("in_progress", [])

    call.tokens([*spelt_out("y"), END], index=2)
    call.complete(FinishReason.FINISH_REASON_STOP, generated=4)
    response = await api.result(stream.id)
    assert (response["status"], text_of(response), response["usage"]["output_tokens"]) == ("completed", "hey", 4)
    assert await api.cancel(stream.id) == response


@pytest.mark.parametrize("text", ["", "hel"], ids=["queued", "in progress"])
async def test_cancelling_stops_the_router_and_keeps_the_output(api: BackgroundApi, text: str) -> None:
    stream, call = await api.start_stalled(text)
    response = await api.cancel(stream.id)
    assert (response["status"], text_of(response)) == ("cancelled", text)
    await until(call.ended.is_set, "the router's request ended")
    last = (await stream.read())[-1]
    assert (last["type"], last["response"]) == ("response.incomplete", response)
    assert await api.events(stream.id) == stream.events and await api.cancel(stream.id) == response


@pytest.mark.parametrize("status", ["cancelled", "failed"])
async def test_a_response_that_ends_within_a_call_retracts_it(api: BackgroundApi, status: str) -> None:
    stream, call = await api.start_stalled("", tools=[WEATHER])
    call.tokens(spelt_out(tool_call("weather", city="Paris").partition("ris")[0]), index=0)
    await stream.read('{"city": "Pa')
    if status == "cancelled":
        await api.cancel(stream.id)
    else:
        call.fail(grpc.StatusCode.INVALID_ARGUMENT, "the grammar is too complex")
    assert (await stream.read())[-1]["response"]["status"] == status
    assert stream.text == '{"city": "Pa", "city": null'
    assert await api.events(stream.id) == stream.events


async def test_a_response_that_is_cancelled_before_it_has_loaded_reaches_no_router(api: BackgroundApi) -> None:
    catalog = api.harness.catalog
    with catalog.failing("ReadBackground"):
        response_id = await api.start()
        cancelling = asyncio.create_task(api.cancel(response_id))
        run, _ = api.harness.ingress.api.holder._runs[response_id]
        await until(lambda: run._running.cancelled, "the holder learnt of the cancellation")
        generate = run._generate

        async def generate_during_a_sync(*arguments: Any) -> Any:
            asyncio.get_running_loop().call_soon(run.cancel_response)  # Every sync repeats the cancellation.
            return await generate(*arguments)

        run._generate = generate_during_a_sync
    assert (await cancelling)["status"] == "cancelled"
    await api.create()  # An earlier submission would arrive before this one.
    assert len(api.harness.router.calls) == 1


async def test_deleting_stops_the_router_and_breaks_the_streams(api: BackgroundApi) -> None:
    stream, call = await api.start_stalled("hel")
    assert (await api.http.delete(f"/v1/responses/{stream.id}")).status_code == 200
    with pytest.raises(httpx2.TransportError):
        await stream.read()
    await until(call.ended.is_set, "the router's request ended")
    await api.wait_idle()
    assert (await api.http.get(f"/v1/responses/{stream.id}")).status_code == 404


async def test_a_foreground_response_makes_no_background_call_and_cannot_be_followed(api: BackgroundApi) -> None:
    calls = api.harness.catalog.calls
    before = calls.copy()
    url = f"/v1/responses/{(await api.create())['id']}"
    assert (await api.http.get(url)).status_code == 200
    assert (await api.http.post(f"{url}/cancel")).status_code == 400
    assert (await api.http.get(f"{url}?stream=true")).json()["error"]["param"] == "stream"
    periodic = {"RenewBackgroundLease", "SyncBackground"}
    assert (calls - before).keys() - periodic == {"GetResponseUsage", "PutResponse", "GetResponse", "whole GetResponse"}


async def test_invalid_options_are_refused_by_name(api: BackgroundApi) -> None:
    assert (await api.error(400, background=True, store=False))["param"] == "store"
    refused = await api.http.get(f"/v1/responses/{await api.start()}?stream=true&starting_after=x")
    assert (refused.status_code, refused.json()["error"]["param"]) == (400, "starting_after")


async def test_a_server_that_stores_nothing_refuses(model: Path) -> None:
    async with running_cluster(model, response_days=0) as cluster:
        api = await cluster.add_ingress()
        error = await api.error(400, background=True)
        assert error["param"] == "background" and "stores no responses" in error["message"]
        assert not api.harness.router.calls


async def test_keep_alives_are_comments_that_take_no_sequence_number(cluster: Cluster) -> None:
    api = await cluster.add_ingress(stream_keep_alive_s=0.02)
    stream, _ = await api.start_stalled("hel")
    while not (line := await anext(stream.lines)):
        pass
    assert line == ": keep-alive"
    await api.cancel(stream.id)
    assert await stream.read() == await api.events(stream.id)


async def test_a_response_can_be_continued_with_its_exact_ids_once_it_has_ended(api: BackgroundApi) -> None:
    stream, call = await api.start_stalled("hello there")
    assert (await api.error(400, previous_response_id=stream.id))["param"] == "previous_response_id"
    (question,) = (await api.http.get(f"/v1/responses/{stream.id}/input_items")).json()["data"]
    call.tokens([END], index=len("hello there"))
    call.complete(FinishReason.FINISH_REASON_STOP, generated=len("hello there") + 1)
    (answer,) = (await stream.read())[-1]["response"]["output"]

    turn = [*call.prompt, *spelt_out("hello there"), END]
    references = [{"type": "item_reference", "id": item["id"]} for item in (question, answer)]
    api.reply_with("ok")
    for fields in ({"previous_response_id": stream.id}, {"input": [*references, {"role": "user", "content": "hi"}]}):
        second = await api.result(await api.start(**fields))
        assert api.routed.tokens[: len(turn)] == turn and second["segue"]["spliced_tokens"]
        items = (await api.http.get(f"/v1/responses/{second['id']}/input_items?order=asc")).json()["data"]
        assert items[:2] == [question, answer]


async def test_a_request_that_is_too_large_to_store_is_refused(
    api: BackgroundApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(records, "_MAX_RECORD_BYTES", 4_000)
    error = await api.error(400, background=True, input="q" * 3_500)
    assert error["param"] == "background" and not api.harness.router.calls


@pytest.mark.parametrize(("answer_length", "is_kept"), [(1_000, True), (3_000, False)])
async def test_a_conversation_that_outgrows_the_store_can_be_read_but_not_continued(
    api: BackgroundApi, monkeypatch: pytest.MonkeyPatch, answer_length: int, is_kept: bool
) -> None:
    monkeypatch.setattr(records, "_MAX_RECORD_BYTES", 4_000)
    answer = "a" * answer_length
    api.reply_with(answer)
    response_id = await api.start(input="q" * 1_000)
    assert text_of((await api.events(response_id))[-1]["response"]) == answer
    response = await api.poll(response_id)
    assert (response["status"], response["segue"]["not_stored"]) == ("completed", records.TOO_LARGE)
    assert text_of(response) == (answer if is_kept else "")
    assert (await api.error(400, previous_response_id=response_id))["param"] == "previous_response_id"
