"""A worker starts from a bucket while the hub is unreachable, and restores what a worker with the hub's copy stored."""

from __future__ import annotations

import json
import re
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from safetensors.numpy import load, save

from segue_cli.embedded.children import Supervisor
from segue_cli.embedded.cluster import EngineName
from segue_worker.models.tiny import write_tiny
from tests.e2e.support import next_turn, print_log, random_prompt
from tests.e2e.test_restore import assert_restored
from tests.services.worker.models.shards import shard, upload
from tests.support.deployment import RELAXED_ROUTER_SETTINGS, RELAXED_WORKER_SETTINGS, deploy
from tests.support.hub import MODEL, local_hub
from tests.support.random_models import FULL_ATTENTION_MODEL, write_random_model

pytestmark = [pytest.mark.slow, pytest.mark.long]


def in_two_shards(files: dict[str, bytes]) -> dict[str, bytes]:
    tensors = load(files["model.safetensors"])
    index = {name: f"model-0000{1 + number % 2}-of-00002.safetensors" for number, name in enumerate(tensors)}
    shards = {
        file: save({name: tensors[name] for name in index if index[name] == file}, {"format": "pt"})
        for file in set(index.values())
    }
    others = {name: body for name, body in files.items() if name != "model.safetensors"}
    return (
        others | shards | {"model.safetensors.index.json": json.dumps({"metadata": {}, "weight_map": index}).encode()}
    )


@pytest.mark.parametrize("engine", ["native", pytest.param("vllm", marks=pytest.mark.vllm)])
async def test_a_worker_from_a_bucket_restores_what_one_from_the_hub_stored(
    engine: EngineName, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "model"
    folder.mkdir()
    if engine == "native":
        write_tiny(folder)
    else:
        write_random_model(folder, **FULL_ATTENTION_MODEL)
    monkeypatch.setattr("segue_cli.embedded.models.user_cache", lambda: tmp_path / "cache")
    # Very small batches slow prefill down until restoring wins.
    settings = RELAXED_WORKER_SETTINGS | {"max_num_batched_tokens": "16", "lanes": "2"}
    options = {"worker_settings": settings, "router_settings": RELAXED_ROUTER_SETTINGS, "sink": print_log}
    lines: list[str] = []

    def record(process: str, line: str) -> None:
        lines.append(line)
        print_log(process, line)

    with local_hub(tmp_path, monkeypatch) as hub:
        hub.files = {file.name: file.read_bytes() for file in folder.iterdir()}
        async with deploy(MODEL, engine=engine, workers=1, threads=1, **options) as deployment:
            assert "model.safetensors" in hub.requested
            cluster = deployment.cluster
            first = await deployment.api.complete(random_prompt(1_009, seed=77), max_tokens=32)
            (worker,) = cluster.workers.values()
            await deployment.admin.wait_until_durable(first.processed, worker.target)
            await cluster.remove_worker(worker.name)
            for local in (worker.chunk_dir, tmp_path / "hub", folder):
                shutil.rmtree(local)

            files = in_two_shards(hub.files) | {"consolidated.safetensors": shard("other"), "modeling.py": b"1 / 0"}
            spec = worker.child.spec
            variables = {
                "SEGUE_WORKER_MODEL": upload(cluster.s3_server, "model", files),
                "SEGUE_WORKER_CACHE_DIR": str(tmp_path / "replacement"),
                "HF_ENDPOINT": "http://127.0.0.1:1",
            }
            async with Supervisor(record) as supervisor:
                await supervisor.start(replace(spec, env={**spec.env, **variables}))
                await deployment.admin.wait_for_worker(worker.name, newer_than=first.served.epoch)
                assert_restored(first, await next_turn(deployment, first, seed=1), {"object"})
    # It fetched the two shards that the index names, and not consolidated.safetensors.
    assert len(list((tmp_path / "replacement").rglob("*.safetensors"))) == 2
    for phase in ("fetch metadata", "fetch weights", "warm up", "register"):
        assert any(re.search(f"{phase}.*seconds", line) for line in lines), phase
