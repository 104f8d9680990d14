"""The `trace_replay` benchmark: its JSON, tables and plot."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from benchmarks.support.traces.comparison import Grid
from benchmarks.support.traces.costs import ReportError
from benchmarks.support.traces.generator import CHAT, generate_trace
from benchmarks.support.traces.plot import plot_trace
from benchmarks.support.traces.replay import PolicyName
from benchmarks.trace_replay import app

pytestmark = pytest.mark.slow

COMMAND = "chat --limit 20 --tiers +object --load 0.6 --seeds 2"


@pytest.fixture(autouse=True)
def report_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("benchmarks.support.report.REPORTS", tmp_path)


def test_json_has_every_cell_and_policy(tmp_path: Path) -> None:
    document = json.loads(CliRunner().invoke(app, f"{COMMAND} --json --plot {tmp_path}/plot.png").stdout)
    assert [(cell["load"], cell["error"]) for cell in document["cells"]] == [(0.6, "redrawn"), (0.6, "persistent")]
    assert all(list(cell["policies"]) == list(PolicyName) for cell in document["cells"])
    assert 0 < document["untimed"]["segue"]["hit_rate"] <= document["untimed"]["unbounded"]["hit_rate"]
    assert (tmp_path / "plot.png").read_bytes().startswith(b"\x89PNG")


def test_tables_fit_80_columns() -> None:
    text = CliRunner().invoke(app, COMMAND, env={"COLUMNS": "80"}).stdout
    assert "persistent" in text and "longest-prefix" in text and "…" not in text
    assert max(map(len, text.splitlines())) <= 80


def test_a_file_is_read_even_if_it_has_the_name_of_a_shape(tmp_path: Path) -> None:
    rows = [{"timestamp": ms, "input_length": 700, "output_length": 20, "hash_ids": [1, ms]} for ms in (100, 200)]
    (tmp_path / "chat").write_text("\n".join(map(json.dumps, rows)))
    command = f"{tmp_path}/chat --policy segue --tiers local --load 0.6 --seeds 1 --json"
    assert json.loads(CliRunner().invoke(app, command).stdout)["untimed"]["unbounded"]["hit_rate"] == 0.25


@pytest.mark.parametrize("source", ["missing/chat", "chats"])
def test_the_error_for_a_missing_file_lists_the_shapes(source: str) -> None:
    result = CliRunner().invoke(app, [source])
    assert result.exit_code == 2 and "(chat, agent)" in result.stderr


def test_the_plot_has_scales_and_omits_the_warmup() -> None:
    grid = Grid(workers=2, policies=(PolicyName.ROUND_ROBIN,), errors=(ReportError.PERSISTENT,))
    distribution, heat_map, _colorbar = plot_trace("chat", generate_trace(CHAT, 8), grid).axes
    assert len(distribution.lines[0].get_path()) == 2 * 6 + 1  # One step for each of the six requests after warm-up.
    assert heat_map.get_xlim()[0] > 0 and len(heat_map.get_xticks())
