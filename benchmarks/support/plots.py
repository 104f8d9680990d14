"""Plot a comparison as a grid of bar charts, with one bar for each system."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from matplotlib.figure import Figure

from benchmarks.support.report import REPORTS, machine, progress


@dataclass(frozen=True)
class Bar:
    """A value with its label, and optionally the range of its repetitions."""

    value: float
    label: str
    span: tuple[float, float] | None = None


@dataclass(frozen=True)
class Panel:
    """One chart, with its bars by system. Systems that were not measured are missing."""

    title: str
    unit: str
    bars: Mapping[str, Bar]


def plot(name: str, title: str, systems: Sequence[str], rows: Sequence[Sequence[Panel]]) -> None:
    """Write `reports/<name>.png`. Axes are linear from zero."""
    height = 0.9 + len(rows) * (0.9 + 0.3 * len(systems))
    figure = Figure(figsize=(2.2 + 3.2 * len(rows[0]), height), layout="constrained")
    figure.suptitle(title, fontsize=11)
    figure.supxlabel(machine(), fontsize=8, color="gray")
    grid = figure.subplots(len(rows), len(rows[0]), sharey=True, squeeze=False)
    for row, axes in zip(rows, grid, strict=True):
        for panel, axis in zip(row, axes, strict=True):
            for position, system in enumerate(systems):
                bar = panel.bars.get(system)
                if bar:
                    axis.barh(position, bar.value, 0.7, color=system_color(system))
                    if bar.span:
                        axis.plot(bar.span, (position, position), color="black", linewidth=1)
                    place = {"xytext": (4, 0), "textcoords": "offset points", "va": "center"}
                    axis.annotate(bar.label, (_end(bar), position), fontsize=9, **place)
            ends = [_end(bar) for bar in panel.bars.values()]
            axis.set_xlim(0, 1.45 * max(ends, default=0) or 1)
            axis.set_ylim(len(systems) - 0.5, -0.5)
            axis.set_yticks(range(len(systems)), systems)
            axis.set_title(panel.title, fontsize=10, loc="left", fontweight="bold")
            axis.set_xlabel(panel.unit, fontsize=9)
            axis.locator_params(axis="x", nbins=5)
            axis.tick_params(labelsize=9, left=False)
            axis.spines[["top", "right"]].set_visible(False)
    figure.savefig(REPORTS / f"{name}.png", dpi=130)
    progress(f"wrote {REPORTS / name}.json and .png")


def system_color(system: str) -> str:
    """Return blue for the name of a Segue system, and gray for a peer's."""
    return "#4a94d4" if "Segue" in system else "#b9bec4"


def _end(bar: Bar) -> float:
    return bar.span[1] if bar.span else bar.value
