"""Connect to a running system, and measure the CPU time, lookups and uploads that its requests cause."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import httpx2
from prometheus_client.parser import text_string_to_metric_families

from benchmarks.support.cpu import cpu_seconds
from segue_cli.embedded.children import Child
from tests.support.processes import descendants

IDLE_S = 2.0  # One measurement of the idle CPU use.
SETTLE_S = 1.5  # Long enough for batched records to be written.
KEEP_ALIVE_S = 3.0  # vLLM closes an idle connection after 5 s.
TIMEOUT_S = 120.0


class IdleConnection(NamedTuple):
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    expires_at: float


@dataclass
class Cost:
    """The CPU time of each service beyond its idle use, and Segue's `lookups` and `uploads`."""

    cpu_ms: dict[str, float] = field(default_factory=dict)
    counts: dict[str, float] = field(default_factory=dict)

    def per_request(self, requests: int) -> dict[str, float]:
        totals = self.counts | {f"{name}_cpu_ms": used for name, used in self.cpu_ms.items()}
        return {name: total / requests for name, total in totals.items()}


@dataclass
class System:
    """A running system.

    Attributes:
        address: The HOST:PORT of its API.
        services: Its processes, by service.
        metrics_urls: Those of Segue's catalog and workers.
        image_log: If it takes images, the file of events that image_hooks/sitecustomize.py describes.
        runs_model: Whether the children of its processes compute a model. Their CPU time is then left out.
    """

    address: str
    services: dict[str, list[Child]]
    metrics_urls: list[str] = field(default_factory=list)
    image_log: Path | None = None
    runs_model: bool = False
    _idle_ms_per_s: dict[str, float] = field(default_factory=dict)
    _connections: list[IdleConnection] = field(default_factory=list)

    @asynccontextmanager
    async def connection(self) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
        """Yield a connection for one request, and keep it for the next, as an SDK does."""
        if self._connections and time.monotonic() < self._connections[-1].expires_at:
            reader, writer, _ = self._connections.pop()
        else:
            self.close()
            host, _, port = self.address.rpartition(":")
            reader, writer = await asyncio.open_connection(host, int(port), limit=1 << 22)
        yield reader, writer
        self._connections.append(IdleConnection(reader, writer, time.monotonic() + KEEP_ALIVE_S))

    def close(self) -> None:
        """Close the idle connections."""
        while self._connections:
            self._connections.pop().writer.close()

    def take_image_events(self) -> Counter[str]:
        """Count the events since the last call."""
        if self.image_log is None:
            return Counter()
        events = Counter(self.image_log.read_text().split())
        self.image_log.write_text("")
        return events

    @asynccontextmanager
    async def cost(self) -> AsyncIterator[Cost]:
        """Yield a `Cost` that afterwards covers the block and its deferred work."""
        cost = Cost()
        counts_before = await self._read_counts()
        cpu_before = self.busy_ms()
        yield cost
        cpu_after = await self.settle()
        counts_after = await self._read_counts()
        cost.cpu_ms = {name: cpu_after[name] - cpu_before[name] for name in self.services}
        if not self.runs_model:
            cost.cpu_ms["all"] = sum(cost.cpu_ms.values())
        if self.metrics_urls:
            cost.cpu_ms["front"] = cost.cpu_ms["ingress"] + cost.cpu_ms["router"]
            cost.counts = {name: counts_after[name] - counts_before[name] for name in ("lookups", "uploads")}

    async def settle(self) -> dict[str, float]:
        """Wait until no checkpoint is pending. Return `busy_ms` from before the last check, which takes CPU time."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                await asyncio.sleep(SETTLE_S)
                busy_ms = self.busy_ms()
                counts = await self._read_counts()
                if not counts["pending"]:
                    return busy_ms

    async def measure_idle(self) -> None:
        """Set the idle use to the median of three periods, because one of them may hold a rare task."""
        periods = []
        for _ in range(3):
            before = self._total_ms()
            await asyncio.sleep(IDLE_S)
            periods.append({name: total - before[name] for name, total in self._total_ms().items()})
        self._idle_ms_per_s = {
            name: statistics.median(used[name] for used in periods) / IDLE_S for name in self.services
        }

    def busy_ms(self) -> dict[str, float]:
        """Read a clock for each service that advances by its CPU time beyond its idle use."""
        now = time.monotonic()
        return {name: total - self._idle_ms_per_s.get(name, 0.0) * now for name, total in self._total_ms().items()}

    async def _read_counts(self) -> Counter[str]:
        async with httpx2.AsyncClient(timeout=TIMEOUT_S) as http:
            pages = [(await http.get(url)).raise_for_status().text for url in self.metrics_urls]
        counts = Counter[str]()
        for family in text_string_to_metric_families("".join(pages)):
            for sample in family.samples:
                match sample.name, sample.labels:
                    case "segue_catalog_rpc_seconds_count", {"method": "Lookup"}:
                        counts["lookups"] += int(sample.value)
                    case "segue_worker_checkpoint_durable_total", {"outcome": "published"}:
                        counts["uploads"] += int(sample.value)
                    case "segue_worker_checkpoint_pending", _:
                        counts["pending"] += int(sample.value)
        return counts

    def _total_ms(self) -> dict[str, float]:
        def pids(child: Child) -> list[int]:
            if child.pid is None:
                raise RuntimeError(f"{child.spec.name} has exited")
            return [child.pid] if self.runs_model else [child.pid, *descendants(child.pid)]

        return {
            name: 1_000 * sum(cpu_seconds(pid) for child in children for pid in pids(child))
            for name, children in self.services.items()
        }
