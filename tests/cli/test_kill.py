"""`/kill` refuses every cluster and process that is not the user's own. tests/e2e/test_up.py has the real kill."""

from __future__ import annotations

import os
import sys
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from segue_cli.connection import Connection, ConnectionOptions
from segue_cli.discovery import LocalCluster, announce
from segue_cli.kill import KillRefusedError, WorkerKiller, find_worker_process
from segue_cli.kubernetes.connection import KubernetesConnection
from tests.support.processes import start_process

URL = "http://127.0.0.1:8000/v1"
ADDRESS = "127.0.0.1:7001"
CLUSTER = LocalCluster(state=Path(), api_url=URL, router="r:1", catalog="c:1", s3_settings={}, pid=os.getpid())


@pytest.fixture(autouse=True)
def empty_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))


def assert_refused(connection: Connection, url: str) -> None:
    killer = WorkerKiller(connection, url, "model")
    with pytest.raises(KillRefusedError, match="your own `segue up`"):
        killer.check()
    with pytest.raises(KillRefusedError, match="your own `segue up`"):
        killer.kill("request")


def test_another_url_is_refused_while_a_local_cluster_runs() -> None:
    with announce(CLUSTER):
        assert_refused(Connection(ConnectionOptions()), "http://example.com:8000/v1")


def test_a_namespace_is_refused_even_at_a_local_clusters_url() -> None:
    with announce(CLUSTER), closing(KubernetesConnection(ConnectionOptions(), Mock())) as connection:
        assert_refused(connection, URL)


def test_the_record_of_a_killed_cluster_is_refused(tmp_path: Path) -> None:
    with announce(CLUSTER):
        (record,) = tmp_path.rglob("*.json")
    record.write_text(CLUSTER.model_dump_json())
    assert_refused(Connection(ConnectionOptions()), URL)


async def test_a_process_must_have_the_right_parent_address_and_user(monkeypatch: pytest.MonkeyPatch) -> None:
    command = [sys.executable, "-c", "print(flush=True); input()"]
    async with start_process(command, env=os.environ | {"SEGUE_WORKER_LISTEN": ADDRESS}, pipe_stdin=True) as worker:
        await worker.stdout.readline()
        assert find_worker_process(CLUSTER, ADDRESS) == worker.pid
        assert find_worker_process(CLUSTER, "127.0.0.1:700") is None
        assert find_worker_process(CLUSTER.model_copy(update={"pid": os.getppid()}), ADDRESS) is None

        other_user = os.getuid() + 1
        monkeypatch.setattr(os, "getuid", lambda: other_user)
        assert find_worker_process(CLUSTER, ADDRESS) is None
