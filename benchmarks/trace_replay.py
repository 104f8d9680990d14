"""Compare routing policies on a recorded or generated trace and simulated workers (support/traces/README.md)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console
from rich.table import Table

from benchmarks.support.report import save_report
from benchmarks.support.traces.comparison import Grid, GridResult, compare
from benchmarks.support.traces.costs import ReportError, TierSet
from benchmarks.support.traces.generator import DEFAULT_REQUESTS, SHAPES, generate_trace
from benchmarks.support.traces.hit_rate import UNTIMED_POLICIES, HitRate, untimed_hit_rate
from benchmarks.support.traces.replay import PolicyName, Summary
from benchmarks.support.traces.trace_file import TraceError, TraceRequest, read_trace
from segue_cli.output import bar, print_json
from tests.simulator.commands import outputs

app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)


@app.command()
def trace(
    source: Annotated[
        str,
        typer.Argument(
            metavar="FILE|chat|agent",
            help="A recorded trace (JSON lines: timestamp, input_length, output_length, hash_ids), "
            "or the shape of a trace to generate. Write ./chat for a file of that name.",
        ),
    ],
    workers: Annotated[int, typer.Option(min=1, max=4_096, metavar="N", help="Number of simulated workers.")] = 8,
    policy: Annotated[
        list[PolicyName] | None, typer.Option(help="Routing policy; repeatable.", show_default="all")
    ] = None,
    tiers: Annotated[
        list[TierSet] | None, typer.Option(help="Tiers that workers restore from; repeatable.", show_default="all")
    ] = None,
    load: Annotated[
        list[float] | None,
        typer.Option(
            min=0.01,
            max=4.0,
            metavar="SHARE",
            help="Share of capacity that round robin would use; repeatable.",
            show_default="0.3, 0.6, 0.85, 1.1",
        ),
    ] = None,
    error: Annotated[
        list[ReportError] | None,
        typer.Option(help="Error in the costs that workers report; repeatable.", show_default="redrawn, persistent"),
    ] = None,
    seeds: Annotated[int, typer.Option(min=1, max=99, metavar="N", help="Report the median of N runs.")] = 3,
    limit: Annotated[
        int | None,
        typer.Option(
            min=1,
            metavar="N",
            help="Replay only the first N requests.",
            show_default=f"all of a file, {DEFAULT_REQUESTS} of a shape",
        ),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON document instead of tables.")] = False,
    plot: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE.png",
            callback=outputs.picture,
            help="Plot TTFT distributions and each worker's work over time.",
        ),
    ] = None,
) -> None:
    """Replay a trace under each routing policy and report TTFT, cache hits and load balance."""
    grid = Grid(
        workers=workers,
        policies=tuple(dict.fromkeys(policy or Grid.policies)),
        tiers=tuple(dict.fromkeys(tiers or Grid.tiers)),
        loads=tuple(dict.fromkeys(load or Grid.loads)),
        errors=tuple(dict.fromkeys(error or Grid.errors)),
        seeds=seeds,
    )
    trace_name = Path(source).name
    try:
        requests = _load_requests(source, limit)
    except (TraceError, OSError) as failure:
        Console(stderr=True).print(str(failure), style="red", markup=False, highlight=False)
        raise typer.Exit(2) from failure
    with bar(as_json) as progress:
        task = progress.add_task("replays", total=None, note="")
        results = compare(requests, grid, lambda done, total: progress.update(task, completed=done, total=total))
    hit_rates = {name: untimed_hit_rate(requests, name, workers) for name in UNTIMED_POLICIES}
    document = _to_json(trace_name, results, hit_rates)
    save_report("trace_replay", document)
    if as_json:
        print_json(document)
    else:
        _print_tables(results, hit_rates)
    if plot is not None:
        from benchmarks.support.traces.plot import plot_trace  # Importing matplotlib is slow.

        plot_trace(trace_name, requests, grid).savefig(plot, dpi=110)


def _load_requests(source: str, limit: int | None) -> list[TraceRequest]:
    """Generate the shape that `source` names, or else read it as a file."""
    if source in SHAPES:
        return generate_trace(SHAPES[source], limit or DEFAULT_REQUESTS)
    try:
        return read_trace(Path(source), limit)
    except FileNotFoundError as error:
        raise TraceError(f"{source} does not exist: name a trace file, or a shape ({', '.join(SHAPES)})") from error


def _to_json(name: str, results: Sequence[GridResult], hit_rates: Mapping[str, HitRate]) -> dict[str, object]:
    return {
        "trace": name,
        "cells": [
            {
                "tiers": result.tiers.value,
                "load": result.load,
                "error": result.error.value,
                "policies": {policy: _summary_to_json(summary) for policy, summary in result.policies.items()},
            }
            for result in results
        ],
        "untimed": {
            policy: {"hit_rate": round(result.hit_rate, 4), "max_over_mean_work": round(result.max_over_mean_work, 4)}
            for policy, result in hit_rates.items()
        },
    }


def _summary_to_json(summary: Summary) -> dict[str, object]:
    return {
        "ttft_ms": {name: round(getattr(summary, name), 2) for name in ("mean", "p50", "p90", "p99")},
        "hit_by_tier": {tier: round(share, 4) for tier, share in summary.hit_by_tier.items()},
        "recomputed_tokens": int(summary.recomputed_tokens),
        "max_over_mean_busy": round(summary.max_over_mean_busy, 4),
        "max_over_mean_work": round(summary.max_over_mean_work, 4),
        "decisions_per_s": round(summary.decisions_per_s),
    }


def _print_tables(results: Sequence[GridResult], hit_rates: Mapping[str, HitRate]) -> None:
    console = Console(highlight=False)
    for result in results:
        table = Table("policy", box=None, header_style="bold")
        for heading in ("mean", "p50", "p90", "p99", "hits", "max/mean busy"):
            table.add_column(heading, justify="right", overflow="fold")
        for policy, summary in result.policies.items():
            times = [f"{value:,.0f}" for value in (summary.mean, summary.p50, summary.p90, summary.p99)]
            hits = sum(summary.hit_by_tier.values())
            table.add_row(policy.value, *times, f"{hits:.1%}", f"{summary.max_over_mean_busy:.2f}")
        console.print(f"TTFT in ms: tiers {result.tiers.value}, load {result.load}, report error {result.error.value}")
        console.print(table, "")
    table = Table("policy", "block hit rate", "max/mean work", box=None, header_style="bold")
    for name, untimed in hit_rates.items():
        table.add_row(name, f"{untimed.hit_rate:.3f}", f"{untimed.max_over_mean_work:.2f}")
    console.print("Untimed replay with one cache tier", table)


def main() -> None:
    """Run the command line."""
    app()


if __name__ == "__main__":
    main()
