"""Router settings are validated and take effect."""

from __future__ import annotations

import pytest

from segue.service.settings_loader import SettingsError, load
from segue_router.settings import RouterSettings
from tests.services.router.support.fake_worker import MANUAL, scripted_worker
from tests.services.router.support.harness import request, running
from tests.support.polling import until


@pytest.mark.parametrize("weights", ["gold", "gold=", "=2", "gold=0", "gold=nan", "gold=inf", "gold=1,gold=2"])
def test_invalid_tenant_weights_are_rejected(weights: str) -> None:
    with pytest.raises(SettingsError, match="TENANT=WEIGHT"):
        load(RouterSettings, ["--catalog", "catalog:1"], {"SEGUE_ROUTER_TENANT_WEIGHTS": weights})


# Of the first eight requests, gold gets half, or three quarters with a tenant weight of 3.
@pytest.mark.parametrize(("weights", "share"), [((), 4), (("gold=3",), 6)])
async def test_queued_tenants_are_served_by_tenant_weight(weights: tuple[str, ...], share: int) -> None:
    async with running(tenant_weights=weights) as harness:
        streams = [await harness.ingress.submit(request(tenant=tenant)) for tenant in ("trial", "gold") * 8]
        await until(lambda: harness.router.machine.waiting == len(streams), "waiting")
        async with scripted_worker("late", MANUAL) as late:
            await harness.catalog.put(late.endpoint)
            served = []
            for _ in streams:
                job = await late.next()
                served.append(job.offer.request.tenant)
                job.run()
            for stream in streams:
                await stream.completed(tokens=4)
            await harness.wait_idle()
    assert served[:8].count("gold") == share
