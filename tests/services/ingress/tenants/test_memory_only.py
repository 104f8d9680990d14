"""Only the keys file makes a tenant memory-only, and the ingress then stores nothing of it."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from segue.models.bundle import read_bundle
from segue_ingress.http.fields import MEDIA_NOTE
from segue_ingress.tenants.keys_file import KeysFileError, parse
from tests.services.ingress.http.test_omissions import ANSWER, APIS, CHAT, MESSAGES, RESPONSES, USER
from tests.services.ingress.inference.test_image_intake import RULE, TEMPLATE, Picture, Served, user
from tests.services.ingress.responses.background.support import running_cluster
from tests.services.ingress.support.models import byte_level, write_folder
from tests.support.keys import hashed


def write_keys(path: Path, *, memory_only: bool) -> None:
    keys = hashed({"alice": "alice", "bob": "bob"})
    path.write_text(json.dumps({"keys": keys, "limits": {"alice": {"memory_only": memory_only}}}))


@pytest.fixture
async def served(tmp_path: Path) -> AsyncIterator[Served]:
    """A model that takes images, and a client with the key of the memory-only tenant alice."""
    write_keys(tmp_path / "keys.json", memory_only=True)
    (tmp_path / "model").mkdir()
    folder = write_folder(tmp_path / "model", byte_level(), chat_template=TEMPLATE)
    async with running_cluster(folder, quick_takeovers=False) as cluster:
        cluster.catalog.bundles = {"m": [read_bundle(folder, images=RULE)]}
        served = Served(cluster, await cluster.add_ingress(keys_file=tmp_path / "keys.json"))
        served.api.harness.router.script = served.work
        served.api.http.headers["x-api-key"] = "alice"
        yield served


async def test_the_tenant_decides_and_no_field_of_a_request_does(served: Served) -> None:
    for api in APIS:
        await served.post(api, USER, memory_only=False)
    assert not served.objects
    served.api.http.headers["x-api-key"] = "bob"
    for api in APIS:
        await served.post(api, USER, memory_only=True, store=False, prompt_cache_retention="in_memory")
    assert [call.submit.request.memory_only for call in served.calls] == [True] * len(APIS) + [False] * len(APIS)


async def test_no_response_is_stored(served: Served) -> None:
    for fields in ({}, {"store": True}):
        response = (await served.post(RESPONSES, USER, **fields)).json()
        assert response["store"] is False
        assert "memory-only" in response["segue"]["not_stored"]
    assert "not_stored" not in (await served.post(RESPONSES, USER, store=False)).json()["segue"]

    error = (await served.post(RESPONSES, USER, background=True, status=400)).json()["error"]
    assert error["param"] == "background"
    assert "memory-only" in error["message"]
    assert not served.objects


async def test_images_are_treated_as_for_a_text_only_model(served: Served) -> None:
    picture = Picture()
    for api in (CHAT, RESPONSES):
        assert "memory-only" in (await served.post(api, user(api, picture), status=400)).text
    await served.post(MESSAGES, user(MESSAGES, picture))  # This API always takes a note in place of an image.
    assert MEDIA_NOTE in served.text
    for api in APIS:
        await served.post(api, user(api, picture), ANSWER, USER)
        assert MEDIA_NOTE in served.text
    assert not served.objects


async def test_an_earlier_response_is_continued_without_storing_more(served: Served, tmp_path: Path) -> None:
    tenants = served.api.harness.ingress.api.tenants
    write_keys(tmp_path / "keys.json", memory_only=False)
    await tenants.reload()
    earlier = (await served.post(RESPONSES, user(RESPONSES, Picture()))).json()
    assert earlier["store"] and served.images
    objects = dict(served.objects)

    write_keys(tmp_path / "keys.json", memory_only=True)
    await tenants.reload()
    await served.post(RESPONSES, USER, previous_response_id=earlier["id"])
    assert served.calls[-1].submit.request.memory_only and not served.images
    assert served.objects == objects


@pytest.mark.parametrize("value", ['"true"', "1", "[]"])
def test_only_a_boolean_is_accepted(value: str) -> None:
    with pytest.raises(KeysFileError, match="true or false for memory_only"):
        parse(Path("keys.toml"), f"[keys]\n[limits.alice]\nmemory_only = {value}\n")
