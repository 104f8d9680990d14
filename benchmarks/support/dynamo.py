"""Start NVIDIA Dynamo with its simulated workers or with vLLM, on loopback and without etcd or NATS."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import httpx2
import numpy as np

from benchmarks.support.servers import health_probe, server_spec, vllm_environment
from segue_cli.embedded.children import Child, ChildSpec, Sink, Supervisor
from segue_cli.embedded.services import ServiceAddress
from segue_worker.engines.vllm.factory import vllm_arguments
from segue_worker.settings import WorkerSettings
from tests.support.paths import REPO_ROOT

DYNAMO_VLLM_PYTHON = str(REPO_ROOT / ".venvs/dynamo-vllm/bin/python")
"""An interpreter that has Dynamo and LMCache in addition to the CPU build of vLLM."""
_PYTHON = str(REPO_ROOT / ".venvs/dynamo/bin/python")
_PLANES = ("--discovery-backend", "file", "--request-plane", "tcp", "--event-plane", "zmq")


@dataclass(frozen=True)
class Dynamo:
    """The HOST:PORT of the HTTP API, its process, and the one process that simulates all workers."""

    address: str
    front_end: Child
    workers: Child


@asynccontextmanager
async def run_dynamo(
    model: Path,
    state: Path,
    sink: Sink,
    *,
    workers: int,
    lanes: int,
    step_ms: float,
    prefill_ms: float,
    max_context: int,
) -> AsyncIterator[Dynamo]:
    """Serve the tokenizer and template in the folder `model` as "echo".

    As in an echo worker, a step takes `step_ms` if it decodes, plus `prefill_ms` for each prompt token in it.
    """
    address = ServiceAddress.allocate().target
    profile = _write_profile(state, step_ms, prefill_ms)
    # With its default size, the cache of tokenized prefixes sometimes misses a long history.
    environment = _environment(state) | {"DYN_TOKENIZER_CACHE_BYTES": str(1 << 30)}
    mocker = (
        *(_PYTHON, "-P", "-m", "dynamo.mocker", *_PLANES, "--model-path", str(model), "--model-name", "echo"),
        *("--num-workers", str(workers), "--max-num-seqs", str(lanes), "--max-model-len", str(max_context)),
        *("--block-size", "16", "--num-gpu-blocks-override", str(4 * max_context // 16)),
        *("--max-num-batched-tokens", "16384", "--planner-profile-data", str(profile)),
    )
    front_end = (
        *(_PYTHON, "-P", "-m", "dynamo.frontend", *_PLANES, "--router-mode", "kv"),
        *("--http-host", "127.0.0.1", "--http-port", address.rpartition(":")[2]),
    )
    async with httpx2.AsyncClient() as http, Supervisor(sink) as supervisor:

        async def lists_model() -> bool:
            return "echo" in (await http.get(f"http://{address}/v1/models")).text

        specs = [
            server_spec(name, argv, lists_model, environment)
            for name, argv in (("dynamo-front-end", front_end), ("dynamo-workers", mocker))
        ]
        # The empty prefix drops every inherited variable, so the caller's environment cannot configure Dynamo.
        children = [supervisor.spawn(replace(spec, drop_env_prefixes=("",))) for spec in specs]
        for child in children:
            await child.wait_started()
        yield Dynamo(address, *children)


def dynamo_worker(
    http: httpx2.AsyncClient,
    folder: Path,
    model: str,
    settings: WorkerSettings,
    state: Path,
    port: int,
    arguments: Sequence[str],
) -> ChildSpec:
    """Describe Dynamo's vLLM worker, with a Segue worker's engine arguments and grace. `port` serves its metrics."""
    environment = vllm_environment(settings) | _environment(state)
    environment |= {
        "DYN_SYSTEM_HOST": "127.0.0.1",
        "DYN_SYSTEM_PORT": str(port),
        "DYN_GRACEFUL_SHUTDOWN_GRACE_PERIOD_SECS": str(settings.shutdown_grace_s),
    }
    argv = (
        *(settings.vllm_python, "-P", str(Path(__file__).with_name("dynamo_worker.py")), *_PLANES),
        *("--model", str(folder), "--served-model-name", model, *vllm_arguments(settings), *arguments),
    )
    return server_spec(f"dynamo-{port}", argv, health_probe(http, port), environment)


def dynamo_front_end(http: httpx2.AsyncClient, state: Path, port: int, stream_timeout_s: int) -> ChildSpec:
    """Describe a front end that migrates a request when its worker fails, or is silent for `stream_timeout_s`."""
    environment = _environment(state) | {
        "DYN_HTTP_BACKEND_STREAM_TIMEOUT_SECS": str(stream_timeout_s),
        # After the default of 5 s, a client's retry could be sent to the lost worker again.
        "DYN_RUNTIME_INHIBITED_DURATION_SECS": "60",
    }
    argv = (
        *(DYNAMO_VLLM_PYTHON, "-P", "-m", "dynamo.frontend", *_PLANES, "--migration-limit", "3"),
        *("--http-host", "127.0.0.1", "--http-port", str(port)),
    )

    async def lists_model() -> bool:
        return bool((await http.get(f"http://127.0.0.1:{port}/v1/models", timeout=5)).json()["data"])

    return server_spec("dynamo-front-end", argv, lists_model, environment)


def _environment(state: Path) -> dict[str, str]:
    return {
        "HOME": str(state),
        "DYN_FILE_KV": str(state / "discovery"),
        "DYN_LOG": "warn",
        "DYN_TCP_RPC_HOST": "127.0.0.1",
        "DYN_TCP_RESPONSE_STREAM_HOST": "127.0.0.1",
        "DYN_EVENT_PLANE_HOST": "127.0.0.1",
        "HF_HUB_OFFLINE": "1",
    }


def _write_profile(folder: Path, step_ms: float, prefill_ms: float) -> Path:
    """Write a timing table in which a step's duration does not depend on the sequences that it decodes."""
    folder.mkdir()
    path = folder / "profile.npz"
    sizes = np.array([0.0, 1e7])
    np.savez(
        path,
        prefill_isl=sizes,
        prefill_ttft_ms=prefill_ms * sizes,
        decode_active_kv_tokens=sizes,
        decode_context_length=sizes,
        decode_itl=np.full((2, 2), float(step_ms)),
    )
    return path
