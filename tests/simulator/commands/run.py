"""The `run` command runs one built-in scenario or schedule file in the fault simulator."""

from __future__ import annotations

import json
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console
from rich.table import Table

from tests.simulator.commands import files, outputs, plots
from tests.simulator.core.schedule import Schedule, ScheduleError
from tests.simulator.metrics import Metrics, collect_metrics, metric_value, unmet_expectations
from tests.simulator.world import Failure, World

_MAX_LISTED_REQUESTS = 40
_stderr = Console(stderr=True)


def run(
    name_or_path: Annotated[
        str, typer.Argument(metavar="FILE|SCENARIO", help="A schedule file, or a scenario's name.")
    ],
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON instead of tables.")] = False,
    log: Annotated[
        Path | None,
        typer.Option(metavar="FILE", callback=outputs.file, help="Write every event and effect to this file."),
    ] = None,
    plot: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE.png",
            callback=outputs.picture,
            help="Plot the TTFT distribution and a timeline of each worker.",
        ),
    ] = None,
) -> None:
    """Run one schedule. Exit with status 1 if it violates an invariant or misses one of its expectations."""
    try:
        schedule = files.load(name_or_path)
    except ScheduleError as error:
        _stderr.print(str(error), style="red", markup=False, highlight=False)
        raise typer.Exit(2) from None

    world = World(schedule)
    failure = world.run()
    metrics = collect_metrics(world, failure)
    unmet = unmet_expectations(schedule.expect, metrics)

    if log is not None:
        log.write_text("".join(line + "\n" for line in world.log_lines()))
    if plot is not None:
        plots.draw_run(world, plot)
    if as_json:
        sys.stdout.write(json.dumps(_to_json(schedule, failure, unmet, metrics), indent=2) + "\n")
    else:
        _print_report(schedule, failure, unmet, metrics)
    raise typer.Exit(1 if failure is not None or unmet else 0)


def _to_json(schedule: Schedule, failure: Failure | None, unmet: list[str], metrics: Metrics) -> dict[str, object]:
    return {
        "name": schedule.name,
        "seed": schedule.seed if schedule.seed >= 0 else None,
        "violation": asdict(failure) if failure is not None else None,
        "unmet": unmet,
        "metrics": metrics,
    }


def _print_report(schedule: Schedule, failure: Failure | None, unmet: list[str], metrics: Metrics) -> None:
    console = Console()
    console.print(schedule.name, style="bold", markup=False)
    if schedule.note:
        console.print(schedule.note, markup=False)

    table = Table("request", "outcome", box=None, header_style="bold")
    for name in ("tokens", "TTFT ms", "attempts", "tier"):
        table.add_column(name, justify="right")
    table.add_column("workers")
    for request in schedule.requests[:_MAX_LISTED_REQUESTS]:
        columns = ("outcome", "tokens", "ttft_ms", "attempts", "tier", "workers")
        row = [metrics.get(f"request.{request.name}.{column}", "-") for column in columns]
        table.add_row(request.name, *(value if isinstance(value, str) else f"{value:g}" for value in row))
    console.print(table)
    if len(schedule.requests) > _MAX_LISTED_REQUESTS:
        console.print(f"… and {len(schedule.requests) - _MAX_LISTED_REQUESTS} more requests")

    for expected in schedule.expect:
        bounds = [expected.equals] if expected.equals else []
        bounds += [f">= {expected.at_least:g}"] if expected.at_least is not None else []
        bounds += [f"<= {expected.at_most:g}"] if expected.at_most is not None else []
        value = metric_value(expected.metric, metrics)
        console.print(f"  {expected.metric} = {'-' if value is None else value} ({' and '.join(bounds)})", markup=False)
    for line in unmet:
        console.print(f"UNMET: {line}", style="red", markup=False)

    if failure is None:
        console.print(f"{metrics['run.events']:g} events, no invariant violated", style="green")
        return
    console.print(f"VIOLATION after {failure.step} events, {failure.at_ms:.3f} ms: {failure.invariant}", style="red")
    console.print(failure.detail, markup=False)
    for line in failure.tail:
        console.print(line, style="dim", markup=False, highlight=False)
