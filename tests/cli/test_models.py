"""`segue models` against a running catalog."""

from __future__ import annotations

import asyncio
import json

from typer.testing import CliRunner

from segue.contracts.v1 import registration_pb2
from segue_cli.models import app
from tests.services.catalog.conftest import catalog, prefix
from tests.services.catalog.support.factories import make_model, registration
from tests.services.catalog.support.server import RunningCatalog

__all__ = ["catalog", "prefix"]


async def models(catalog: RunningCatalog, command: str, exit_code: int = 0) -> str:
    """Run the command in a thread, because the catalog needs the test's event loop."""
    result = await asyncio.to_thread(CliRunner().invoke, app, f"{command} --catalog {catalog.target}")
    assert result.exit_code == exit_code, result.output
    return result.output


async def workers_by_name(catalog: RunningCatalog) -> dict[str, list[str]]:
    return {model["name"]: model["workers"] for model in json.loads(await models(catalog, "ls --json"))}


async def test_a_model_is_removed_only_after_its_workers_have_left(catalog: RunningCatalog) -> None:
    leaving = await catalog.stub.Register(registration("w-old", make_model(max_context=8_192), name="org/old"))
    await catalog.stub.Register(registration("w-new", make_model(), name="new"))
    await catalog.wait_for_workers("w-old", "w-new")
    assert await workers_by_name(catalog) == {"new": ["w-new"], "org/old": ["w-old"]}
    # The columns are name, workers, variants and context.
    assert (await models(catalog, "ls")).splitlines()[2].split() == ["org/old", "1", "1", "8,192"]
    assert "(w-old), which would register it again" in await models(catalog, "rm org/old", exit_code=1)

    await catalog.stub.Deregister(registration_pb2.DeregisterRequest(worker="w-old", epoch=leaving.epoch))
    await catalog.wait_for_workers("w-new")
    assert await workers_by_name(catalog) == {"new": ["w-new"], "org/old": []}
    await models(catalog, "rm org/old")
    assert await workers_by_name(catalog) == {"new": ["w-new"]}
    assert "no model is named 'org/old'" in await models(catalog, "rm org/old", exit_code=1)


async def test_a_name_that_borrows_another_names_workers_can_be_removed(catalog: RunningCatalog) -> None:
    model = make_model()
    await catalog.stub.Register(registration("w", model, name="own"))
    await catalog.stub.SetName(registration_pb2.SetNameRequest(name="borrowed", fingerprints=[model.fingerprint]))
    await catalog.wait_for_workers("w")
    assert await workers_by_name(catalog) == {"borrowed": ["w"], "own": ["w"]}
    await models(catalog, "rm borrowed")
    assert await workers_by_name(catalog) == {"own": ["w"]}
