"""Record what each transfer of `kv_data_path` costs: time, CPU time, the GIL and memory."""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.support.cpu import cpu_seconds
from benchmarks.support.gil_meter import GilMeter


@dataclass(frozen=True)
class WorkerUsage:
    """What one worker process used during a transfer."""

    loop_s: float  # CPU time of the event loop's thread.
    gil_s: float  # 0 unless the GIL was timed.
    gil_acquisitions: int
    peak_bytes: int  # Resident memory.
    growth_bytes: int  # The peak, less the resident memory at the start.


@dataclass(frozen=True)
class Sample:
    """One transfer of all chunks. The mappings are by role, and `started_s` is by `time.monotonic`."""

    seconds: float
    started_s: float = 0.0
    cpu_seconds: dict[str, float] = field(default_factory=dict)
    workers: dict[str, WorkerUsage] = field(default_factory=dict)


Samples = dict[str, list[Sample]]
"""The sample of each round, by name."""


class _WorkerProbe:
    """Measures a process whose event loop runs on its main thread."""

    def __init__(self, pid: int, gil: GilMeter) -> None:
        self.gil = gil
        self._proc = Path(f"/proc/{pid}")

    def start(self) -> None:
        (self._proc / "clear_refs").write_text("5")  # This resets the peak to the current size.
        self._start_bytes = self._peak_bytes()
        self._start_loop_s = self._loop_s()
        self._start_gil_s = self.gil.held_s
        self._start_acquisitions = self.gil.acquisitions

    def usage(self) -> WorkerUsage:
        """Return the usage since `start`."""
        peak_bytes = max(self._peak_bytes(), self._start_bytes)  # The kernel's count is approximate.
        return WorkerUsage(
            loop_s=self._loop_s() - self._start_loop_s,
            gil_s=self.gil.held_s - self._start_gil_s,
            gil_acquisitions=self.gil.acquisitions - self._start_acquisitions,
            peak_bytes=peak_bytes,
            growth_bytes=peak_bytes - self._start_bytes,
        )

    def _loop_s(self) -> float:
        time.thread_time()  # This makes the kernel update the running thread's total.
        main_thread_ns, *_ = (self._proc / "schedstat").read_text().split()
        return int(main_thread_ns) / 1e9

    def _peak_bytes(self) -> int:
        return int(re.findall(r"VmHWM:\s*(\d+) kB", (self._proc / "status").read_text())[0]) << 10


class Meter:
    """Records samples by name. `pids` has the processes of each role of which only the CPU time counts."""

    def __init__(self, pids: dict[str, list[int]]) -> None:
        self.samples: Samples = defaultdict(list)
        self._pids = pids
        self._probes: dict[str, _WorkerProbe] = {}

    def add_worker(self, role: str, pid: int, gil: GilMeter) -> None:
        """Record a process's CPU time and its `WorkerUsage`."""
        self._pids[role] = [pid]
        self._probes[role] = _WorkerProbe(pid, gil)

    def take_samples(self) -> Samples:
        """Return the samples so far, and forget them."""
        samples = dict(self.samples)
        self.samples.clear()
        return samples

    @contextmanager
    def timed(self, name: str) -> Iterator[None]:
        for probe in self._probes.values():
            probe.start()
        before = self._cpu_seconds()
        started_s = time.monotonic()
        yield
        seconds = time.monotonic() - started_s
        used = {role: total - before[role] for role, total in self._cpu_seconds().items()}
        workers = {role: probe.usage() for role, probe in self._probes.items()}
        self.samples[name].append(Sample(seconds, started_s, used, workers))

    @contextmanager
    def timing_gil(self) -> Iterator[None]:
        """Time the GIL of every worker, which distorts the other figures."""
        with ExitStack() as stack:
            for probe in self._probes.values():
                stack.enter_context(probe.gil.timing())
            yield

    def _cpu_seconds(self) -> dict[str, float]:
        return {role: sum(map(cpu_seconds, pids)) for role, pids in self._pids.items()}
