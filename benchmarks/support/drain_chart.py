"""Draw the README's chart of tokens over time, from the timelines in the report of the `handover` benchmark."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.support.gpu_speed.hardware import NETWORKS
from benchmarks.support.report import REPORTS, progress

CHART_SCENARIOS = {
    "drain": "Drain, fast network",
    "kill": "kill -9, fast network",
    "recompute": "kill -9, no stored KV cache",
    "slow-drain": "Drain, slow network",
    "slow-kill": "kill -9, slow network",
}
"""The title of each scenario's panel, in rows of three. The sixth place has the legend."""

_STREAM_COLORS = ("#56b4e9", "#0b5fa5", "#d55e00")
_MARK_COLOR = "#555555"


def draw_drain_chart(results: Mapping[str, Mapping[str, Any]]) -> None:
    """Write `reports/handover.png`.

    Args:
        results: The report's `scenarios`, which must include `CHART_SCENARIOS`.
    """
    figure = Figure(figsize=(10, 6.4), layout="constrained")
    figure.suptitle(
        "Three long streams lose their worker. Simulated timing of an 8B model on H100s: no GPU took part.",
        fontsize=11.5,
        fontweight="bold",
    )
    figure.supylabel("Tokens that the client has received", fontsize=11)
    figure.supxlabel("Seconds since the notice or the kill", fontsize=11)
    *panels, notes = figure.subplots(2, 3, sharex=True, sharey=True).flat
    for axis, (name, title) in zip(panels, CHART_SCENARIOS.items(), strict=True):
        _draw_panel(axis, title, results[name], is_drain=name.endswith("drain"))
    panels[0].set_ylim(0, 1.1 * panels[0].get_ylim()[1])  # The marks' labels need room above the lines.
    _draw_notes(notes, panels[0])
    figure.savefig(REPORTS / "handover.png", dpi=160)
    progress(f"wrote {REPORTS / 'handover.png'}")


def _draw_panel(axis: Axes, title: str, result: Mapping[str, Any], *, is_drain: bool) -> None:
    timeline = result["timeline"]
    for index, (prompt_tokens, counts) in enumerate(timeline["tokens"].items()):
        times_s = [timeline["start_s"] + step * timeline["step_s"] for step in range(len(counts))]
        width = 4.5 - 1.6 * index  # Lines that coincide stay visible, because each is thinner than the last.
        label = f"Prompt of {int(prompt_tokens):,} tokens"
        axis.plot(times_s, counts, color=_STREAM_COLORS[index], linewidth=width, label=label)
    if is_drain:
        _mark(axis, 0.0, "notice", "left")
        _mark(axis, timeline["exit_s"], "worker exits", "right" if timeline["exit_s"] > 15 else "left")
    else:
        _mark(axis, 0.0, "worker killed", "left")
    gap_s = result["moved_gap_s"]["median"]
    digits = 2 if gap_s < 1 else 1
    axis.set_title(f"{title}\nLongest gap: {gap_s:.{digits}f} s", fontsize=11.5, loc="left")
    axis.margins(x=0)
    axis.tick_params(labelsize=10, labelbottom=True)
    axis.spines[["top", "right"]].set_visible(False)


def _mark(axis: Axes, time_s: float, label: str, alignment: str) -> None:
    """Draw a vertical line, with a label that begins or ends at its top."""
    axis.axvline(time_s, color=_MARK_COLOR, linestyle=":", linewidth=1.2)
    axis.annotate(
        label,
        (time_s, 1),
        xycoords=("data", "axes fraction"),
        xytext=(3 if alignment == "left" else -3, -2),
        textcoords="offset points",
        horizontalalignment=alignment,
        verticalalignment="top",
        color=_MARK_COLOR,
        fontsize=10,
    )


def _draw_notes(axis: Axes, panel: Axes) -> None:
    """Fill an empty place of the grid with a panel's legend and the assumed bandwidths."""
    axis.axis("off")
    axis.legend(*panel.get_legend_handles_labels(), loc="upper left", frameon=False, fontsize=10.5, borderaxespad=0)
    lines = ["Assumed bandwidths, in GB/s"]
    for name, network in NETWORKS.items():
        peer = network.peer_bytes_per_s / 1e9
        s3 = network.s3_bytes_per_s / 1e9
        lines.append(f"{name.capitalize()}: {peer:g} from a peer, {s3:g} from S3")
    lines += ["", "The streams move to one other worker,", "which also runs three of its own."]
    axis.text(0.02, 0.58, "\n".join(lines), transform=axis.transAxes, verticalalignment="top", fontsize=10.5)
