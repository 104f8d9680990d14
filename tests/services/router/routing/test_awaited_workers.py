"""The workers for whose capacity an interrupted stream waits."""

from __future__ import annotations

from dataclasses import replace

from segue.protocol.messages import Load
from segue_router.routing.filters import MAX_AWAITED_WORKERS
from tests.services.router.routing.support import fleet_of, heartbeat, make_request, plan_for

STREAM = replace(make_request(1_000), interrupted=True)
FULL = Load(active=4, queue_full=True)


def test_a_stream_awaits_only_busy_workers_that_could_run_it() -> None:
    fleet = fleet_of(
        heartbeat("full", load=FULL),
        heartbeat("idle"),
        heartbeat("refused", load=FULL),
        heartbeat("draining", load=FULL, draining=True),
        replace(heartbeat("short", load=FULL), max_context=512),
        replace(heartbeat("other-variant", load=FULL), models=("other",)),
    )
    assert plan_for(fleet, replace(STREAM, refused_by=("refused",))).awaited_workers == ("full",)


def test_one_stream_awaits_a_few_workers_of_a_large_fleet_and_many_streams_await_most() -> None:
    fleet = fleet_of(*(heartbeat(f"w{index}", load=FULL) for index in range(200)))
    plans = [plan_for(fleet, replace(STREAM, request_id=f"s{index}")) for index in range(60)]
    assert all(plan.obstacle and len(plan.awaited_workers) == MAX_AWAITED_WORKERS for plan in plans)
    assert len({worker for plan in plans for worker in plan.awaited_workers}) > 160
