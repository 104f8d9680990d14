"""What the pictures and tables of `segue sim` show."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from cli.sim import plots
from cli.sim.app import app
from libs.simulation.traces import suite
from libs.simulation.traces.costs import Error, TierSet
from libs.simulation.traces.recorded import SHIPPED
from libs.simulation.traces.replay import Figures

TRACE = SHIPPED / "dynamo_mooncake_trace_1000.jsonl"


@pytest.fixture
def drawn(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Any]]:
    from matplotlib import pyplot

    axes: list[Any] = []
    monkeypatch.setattr(plots, "_save", lambda figure, _: axes.extend(figure.axes))
    yield axes
    pyplot.close("all")


def test_a_trace_is_drawn_with_scales_and_without_calibration(drawn: list[Any]) -> None:
    plots.draw(suite.Wanted(TRACE, 2, ("round-robin",), errors=(Error.PERSISTENT,), limit=8), Path())
    shares, heat = drawn[:2]
    assert len(shares.lines[0].get_xdata()) == 1 + 6
    assert heat.get_xlim()[0] > 0 and len(heat.get_xticks()) and heat.images[0].colorbar is not None


def test_a_narrow_table_cuts_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    one = Figures(1e5, 1e5, 1e5, 1e5, {}, 0, 1.0, 1.0, 1.0)
    cell = suite.Cell(TierSet.OBJECT, 0.85, Error.PERSISTENT, {"longest-prefix": one})
    monkeypatch.setattr(suite, "compare", lambda *_: [cell])
    done = CliRunner().invoke(app, ["trace", str(TRACE), "--limit", "2"], env={"COLUMNS": "80"})
    assert "persistent" in done.stdout and "…" not in done.stdout
