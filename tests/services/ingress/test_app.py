"""The ingress describes itself, and lets web pages call it only if the operator allows that."""

from __future__ import annotations

import re
from importlib.metadata import version
from pathlib import Path

import pytest

from tests.services.ingress.support.fakes import generates
from tests.services.ingress.support.harness import running
from tests.support.polling import until

ORIGIN = "https://app.example"


async def test_health_version_and_openapi(folder: Path) -> None:
    async with running(folder, generates([50])) as harness:
        await until(lambda: not harness.ingress.api.not_ready_reason, "ready")
        assert (await harness.http.get("/health")).status_code == 200
        assert (await harness.http.get("/version")).json() == {"version": version("segue")}
        response = await harness.http.get("/openapi.json")
        paths = response.json()["paths"]
        schemas = response.json()["components"]["schemas"]
        assert {"/v1/chat/completions", "/v1/responses", "/v1/messages", "/v1/models/{name}"} <= paths.keys()
        assert set(re.findall(r'"#/components/schemas/([^"]+)"', response.text)) == schemas.keys()
        assert schemas["ChatBody"]["required"] == ["messages"]


@pytest.mark.parametrize("origins", [(), (ORIGIN,), ("https://other.example",)])
async def test_cors_follows_the_setting(folder: Path, origins: tuple[str, ...]) -> None:
    async with running(folder, generates([50]), cors_origins=origins) as harness:
        harness.http.headers["origin"] = ORIGIN
        asked = {"access-control-request-method": "POST", "access-control-request-headers": "authorization"}
        preflight = await harness.http.options("/v1/chat/completions", headers=asked)
        assert preflight.is_success == (ORIGIN in origins)
        for response in (preflight, await harness.chat(stream=True), await harness.chat(n=0)):
            assert response.headers.get("access-control-allow-origin") == (ORIGIN if ORIGIN in origins else None)


async def test_model_is_required_if_several_are_served(folder: Path) -> None:
    async with running(folder, generates([50])) as harness:
        assert (await harness.chat(model=None)).json()["model"] == "m"
        harness.catalog.bundles["other"] = harness.catalog.bundles["m"]
        await until(lambda: len(harness.ingress.api.directory.list_models()) == 2, "both models listed")
        assert (await harness.chat(model=None)).json()["error"]["param"] == "model"


async def test_another_task_than_generation_is_not_blamed_on_the_url(folder: Path) -> None:
    async with running(folder, generates([50])) as harness:
        for path in ("/v1/embeddings", "/v2/rerank", "/score", "/v1/audio/speech", "/v1/images/generations"):
            response = await harness.http.post(path, json={"model": "m", "input": "hi"})
            assert response.status_code == 400
            assert "only generates text" in response.text and "base URL" not in response.text
        response = await harness.http.post("/chat/completions", json={})
        assert response.status_code == 404 and "base URL" in response.text
