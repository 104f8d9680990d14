"""Run stock `vllm serve` processes for the tests of the remote engine."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import httpx2

from segue_cli.embedded.children import Child, ChildSpec, Sink, Supervisor
from segue_cli.embedded.ports import free_ports
from tests.support.engines import DEVICE, VLLM_BLOCK_SIZE, VllmBuild, plain_vllm_environment

_ARGUMENTS = (
    "--dtype=float32",
    f"--block-size={VLLM_BLOCK_SIZE}",
    "--max-num-seqs=4",
    f"--kv-cache-memory-bytes={512 << 20}",
    "--gpu-memory-utilization=0.1",
    "--distributed-executor-backend=uni",
    "--disable-uvicorn-access-log",
    *(("--enforce-eager",) if DEVICE == "cpu" else ()),
)


@dataclass(frozen=True)
class VllmServer:
    """One server. It is not restarted unless the test calls `start_again`."""

    url: str
    child: Child
    supervisor: Supervisor

    async def start_again(self) -> VllmServer:
        return VllmServer(self.url, await self.supervisor.start(self.child.spec), self.supervisor)

    async def metric(self, name: str, rank: int | None = None) -> float:
        """Return the sum of a metric over its labels, for one data-parallel rank or for all."""
        async with httpx2.AsyncClient(timeout=120) as http:
            text = (await http.get(f"{self.url}/metrics")).text
        label = "" if rank is None else f'engine="{rank}"'
        return sum(map(float, re.findall(rf"(?m)^vllm:{name}{{.*{label}.*}} (\S+)$", text)))

    async def requests(self, rank: int | None = None) -> int:
        """Return the number of requests that have got a token, including those that were then aborted."""
        return round(await self.metric("time_to_first_token_seconds_count", rank))


@asynccontextmanager
async def vllm_servers(
    build: VllmBuild, model: Path, count: int, *arguments: str, sink: Sink
) -> AsyncIterator[list[VllmServer]]:
    """Yield `count` ready servers of one model, with further `arguments`."""

    def spawn(port: int) -> VllmServer:
        url = f"http://127.0.0.1:{port}"

        async def is_ready() -> bool:
            async with httpx2.AsyncClient() as http:
                return (await http.get(f"{url}/health")).is_success

        spec = ChildSpec(
            name=f"vllm-{port}",
            argv=tuple(build.serve_command(model, f"--port={port}", *_ARGUMENTS, *arguments)),
            env=plain_vllm_environment(),
            probe=is_ready,
            probe_interval_s=1.0,
            ready_timeout_s=800.0,
            restart=False,
        )
        return VllmServer(url, supervisor.spawn(spec), supervisor)

    async with Supervisor(sink) as supervisor:
        servers = [spawn(port) for port in free_ports(count)]
        for server in servers:
            await server.child.wait_started()
        yield servers
