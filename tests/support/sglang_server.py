"""Run stock SGLang servers on a CPU, with the shim in `sglang_shim`, for the tests of the remote engine."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import httpx2
import pytest

from segue_cli.embedded.children import Child, Sink, Supervisor
from segue_cli.embedded.ports import free_ports
from tests.support.paths import REPO_ROOT
from tests.support.stock_server import server_spec

_ENVIRONMENT = REPO_ROOT / ".venvs/sglang"
NEEDS_SGLANG = pytest.mark.skipif(
    not (_ENVIRONMENT / ".installed").exists(),
    reason="unsupported here: SGLang is not installed; run `make test-sglang`",
)

_ARGUMENTS = (
    "--host=127.0.0.1",
    "--device=cpu",
    "--dtype=float32",
    "--attention-backend=torch_native",
    "--disable-overlap-schedule",
    "--max-total-tokens=16384",
    "--max-running-requests=16",
    "--sleep-on-idle",
    "--log-level-http=warning",
)


@dataclass(frozen=True)
class SglangServer:
    """One server. It is not restarted unless the test calls `start_again`."""

    url: str
    child: Child
    supervisor: Supervisor

    async def start_again(self) -> SglangServer:
        return SglangServer(self.url, await self.supervisor.start(self.child.spec), self.supervisor)

    async def metric(self, name: str) -> float:
        """Return the sum of a metric over its labels. The server needs `--enable-metrics`."""
        async with httpx2.AsyncClient(timeout=120, follow_redirects=True) as http:
            text = (await http.get(f"{self.url}/metrics")).text
        return sum(map(float, re.findall(rf"(?m)^sglang:{name}{{.*}} (\S+)$", text)))


def _variables(ranks: int) -> dict[str, str]:
    other_models = {path.stem for path in _ENVIRONMENT.glob("lib/*/site-packages/sglang/srt/models/*")} - {"llama"}
    return {
        "PYTHONPATH": str(Path(__file__).with_name("sglang_shim")),
        "SGLANG_DISABLED_MODEL_ARCHS": ",".join(other_models),  # Importing them would take most of the start.
        "SGLANG_USE_CPU_ENGINE": "1",
        "SGLANG_CPU_OMP_THREADS_BIND": "|".join(["0"] * ranks),  # Otherwise each rank needs a NUMA node.
        "SGLANG_HOST_IP": "127.0.0.1",
        "GLOO_SOCKET_IFNAME": "lo",
        "TORCHDYNAMO_DISABLE": "1",
        "OMP_NUM_THREADS": "1",
    }


@asynccontextmanager
async def sglang_servers(
    model: Path, count: int, *arguments: str, ranks: int = 1, faults_file: Path | None = None, sink: Sink
) -> AsyncIterator[list[SglangServer]]:
    """Yield `count` ready servers of one Llama model, with data-parallel `ranks` and further `arguments`.

    `sglang_shim/launch_with_faults.py` describes the `faults_file`.
    """
    variables = _variables(ranks)
    launcher = "sglang.launch_server"
    if faults_file is not None:
        variables["SHIM_FAULTS"] = str(faults_file)
        launcher = "launch_with_faults"
    command = (str(_ENVIRONMENT / "bin/python"), "-m", launcher, f"--model-path={model}")

    def spawn(port: int) -> SglangServer:
        url = f"http://127.0.0.1:{port}"
        argv = (*command, f"--port={port}", f"--dp-size={ranks}", *_ARGUMENTS, *arguments)
        spec = server_spec(f"sglang-{port}", argv, variables, ready_url=f"{url}/ready")
        return SglangServer(url, supervisor.spawn(spec), supervisor)

    async with Supervisor(sink) as supervisor:
        servers = [spawn(port) for port in free_ports(count)]
        for server in servers:
            await server.child.wait_started()
        yield servers
