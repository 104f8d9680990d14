"""Map the file that holds the worker's RAM tier, and take its page faults before a request has to.

Allocating a GiB takes the kernel about a second of CPU time, and each further process that maps it pays a fifth of
that. On a GPU, all of the tier is pinned and so allocated anyway, and this work is spread over the start:

    while the weights load    `preallocate` allocates as much as the worker has already given the file
    after that                each rank populates its own mapping, and pins it
    in the background         the worker populates its own mapping
"""

from __future__ import annotations

import mmap
import multiprocessing
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import numpy.typing as npt

from segue import portability

Bytes = npt.NDArray[np.uint8]

PAGE_FAULT_THREADS = 8
# While the kernel populates a range, no other thread of the process can map or unmap memory.
_POPULATED_AT_ONCE_BYTES = 4 << 20


def map_ram_tier(fd: int) -> Bytes:
    """Map the whole file. A crash of this process leaves it out of the core dump."""
    memory = mmap.mmap(fd, 0)
    portability.exclude_from_core_dumps(memory)
    return np.frombuffer(memory, np.uint8)


def populate(memory: Bytes) -> Bytes:
    """Allocate a page-aligned part of a mapping and fill its page tables, without changing its bytes. Return it."""
    address = memory.ctypes.data
    for start in range(0, len(memory), _POPULATED_AT_ONCE_BYTES):
        portability.populate(address + start, min(_POPULATED_AT_ONCE_BYTES, len(memory) - start))
    return memory


def preallocate(fd: int) -> None:
    """Start a process that allocates the file at its present size. Nothing has to wait for that process.

    Threads would stall the model's loader, which maps memory often. The process inherits this one's NUMA binding.
    """
    if os.fstat(fd).st_size:
        path = Path(f"/proc/{os.getpid()}/fd/{fd}")
        multiprocessing.get_context("spawn").Process(target=_allocate, args=(path,), daemon=True).start()


def _allocate(path: Path) -> None:
    with path.open("r+b") as file:
        memory = map_ram_tier(file.fileno())
    parts = np.split(memory, range(_POPULATED_AT_ONCE_BYTES, len(memory), _POPULATED_AT_ONCE_BYTES))
    with ThreadPoolExecutor(PAGE_FAULT_THREADS) as executor:
        executor.map(populate, parts)
