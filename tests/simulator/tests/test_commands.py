"""Output, exit status and plots of the simulator's commands."""

from __future__ import annotations

import json
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from tests.simulator.__main__ import app
from tests.simulator.commands import files, fuzz, plots
from tests.simulator.fuzz.generate import generate
from tests.simulator.tests.fuzz.mutants import MUTANTS
from tests.simulator.world import World

runner = CliRunner()


@pytest.fixture(autouse=True)
def working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_run_reports_metrics_and_writes_the_event_log() -> None:
    result = runner.invoke(app, "run router-loss --json --log log.txt")
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    assert report["violation"] is None and report["unmet"] == []
    assert report["metrics"]["request.first.outcome"] == "completed"
    log = Path("log.txt").read_text()
    assert "Submitted" in log and "→ SendOffer" in log


def test_unmet_expectation_fails_the_run() -> None:
    schedule = {
        "name": "x",
        "settings": {"workers": [{"name": "w0"}]},
        "requests": [{"name": "a"}],
        "expect": [{"metric": "request.a.tokens", "at_least": 9}],  # A request generates 8 tokens by default.
    }
    Path("x.json").write_text(json.dumps(schedule))
    result = runner.invoke(app, "run x.json")
    assert result.exit_code == 1 and "UNMET" in result.output


def test_missing_or_invalid_schedule_is_a_usage_error() -> None:
    result = runner.invoke(app, "run no-such-scenario")
    assert result.exit_code == 2 and "router-loss" in result.output
    Path("bad.json").write_text("{")
    assert runner.invoke(app, "run bad.json").exit_code == 2


@pytest.mark.parametrize(
    "command",
    [
        "fuzz --plot missing/f.png",
        "fuzz --save file/found",
        "run drain --log missing/log",
        "run drain --log .",
        "run drain --plot p.txt",
    ],
)
def test_unusable_output_path_is_rejected_while_parsing(command: str) -> None:
    Path("file").touch()
    result = runner.invoke(app, command)
    assert result.exit_code == 2 and "Invalid value" in result.output


@pytest.mark.slow
def test_fuzz_reports_coverage() -> None:
    result = runner.invoke(app, "fuzz --seeds 6 --start 50 --json")
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    assert (report["seeds"], report["start"], report["violations"]) == (6, 50, 0)
    assert report["coverage"]["router event"]["Submitted"] > 0 and report["events_median"] > 0


@pytest.mark.slow
def test_parallel_fuzzing_matches_serial_fuzzing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fuzz, "_SEEDS_PER_BATCH", 3)
    serial = [result for batch in fuzz.run_batches(range(6), jobs=1) for result in batch]
    parallel = [result for batch in fuzz.run_batches(range(6), jobs=2) for result in batch]
    assert sorted(parallel, key=lambda result: result.seed) == serial


def test_fuzz_saves_a_failure_that_run_reproduces() -> None:
    with MUTANTS["router transition/offered, reply-accepted"]():
        result = runner.invoke(app, "fuzz --seeds 1 --start 3 --json --save found")
        (failure,) = json.loads(result.stdout)["failures"]
        replay = runner.invoke(app, ["run", failure["file"]])
    assert (result.exit_code, failure["seed"], failure["invariant"]) == (1, 3, "fencing")
    assert replay.exit_code == 1 and "VIOLATION" in replay.output


@pytest.mark.slow
@pytest.mark.parametrize("command", ["run router-loss", "fuzz --seeds 3"])
def test_plot_option_writes_a_png(command: str) -> None:
    result = runner.invoke(app, f"{command} --plot plot.png")
    assert result.exit_code == 0, result.output
    assert Path("plot.png").read_bytes()[:4] == b"\x89PNG"


def test_timeline_rows_fit_the_lanes_and_do_not_overlap() -> None:
    world = World(generate(seed=12))
    assert world.run() is None
    assert sum(map(len, world.env.spans.values())) >= 5
    for name, spans in world.env.spans.items():
        rows = plots.lanes(spans)
        assert len(rows) <= world.cluster.workers[name].spec.lanes
        assert sum(map(len, rows)) == len(spans)
        for row in rows:
            for span, following in pairwise(row):
                assert span.start_ms <= span.decode_start_ms <= span.end_ms <= following.start_ms


@pytest.mark.slow
def test_timeline_marks_router_faults_and_omits_the_idle_end(monkeypatch: pytest.MonkeyPatch) -> None:
    axes: list[Any] = []
    monkeypatch.setattr("matplotlib.figure.Figure.savefig", lambda figure, *_, **__: axes.extend(figure.axes))
    world = World(files.load("router-loss"))
    world.run()
    plots.draw_run(world, Path("plot.png"))
    last_ms = max(span.end_ms for spans in world.env.spans.values() for span in spans)
    assert [[line.get_xdata()[0] for line in axis.lines] for axis in axes[1:]] == [[800.0], [800.0]]  # The crash.
    assert last_ms <= axes[-1].get_xlim()[1] < 1.1 * last_ms
