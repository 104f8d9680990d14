"""The ingress's copy of the catalog's model list."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from segue_ingress.upstream import model_directory
from tests.services.ingress.support.fakes import fake_catalog, generates
from tests.services.ingress.support.harness import running
from tests.services.ingress.support.models import BOS
from tests.support.polling import until

MESSAGES = [{"role": "user", "content": "hi"}]
BODIES: dict[str, dict[str, Any]] = {
    "/v1/chat/completions": {"messages": MESSAGES, "stream": True},
    "/v1/completions": {"prompt": "hi"},
    "/v1/responses": {"input": "hi"},
    "/v1/responses/input_tokens": {"input": "hi"},
    "/v1/messages": {"messages": MESSAGES, "max_tokens": 9},
    "/v1/messages/count_tokens": {"messages": MESSAGES},
    "/tokenize": {"prompt": "hi"},
    "/detokenize": {"tokens": [BOS]},
}


async def test_the_context_length_follows_the_catalog(folder: Path) -> None:
    async with running(folder, generates([BOS])) as harness:
        directory = harness.ingress.api.directory
        for max_context, status in ((64, 400), (128, 200)):
            harness.catalog.max_context = max_context
            await until(lambda: directory.list_models()[0].max_context == harness.catalog.max_context, "refreshed")
            assert (await harness.http.get("/v1/models/m")).json()["max_model_len"] == max_context
            response = await harness.http.post("/v1/completions", json={"model": "m", "prompt": [BOS] * 100})
            assert response.status_code == status


async def test_requests_get_503_until_the_first_model_registers(folder: Path) -> None:
    async with fake_catalog(folder) as catalog:
        bundles = catalog.bundles.pop("m")
        async with running(folder, generates([BOS]), shared_catalog=catalog) as harness:
            http = harness.http
            responses = [await http.get("/v1/models/m")]
            for path, body in BODIES.items():
                responses += [await http.post(path, json=body), await http.post(path, json=body | {"model": "m"})]
            for response in responses:
                assert (response.status_code, response.headers.get("retry-after")) == (503, "5"), response.url
                error = response.json()["error"]
                assert error["message"].startswith("No model has registered yet")
                if response.url.path.startswith("/v1/messages"):
                    assert (response.json()["type"], error["type"]) == ("error", "overloaded_error")
                else:
                    assert error["code"] == "no_model_registered"
            assert (await http.get("/v1/models")).json()["data"] == []
            assert (await harness.chat(max_tokens=-5)).status_code == 400
            await harness.wait_idle()

            catalog.bundles["m"] = bundles
            await until(lambda: bool(harness.ingress.api.directory.list_models()), "the model is listed")
            for path, body in BODIES.items():
                assert (await http.post(path, json=body | {"model": "m"})).status_code == 200
                assert (await http.post(path, json=body | {"model": "other"})).status_code == 404
                assert (await http.post(path, json=body)).status_code == (400 if "/messages" in path else 200)

            catalog.bundles.clear()
            await until(lambda: not harness.ingress.api.directory.list_models(), "the model is removed")
            assert (await harness.chat()).status_code == 404
            assert (await harness.chat(model=None)).status_code == 503


async def test_a_request_without_a_name_asks_the_catalog_before_it_is_refused(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def never_refresh(_directory: object) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(model_directory.ModelDirectory, "run", never_refresh)
    monkeypatch.setattr(model_directory, "_MIN_ON_DEMAND_INTERVAL_S", -1)
    async with fake_catalog(folder) as catalog:
        bundles = catalog.bundles.pop("m")
        async with running(folder, generates([BOS]), shared_catalog=catalog) as harness:
            catalog.bundles["m"] = bundles
            assert not harness.ingress.api.directory.list_models()
            assert (await harness.chat(model=None)).status_code == 200
