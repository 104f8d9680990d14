"""A catalog call takes effect, but its reply is lost. The repeated call must not change what the client sees."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import grpc
import pytest

from segue.service import channel
from segue_catalog.api.servicer import CatalogServicer
from tests.services.ingress.responses.background.support import Cluster, text_of

_WRITES = ("PutResponse", "DeleteResponse", "StartBackground", "SyncBackground", "FinishBackground", "CancelBackground")


@pytest.fixture(autouse=True)
def lost_replies(monkeypatch: pytest.MonkeyPatch) -> Iterator[set[str]]:
    """Lose the reply to the first try of each write, and yield the names of the calls that this has hit."""
    hit: set[str] = set()
    unanswered: list[Any] = []

    def lose_first_reply(name: str) -> None:
        handle = getattr(CatalogServicer, name)

        async def handle_and_lose(servicer: CatalogServicer, request: Any, context: Any) -> Any:
            reply = await handle(servicer, request, context)
            if request in unanswered:
                unanswered.remove(request)
                return reply
            hit.add(name)
            unanswered.append(request)
            return await context.abort(grpc.StatusCode.UNAVAILABLE, "Socket closed")

        monkeypatch.setattr(CatalogServicer, name, handle_and_lose)

    for name in _WRITES:
        lose_first_reply(name)
    with patch.object(channel, "_is_serving", return_value=True):  # The fake catalog has no health service.
        yield hit


@pytest.mark.parametrize("background", [False, True], ids=["foreground", "background"])
async def test_a_response_is_stored_continued_and_deleted(
    cluster: Cluster, lost_replies: set[str], background: bool
) -> None:
    api = await cluster.add_ingress()
    first = await api.create(background=background)
    if background:
        first = await api.result(first["id"])
        await api.wait_idle()
    assert first["store"] and text_of(first) == "hello there"
    assert len(api.harness.router.calls) == 1
    second = await api.create(previous_response_id=first["id"])

    for response in (first, second):
        url = f"/v1/responses/{response['id']}"
        assert [(await api.http.delete(url)).status_code for _ in range(2)] == [200, 404]
    assert not [key for key in cluster.catalog.bucket.objects if key.startswith("responses/")]
    assert {"PutResponse", "DeleteResponse"} <= lost_replies
    assert ({"StartBackground", "FinishBackground"} <= lost_replies) == background


async def test_a_response_is_cancelled_with_each_token_once(cluster: Cluster, lost_replies: set[str]) -> None:
    api = await cluster.add_ingress()
    stream, _ = await api.start_stalled("hel")
    cancelled = await api.cancel(stream.id)
    await stream.read()
    assert (cancelled["status"], text_of(cancelled), stream.text) == ("cancelled", "hel", "hel")
    assert {"SyncBackground", "CancelBackground"} <= lost_replies
