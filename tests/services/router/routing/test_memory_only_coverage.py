"""A memory-only request fails at once only if no worker that could serve it is on its way."""

from __future__ import annotations

from dataclasses import replace

import pytest

from segue.protocol.catalog_facts import Endpoint
from segue_router.routing.coverage import Coverage
from segue_router.routing.plan import ObstacleKind
from segue_router.tunnel_pool.core.policy import PoolPolicy
from tests.services.router.routing.support import MODEL, fleet_of, heartbeat, make_request, plan_for


@pytest.mark.parametrize(
    ("listed", "draining", "waits"),
    [
        pytest.param(["unfit"], False, False, id="the only worker stays"),
        pytest.param(["unfit", "restarting"], False, True, id="another worker is not ready yet"),
        pytest.param(["unfit"], True, True, id="the only worker is being replaced"),
    ],
)
def test_it_waits_for_a_worker_that_may_serve_it(listed: list[str], draining: bool, waits: bool) -> None:
    request = replace(make_request(100), memory_only=True)
    fleet = fleet_of(heartbeat("unfit", draining=draining))
    policy = PoolPolicy(no_coverage_wait_s=30)
    coverage = Coverage(fleet, lambda: policy, may_call=lambda _: True)
    coverage.set_endpoints(
        [Endpoint(worker, epoch=1, address=worker, models=(MODEL.fingerprint,)) for worker in listed]
    )

    plan = coverage.apply(plan_for(fleet, request), request, pinned="", fingerprints=[MODEL.fingerprint], avoid=())

    if waits:
        assert (plan.obstacle.kind, plan.obstacle.max_wait_ms) == (ObstacleKind.NO_WORKER, 30_000)
    else:
        assert plan.obstacle.kind is ObstacleKind.MEMORY_ONLY
