"""The figure of `trace_replay --plot`: TTFT distributions, and a heat map of work per worker for each policy.

The report error says how the costs that simulated workers report deviate from their true costs.
"""

from __future__ import annotations

from collections.abc import Sequence

from matplotlib.figure import Figure

from benchmarks.support.traces.cluster import ReplayConfig
from benchmarks.support.traces.comparison import Grid, warmup_requests
from benchmarks.support.traces.replay import replay, scale_to_load
from benchmarks.support.traces.trace_file import TraceRequest

_BINS = 60
_MAX_LOAD = 0.85


def plot_trace(name: str, requests: Sequence[TraceRequest], grid: Grid) -> Figure:
    """Plot one seed of the grid's first tier set and report error, at its highest load below saturation."""
    tiers = grid.tiers[0]
    error = grid.errors[0]
    load = max((load for load in grid.loads if load <= _MAX_LOAD), default=grid.loads[0])
    requests = scale_to_load(requests, load, tiers, grid.workers)
    warmup = warmup_requests(error, len(requests))
    start_ms = requests[warmup].arrival_ms
    bin_ms = max(1.0, (requests[-1].arrival_ms - start_ms) / _BINS)
    left_s = (start_ms - requests[0].arrival_ms) / 1_000
    extent = (left_s, left_s + (_BINS + 1) * bin_ms / 1_000, grid.workers, 0)

    heights = [1.5] + [1.0] * len(grid.policies)
    figure = Figure(figsize=(9, 1.5 + 1.6 * sum(heights)), layout="constrained")
    distribution, *heat_maps = figure.subplots(len(heights), 1, height_ratios=heights)
    for policy, axis in zip(grid.policies, heat_maps, strict=True):
        results = replay(requests, ReplayConfig(policy, tiers, error, 0, grid.workers)).finished
        distribution.ecdf([result.ttft_ms for result in results if result.job.index >= warmup], label=policy)
        work = [[0.0] * (_BINS + 1) for _ in range(grid.workers)]
        for result in results:
            # The heat map is cut by time, so that a worker still busy with warm-up requests does not look idle.
            if result.job.started_ms >= start_ms:
                column = min(_BINS, int((result.job.started_ms - start_ms) / bin_ms))
                work[result.worker][column] += result.work_ms / bin_ms
        axis.imshow(work, aspect="auto", interpolation="nearest", vmin=0.0, vmax=2.0, cmap="viridis", extent=extent)
        axis.set_ylabel(policy, fontsize=8)
        axis.set_yticks([])

    figure.colorbar(
        heat_maps[-1].images[0], ax=heat_maps, extend="max", aspect=10 * len(heat_maps), label="work started, ms per ms"
    )
    heat_maps[-1].set_xlabel("seconds since the first arrival; one row per worker; the last column includes later work")
    note = f", after {warmup} warm-up requests" if warmup else ""
    distribution.set_title(f"{name}: {tiers.value}, load {load}, {error.value} error{note}", fontsize=9)
    distribution.set(xscale="log", xlabel="time to first token, ms", ylabel="share of requests")
    distribution.legend(fontsize=8)
    return figure
