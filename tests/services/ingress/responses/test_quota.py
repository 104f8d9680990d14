"""Requests of a tenant whose stored responses approach or have reached its quota."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import pytest

from segue_ingress.responses import records
from segue_ingress.upstream import response_store
from tests.services.ingress.responses.support import Api


def set_usage(api: Api, monkeypatch: pytest.MonkeyPatch, ratio: float) -> None:
    """Choose the quota so that the stored responses take this fraction of it."""
    used_bytes = sum(map(len, api.harness.catalog.responses.values()))
    monkeypatch.setattr(records, "quota_bytes", lambda *_: int(used_bytes / ratio))


@pytest.mark.parametrize("fields", [{}, {"store": None}], ids=["absent", "null"])
async def test_a_request_that_leaves_store_unset_is_answered_but_not_stored(
    api: Api, monkeypatch: pytest.MonkeyPatch, fields: Any
) -> None:
    await api.create()
    set_usage(api, monkeypatch, ratio=1.0)
    counted = api.harness.metric("response_store_over_quota_total")
    whole = await api.create(**fields)
    streamed = [event["response"] for event in await api.stream(**fields) if "response" in event]
    assert {response["store"] for response in (whole, *streamed)} == {False}
    for response in (whole, streamed[-1]):
        assert response["output"][0]["content"][0]["text"] == "hello there"
        assert "quota" in response["segue"]["not_stored"]
    assert len(api.harness.catalog.responses) == 1
    assert api.harness.metric("response_store_over_quota_total") == counted + 2


async def test_requests_that_rely_on_the_store_are_refused(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    parent = await api.create()
    set_usage(api, monkeypatch, ratio=1.0)
    for fields in ({"store": True}, {"background": True}, {"previous_response_id": parent["id"]}):
        for stream in (False, True):
            assert (await api.error(429, stream=stream, **fields))["code"] == "insufficient_quota"
    assert "not_stored" not in (await api.create(previous_response_id=parent["id"], store=False))["segue"]


# The warning begins between 70 and 80 % of the quota.
@pytest.mark.parametrize(("ratio", "warnings"), [(0.7, 0), (0.8, 1), (1.0, 1)])
async def test_a_filling_quota_is_counted_and_its_owner_is_logged_once(
    api: Api, monkeypatch: pytest.MonkeyPatch, ratio: float, warnings: int
) -> None:
    await api.create()
    api.harness.ingress.api.response_store._recently_logged.clear()
    counted = api.harness.metric("response_store_near_quota_total")
    with patch.object(response_store, "log") as log:
        for _ in range(2):
            set_usage(api, monkeypatch, ratio)
            await api.create()
    assert api.harness.metric("response_store_near_quota_total") == counted + 2 * warnings
    (owner,) = {owner for owner, _ in api.harness.catalog.responses}
    assert [call.kwargs["owner"] for call in log.warning.call_args_list] == [owner] * warnings
