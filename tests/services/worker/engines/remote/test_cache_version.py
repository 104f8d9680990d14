"""A new `cache_version` reaches the server's own cache, which a rollout of the workers does not empty."""

from __future__ import annotations

from dataclasses import replace

from segue_worker.engines.base import EngineInfo
from segue_worker.engines.remote.completions import cache_salt
from tests.services.worker.engines.driver import SALT
from tests.services.worker.engines.remote.jobs import driving, start
from tests.services.worker.engines.remote.scripted_server import ScriptedServer


async def run_one_job(server: ScriptedServer, **settings: object) -> tuple[EngineInfo, str]:
    """Start an engine, and return its description and the cache salt that the server gets with a job."""
    server.automatic = True
    async with driving(server, **settings) as driver:
        run, call = await start(driver, server)
        call.finish(7, 8, 9, 10)
        await driver.finish(run)
        return driver.engine.describe(), call.body["cache_salt"]


async def test_each_version_has_its_own_salt_which_all_its_workers_share(server: ScriptedServer) -> None:
    _, default = await run_one_job(server)
    _, first = await run_one_job(server, cache_version=1)
    _, first_again = await run_one_job(server, cache_version=1)
    _, second = await run_one_job(server, cache_version=2)
    assert default == cache_salt(SALT)
    assert first == first_again
    assert len({default, first, second}) == 3


async def test_the_model_and_its_adapters_change_only_their_fingerprints(server: ScriptedServer) -> None:
    server.adapters = {"tuned": "/adapters/tuned"}
    old, _ = await run_one_job(server)
    new, _ = await run_one_job(server, cache_version=1)
    for name in ("served", "tuned"):
        assert new.models[name].fingerprint != old.models[name].fingerprint
        assert replace(new.models[name], fingerprint=old.models[name].fingerprint) == old.models[name]
