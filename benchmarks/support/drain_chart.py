"""Draw the README's chart of tokens over time, from the timelines in the report of the `handover` benchmark."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.support.report import REPORTS, progress

CHART_SCENARIOS = {"drain": "Drain", "kill": "Crash", "standby-kill": "Crash, with a standby copy"}
"""The title of each scenario's panel."""

_LINE_COLOR = "#0b5fa5"
_MARK_COLOR = "#555555"


def draw_drain_chart(results: Mapping[str, Mapping[str, Any]]) -> None:
    """Write `reports/handover.png`, which follows the stream with the longest prompt in each scenario.

    Args:
        results: The report's `scenarios`, which must include `CHART_SCENARIOS`.
    """
    figure = Figure(figsize=(10, 3.5), layout="constrained")
    panels = figure.subplots(1, len(CHART_SCENARIOS), sharex=True, sharey=True)
    prompt_tokens = max(results["drain"]["timeline"]["tokens"], key=int)
    for axis, (name, title) in zip(panels, CHART_SCENARIOS.items(), strict=True):
        timeline = results[name]["timeline"]
        counts = timeline["tokens"][prompt_tokens]
        times_s = [timeline["start_s"] + step * timeline["step_s"] for step in range(len(counts))]
        axis.plot(times_s, counts, color=_LINE_COLOR, linewidth=2.5)
        _mark_fault(axis, "SIGTERM" if name == "drain" else "kill -9")
        gap_s = results[name]["moved_gap_s"]["median"]
        axis.set_title(f"{title}\nPause: {gap_s:.1f} s", fontsize=11.5, loc="left")
        axis.margins(x=0)
        axis.spines[["top", "right"]].set_visible(False)
    heading = f"Simulated: an answer to a prompt of {int(prompt_tokens):,} tokens loses its H100"
    figure.suptitle(heading, fontsize=12.5, fontweight="bold")
    figure.supxlabel("Seconds since the signal", fontsize=11)
    panels[0].set_ylabel("Tokens received", fontsize=11)
    panels[0].set_ylim(bottom=0)
    figure.savefig(REPORTS / "handover.png", dpi=160)
    progress(f"wrote {REPORTS / 'handover.png'}")


def _mark_fault(axis: Axes, label: str) -> None:
    """Draw a vertical line at the time of the fault, with a label that begins at its top."""
    axis.axvline(0, color=_MARK_COLOR, linestyle=":", linewidth=1.2)
    axis.annotate(
        label,
        (0, 1),
        xycoords=("data", "axes fraction"),
        xytext=(3, -2),
        textcoords="offset points",
        verticalalignment="top",
        color=_MARK_COLOR,
        fontsize=10,
    )
