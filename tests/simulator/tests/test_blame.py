"""Dying and faulty workers cost no client an error. `test_crashes` covers the quarantine."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest

from segue_router.controller.effects import SendOffer
from segue_router.routing.suspension import FIRST_BACKOFF_MS
from tests.simulator.core.schedule import Fault, FaultKind, RequestSpec, Schedule, Settings, WorkerSpec
from tests.simulator.world import World

pytestmark = pytest.mark.slow

DEADLINE_MS = 600_000.0
REQUEST = RequestSpec("", deadline_ms=DEADLINE_MS)


def cluster(*, workers: int, lanes: int = 16, **settings: Any) -> Settings:
    spec = WorkerSpec(
        "", lanes, pages=160, page_tokens=256, context=4_096, max_requests=lanes, prefill_ms=0.1, decode_ms=20.0
    )
    defaults: dict[str, Any] = {"tokens_per_delta": 50, "checkpoints": False, "max_queue_size": 1_024}
    return Settings(tuple(replace(spec, name=f"w{index}") for index in range(workers)), **defaults | settings)


def run(settings: Settings, requests: Iterable[RequestSpec], faults: Iterable[Fault] = ()) -> World:
    world = World(Schedule("blame", settings, tuple(requests), tuple(faults)))
    failure = world.run()
    assert not failure, failure.detail
    return world


def outcomes(world: World, prefix: str = "") -> set[str]:
    return {call.outcome for name, call in world.cluster.ingress.calls.items() if name.startswith(prefix)}


def offers(world: World) -> list[tuple[float, SendOffer]]:
    return [(at_ms, each) for at_ms, _, _, effects in world.env.log for each in effects if isinstance(each, SendOffer)]


def test_a_long_answer_survives_unrelated_kills_across_routers() -> None:
    # The answer takes 80 s. Every 8 s its only worker is killed, and 2 s later the ingress loses a router.
    answer = replace(REQUEST, name="long", at_ms=500, max_new_tokens=4_000)
    kills = [Fault(at_ms=8_000 * n, kind=FaultKind.CRASH, target="w0", duration_ms=300) for n in range(1, 9)]
    takeovers = [Fault(at_ms=8_000 * n + 2_000, kind=FaultKind.LOSE_ATTACH, target=f"r{n % 2}") for n in range(1, 9)]
    world = run(cluster(workers=1, routers=2, heartbeat_ms=2_000, expiry_ms=10_000), [answer], kills + takeovers)
    assert outcomes(world) == {"completed"} and world.env.submissions["long"] > 4
    assert len({offer.offer.epoch for _, offer in offers(world)}) == 1 + len(kills)


@pytest.mark.parametrize("clients", [30, 90])
def test_a_worker_that_fails_everything_costs_no_client_an_error_and_returns_when_it_recovers(clients: int) -> None:
    burst = [replace(REQUEST, name=f"b{n}", at_ms=500 + n, max_new_tokens=100) for n in range(clients)]
    later = [replace(REQUEST, name=f"l{n}", at_ms=5_000 + 1_000 * n, max_new_tokens=50) for n in range(70)]
    settings = cluster(workers=2, lanes=8, heartbeat_ms=1_000, expiry_ms=5_000, max_queue_wait_ms=DEADLINE_MS)
    world = run(settings, burst + later, [Fault(at_ms=0, kind=FaultKind.FAULTY, target="w0", duration_ms=30_000)])
    assert outcomes(world) == {"completed"}
    times = [at_ms for at_ms, offer in offers(world) if offer.worker == "w0"]
    # Once w0 is suspended, it gets only single probes, with a backoff between them. It recovers at 30 s.
    probes = [at_ms for at_ms in times if 10_000 < at_ms < 30_000]
    assert probes and all(later - earlier >= FIRST_BACKOFF_MS for earlier, later in pairwise(probes))
    assert not world.cluster.routers["r0"].fleet.suspensions.suspended
    assert sum(at_ms > 30_000 for at_ms in times) > 5
