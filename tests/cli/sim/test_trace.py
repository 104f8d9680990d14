"""`segue sim trace`: its JSON, tables and plot."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from segue.simulation.traces.comparison import Grid
from segue.simulation.traces.costs import ReportError
from segue.simulation.traces.replay import PolicyName
from segue.simulation.traces.trace_file import BUNDLED_TRACES, read_trace
from segue_cli.sim.app import app
from segue_cli.sim.trace_plot import plot_trace

TRACE = "dynamo_mooncake_trace_1000.jsonl"
COMMAND = f"trace {TRACE} --limit 20 --tiers +object --load 0.6 --seeds 2"


@pytest.mark.slow
def test_json_has_every_cell_and_policy(tmp_path: Path) -> None:
    document = json.loads(CliRunner().invoke(app, f"{COMMAND} --json --plot {tmp_path}/plot.png").stdout)
    assert [(cell["load"], cell["error"]) for cell in document["cells"]] == [(0.6, "redrawn"), (0.6, "persistent")]
    assert all(list(cell["policies"]) == list(PolicyName) for cell in document["cells"])
    assert 0 < document["untimed"]["segue"]["hit_rate"] <= document["untimed"]["unbounded"]["hit_rate"]
    assert (tmp_path / "plot.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.slow
def test_tables_fit_80_columns() -> None:
    text = CliRunner().invoke(app, COMMAND, env={"COLUMNS": "80"}).stdout
    assert "persistent" in text and "longest-prefix" in text and "…" not in text
    assert max(map(len, text.splitlines())) <= 80


@pytest.mark.parametrize("folder", ["./", "missing/"])
def test_only_a_bare_name_refers_to_a_bundled_trace(folder: str) -> None:
    assert CliRunner().invoke(app, ["trace", folder + TRACE]).exit_code == 2


def test_the_plot_has_scales_and_omits_the_warmup() -> None:
    grid = Grid(workers=2, policies=(PolicyName.ROUND_ROBIN,), errors=(ReportError.PERSISTENT,))
    distribution, heat_map, _colorbar = plot_trace(TRACE, read_trace(BUNDLED_TRACES / TRACE, 8), grid).axes
    assert len(distribution.lines[0].get_path()) == 2 * 6 + 1  # One step for each of the six requests after warm-up.
    assert heat_map.get_xlim()[0] > 0 and len(heat_map.get_xticks())
