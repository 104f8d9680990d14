"""Under sustained load, every request that fits a worker starts within a bound, and no reservation stalls a tenant."""

from __future__ import annotations

import math
import random
from dataclasses import replace

import pytest

from segue_worker.controller.effects import Reply
from tests.simulator.checks.invariants import Invariant
from tests.simulator.core.schedule import RequestSpec, Schedule, Settings, WorkerSpec
from tests.simulator.world import World

CAPACITY = 1_024  # Tokens of KV cache per worker.
ANSWER_MS = 1_000.0
WORKER = WorkerSpec(
    "w0", lanes=32, pages=CAPACITY // 16, context=CAPACITY, max_requests=64, prefill_ms=0.01, decode_ms=ANSWER_MS / 8
)
START_MS = 500.0


def small(tenants: int, routers: int, gap_ms: float, until_ms: float) -> list[RequestSpec]:
    """Return requests of 64 tokens. One every 90 ms keeps a worker 70 % full."""
    return [
        RequestSpec(f"s{n}", START_MS + n * gap_ms, "", 0, 56, 8, -1, 60_000, f"t{n % tenants}", router=n % routers)
        for n in range(int(until_ms / gap_ms))
    ]


def large(name: str, at_ms: float, tenant: str, tokens: int = 640, router: int = 0) -> RequestSpec:
    return RequestSpec(name, at_ms, "", 0, tokens - 8, 8, -1, 120_000, tenant, router=router)


def schedule(requests: list[RequestSpec], bound_ms: float, workers: int = 1, routers: int = 1) -> Schedule:
    specs = tuple(replace(WORKER, name=f"w{index}") for index in range(workers))
    settings = Settings(specs, routers, tokens_per_delta=4, checkpoints=False, start_within_ms=bound_ms)
    settings = replace(settings, max_queue_size=1_024, max_queue_wait_ms=math.inf)  # No request is shed.
    return Schedule("starvation", settings, tuple(requests))


def run(plan: Schedule) -> World:
    world = World(plan)
    failure = world.run()
    assert failure is None, failure.detail
    return world


def saving_workers(world: World) -> set[str]:
    return {
        node
        for _, node, _, effects in world.env.log
        if any(isinstance(effect, Reply) and effect.reply.load.starvation_reservations for effect in effects)
    }


@pytest.mark.slow
@pytest.mark.parametrize(("tenants", "routers", "workers"), [(1, 1, 1), (4, 2, 1), (1, 3, 2), (20, 3, 2)])
def test_a_large_request_gets_room_on_one_worker_while_small_ones_keep_passing(
    tenants: int, routers: int, workers: int
) -> None:
    requests = [*small(tenants, routers, 90 / workers, until_ms=7_500), large("large", 2_000, "t0", 896)]
    plan = schedule(requests, 5_500, workers, routers)
    assert len(saving_workers(run(plan))) == 1

    failure = World(replace(plan, settings=replace(plan.settings, starved_ms=math.inf))).run()
    assert failure is not None and (failure.invariant, failure.detail.split()[0]) == (Invariant.STARVATION, "large")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_every_request_starts_within_a_bound(seed: int) -> None:
    rng = random.Random(seed)
    tenants = rng.choice((1, 3, 12))
    routers = rng.randint(1, 3)
    workers = rng.randint(1, 2)
    count = rng.randint(1, 3)
    requests = small(tenants, routers, rng.uniform(100, 130) / workers, until_ms=40_000)
    for index in range(count):
        tenant = f"t{rng.randrange(tenants)}"
        tokens = rng.randint(800, CAPACITY)
        requests.append(large(f"l{index}", rng.uniform(2_000, 6_000), tenant, tokens, rng.randrange(routers)))
    # Each large request may wait to become starved, for the rest that other tenants are owed, and for answers to end.
    assert saving_workers(run(schedule(requests, count * 9_000, workers, routers)))


@pytest.mark.slow
@pytest.mark.parametrize("routers", [1, 3])
def test_a_greedy_tenant_with_large_requests_does_not_stall_the_others(routers: int) -> None:
    greedy = [large(f"g{index}", 2_000 + index, "greedy", CAPACITY, index % routers) for index in range(12)]
    world = run(schedule([*small(3, routers, 250, until_ms=40_000), *greedy], 0, routers=routers))
    calls = world.cluster.ingress.calls
    assert saving_workers(world) and {call.outcome for call in calls.values()} == {"completed"}
    waits_ms = sorted(
        world.env.accepted_at_ms[name] - call.spec.at_ms for name, call in calls.items() if name[0] == "s"
    )
    # A request waits for the running answers to end and for the greedy one, and at worst until it is starved itself.
    assert waits_ms[-1] < 2_000 + 2 * ANSWER_MS and waits_ms[len(waits_ms) // 3] < 50
    assert sum(world.env.accepted_at_ms[spec.name] < 40_000 for spec in greedy) >= 5


def test_a_router_gets_an_assignment_on_a_worker_that_another_router_keeps_full() -> None:
    flood = [replace(spec, at_ms=START_MS + index) for index, spec in enumerate(small(1, 1, 1, until_ms=20))]
    late = RequestSpec("late", 1_000, tenant="t0", router=1)
    plan = schedule([*flood, late], 0, routers=2)
    world = run(replace(plan, settings=replace(plan.settings, workers=(replace(WORKER, max_requests=2),))))
    assert world.env.accepted_at_ms["late"] - late.at_ms < 2_000 + 2.5 * ANSWER_MS


@pytest.mark.matrix
@pytest.mark.parametrize("routers", [1, 2])
@pytest.mark.parametrize("max_requests", [2, 64], ids=["max-requests", "kv-cache"])
def test_interactive_requests_do_not_wait_for_their_tenants_background_work(routers: int, max_requests: int) -> None:
    background = [RequestSpec(f"b{n}", START_MS + n, "", 0, 400, 48, -1, 120_000, priority=1) for n in range(4)]
    interactive = [replace(large(f"i{n}", 2_500 + n, "t", 400), router=routers - 1) for n in range(3)]
    plan = schedule([*background, *interactive], 0, routers=routers)
    worker = replace(WORKER, max_requests=max_requests)
    world = run(replace(plan, settings=replace(plan.settings, workers=(worker,))))
    assert {call.outcome for call in world.cluster.ingress.calls.values()} == {"completed"}
    waits_ms = sorted(world.env.accepted_at_ms[spec.name] - spec.at_ms for spec in interactive)
    assert waits_ms[1] < ANSWER_MS and waits_ms[2] < 2.5 * ANSWER_MS, waits_ms  # The worker holds two of them.
