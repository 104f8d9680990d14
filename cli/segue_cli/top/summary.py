"""Render the default view of `segue top`: queues, cache hits, TTFT, failovers and the workers. It fits 80 columns."""

from __future__ import annotations

from collections import Counter, defaultdict
from datetime import datetime

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from segue_cli.decisions.records import format_duration
from segue_cli.decisions.requests import Request
from segue_cli.overview import Fleet, Overview, Traffic, Worker

_MIN_SHOWN_SLOWDOWN = 2.0
_MAX_SHOWN_FAILOVERS = 3
_BAR_CHARS = 10
_UNKNOWN_BUILD = "unknown"
_STATE_STYLES = {"ready": "green", "degraded": "yellow", "draining": "yellow", "unlisted": "yellow"}


def render(overview: Overview) -> RenderableType:
    """Build the whole screen. The workers come last, because a large fleet runs off the bottom."""
    lines = Table.grid(padding=(0, 2))
    lines.add_column(style="bold", no_wrap=True)
    lines.add_column(overflow="fold")

    fleet = overview.fleet
    rows: list[tuple[str, Text]] = []
    if fleet:
        rows += _fleet_rows(fleet, overview.router)
    else:
        rows.append(("router", Text(str(overview.fleet_error), "bold red")))
    if overview.traffic:
        rows += _traffic_rows(overview.traffic)
    else:
        rows.append(("requests", Text(str(overview.traffic_error), "yellow")))
    rows += _build_rows(overview)
    for label, text in rows:
        lines.add_row(label, text)

    if fleet and fleet.workers:
        return Group(lines, "", _workers(fleet))
    return lines


def _fleet_rows(fleet: Fleet, router: str) -> list[tuple[str, Text]]:
    workers = fleet.workers
    ready = sum(worker.state == "ready" for worker in workers)
    running = sum(worker.running for worker in workers)
    waiting = sum(worker.waiting for worker in workers)
    all_are_ready = ready > 0 and ready == len(workers)
    rows = [
        ("router", Text.assemble(f"{router} ", _state(fleet.readiness))),
        ("workers", Text(f"{ready} of {len(workers)} ready", "" if all_are_ready else "bold red")),
        ("queue", Text(f"{running} running, {waiting} waiting on workers, {fleet.queued} waiting in this router")),
    ]
    lost = [f"{worker.name} {worker.lost_s_ago} s ago" for worker in workers if worker.lost_s_ago is not None]
    if lost:
        rows.append(("lost", Text(", ".join(lost), "bold red")))
    eligible_tokens = sum(worker.standby_eligible_tokens for worker in workers)
    if eligible_tokens:
        share = sum(worker.standby_copied_tokens for worker in workers) / eligible_tokens
        rows.append(("standby", Text(f"{share:.0%} of {eligible_tokens:,} eligible running tokens have a copy")))
    return rows


def _build_rows(overview: Overview) -> list[tuple[str, Text]]:
    """Return a row for each build, such as `0.1.0+g7db3dccf0a: catalog, router, ingress, 2 workers`."""
    processes: defaultdict[str, list[str]] = defaultdict(list)
    if overview.catalog_build is not None:
        processes[overview.catalog_build].append("catalog")
    if overview.fleet:
        for build, service in overview.fleet.builds:
            processes[build].append(service)
        for build, count in _worker_builds(overview.fleet).items():
            processes[build].append(f"{count} worker{'' if count == 1 else 's'}")
    style = "yellow" if len(processes) > 1 else ""
    return [
        ("build", Text(f"{build or _UNKNOWN_BUILD}: {', '.join(names)}", style)) for build, names in processes.items()
    ]


def _worker_builds(fleet: Fleet) -> Counter[str]:
    return Counter(worker.build for worker in fleet.workers if worker.build is not None)


def _traffic_rows(traffic: Traffic) -> list[tuple[str, Text]]:
    if not traffic.requests:
        return [("requests", Text("none ended in the last hour"))]
    since = datetime.fromtimestamp(traffic.requests[-1].decided_ms / 1_000)
    incomplete = sum(request.outcome != "completed" for request in traffic.requests)
    rows = [("requests", Text(f"the latest {len(traffic.requests)}, since {since:%X}; {incomplete} unfinished"))]
    if traffic.hit_rate is not None:
        total = sum(traffic.tokens.values())
        tiers = (f"{tier} {count / total:.0%}" for tier, count in traffic.tokens.items() if tier != "computed")
        rows.append(("hit rate", Text(f"{traffic.hit_rate:.0%} of tokens: {', '.join(tiers)}")))
    if traffic.ttft_p50_ms is not None:
        percentiles = f"p50 {traffic.ttft_p50_ms:,.0f} ms, p95 {traffic.ttft_p95_ms:,.0f} ms"
        rows.append(("TTFT", Text(f"{percentiles}; median prediction error {traffic.prediction_error:.0%}")))
    rows += [("failover", _failover_line(request)) for request in traffic.failovers[:_MAX_SHOWN_FAILOVERS]]
    return rows


def _failover_line(request: Request) -> Text:
    """Return a text such as `12:00:05 req-1: w0 → w1 (worker-lost), 2 attempts, longest pause 840 ms, completed`."""
    began = datetime.fromtimestamp(request.decided_ms / 1_000)
    moves = [f"{each.from_worker or '?'} → {each.to_worker or '?'} ({each.reason})" for each in request.failovers]
    facts = [*moves, f"{request.attempts} attempt{'' if request.attempts == 1 else 's'}"]
    if request.longest_pause_ms is not None:
        bound = "at least " if request.is_partial else ""
        facts.append(f"longest pause {bound}{format_duration(request.longest_pause_ms)}")
    facts.append(request.outcome)
    return Text(f"{began:%X} {request.request_id}: {', '.join(facts)}", "red" if request.error else "yellow")


def _workers(fleet: Fleet) -> Table:
    table = Table(box=None, header_style="bold", pad_edge=False, collapse_padding=True)
    table.add_column("worker", overflow="fold")
    table.add_column("state", no_wrap=True)
    for heading in ("running", "waiting", "queue ms", "step ms", "KV in use", "cached"):
        table.add_column(heading, justify="right", no_wrap=True)

    several_models = len({tuple(worker.models) for worker in fleet.workers}) > 1
    several_builds = len(_worker_builds(fleet)) > 1
    for worker in fleet.workers:
        name = Text(worker.name)
        if several_models:
            name.append(f"\n{', '.join(worker.models)}", "dim")
        if several_builds and worker.build is not None:
            name.append(f"\n{worker.build or _UNKNOWN_BUILD}", "dim")
        cells: list[RenderableType] = [name, _state(worker.state)]
        has_heartbeat = worker.kv_total_tokens > 0
        if has_heartbeat:
            cells += [f"{worker.running}/{worker.lanes}", str(worker.waiting), f"{worker.queue_ms:,.0f}"]
            cells += [_pace_cell(worker), *_kv_cells(worker)]
        table.add_row(*cells)
    return table


def _pace_cell(worker: Worker) -> Text:
    """Return the time of a decode step, with the slowdown if that is large, as in `200 (10x)`."""
    cell = Text(f"{worker.step_ms:,.0f}" if worker.step_ms else "-")
    if worker.slowdown >= _MIN_SHOWN_SLOWDOWN:
        cell.append(f" ({worker.slowdown:.0f}x)", "yellow")
    return cell


def _kv_cells(worker: Worker) -> list[RenderableType]:
    """Return the cells "KV in use" and "cached". With 30% in use and 20% cached, the bar is `███▒▒·····`."""
    used = worker.kv_used_tokens / worker.kv_total_tokens
    cached = worker.kv_cached_tokens / worker.kv_total_tokens
    used_chars = round(used * _BAR_CHARS)
    filled_chars = round((used + cached) * _BAR_CHARS)
    bar = ("█" * used_chars).ljust(filled_chars, "▒").ljust(_BAR_CHARS, "·")
    return [Text.assemble((bar, "cyan"), f"{used:5.0%}"), f"{cached:.0%}"]


def _state(state: str) -> Text:
    return Text(state, _STATE_STYLES.get(state, "bold red"))
