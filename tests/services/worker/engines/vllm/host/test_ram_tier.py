"""How the worker and the host map and allocate the RAM tier. No real vLLM is needed."""

import mmap
import multiprocessing
import os
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import BinaryIO
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest

from segue import portability
from segue_worker.engines.paged.engine import map_host_memory
from segue_worker.engines.vllm.host import protocol
from segue_worker.engines.vllm.host.ram_tier import map_ram_tier, populate, preallocate
from segue_worker.engines.vllm.process import HostProcess

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="vLLM's host needs Linux")

SIZE = (9 << 20) + mmap.PAGESIZE  # Several of the ranges that are populated at once, and a short one.


def mapping_of(memory: memoryview) -> dict[str, list[str]]:
    """Return the kernel's description of the mapping in which `memory` begins, such as `{"Rss": ["8", "kB"]}`."""
    address = np.frombuffer(memory, np.uint8).ctypes.data
    found: dict[str, list[str]] = {}
    is_inside = False
    for name, *values in map(str.split, Path("/proc/self/smaps").read_text().splitlines()):
        if not name.endswith(":"):
            start, end = (int(bound, 16) for bound in name.split("-"))
            is_inside = start <= address < end
        elif is_inside:
            found[name.removesuffix(":")] = values
    return found


def resident_bytes(memory: memoryview) -> int:
    return int(mapping_of(memory)["Rss"][0]) << 10


@pytest.fixture
def file() -> Iterator[BinaryIO]:
    with portability.shared_memory_file("tier") as file:
        yield file


@pytest.fixture
async def process(tmp_path: Path) -> AsyncIterator[HostProcess]:
    """A worker's end of a host that maps nothing."""
    process = HostProcess(sys.executable, {"TMPDIR": str(tmp_path)})
    process.ready = Mock()
    process._ask = AsyncMock(return_value=protocol.MemoryMapped())
    yield process
    await process.stop()


async def test_no_engine_puts_the_tier_into_a_core_dump(file: BinaryIO, process: HostProcess) -> None:
    file.truncate(SIZE)
    rank = map_ram_tier(file.fileno()).data
    worker = await process.share_memory(SIZE)
    native = memoryview(map_host_memory(SIZE))
    for memory in (rank, worker, native):
        assert "dd" in mapping_of(memory)["VmFlags"]


def test_populating_maps_every_page_and_keeps_the_bytes(file: BinaryIO) -> None:
    file.truncate(SIZE)
    os.pwrite(file.fileno(), b"cache", 5 << 20)
    memory = map_ram_tier(file.fileno())
    assert resident_bytes(memory.data) == 0
    populate(memory)
    assert resident_bytes(memory.data) == SIZE
    assert memory.tobytes().strip(b"\0") == b"cache"


@pytest.mark.parametrize(("device", "expected"), [("cuda", SIZE), ("cpu", 0)])
async def test_the_worker_takes_its_page_faults_early_only_if_the_tier_is_pinned(
    process: HostProcess, device: str, expected: int
) -> None:
    process.ready.model.variant.device = device
    memory = await process.share_memory(SIZE)
    for thread in threading.enumerate():
        if thread.name == "populate":
            thread.join()
    assert resident_bytes(memory) == expected


@pytest.mark.parametrize("known_bytes", [0, SIZE])
async def test_the_host_allocates_the_part_whose_size_is_known_at_the_start(
    process: HostProcess, known_bytes: int
) -> None:
    await process.start(protocol.Start("model", ()), known_bytes)
    fd = process._memory_file.fileno()
    earlier = set(multiprocessing.active_children())
    preallocate(fd)
    for child in set(multiprocessing.active_children()) - earlier:
        child.join()
        assert child.exitcode == 0
    assert os.fstat(fd).st_blocks * 512 == known_bytes
