"""Calculate what a budget for the bucket costs and saves per GPU-day, for GPUs that a trace's traffic keeps busy.

Nothing is measured. The models and the formula for prefill are those of docs/sizing.md. The traffic is scaled by adding
independent copies of the trace, which keeps the intervals between its requests.
"""

from __future__ import annotations

import argparse
import bisect
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from benchmarks.support.report import write_report
from benchmarks.support.traces.trace_file import BLOCK_TOKENS, TraceRequest, read_trace
from segue_catalog.gc.eviction import TARGET_RATIO
from segue_catalog.gc.upkeep import TICK_S

GIB = 1 << 30
DAY_S = 86_400
CHUNK_TOKENS = 256
SSD_BYTES_PER_GPU = 120 * GIB

# One H100. The memory is the part that the engine may use.
FLOPS = 4e14
MEMORY_BYTES = 72e9
MEMORY_BYTES_PER_S = 2.5e12

# AWS's list prices. A HEAD costs as much as a GET, and a DELETE is free.
GPU_DOLLARS_PER_S = 6.88 / 3_600
DOLLARS_PER_BYTE_DAY = 0.022 / 30 / GIB
PUT_DOLLARS = 5e-6
GET_DOLLARS = 4e-7

HEADS_PER_UPLOAD = 2.5
GETS_PER_RESTORE = 5
GPUS_PER_CATALOG = 3


@dataclass(frozen=True)
class Model:
    """A dense model in bfloat16, on a worker with `gpus` GPUs."""

    parameters: float
    layers: int
    hidden_size: int
    kv_bytes_per_token: int
    gpus: int

    def prefill_gpu_s(self, tokens: np.ndarray) -> np.ndarray:
        operations = 2 * self.parameters * tokens + 2 * self.layers * self.hidden_size * tokens**2
        return np.asarray(operations / FLOPS)

    def decode_gpu_s(self, request: TraceRequest) -> float:
        """Each step reads the request's KV cache, and its share of the weights in a batch that fills the memory."""
        kv_share = 1 - 2 * self.parameters / (MEMORY_BYTES * self.gpus)
        return request.output_tokens * request.input_tokens * self.kv_bytes_per_token / kv_share / MEMORY_BYTES_PER_S


MODELS = {
    "8B": Model(parameters=8e9, layers=32, hidden_size=4_096, kv_bytes_per_token=128 << 10, gpus=1),
    "70B": Model(parameters=70e9, layers=80, hidden_size=8_192, kv_bytes_per_token=320 << 10, gpus=4),
}


class Traffic:
    """Every use of a whole block in a trace, at the rate that keeps one GPU busy."""

    def __init__(self, requests: Sequence[TraceRequest], model: Model) -> None:
        last_use_s: dict[int, float] = {}
        reuse_intervals_s = []
        starts = []
        for request in requests:
            for index, block in enumerate(request.blocks[: request.input_tokens // BLOCK_TOKENS]):
                reuse_intervals_s.append(request.arrival_ms / 1e3 - last_use_s.get(block, -np.inf))
                starts.append(index * BLOCK_TOKENS)
                last_use_s[block] = request.arrival_ms / 1e3
        self._reuse_intervals_s = np.array(reuse_intervals_s)  # Infinite for a block's first use.
        tokens = np.array(starts, float)
        self._prefill_s = model.prefill_gpu_s(tokens + BLOCK_TOKENS) - model.prefill_gpu_s(tokens)
        is_new = np.isinf(self._reuse_intervals_s)
        self._busy_s = self._prefill_s[is_new].sum() + sum(map(model.decode_gpu_s, requests))
        self._block_bytes = BLOCK_TOKENS * model.kv_bytes_per_token
        # How long a block stays on its worker. This overstates the SSD's share, which allows for the device and RAM.
        self._local_s = SSD_BYTES_PER_GPU * self._busy_s / (is_new.sum() * self._block_bytes)

    def history_s(self, budget_bytes: int) -> int:
        """Return for how long LRU keeps an unused block, up to 30 days.

        Each use keeps a block until the next use or for that time, so blocks that are reused take space for longer.
        """

        def stored_bytes(history_s: int) -> float:
            return float(np.minimum(self._reuse_intervals_s, history_s).sum() / self._busy_s * self._block_bytes)

        return bisect.bisect(range(30 * DAY_S), budget_bytes * TARGET_RATIO, key=stored_bytes)

    def per_gpu_day(self, budget_bytes: int) -> dict[str, float]:
        """Return the costs and the saving. A block that is needed after its eviction is uploaded again."""
        history_s = self.history_s(budget_bytes)
        traces_per_day = DAY_S / self._busy_s

        # A use needs the bucket if the block has left its worker. It is a hit if the bucket has not evicted the block.
        is_wanted = np.isfinite(self._reuse_intervals_s) & (self._reuse_intervals_s > self._local_s)
        is_stored = self._reuse_intervals_s <= history_s
        is_restored = is_wanted & is_stored

        uploads = (~is_stored).sum() * traces_per_day * BLOCK_TOKENS / CHUNK_TOKENS
        restores = is_restored.sum() * traces_per_day * BLOCK_TOKENS / CHUNK_TOKENS
        saved = self._prefill_s[is_restored].sum() * traces_per_day * GPU_DOLLARS_PER_S
        saved_without_limit = self._prefill_s[is_wanted].sum() * traces_per_day * GPU_DOLLARS_PER_S
        costs = {
            "storage_dollars": budget_bytes * DOLLARS_PER_BYTE_DAY,
            "upload_dollars": uploads * (PUT_DOLLARS + HEADS_PER_UPLOAD * GET_DOLLARS),
            "restore_dollars": restores * GETS_PER_RESTORE * GET_DOLLARS,
            # Each catalog reads and rewrites the bucket's ownership record.
            "marker_dollars": DAY_S / TICK_S * (PUT_DOLLARS + GET_DOLLARS) / GPUS_PER_CATALOG,
        }
        figures = {
            "history_hours": history_s / 3_600,
            "uploaded_chunks": uploads,
            **costs,
            "total_dollars": sum(costs.values()),
            "saved_dollars": saved,
            "share_of_unlimited_saving": saved / saved_without_limit if saved_without_limit else 1.0,
        }
        return {name: round(float(value), 3) for name, value in figures.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trace", type=Path, required=True, help="a trace in the Mooncake format")
    parser.add_argument("--budgets-gib", type=int, nargs="+", default=[512, 1_024, 1_280, 2_048], help="per GPU")
    args = parser.parse_args()
    requests = read_trace(args.trace)
    results = {}
    for name, model in MODELS.items():
        traffic = Traffic(requests, model)
        results[name] = {f"{gib} GiB": traffic.per_gpu_day(gib * GIB) for gib in args.budgets_gib}
    write_report("bucket_budget", results)


if __name__ == "__main__":
    main()
