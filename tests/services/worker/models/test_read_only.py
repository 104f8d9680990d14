"""Models on a real read-only mount, whose errors differ from those of a folder without write permission."""

from __future__ import annotations

import json
import shutil
import sys
import uuid
from pathlib import Path

import pytest

from segue_cli.embedded.minio import MinioServer
from segue_worker.models.content import IDENTITY_FILE, weights_identity
from segue_worker.models.startup import fetch_metadata, fetch_weights
from segue_worker.settings import WorkerSettings
from tests.services.worker.models.shards import sharded_model, upload
from tests.support.hub import COMMIT, MODEL
from tests.support.processes import run_command

pytestmark = pytest.mark.slow

TIMEOUT_S = 120
MOUNT_AND_RUN = 'mount --bind "$0" "$0" && mount -o remount,bind,ro "$0" && test ! -w "$0" && exec "$@"'
START = """
import asyncio, json, sys
from segue_worker.models.startup import fetch_metadata, fetch_weights, hash_weights
from segue_worker.settings import WorkerSettings

async def start():
    model = await fetch_metadata(WorkerSettings(**json.loads(sys.argv[1])))
    print(await hash_weights(await fetch_weights(model)))

asyncio.run(start())
"""


async def start_read_only(volume: Path, settings: dict[str, str]) -> str:
    """Take a starting worker's steps while `volume` is read-only, and return the hash of the weights."""
    mounted = ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", MOUNT_AND_RUN, str(volume)]
    if not shutil.which("unshare") or (await run_command([*mounted, "true"], TIMEOUT_S)).code:
        pytest.skip("unsupported here: this user cannot mount a folder in a namespace")
    result = await run_command([*mounted, sys.executable, "-c", START, json.dumps(settings)], TIMEOUT_S)
    assert result.code == 0, result.output
    return result.stdout.strip()


def write_model(folder: Path) -> Path:
    folder.mkdir(parents=True)
    for name, body in sharded_model().items():
        (folder / name).write_bytes(body)
    return folder


async def test_a_folder_needs_no_write(tmp_path: Path) -> None:
    folder = write_model(tmp_path / "model")
    assert await start_read_only(tmp_path, {"model": str(folder)}) == weights_identity(folder)


async def test_a_copy_in_the_hubs_cache_needs_no_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    repository = tmp_path / "models--owner--model"
    folder = write_model(repository / "snapshots" / COMMIT)
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(COMMIT)
    settings = {"model": MODEL, "cache_dir": str(tmp_path / "segue")}
    assert await start_read_only(tmp_path, settings) == weights_identity(folder)


@pytest.mark.parametrize("store_is_down", [False, True])
async def test_a_download_from_a_bucket_needs_no_write(
    tmp_path: Path, s3_server: MinioServer, store_is_down: bool
) -> None:
    url = upload(s3_server, uuid.uuid4().hex, sharded_model())
    settings = s3_server.service_settings | {"model": url, "cache_dir": str(tmp_path)}
    folder = await fetch_weights(await fetch_metadata(WorkerSettings(**settings)))
    (folder / IDENTITY_FILE).unlink()
    if store_is_down:
        settings |= {"s3_endpoint": "http://127.0.0.1:9", "startup_wait_s": "0.1"}
    assert await start_read_only(tmp_path, settings) == weights_identity(folder)
