"""The `fuzz` command runs random fault schedules on all cores, and shrinks and saves the ones that fail."""

from __future__ import annotations

import gc
import json
import os
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import asdict, replace
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn, TimeRemainingColumn
from rich.table import Table

from tests.simulator.commands import files, outputs, plots
from tests.simulator.fuzz.generate import generate
from tests.simulator.fuzz.runner import SeedResult, Summary, run_seed, summarize
from tests.simulator.fuzz.shrink import shrink

_SEEDS_PER_BATCH = 25
_MAX_SAVED_FAILURES = 5
_MAX_LISTED_FAILURES = 20
_stderr = Console(stderr=True)


def fuzz(
    seeds: Annotated[int, typer.Option(min=1, metavar="N", help="Number of random schedules.")] = 2_000,
    start: Annotated[int, typer.Option(min=0, metavar="S", help="The first seed.")] = 0,
    jobs: Annotated[
        int | None, typer.Option(min=1, metavar="J", help="Number of processes.", show_default="one per core")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON instead of tables.")] = False,
    save: Annotated[
        Path | None,
        typer.Option(metavar="FOLDER", callback=outputs.folder, help="Shrink the first failures and save them there."),
    ] = None,
    plot: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE.png",
            callback=outputs.picture,
            help="Plot the TTFT distribution and the events and faults per schedule.",
        ),
    ] = None,
) -> None:
    """Run random fault schedules. Exit with status 1 if any violates an invariant."""
    started_at = time.monotonic()
    bar = Progress(
        TextColumn("{task.description}"),
        BarColumn(),
        MofNCompleteColumn(),
        TextColumn("{task.fields[note]}"),
        TimeElapsedColumn(),
        TimeRemainingColumn(),
        console=_stderr,
        transient=True,
        disable=not _stderr.is_terminal,
    )
    results: list[SeedResult] = []
    with bar:
        task = bar.add_task("schedules", total=seeds, note="")
        failed = 0
        for batch in run_batches(range(start, start + seeds), jobs or os.cpu_count() or 1):
            results += batch
            failed += sum(result.failure is not None for result in batch)
            bar.update(task, advance=len(batch), note=f"{failed} failed" if failed else "")

    summary = summarize(results)
    saved: dict[int, str] = {}
    if save is not None:
        for seed in list(summary.failures)[:_MAX_SAVED_FAILURES]:
            saved[seed] = _shrink_and_save(seed, save)
    seconds = time.monotonic() - started_at

    if plot is not None:
        plots.draw_fuzz(results, plot)
    if as_json:
        sys.stdout.write(json.dumps(_to_json(summary, start, seconds, saved), indent=2) + "\n")
    else:
        _print_summary(summary, seconds, saved)
    raise typer.Exit(1 if summary.failures else 0)


def run_batches(seeds: range, jobs: int) -> Iterator[list[SeedResult]]:
    """Run the seeds in up to `jobs` processes, and yield each batch of results as it finishes."""
    batches = [seeds[begin : begin + _SEEDS_PER_BATCH] for begin in range(0, len(seeds), _SEEDS_PER_BATCH)]
    if jobs == 1 or len(batches) == 1:
        for batch in batches:
            yield _run_batch(batch)
        return
    # Freezing keeps the garbage collector from rescanning imported modules during the run.
    with ProcessPoolExecutor(min(jobs, len(batches)), initializer=gc.freeze) as pool:
        try:
            for future in as_completed([pool.submit(_run_batch, batch) for batch in batches]):
                yield future.result()
        finally:
            pool.shutdown(wait=False, cancel_futures=True)


def _run_batch(seeds: range) -> list[SeedResult]:
    return [run_seed(seed) for seed in seeds]


def _shrink_and_save(seed: int, folder: Path) -> str:
    shrunk = shrink(generate(seed))
    return str(files.save(replace(shrunk, note="shrunk from its seed; it breaks the same invariant"), folder))


def _to_json(summary: Summary, start: int, seconds: float, saved: dict[int, str]) -> dict[str, object]:
    """Build the `--json` output. `saved` maps a failing seed to the path of its shrunk schedule."""
    coverage: dict[str, dict[str, int]] = {}
    for name, count in summary.coverage.items():
        category, counter = name.split("/", 1)
        coverage.setdefault(category, {})[counter] = count
    failures = [
        {"seed": seed, "file": saved.get(seed), **asdict(failure)}
        for seed, failure in list(summary.failures.items())[:_MAX_LISTED_FAILURES]
    ]
    return {
        "seeds": summary.seeds,
        "start": start,
        "violations": len(summary.failures),
        "events_median": summary.events_median,
        "faults_median": summary.faults_median,
        "seconds": round(seconds, 1),
        "coverage": coverage,
        "missing": summary.missing,
        "failures": failures,
    }


def _print_summary(summary: Summary, seconds: float, saved: dict[int, str]) -> None:
    console = Console()
    table = Table("reached", box=None, header_style="bold")
    table.add_column("times", justify="right")
    for name, count in summary.coverage.items():
        table.add_row(name, f"{count:,}")
    console.print(table)
    for name in summary.missing:
        console.print(f"never reached: {name}", markup=False)
    for seed, failure in list(summary.failures.items())[:_MAX_LISTED_FAILURES]:
        where = f" → {saved[seed]}" if seed in saved else ""
        console.print(f"seed {seed}: {failure.invariant}: {failure.detail}{where}", style="red", markup=False)
    console.print(
        f"{summary.seeds} schedules in {seconds:.1f} s, {len(summary.failures)} violated an invariant; "
        f"median {summary.events_median:g} events and {summary.faults_median:g} faults",
        style="red" if summary.failures else "green",
    )
