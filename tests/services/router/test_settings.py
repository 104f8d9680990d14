"""What an operator sets reaches the queue and the policy."""

from __future__ import annotations

import pytest

from libs.service.settings import SettingsError, load
from services.router.settings import RouterSettings
from tests.services.router.fake_worker import scripted_worker
from tests.services.router.harness import eventually, request, running


@pytest.mark.parametrize("weights", ["gold", "gold=", "=2", "gold=0", "gold=nan", "gold=inf", "gold=1,gold=2"])
def test_weights_that_are_none_are_refused(weights: str) -> None:
    with pytest.raises(SettingsError, match="TENANT=WEIGHT"):
        load(RouterSettings, ["--catalog", "catalog:1"], {"SEGUE_ROUTER_TENANT_WEIGHTS": weights})


@pytest.mark.parametrize(("weights", "share"), [((), 4), (("gold=3",), 6)])
async def test_tenants_that_wait_are_served_by_their_weights(weights: tuple[str, ...], share: int) -> None:
    async with running(tenant_weights=weights) as harness:
        streams = [await harness.ingress.submit(request(tenant=tenant)) for tenant in ("trial", "gold") * 8]
        await eventually(lambda: harness.router.interpreter.machine.waiting == len(streams), "waiting")
        async with scripted_worker("late", None) as late:
            await harness.catalog.put(late.endpoint)
            served = []
            for _ in streams:
                job = await late.next()
                served.append(job.offer.request.tenant)
                job.run()
            for stream in streams:
                await stream.completed(4)
            await harness.at_rest()
    assert served[:8].count("gold") == share


async def test_the_policy_has_its_settings() -> None:
    async with running(prefix_copies=3, coalesce_min_prefill_ms=7) as harness:
        knobs = harness.router.monitor.fleet.knobs
    assert (knobs.prefix_copies, knobs.coalesce_min_prefill_ms) == (3, 7)
