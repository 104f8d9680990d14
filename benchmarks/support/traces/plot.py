"""The figure of `trace_replay --plot`: the times of answers, and a heat map of each policy's running requests."""

from __future__ import annotations

from collections.abc import Sequence

from matplotlib.figure import Figure

from benchmarks.support.traces.cluster import FinishedJob
from benchmarks.support.traces.comparison import Cell
from benchmarks.support.traces.trace_file import TraceRequest

_SAMPLES = 100


def plot_trace(cell: Cell, requests: Sequence[TraceRequest], policies: Sequence[str]) -> Figure:
    """Plot the first seed of one cell."""
    runs = {policy: cell.replay(requests, policy, seed=0) for policy in policies}
    jobs = [result.job for results in runs.values() for result in results]
    start_ms = min(job.request.arrival_ms for job in jobs)
    duration_ms = max(job.finished_ms for job in jobs) - start_ms
    times_ms = [start_ms + duration_ms * sample / _SAMPLES for sample in range(_SAMPLES)]
    running = {policy: _running_requests(results, cell.workers, times_ms) for policy, results in runs.items()}
    most_running = max(max(row) for rows in running.values() for row in rows)

    heights = [1.5] + [1.0] * len(policies)
    figure = Figure(figsize=(9, 1.5 + 1.6 * sum(heights)), layout="constrained")
    distribution, *heat_maps = figure.subplots(len(heights), 1, height_ratios=heights)
    extent = (0, duration_ms / 1_000, cell.workers, 0)
    for policy, axis in zip(policies, heat_maps, strict=True):
        distribution.ecdf([result.answer_ms for result in runs[policy]], label=policy)
        axis.imshow(running[policy], aspect="auto", interpolation="nearest", vmin=0, vmax=most_running, extent=extent)
        axis.set_ylabel(policy, fontsize=8)
        axis.set_yticks([])

    figure.colorbar(heat_maps[-1].images[0], ax=heat_maps, aspect=10 * len(heat_maps), label="requests on the worker")
    heat_maps[-1].set_xlabel("seconds since the first arrival; one row per worker")
    distribution.set_title(str(cell), fontsize=9)
    distribution.set(xscale="log", xlabel="time to the last token, ms", ylabel="share of requests")
    distribution.legend(fontsize=8)
    return figure


def _running_requests(results: Sequence[FinishedJob], workers: int, times_ms: Sequence[float]) -> list[list[int]]:
    """Return the number of each worker's requests at each of the times."""
    counts = [[0] * len(times_ms) for _ in range(workers)]
    for result in results:
        for column, time_ms in enumerate(times_ms):
            if result.job.arrived_ms <= time_ms < result.job.finished_ms:
                counts[result.worker][column] += 1
    return counts
