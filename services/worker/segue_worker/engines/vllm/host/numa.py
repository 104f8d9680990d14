"""Give the host the NUMA binding that `vllm serve` gives its engine core.

vLLM binds a process by spawning it through numactl, but the host is already running when vLLM's config is known. So
the host lets vLLM spawn a short-lived process in its place, and adopts that process's cores and memory policy.
"""

from __future__ import annotations

import multiprocessing
from concurrent.futures import ProcessPoolExecutor

from segue import portability

_SPAWN_TIMEOUT_S = 120.0


def adopt_binding_of_spawned_process() -> None:
    """Move every thread to the cores of a newly spawned process.

    Its memory policy applies to the calling thread, and to the threads and processes that this thread starts later.
    """
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as executor:
        cores, memory_policy = executor.submit(_read_binding).result(_SPAWN_TIMEOUT_S)
    portability.set_cpu_affinity(cores)
    if memory_policy is not None:
        portability.set_memory_policy(memory_policy)


def _read_binding() -> tuple[set[int], portability.MemoryPolicy | None]:
    return portability.cpu_affinity(), portability.memory_policy()
