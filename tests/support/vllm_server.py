"""Run stock `vllm serve` processes for the tests of the remote engine."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import httpx2

from segue_cli.embedded.children import Child, Sink, Supervisor
from segue_cli.embedded.ports import free_ports
from tests.support.engines import DEVICE, VLLM_BLOCK_SIZE, VllmBuild, plain_vllm_environment
from tests.support.stock_server import server_spec

_SHARED_MEMORY = "/dev/shm"
SERVER_ARGUMENTS = (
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
    cleanup: ExitStack  # Closed after all servers have stopped.

    async def wait_started(self) -> None:
        """Wait until the server is ready, and arrange to delete the shared memory that a kill would leave behind."""
        await self.child.wait_started()
        for path in self.shared_memory_files():
            self.cleanup.callback(path.unlink, missing_ok=True)

    async def start_again(self) -> VllmServer:
        server = replace(self, child=self.supervisor.spawn(self.child.spec))
        await server.wait_started()
        return server

    def crash_engine(self) -> None:
        """Kill only the engine's process of a server with one rank."""
        os.kill(self.engine_pid(), signal.SIGKILL)

    def engine_pid(self) -> int:
        """Return the id of the process that runs the model, in a server with one rank."""
        (core,) = (each for each in self.processes() if "EngineCore" in (each / "cmdline").read_text())
        return int(core.name)

    def processes(self) -> list[Path]:
        """Return the `/proc` folders of the server's processes."""
        folders = []
        for folder in Path("/proc").glob("[0-9]*"):
            with suppress(ProcessLookupError):
                if os.getsid(int(folder.name)) == self.child.pid:
                    folders.append(folder)
        return folders

    def shared_memory_files(self) -> list[Path]:
        """Return the files in `/dev/shm` that the server's processes have mapped."""
        inodes = set()  # A semaphore is mapped under a temporary name.
        for process in self.processes():
            with suppress(OSError):  # The process has exited.
                maps = (process / "maps").read_text()
                inodes.update(map(int, re.findall(rf"(\d+) +{_SHARED_MEMORY}/", maps)))
        return [Path(entry.path) for entry in os.scandir(_SHARED_MEMORY) if entry.inode() in inodes]

    async def metric(self, name: str, rank: int | None = None, **labels: str) -> float:
        """Return the sum of a metric's series that have these labels, for one data-parallel rank or for all."""
        async with httpx2.AsyncClient(timeout=120) as http:
            text = (await http.get(f"{self.url}/metrics")).text
        if rank is not None:
            labels["engine"] = str(rank)
        wanted = [f'{label}="{value}"' for label, value in labels.items()]
        series = re.findall(rf"(?m)^vllm:{name}{{(.*)}} (\S+)$", text)
        return sum(float(value) for found, value in series if all(label in found for label in wanted))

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
        argv = build.serve_command(model, f"--port={port}", *SERVER_ARGUMENTS, *arguments)
        spec = server_spec(f"vllm-{port}", argv, plain_vllm_environment(), ready_url=f"{url}/health")
        return VllmServer(url, supervisor.spawn(spec), supervisor, cleanup)

    with ExitStack() as cleanup:
        async with Supervisor(sink) as supervisor:
            servers = [spawn(port) for port in free_ports(count)]
            for server in servers:
                await server.wait_started()
            yield servers
