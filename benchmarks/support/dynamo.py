"""Start NVIDIA Dynamo's front end and KV router with its simulated workers, on loopback and without etcd or NATS."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import httpx2
import numpy as np

from benchmarks.support.servers import server_spec
from segue_cli.embedded.children import Child, Sink, Supervisor
from segue_cli.embedded.services import ServiceAddress
from tests.support.paths import REPO_ROOT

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
    environment = {
        "HOME": str(state),
        "DYN_FILE_KV": str(state / "discovery"),
        "DYN_LOG": "warn",
        "DYN_TCP_RPC_HOST": "127.0.0.1",
        "DYN_TCP_RESPONSE_STREAM_HOST": "127.0.0.1",
        "DYN_EVENT_PLANE_HOST": "127.0.0.1",
        "HF_HUB_OFFLINE": "1",
    }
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
