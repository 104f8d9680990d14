"""Models in a bucket of real MinIO: faults, changed objects and hostile names."""

from __future__ import annotations

import asyncio
import os
import signal
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from segue.backoff import Backoff
from segue.models.errors import ModelFilesError, ModelMissingError, SourceOutageError
from segue.s3.client import Download, ListedObject, S3Client
from segue_cli.embedded.minio import MinioServer
from segue_cli.embedded.models import prepare, served_name
from segue_cli.embedded.polling import poll
from segue_worker.models.content import IDENTITY_FILE, weights_identity
from segue_worker.models.repository import WEIGHTS_INDEX
from segue_worker.models.source import ModelFolder
from segue_worker.models.startup import fetch_metadata, fetch_weights
from segue_worker.settings import WorkerSettings
from tests.services.worker.models.shards import shard, sharded_model, upload
from tests.services.worker.processes import worker_process
from tests.support.fault_proxy import Direction, FaultProxy, SlowDownProxy
from tests.support.polling import until

FILES = sharded_model(size=200_000)
DOWN = frozenset({Direction.DOWN})


class Source:
    """A prefix of its own that starts with `FILES`, and a worker's folder for it."""

    def __init__(self, server: MinioServer, cache_dir: Path) -> None:
        self.server = server
        self.cache_dir = cache_dir
        self.prefix = uuid.uuid4().hex
        self.url = self.put(FILES)

    def put(self, files: Mapping[str, bytes]) -> str:
        return upload(self.server, self.prefix, files)

    async def open(self, proxy: FaultProxy | None = None, **settings: Any) -> ModelFolder:
        defaults = {"model": self.url, "cache_dir": self.cache_dir, "startup_wait_s": 600}
        if proxy:
            settings["s3_endpoint"] = f"http://{proxy.address}"
        return await fetch_metadata(WorkerSettings(**self.server.service_settings | defaults | settings))

    async def fetch(self, proxy: FaultProxy | None = None, **settings: Any) -> Path:
        return await fetch_weights(await self.open(proxy, **settings))

    async def fetch_and_exit(self) -> Path:
        """Fetch the model, and then give up its lease as the end of the process would."""
        model = await self.open()
        await fetch_weights(model)
        os.close(model.repository._version_lock)
        return model.path

    def local_shards(self) -> list[Path]:
        return list(self.cache_dir.rglob("*.safetensors"))


@pytest.fixture
def source(s3_server: MinioServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Source:
    monkeypatch.setattr("segue_worker.models.repository._BACKOFF", Backoff(initial_s=0, max_s=0))
    return Source(s3_server, tmp_path / "cache")


def contents(folder: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in folder.iterdir() if not file.name.startswith(".")}


async def test_only_the_models_files_are_fetched_and_the_hash_is_a_folders(
    source: Source, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source.put(dict.fromkeys(("modeling.py", "model.bin", "consolidated.safetensors", "a/0.safetensors"), b"x"))
    source.put({IDENTITY_FILE: b"forged"})
    upload(source.server, f"{source.prefix}-v2", {"chat_template.jinja": b"another model's"})
    model = await source.open()
    assert model.shards.keys() == {"0.safetensors", "1.safetensors", "2.safetensors"} and not source.local_shards()
    assert contents(await fetch_weights(model)) == FILES
    for name, body in FILES.items():
        (tmp_path / name).write_bytes(body)
    expected = weights_identity(tmp_path)
    monkeypatch.setattr("segue_worker.models.content.tensor_identities", Mock(side_effect=AssertionError("read again")))
    monkeypatch.setattr(S3Client, "download", Mock(side_effect=AssertionError("downloaded again")))
    assert weights_identity(model.path) == weights_identity(await source.fetch()) == expected


async def test_a_listed_name_cannot_leave_the_folder(source: Source, monkeypatch: pytest.MonkeyPatch) -> None:
    """S3 allows such keys, and MinIO does not."""
    names = ("../../../../out.safetensors", "/tmp/out.safetensors", "../config.json")
    hostile = tuple(ListedObject(f"{source.prefix}/{name}", size=1, modified_ms=0) for name in names)
    real = S3Client.list_objects
    monkeypatch.setattr(S3Client, "list_objects", lambda *arguments: real(*arguments) + hostile)
    assert (await source.open()).repository.sizes.keys() == FILES.keys()


async def test_refused_requests_do_not_fail_a_download(source: Source, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("segue_worker.models.bucket._RANGE_BYTES", 30_000)
    async with SlowDownProxy("127.0.0.1", source.server.s3_port, share=0.5) as proxy:
        proxy.refuse_next = 10
        assert contents(await source.fetch(proxy)) == FILES
    assert proxy.slowed["GET"] > 10


async def test_a_cut_range_continues_where_it_ended(source: Source, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("segue_worker.models.bucket._BLOCK_BYTES", 1_000)
    monkeypatch.setattr("segue_worker.models.download.PARALLEL_SHARDS", 1)
    offsets: list[int] = []
    real = S3Client.download

    def download(client: S3Client, key: str, offset: int, length: int, *, etag: str) -> Download | None:
        offsets.append(offset)
        return real(client, key, offset, length if offset else 50_000, etag=etag)  # The first body ends early.

    model = await source.open()
    monkeypatch.setattr(S3Client, "download", download)
    assert contents(await fetch_weights(model)) == FILES
    assert offsets == [0, 50_000] * 3  # Each of the three shards takes two requests.


async def test_a_silent_store_is_given_up_and_leaves_no_shard(source: Source) -> None:
    async with FaultProxy("127.0.0.1", source.server.s3_port) as proxy:
        model = await source.open(proxy, startup_wait_s=0.001)
        model.repository._client._http._timeout_s = 0.01
        proxy.blackhole()
        with pytest.raises(SourceOutageError, match="cannot be read"):
            await fetch_weights(model)
    assert not source.local_shards()


async def test_a_changed_object_is_noticed(source: Source) -> None:
    old = await source.fetch_and_exit()
    old_hash = weights_identity(old)
    source.put({"README.md": b"no part of the model"})
    assert await source.fetch_and_exit() == old

    source.put({"1.safetensors": shard("tensorX", size=200_000)})
    model = await source.open()
    assert not old.exists()
    source.put({"1.safetensors": shard("tensorY", size=200_000)})
    with pytest.raises(ModelFilesError, match=r"1\.safetensors of model .* was replaced or deleted during"):
        await fetch_weights(model)
    await until(lambda: len(source.local_shards()) == 2)  # The two that did not change.
    assert weights_identity(await source.fetch()) != old_hash


async def test_a_version_is_kept_while_it_is_in_use(source: Source) -> None:
    old = await source.fetch()
    source.put({"1.safetensors": shard("tensorX", size=200_000)})
    assert await source.fetch() != old and contents(old) == FILES


async def test_an_unusable_upload_does_not_cost_the_working_copy(source: Source) -> None:
    old = await source.fetch_and_exit()
    source.put({WEIGHTS_INDEX: b'{"weight_map": {"a": "later.safetensors"}}'})
    with pytest.raises(ModelFilesError, match="lacks the shard"):
        await source.open()
    assert contents(old) == FILES


async def test_other_models_are_deleted_only_to_free_space(source: Source, monkeypatch: pytest.MonkeyPatch) -> None:
    oldest, other = [await Source(source.server, source.cache_dir).fetch_and_exit() for _ in range(2)]
    os.utime(oldest.with_suffix(".lease"), (0, 0))
    assert oldest.exists()
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(free=0 if oldest.exists() else 1 << 30))
    assert contents(await source.fetch()) == contents(other) == FILES and not oldest.exists()


async def test_a_shard_that_is_truncated_in_the_bucket_is_named_at_every_start(source: Source) -> None:
    source.put({"2.safetensors": FILES["2.safetensors"][:-1]})
    for _ in range(2):
        with pytest.raises(ModelFilesError, match=r"2\.safetensors is truncated"):
            await source.fetch()


async def test_weights_that_do_not_fit_beside_the_ssd_tier_are_not_fetched(source: Source, tmp_path: Path) -> None:
    with pytest.raises(ModelFilesError, match="there is space for"):
        await source.open(disk_limit_bytes=1_000_000, chunk_dir=tmp_path, chunk_dir_cap=500_000)
    await source.open(disk_limit_bytes=1_000_000)
    await source.fetch(disk_limit_bytes=1, engine="remote", engine_url="http://server")
    assert not source.local_shards()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"model": "s3://models/nothing"}, "has no objects"),
        ({"model": "s3://no-such-bucket/model"}, "NoSuchBucket"),
        ({"s3_secret_key": "wrong-key"}, "denies access"),
        ({"model": "s3://"}, "s3://BUCKET/PREFIX"),
    ],
)
async def test_a_wrong_source_fails_at_once(source: Source, settings: dict[str, str], message: str) -> None:
    with pytest.raises(ModelMissingError, match=message):
        await source.open(**settings)


def test_a_model_cannot_be_in_the_bucket_that_the_catalog_collects() -> None:
    with pytest.raises(ValueError, match="use another bucket"):
        WorkerSettings(model="s3://segue/models/qwen", s3_bucket="segue")


@pytest.mark.slow
async def test_segue_up_finds_the_bucket_as_the_aws_cli_does(source: Source, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", source.server.url)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", source.server.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", source.server.secret_key)
    assert contents(await prepare(f"{source.url}/", source.cache_dir, lambda *_: None)) == FILES
    assert served_name(f"{source.url}/") == source.prefix


@pytest.mark.slow
@pytest.mark.timeout(600)
async def test_sigterm_ends_a_download_and_the_next_start_completes_it(source: Source) -> None:
    async with FaultProxy("127.0.0.1", source.server.s3_port) as proxy:
        proxy.cut_after(10 << 20, DOWN)
        large = shard("tensor0", size=20 << 20)
        source.put({"0.safetensors": large})
        settings = source.server.service_settings | {"s3_endpoint": f"http://{proxy.address}", "engine": "native"}
        settings |= {"model": source.url, "cache_dir": str(source.cache_dir), "startup_wait_s": "86400"}
        worker = worker_process(Mock(target="127.0.0.1:9"), **settings).start()
        try:
            async for _ in poll("a part of the large shard has arrived", timeout_s=500):
                if any(file.stat().st_size for file in source.cache_dir.rglob(".0.*.partial")):
                    break
            proxy.blackhole()
            assert await asyncio.to_thread(worker.http_get, "/healthz") == "ok\n"
            assert await worker.exit_code(signal.SIGTERM) == 0, worker.output
        finally:
            worker.stop()
    assert not list(source.cache_dir.rglob("0.safetensors"))
    assert contents(await source.fetch()) == FILES | {"0.safetensors": large}
    assert not list(source.cache_dir.rglob("*.partial"))


async def test_an_outage_starts_the_last_complete_version_without_the_startup_wait(source: Source) -> None:
    await source.fetch()
    source.put({"1.safetensors": shard("tensorX", size=200_000)})
    latest = await source.fetch_and_exit()
    assert await source.fetch(s3_endpoint="http://127.0.0.1:9", startup_wait_s=86_400) == latest
    source.put({"1.safetensors": shard("tensorY", size=200_000)})
    await source.open()  # This begins another version, and would delete one that is not in use.
    assert await source.fetch(s3_endpoint="http://127.0.0.1:9") == latest
    with pytest.raises(ModelMissingError, match="denies access"):
        await source.open(s3_secret_key="wrong-key")


@pytest.mark.parametrize("lost", ["1.safetensors", "chat_template.jinja"])
async def test_an_outage_starts_no_incomplete_version(source: Source, lost: str) -> None:
    source.put({"chat_template.jinja": b"{{ messages }}"})
    (await source.fetch() / lost).unlink()
    with pytest.raises(SourceOutageError):
        await source.open(s3_endpoint="http://127.0.0.1:9", startup_wait_s=0.001)


async def test_an_outage_starts_only_the_remote_engine_without_weights(source: Source) -> None:
    remote = {"engine": "remote", "engine_url": "http://server"}
    outage = {"s3_endpoint": "http://127.0.0.1:9", "startup_wait_s": 0.001}
    assert await source.fetch(**remote) == await source.fetch(**remote, **outage)
    with pytest.raises(SourceOutageError):
        await source.open(**outage)
