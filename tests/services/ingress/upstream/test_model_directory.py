"""The ingress's copy of the catalog's model list."""

from __future__ import annotations

from pathlib import Path

from tests.services.ingress.support.fakes import generates
from tests.services.ingress.support.harness import running
from tests.services.ingress.support.models import BOS
from tests.support.polling import until


async def test_the_context_length_follows_the_catalog(folder: Path) -> None:
    async with running(folder, generates([BOS])) as harness:
        directory = harness.ingress.api.directory
        for max_context, status in ((64, 400), (128, 200)):
            harness.catalog.max_context = max_context
            await until(lambda: directory.list_models()[0].max_context == harness.catalog.max_context, "refreshed")
            assert (await harness.http.get("/v1/models/m")).json()["max_model_len"] == max_context
            response = await harness.http.post("/v1/completions", json={"model": "m", "prompt": [BOS] * 100})
            assert response.status_code == status
