"""Start a local cluster whose workers run at a GPU's speed, fill their caches, and read their counters."""

from __future__ import annotations

import secrets
import signal
import sys
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import httpx2
from prometheus_client.parser import text_string_to_metric_families

from benchmarks.support.gpu_speed.hardware import RAM_TIER_BYTES
from benchmarks.support.servers import signal_trees
from segue.continuation.tenancy import DEFAULT_TENANT, salt
from segue.contracts.v1 import common_pb2, worker_pb2, worker_pb2_grpc
from segue.service.access import Role
from segue_cli.embedded.children import Child, ChildSpec, Sink, Supervisor
from segue_cli.embedded.cluster import Cluster, ClusterSpec, WorkerHandle
from tests.support.paths import REPO_ROOT

MODEL = "echo"
TOKEN_IDS = range(70, 90)
"""Tokens for prompts. Each is a letter in the echo model's tokenizer, so the ingress holds back none of an answer."""

_PREPARED_FILE = "prepared"
_PREFILL_TIMEOUT_S = 600.0
# vLLM's batch on an H100, and no SSD. Pages of 16 tokens would only cost CPU time.
_WORKER_SETTINGS = {
    "lanes": "64",
    "max_num_batched_tokens": "8192",
    "max_context": "131072",
    "page_size": "64",
    "ram_bytes": str(RAM_TIER_BYTES),
    "chunk_dir": "",
}


class _Supervisor(Supervisor):
    """Runs the module `echo_worker` in place of each worker of the echo model."""

    def __init__(self, sink: Sink | None, echo_worker: str) -> None:
        super().__init__(sink)
        self._echo_worker = echo_worker

    def spawn(self, spec: ChildSpec) -> Child:
        if spec.env.get("SEGUE_WORKER_SERVED_MODEL_NAME") == MODEL:
            spec = replace(spec, argv=(sys.executable, "-m", self._echo_worker), cwd=REPO_ROOT)
        return super().spawn(spec)


def gpu_speed_spec(
    state: Path,
    shape: str,
    network: str,
    *,
    workers: int = 2,
    restores: bool = True,
    worker_settings: Mapping[str, str] | None = None,
) -> ClusterSpec:
    """Describe a cluster for `run_disposable_cluster`. Its steps and uploads take no time until `end_preparation`.

    Args:
        state: An empty folder.
        shape: A key of `hardware.SHAPES`.
        network: A key of `hardware.NETWORKS`.
        workers: The number of workers.
        restores: Whether the workers store and restore KV cache.
        worker_settings: Further settings, with bytes at their full size.
    """
    settings = {
        **_WORKER_SETTINGS,
        "engine": "native" if restores else "echo",  # An echo worker opens no storage.
        "shape": shape,
        "network": network,
        "prepared_file": str(state / _PREPARED_FILE),
        **(worker_settings or {}),
    }
    return ClusterSpec(state, workers=workers, engine="echo", worker_settings=settings, restart=False)


@asynccontextmanager
async def run_disposable_cluster(
    spec: ClusterSpec, sink: Sink | None = None, *, echo_worker: str = "benchmarks.support.gpu_speed.worker"
) -> AsyncIterator[Cluster]:
    """Yield a ready cluster. Afterwards kill it, because a drain would take time and a stopped worker cannot drain."""
    async with _Supervisor(sink, echo_worker) as supervisor:
        cluster = Cluster(spec, supervisor, lambda _step, _fraction: None)
        try:
            await supervisor.run_first_start(cluster.start())
            yield cluster
        finally:
            signal_trees(cluster.children, signal.SIGKILL)


def end_preparation(cluster: Cluster) -> None:
    """Make all later steps and uploads take their calculated time."""
    (cluster.spec.state / _PREPARED_FILE).touch()


async def prefill_on(cluster: Cluster, worker: WorkerHandle, prompt: Sequence[int]) -> None:
    """Compute a prompt on this worker. The call bypasses the router, which would learn from steps that take no time."""
    request = common_pb2.GenerationRequest(
        request_id=secrets.token_hex(8),
        tenant=DEFAULT_TENANT,
        tenant_salt=salt(DEFAULT_TENANT, bytes.fromhex(cluster.tenant_secret)),
        tokens=prompt,
        output_start=len(prompt),
        max_new_tokens=1,
    )
    async with cluster.open_channel(worker.target, Role.WORKER) as channel:
        stub = worker_pb2_grpc.WorkerStub(channel)
        call = stub.Generate(worker_pb2.WorkerGenerateRequest(request=request), timeout=_PREFILL_TIMEOUT_S)
        responses = [response async for response in call]
    if not any(response.HasField("delta") for response in responses):
        raise RuntimeError(f"{worker.name} did not compute a prompt of {len(prompt)} tokens: {responses[-1]}")


async def read_counts(http: httpx2.AsyncClient, workers: Sequence[WorkerHandle]) -> Counter[str]:
    """Return these workers' totals of `prefilled_tokens`, of `served_bytes`, and of restored bytes by tier name."""
    counts = Counter[str]()
    for worker in workers:
        text = (await http.get(worker.metrics_url)).raise_for_status().text
        families = {family.name: family for family in text_string_to_metric_families(text)}
        counts["prefilled_tokens"] += int(families["segue_worker_prefilled_tokens"].samples[0].value)
        restored = families.get("segue_worker_restore_bytes")
        if restored:  # A worker without storage lacks these metrics.
            counts.update({sample.labels["tier"]: int(sample.value) for sample in restored.samples})
            counts["served_bytes"] += int(families["segue_worker_peer_server_served_bytes"].samples[0].value)
    return counts
