"""The restarts of the catalogs from `make chaos`, on an echo worker and with default settings."""

from __future__ import annotations

from pathlib import Path

import pytest

from segue_cli.embedded.cluster import ClusterSpec
from tests.chaos.catalog_restarts import restart_catalogs
from tests.chaos.cluster import ChaosCluster, run_chaos_cluster
from tests.chaos.schedule import CATALOG_RESTARTS


@pytest.mark.slow
async def test_no_response_is_lost_while_the_catalogs_restart(tmp_path: Path) -> None:
    spec = ClusterSpec(tmp_path, ("tiny",), engine="echo", workers=1, worker_settings={"engine": "echo"})
    async with run_chaos_cluster(ChaosCluster, spec, print) as cluster:
        for signal_number in CATALOG_RESTARTS.values():
            problems: list[str] = []
            conversations = await restart_catalogs(cluster, signal_number, problems)
            assert problems + [conversation.loss for conversation in conversations if conversation.loss] == []
            assert {conversation.background for conversation in conversations} == {False, True}
