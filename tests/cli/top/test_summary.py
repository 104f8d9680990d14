"""The default view of `segue top`, from the services' messages to the screen."""

from __future__ import annotations

from io import StringIO
from typing import Any

from rich.console import Console

from segue.contracts.v1 import common_pb2, decisions_pb2, router_pb2
from segue_cli.overview import NO_CATALOG, Fleet, Overview, summarize_traffic, summarize_worker, summarize_workers
from segue_cli.top.summary import render


def screen(overview: Overview) -> list[str]:
    """Render at 80 columns, and return the lines with single spaces."""
    console = Console(file=StringIO(), width=80)
    console.print(render(overview))
    return [" ".join(line.split()) for line in console.file.getvalue().splitlines()]


def record(
    request_id: str, ttft_ms: float | None, usage: dict[str, Any], **fields: Any
) -> decisions_pb2.DecisionRecord:
    """A decision whose first offer was declined, and whose second one was predicted to take 100 ms."""
    outcome = decisions_pb2.ATTEMPT_OUTCOME_COMPLETED if ttft_ms else decisions_pb2.ATTEMPT_OUTCOME_CANCELLED
    attempts = [
        decisions_pb2.DecisionAttempt(outcome=decisions_pb2.ATTEMPT_OUTCOME_DECLINED, predicted_ttft_ms=1),
        decisions_pb2.DecisionAttempt(
            choice=1, outcome=outcome, predicted_ttft_ms=100, measured_ttft_ms=ttft_ms, usage=usage
        ),
    ]
    ranked = [{"worker": "w0"}, {"worker": "w1"}]
    return decisions_pb2.DecisionRecord(
        request_id=request_id, decided_ms=10**12, ranked=ranked, attempts=attempts, **fields
    )


def test_workers_show_their_state_queue_and_kv_usage() -> None:
    load = {"active": 5, "waiting": 2, "queue_ms": 1_250, "pages": {"total": 100, "free": 50, "evictable": 20}}
    heartbeat = {"lanes": 8, "page_tokens": 16, "load": load, "pace": {"step_ms": 200, "slowdown": 9.8}}
    statuses = [
        router_pb2.WorkerStatus(endpoint={"worker": "busy"}, heartbeat=heartbeat, tunnels=2, listed=True),
        router_pb2.WorkerStatus(endpoint={"worker": "drained"}, listed=True),
        router_pb2.WorkerStatus(endpoint={"worker": "[silent]"}, listed=True),
    ]
    workers = [summarize_worker(status, drained={"drained"}, model_names={}) for status in statuses]
    fleet = Fleet(readiness="ready", queued=4, workers=workers)
    lines = screen(Overview("router:7000", fleet, traffic_error=NO_CATALOG))
    assert lines[1:3] == ["workers 1 of 3 ready", "queue 3 running, 2 waiting on workers, 4 waiting in this router"]
    assert "--catalog HOST:PORT" in lines[3]
    # Of 5 accepted requests, 2 wait and 3 run. Of 100 pages, 50 are free, 20 are cached and 30 are in use.
    assert lines[-3:] == [
        "busy ready 3/8 2 1,250 200 (10x) ███▒▒····· 30% 20%",
        "drained draining",
        "[silent] unreachable",
    ]


def test_each_process_shows_its_build_during_an_upgrade() -> None:
    builds = {"a": "2+gnew", "b": "2+gnew", "c": "2+gold", "d": ""}
    statuses = [{"endpoint": {"worker": name, "build": build}, "listed": True} for name, build in builds.items()]
    workers = summarize_workers(router_pb2.ListWorkersResponse(workers=statuses, lost_ms_ago={"e": 1}), set(), {})
    fleet = Fleet(readiness="ready", queued=0, workers=workers, builds=[("2+gold", "router"), ("", "ingress")])
    lines = screen(Overview("r:1", fleet, traffic_error=NO_CATALOG, catalog_build="2+gnew"))
    assert [line for line in lines if line.startswith("build ")] == [
        "build 2+gnew: catalog, 2 workers",
        "build 2+gold: router, 1 worker",
        "build unknown: ingress, 1 worker",
    ]
    assert lines[-5:] == ["c unreachable", "2+gold", "d unreachable", "unknown", "e lost"]


def test_a_lost_worker_stays_visible_whether_it_is_listed_gone_or_back() -> None:
    statuses = [
        router_pb2.WorkerStatus(endpoint={"worker": "listed"}, listed=True),
        router_pb2.WorkerStatus(endpoint={"worker": "back"}, heartbeat={"lanes": 8}, tunnels=2, listed=True),
    ]
    lost_ms_ago = {"gone": 90_000, "listed": 1_500, "back": 30_000}
    workers = summarize_workers(router_pb2.ListWorkersResponse(workers=statuses, lost_ms_ago=lost_ms_ago), set(), {})
    lines = screen(Overview("r:1", Fleet(readiness="ready", queued=0, workers=workers), traffic_error=NO_CATALOG))
    assert "workers 1 of 3 ready" in lines and "lost back 30 s ago, gone 90 s ago, listed 1 s ago" in lines
    assert lines[-3:] == ["back ready", "gone lost", "listed lost"]


def test_a_stale_pace_is_unknown_and_a_slow_prefill_shows() -> None:
    heartbeat = {"pace": {"step_ms": 31, "slowdown": 20, "age_ms": 214_000}, "prefill_pace": {"slowdown": 9}}
    status = router_pb2.WorkerStatus(endpoint={"worker": "w"}, heartbeat=heartbeat, tunnels=2, listed=True)
    worker = summarize_worker(status, drained=set(), model_names={})
    assert (worker.step_ms, worker.slowdown) == (0, 9)


def test_hit_rate_and_ttft_count_each_request_once() -> None:
    from_ssd = [{"tier": common_pb2.TIER_SSD, "tokens": 300}]
    warm = {"cached_tokens": 500, "restored_tokens": 300, "restored_by_tier": from_ssd, "computed_tokens": 100}
    traffic = summarize_traffic(
        [
            record("cold", ttft_ms=400, usage={"computed_tokens": 400}),
            record("cold", ttft_ms=1, usage={"cached_tokens": 9_000}, resumed_at=512),
            record("warm", ttft_ms=80, usage=warm),
            record("cancelled", ttft_ms=None, usage={}),
        ]
    )
    assert {request.worker for request in traffic.requests} == {"w1"}
    router, requests, hit_rate, ttft = screen(Overview("r:1", fleet_error="router at r:1: refused", traffic=traffic))
    assert "refused" in router and "the latest 3" in requests and "1 unfinished" in requests
    # The resumed record's hits on the device are left out.
    # The others have 1,000 tokens: 200 on the device, 300 from SSD and 500 computed.
    assert hit_rate == "hit rate 50% of tokens: device 20%, ram 0%, ssd 30%, peer 0%, object 0%"
    # The prediction of 100 ms is off by 25% of 80 ms, and by 75% of 400 ms. The nearest-rank median is the lower.
    assert ttft == "TTFT p50 80 ms, p95 400 ms; median prediction error 25%"


def test_a_preempted_request_that_resumes_has_the_outcome_of_its_last_plan() -> None:
    preempted = record("r", ttft_ms=400, usage={"computed_tokens": 400})
    resumed = record("r", ttft_ms=1, usage={"cached_tokens": 400}, resumed_at=9)
    preempted.attempts[-1].outcome = decisions_pb2.ATTEMPT_OUTCOME_PREEMPTED
    resumed.decided_ms += 1
    assert summarize_traffic([preempted]).requests[0].outcome == "preempted"
    (request,) = summarize_traffic([resumed, preempted]).requests
    assert (request.outcome, request.measured_ttft_ms) == ("completed", 400)


def test_an_idle_cluster_has_no_statistics() -> None:
    lines = screen(Overview("r:1", Fleet(readiness="no-map", queued=0, workers=[]), traffic=summarize_traffic([])))
    assert lines[-1] == "requests none ended in the last hour"


def test_the_share_with_standby_copies_is_that_of_all_workers_tokens() -> None:
    heartbeats = [
        {"standby_eligible_tokens": 3_000, "standby_copied_tokens": 3_000},
        {"standby_eligible_tokens": 1_000},
    ]
    workers = [summarize_worker(router_pb2.WorkerStatus(heartbeat=each), set(), {}) for each in heartbeats]
    lines = screen(Overview("r:1", Fleet(readiness="ready", queued=0, workers=workers), traffic_error=NO_CATALOG))
    assert "standby 75% of 4,000 eligible running tokens have a copy" in lines
