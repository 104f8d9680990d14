"""Crashing prompts, dying workers and faulty workers in whole simulated clusters."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest

from segue_router.controller import quarantine
from segue_router.controller.effects import SendOffer
from segue_router.controller.quarantine import prompt_key
from segue_router.routing.suspension import FIRST_BACKOFF_MS
from tests.simulator.checks.invariants import Invariant
from tests.simulator.core.schedule import Fault, FaultKind, RequestSpec, Schedule, Settings, WorkerSpec
from tests.simulator.world import World

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
DEADLINE_MS = 600_000.0
REQUEST = RequestSpec("", deadline_ms=DEADLINE_MS)
POISON = replace(REQUEST, prefix="poison", prefix_tokens=30, unique_tokens=0, max_new_tokens=1_100)
POISONS: dict[str, dict[str, Any]] = {
    "prefill": {"crashes_worker": True},
    "token-1000": {"crashes_at": 1_000},
    "every-100": {"crashes_every": 100},
}


def cluster(workers: int, lanes: int = 16, **settings: Any) -> Settings:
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


@pytest.mark.parametrize("poison", POISONS)
@pytest.mark.parametrize(("routers", "choices"), [(1, 1), (3, 2)])
def test_a_poison_prompt_that_is_resent_for_an_hour_kills_about_ten_workers(
    poison: str, routers: int, choices: int
) -> None:
    # Several copies are in flight before the first one crashes.
    times = [*range(500, 60_000, 4_000), *range(60_000, HOUR_MS - 40_000, 30_000)]
    resends = [
        replace(POISON, name=f"p{at_ms}-{router}-{choice}", at_ms=at_ms, router=router, **POISONS[poison])
        for at_ms in times
        for router in range(routers)
        for choice in range(choices)
    ]
    innocents = [replace(REQUEST, name=f"i{n}", at_ms=400 + 1_000 * n, max_new_tokens=1_000) for n in range(40)]
    settings = cluster(12, routers=routers, heartbeat_ms=120_000, expiry_ms=600_000)
    world = run(settings, resends + innocents)
    assert 8 <= world.env.worker_crashes.total() <= 10
    assert outcomes(world, "p") == {"FAILED_PRECONDITION"} and outcomes(world, "i") == {"completed"}


@pytest.mark.parametrize("poison", POISONS)
@pytest.mark.parametrize("workers", [1, 2, 3])
def test_requests_that_share_workers_with_a_poison_prompt_complete(poison: str, workers: int) -> None:
    innocents = [replace(REQUEST, name=f"i{n}", at_ms=500, max_new_tokens=2_000, router=n % 2) for n in range(6)]
    killer = replace(POISON, name="p", at_ms=700, **POISONS[poison])
    world = run(cluster(workers, routers=2, heartbeat_ms=1_000, expiry_ms=5_000), [killer, *innocents])
    assert outcomes(world, "p") == {"FAILED_PRECONDITION"} and outcomes(world, "i") == {"completed"}
    assert world.env.worker_crashes.total() == 5
    suspects = {offer.offer.suspect for _, offer in offers(world)} - {0}
    assert len(suspects) > 1 or workers > 1


@pytest.mark.parametrize("seed", range(10))
def test_killing_four_of_six_busy_workers_fails_no_request(seed: int) -> None:
    rng = random.Random(seed)
    requests = [
        replace(REQUEST, name=f"q{seed}-{n}", at_ms=rng.uniform(500, 4_000), max_new_tokens=300, router=n % 2)
        for n in range(36)
    ]
    # Half of them are the choices of three prompts, and the others have a long prefill.
    requests[:18] = (
        replace(spec, prefix=f"shared{n % 3}", prefix_tokens=30, unique_tokens=0)
        for n, spec in enumerate(requests[:18])
    )
    requests[18:] = (replace(spec, unique_tokens=100) for spec in requests[18:])
    at_ms, kills = 0.0, []
    for worker in rng.sample(range(6), 4):
        at_ms += rng.uniform(2_000, 3_000)
        kills.append(Fault(at_ms, FaultKind.CRASH, f"w{worker}", duration_ms=15_000))
    settings = cluster(6, routers=2, heartbeat_ms=2_000, expiry_ms=10_000, max_queue_wait_ms=DEADLINE_MS)
    world = run(
        replace(settings, workers=tuple(replace(each, prefill_ms=10) for each in settings.workers)), requests, kills
    )
    assert outcomes(world) == {"completed"}
    used = {(prompt_key(offer.offer.request), offer.worker) for _, offer in offers(world)}
    assert max(Counter(prompt for prompt, worker in used if worker in {kill.target for kill in kills}).values()) > 1


def test_a_long_answer_survives_unrelated_kills_across_routers() -> None:
    answer = replace(REQUEST, name="long", at_ms=500, max_new_tokens=4_000)
    kills = [Fault(8_000 * n, FaultKind.CRASH, "w0", duration_ms=300) for n in range(1, 9)]
    takeovers = [Fault(8_000 * n + 2_000, FaultKind.LOSE_ATTACH, f"r{n % 2}") for n in range(1, 9)]
    world = run(cluster(1, routers=2, heartbeat_ms=2_000, expiry_ms=10_000), [answer], kills + takeovers)
    assert outcomes(world) == {"completed"} and world.env.submissions["long"] > 4
    assert len({offer.offer.epoch for _, offer in offers(world)}) == 9


@pytest.mark.parametrize("clients", [30, 90])
def test_a_worker_that_fails_everything_costs_no_client_an_error_and_returns_when_it_recovers(clients: int) -> None:
    burst = [replace(REQUEST, name=f"b{n}", at_ms=500 + n, max_new_tokens=100) for n in range(clients)]
    later = [replace(REQUEST, name=f"l{n}", at_ms=5_000 + 1_000 * n, max_new_tokens=50) for n in range(70)]
    settings = cluster(2, 8, heartbeat_ms=1_000, expiry_ms=5_000, max_queue_wait_ms=DEADLINE_MS)
    world = run(settings, burst + later, [Fault(0, FaultKind.FAULTY, "w0", duration_ms=30_000)])
    assert outcomes(world) == {"completed"}
    times = [at_ms for at_ms, offer in offers(world) if offer.worker == "w0"]
    probes = [at_ms for at_ms in times if 10_000 < at_ms < 30_000]
    assert probes and all(later - earlier >= FIRST_BACKOFF_MS for earlier, later in pairwise(probes))
    assert not world.cluster.routers["r0"].fleet.suspensions.suspended
    assert sum(at_ms > 30_000 for at_ms in times) > 5


@pytest.mark.parametrize("threshold", [2, 4])
def test_the_checker_notices_a_request_that_becomes_a_suspect_too_early_or_too_late(
    threshold: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quarantine, "_SUSPECT_CRASHES", threshold)
    killer = replace(POISON, name="p", at_ms=700, **POISONS["prefill"])
    failure = World(Schedule("blame", cluster(2, heartbeat_ms=1_000, expiry_ms=5_000), (killer,))).run()
    assert failure is not None and failure.invariant is Invariant.CRASH_LIMIT and "suspect" in failure.detail
