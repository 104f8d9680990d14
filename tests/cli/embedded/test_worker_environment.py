"""The settings and environment variables that the local cluster gives its workers."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from segue_cli.embedded.children import ChildSpec, Supervisor
from segue_cli.embedded.cluster import Cluster, ClusterSpec


def worker_spec(state: Path, models: int = 1, workers: int = 2) -> ChildSpec:
    supervisor = Mock()
    names = tuple(f"model-{number}" for number in range(models))
    cluster = Cluster(ClusterSpec(state, models=names, workers=workers), supervisor, lambda *_: None)
    cluster.s3_server = Mock(service_settings={})
    cluster.model_folders = dict.fromkeys(names, state)
    cluster._spawn_worker(cluster._planned_workers[0], ssd_bytes=1 << 30)
    return supervisor.spawn.call_args.args[0]


# All workers of all models split 80% of the memory. A single worker keeps its engine's default.
@pytest.mark.parametrize(("models", "workers", "share"), [(1, 1, None), (1, 2, "0.4"), (2, 2, "0.2")])
def test_workers_split_the_gpu(tmp_path: Path, models: int, workers: int, share: str | None) -> None:
    env = worker_spec(tmp_path, models, workers).env
    assert env["SEGUE_WORKER_DEVICE"] == "auto"
    assert env.get("SEGUE_WORKER_GPU_MEMORY_UTILIZATION") == share


def test_each_worker_picks_a_free_peer_port(tmp_path: Path) -> None:
    assert worker_spec(tmp_path).env["SEGUE_WORKER_PEER_PORT"] == "0"


def test_workers_split_only_the_cores_in_the_affinity_mask(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.cpu_count", lambda: 64)
    monkeypatch.setattr("os.sched_getaffinity", lambda _pid: set(range(6)))
    assert worker_spec(tmp_path, workers=2).env["SEGUE_WORKER_THREADS"] == "3"


@pytest.mark.parametrize("name", ["HF_HOME", "SSL_CERT_FILE", "SEGUE_WORKER_GPU_MEMORY_UTILIZATION"])
async def test_workers_inherit_the_users_variables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setenv(name, "inherited")
    spec = replace(worker_spec(tmp_path), argv=("printenv", name), probe=None, restart=False)
    printed = asyncio.Event()

    def sink(_name: str, line: str) -> None:
        if line == "inherited":
            printed.set()

    async with Supervisor(sink) as supervisor, asyncio.timeout(60):
        supervisor.spawn(spec)
        await printed.wait()
