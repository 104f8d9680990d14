"""All caches of a local cluster together stay within the figure in docs/install.md."""

from __future__ import annotations

import threading
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from segue.service.settings_loader import load
from segue_catalog.settings import CatalogSettings
from segue_cli.embedded.cluster import Cluster, ClusterSpec, EngineName
from segue_cli.embedded.models import ModelUnavailableError
from segue_worker.settings import WorkerSettings
from tests.support.unstarted_cluster import start_without_processes

GIB = 1 << 30
BUCKET_OVERSHOOT = 1.05  # An allowance for eviction lagging behind the uploads.


async def settings_at_start(spec: ClusterSpec) -> tuple[CatalogSettings, list[WorkerSettings]]:
    """Start a cluster without its processes, and return the settings that they would get."""
    supervisor = Mock(spawn=Mock(return_value=AsyncMock()))
    cluster = await start_without_processes(spec, supervisor)
    environments = {call.args[0].name: call.args[0].env for call in supervisor.spawn.call_args_list}
    catalog = load(CatalogSettings, [], environments["catalog"])
    return catalog, [load(WorkerSettings, [], environments[name]) for name in cluster.workers]


# The limit is a quarter of the free space, and at most 20 GiB.
@pytest.mark.parametrize(("free_gib", "limit_gib"), [(1_000, 20), (8, 2)])
@pytest.mark.parametrize(("models", "workers"), [(("a",), 1), (("a", "b"), 3)], ids=str)
async def test_the_caches_share_one_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_gib: int, limit_gib: int, models: tuple[str], workers: int
) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda _path: Mock(free=free_gib * GIB))
    catalog, started = await settings_at_start(ClusterSpec(tmp_path, models, workers))
    bucket_bytes = (
        BUCKET_OVERSHOOT * catalog.cache_budget_bytes + catalog.temporary_image_bytes + catalog.decision_bytes
    )
    ssd_bytes = sum(worker.chunk_dir_cap for worker in started)
    assert 0.9 * limit_gib < (bucket_bytes + ssd_bytes) / GIB < limit_gib


async def test_the_disk_is_not_measured_on_the_event_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    threads = []

    def measure(_folder: Path, _gpus: int) -> int:
        threads.append(threading.current_thread())
        return GIB

    monkeypatch.setattr("segue_cli.embedded.cluster.cache_budget_bytes", measure)
    await settings_at_start(ClusterSpec(tmp_path))
    assert threads and threading.current_thread() not in threads


async def test_the_users_own_limits_apply(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SEGUE_CATALOG_CACHE_BUDGET_BYTES", "70GiB")
    monkeypatch.setenv("SEGUE_WORKER_CHUNK_DIR_CAP", "50GiB")
    catalog, (worker,) = await settings_at_start(ClusterSpec(tmp_path, workers=1))
    assert catalog.cache_budget_bytes == 70 * GIB
    assert worker.chunk_dir_cap == 50 * GIB


@pytest.mark.parametrize(("engine", "kept"), [("native", ["worker-0"]), ("echo", [])])
async def test_ssd_tiers_that_no_worker_opens_are_emptied(tmp_path: Path, engine: EngineName, kept: list[str]) -> None:
    for name in ("worker-0", "worker-1"):
        (tmp_path / "workers" / name / "v1/model").mkdir(parents=True)
        (tmp_path / "workers" / name / "node").touch()
    await settings_at_start(ClusterSpec(tmp_path, workers=1, engine=engine))
    assert [chunks.parent.name for chunks in (tmp_path / "workers").glob("*/v1")] == kept
    assert (tmp_path / "workers/worker-1/node").exists()


async def test_a_start_with_a_mistyped_model_keeps_all_ssd_tiers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    chunks = tmp_path / "workers/worker-1/v1/model"
    chunks.mkdir(parents=True)
    (tmp_path / "workers/worker-1/node").touch()
    monkeypatch.setattr("segue_cli.embedded.cluster.prepare", AsyncMock(side_effect=ModelUnavailableError))
    cluster = Cluster(ClusterSpec(tmp_path, ("mistyped",), workers=1), AsyncMock(), lambda *_: None)
    with pytest.raises(ModelUnavailableError):
        await cluster.start()
    assert chunks.exists()


async def test_folders_that_no_worker_made_are_kept(tmp_path: Path) -> None:
    folders = [tmp_path / "workers" / name for name in ("email/v1", "worker-1/v1", "worker-2/src")]
    for folder in folders:
        folder.mkdir(parents=True)
    for name in ("email", "worker-2"):
        (tmp_path / "workers" / name / "node").touch()
    await settings_at_start(ClusterSpec(tmp_path, workers=1))
    assert all(folder.exists() for folder in folders)
