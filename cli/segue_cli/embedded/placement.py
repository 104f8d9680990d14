"""Assign a machine's GPUs to the workers of a local cluster. This module does no I/O.

The GPUs are cut into groups of as many as one worker needs, and the groups go to the workers in round robin. With five
GPUs, two for each worker, and three workers:

    GPUs      0, 1                  2, 3        4
    workers   worker-0, worker-2    worker-1    none

A model's workers are numbered consecutively, so they share a group only if they outnumber the groups.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

_DIVIDED_GPU_FRACTION = 0.8
"""Fraction of a GPU's memory that several workers split equally. The rest is for their CUDA contexts."""
HOST_BYTES_PER_GPU = 6 << 30
"""Estimated host memory of the processes that drive one GPU."""


@dataclass(frozen=True)
class Gpu:
    """A GPU. `id` selects it in CUDA_VISIBLE_DEVICES, and is an index or a UUID."""

    id: str
    name: str


@dataclass(frozen=True)
class Placement:
    """Where one worker runs.

    Attributes:
        gpus: The worker's GPUs. If there are none, it chooses its device itself.
        workers_on_gpus: The number of workers on these GPUs, including this one.
        previous_worker: The index of the last worker before this one on the same GPUs, if there is one. vLLM sizes
            its KV cache from a GPU's free memory, so a vLLM worker starts only once that worker is ready.
    """

    gpus: tuple[Gpu, ...]
    workers_on_gpus: int
    previous_worker: int | None

    @property
    def is_shared(self) -> bool:
        return self.workers_on_gpus > 1

    @property
    def memory_fraction(self) -> float | None:
        """The worker's `gpu_memory_utilization`. A worker that shares no GPU gets None, and its engine's default."""
        return _DIVIDED_GPU_FRACTION / self.workers_on_gpus if self.is_shared else None


def place(workers: int, gpus: Sequence[Gpu], gpus_per_worker: int = 1) -> list[Placement]:
    """Return the placement of each worker.

    If there are too few `gpus` for even one worker, as on a CPU, all workers count as sharing one device.
    """
    groups = []
    for index in range(len(gpus) // gpus_per_worker):
        start = index * gpus_per_worker
        groups.append(tuple(gpus[start : start + gpus_per_worker]))
    if not groups:
        groups = [()]

    group_of_worker = [worker % len(groups) for worker in range(workers)]
    placements = []
    for worker, group in enumerate(group_of_worker):
        previous_worker = worker - len(groups)  # One round earlier, the same group went to this worker.
        placements.append(
            Placement(
                gpus=groups[group],
                workers_on_gpus=group_of_worker.count(group),
                previous_worker=previous_worker if previous_worker >= 0 else None,
            )
        )
    return placements


def workers_to_fill(num_gpus: int, gpus_per_worker: int, num_models: int, host_memory_bytes: int) -> int:
    """Return the most workers per model for which each has its own GPUs and enough host memory. It may be 0."""
    usable_gpus = min(num_gpus, host_memory_bytes // HOST_BYTES_PER_GPU)
    return usable_gpus // (gpus_per_worker * num_models)
