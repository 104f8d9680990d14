"""Both S3 clients against a real server. These tests run every function in `segue.s3.minio_private`."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import ANY, Mock, call, patch

import pytest
from minio import Minio
from minio.deleteobjects import DeleteError

from segue.s3.async_client import AsyncS3Client
from segue.s3.client import MAX_ATTEMPTS, ObjectStat, S3Client, Upload
from segue.s3.connections import DeadlineConnections
from segue.s3.errors import (
    BucketMissingError,
    StoreDeniedError,
    StoreResponseError,
    StoreTimeoutError,
    StoreUnavailableError,
)
from segue.s3.settings import S3Config
from tests.support.fault_proxy import FaultProxy, SlowDownProxy


@pytest.fixture
def config(s3_server) -> S3Config:
    return S3Config(s3_server.endpoint, f"test-{uuid.uuid4().hex}", s3_server.access_key, s3_server.secret_key)


@pytest.fixture
def client(config: S3Config) -> Iterator[S3Client]:
    """A client for a new, empty bucket."""
    with closing(S3Client(config, connections=2, timeout_s=60)) as client:
        client.ensure_bucket(create=True)
        yield client


@pytest.fixture
async def async_client(config: S3Config, client: S3Client) -> AsyncIterator[AsyncS3Client]:
    async_client = AsyncS3Client(config, timeout_s=60)
    yield async_client
    await async_client.close()


async def test_write_read_and_remove(async_client: AsyncS3Client) -> None:
    await async_client.put_if_absent("key", b"first")
    await async_client.put_if_absent("key", b"second")
    assert await async_client.read("key") == b"first"
    await async_client.put("key", b"third")
    assert await async_client.read("key", offset=1, length=2) == b"hi"
    await async_client.remove("key")
    assert await async_client.read("key") is None
    assert await async_client.stat("key") is None


async def test_many_objects_are_removed(async_client: AsyncS3Client) -> None:
    # One more than fits in a request.
    keys = [f"a&b/{index}" for index in range(1_001)]
    for key in (keys[0], keys[-1], "kept"):
        await async_client.put(key, b"x")
    await async_client.remove_many(keys)
    assert [item.key async for page in async_client.list("") for item in page] == ["kept"]


async def test_only_failed_removals_are_retried(async_client: AsyncS3Client, monkeypatch: pytest.MonkeyPatch) -> None:
    slow, missing, denied = (DeleteError(code, "", "b", None) for code in ("SlowDown", "NoSuchKey", "AccessDenied"))
    remove = Mock(side_effect=[[slow], [missing], [denied]])
    monkeypatch.setattr(Minio, "remove_objects", remove)
    await async_client.remove_many(["a", "b"])
    with pytest.raises(StoreDeniedError):
        await async_client.remove_many(["b"])
    assert [[item.name for item in sent.args[1]] for sent in remove.call_args_list] == [["a", "b"], ["b"], ["b"]]


async def test_refused_keys_are_named_and_hold_up_no_later_batch(
    async_client: AsyncS3Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    remove = Mock(side_effect=[[DeleteError("AccessDenied", "", key, None)] for key in ("7", "1000")] + [[]])
    monkeypatch.setattr(Minio, "remove_objects", remove)
    with pytest.raises(StoreDeniedError) as failure:
        await async_client.remove_many([str(number) for number in range(2_001)])
    assert (failure.value.undeleted_keys, remove.call_count) == ({"7", "1000"}, 3)


def test_multipart_upload_is_conditional(client: S3Client) -> None:
    assert client.put("key", b"old", overwrite=False)
    upload = client.create_upload("key")
    part_etags = [client.upload_part(upload, 1, memoryview(b"newer"))]
    assert client.complete_upload(upload, part_etags, overwrite=False) is False
    assert client.stat("key") == ObjectStat(size=3)
    assert client.complete_upload(upload, part_etags, overwrite=True)
    assert client.stat("key") == ObjectStat(size=5)


def test_error_inside_a_200_response_is_raised(client: S3Client, monkeypatch: pytest.MonkeyPatch) -> None:
    response = SimpleNamespace(status=200, data=b"<Error><Code>InternalError</Code></Error>")
    monkeypatch.setattr(Minio, "_execute", Mock(return_value=response))
    with pytest.raises(StoreResponseError, match="InternalError"):
        client.complete_upload(Upload("key", "id"), ["etag"], overwrite=False)


async def test_unfinished_upload_is_listed_and_aborted(client: S3Client, async_client: AsyncS3Client) -> None:
    upload = client.create_upload("folder/key")
    [[listed]] = [page async for page in async_client.uploads("folder/")]
    assert listed.upload_id == upload.upload_id and listed.initiated_ms > 0
    await async_client.abort(listed)
    await async_client.abort(listed)
    assert [page async for page in async_client.uploads("folder/")] == []


async def test_object_listing_is_paginated(async_client: AsyncS3Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("segue.s3.client.LIST_PAGE_SIZE", 2)
    monkeypatch.setattr("segue.s3.async_client.LIST_PAGE_SIZE", 2)
    for key in ("a/1", "a/2", "a/3", "b/1"):
        await async_client.put(key, b"x")
    assert [[item.key for item in page] async for page in async_client.list("a/")] == [["a/1", "a/2"], ["a/3"]]
    assert [len(page) async for page in async_client.list("")] == [2, 2]


async def test_upload_listing_is_paginated(async_client: AsyncS3Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Emulate S3's markers, with a page break between two uploads of the same key."""
    uploads = sorted((f"v1/key-{index // 2}", f"upload-{index}") for index in range(11))

    def list_page(_client, _bucket, *, prefix, key_marker, upload_id_marker, max_uploads):
        remaining = [
            SimpleNamespace(object_name=key, upload_id=upload_id, initiated_time=None)
            for key, upload_id in uploads
            if key.startswith(prefix) and (key, upload_id) > (key_marker or "", upload_id_marker or "")
        ]
        return SimpleNamespace(uploads=remaining[:3], is_truncated=len(remaining) > 3)

    monkeypatch.setattr(Minio, "_list_multipart_uploads", list_page)
    pages = [page async for page in async_client.uploads("v1/")]
    assert [(upload.key, upload.upload_id) for page in pages for upload in page] == uploads
    assert [len(page) for page in pages] == [3, 3, 3, 2]
    # Without a time from the store, an upload ages from its first listing.
    await asyncio.sleep(0.002)
    assert pages[0][0].initiated_ms and [page async for page in async_client.uploads("v1/")] == pages


def test_connection_is_reused_after_a_complete_download(client: S3Client) -> None:
    client.put("key", b"data", overwrite=True)
    sockets = set()
    for _ in range(3):
        with closing(client.download("key")) as download:
            sockets.add(download._response.connection.sock)
            buffer = memoryview(bytearray(4))
            assert download.read_into(buffer) == 4 and buffer == b"data"
    assert len(sockets) == 1


@pytest.mark.parametrize(
    ("changes", "error", "responded"),
    [
        ({}, BucketMissingError, True),
        ({"secret_key": "wrong"}, StoreDeniedError, True),
        ({"endpoint": "127.0.0.1:9"}, StoreUnavailableError, False),
    ],
)
async def test_failures_are_typed_and_observed(config: S3Config, changes: dict, error: type, responded: bool) -> None:
    observe = Mock()
    client = AsyncS3Client(replace(config, **changes), observe, timeout_s=60)
    with pytest.raises(error):
        await client.ensure_bucket(create=False)
    await client.close()
    assert observe.call_args_list == [call("bucket", ANY, responded)] * (1 if responded else MAX_ATTEMPTS)


def test_request_after_a_refused_conditional_write_succeeds(client: S3Client) -> None:
    assert client.put("key", b"data", overwrite=False)
    for _ in range(100):
        assert client.put("key", b"data", overwrite=False) is False
        assert client.stat("key") == ObjectStat(size=4)


@pytest.mark.parametrize("method", ["GET", "PUT"])
async def test_request_survives_the_loss_of_a_kept_alive_connection(
    config: S3Config, client: S3Client, method: str
) -> None:
    class HealOnReconnect(FaultProxy):
        async def _on_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self.heal()
            await super()._on_connection(reader, writer)

    host, port = config.endpoint.split(":")
    async with HealOnReconnect(host, int(port)) as proxy:
        proxied = AsyncS3Client(replace(config, endpoint=proxy.address), timeout_s=60)
        await proxied.put("key", b"old")
        proxy.cut_after(0)  # The connection looks healthy until it is used again.
        if method == "PUT":
            await proxied.put("key", b"new")
        assert await proxied.read("key") == (b"new" if method == "PUT" else b"old")
        assert proxy.accepted == 2
        await proxied.close()


async def test_every_request_survives_slow_down(config: S3Config, client: S3Client) -> None:
    host, port = config.endpoint.split(":")
    async with SlowDownProxy(host, int(port), share=0) as proxy:
        proxied = AsyncS3Client(replace(config, endpoint=proxy.address), timeout_s=60)

        async def refused_once(request: Awaitable[Any]) -> Any:
            before = proxy.slowed.total()
            proxy.refuse_next = 1
            result = await request
            assert proxy.slowed.total() == before + 1
            return result

        await refused_once(proxied.ensure_bucket(create=False))
        await refused_once(proxied.put("a/1", b"old"))
        await refused_once(proxied.put_if_absent("a/2", b"new"))
        assert (await refused_once(proxied.stat("a/1"))).size == 3
        assert await refused_once(proxied.read("a/2")) == b"new"
        assert await refused_once(proxied.folders("")) == ("a/",)
        assert len(await refused_once(anext(proxied.list("")))) == 2
        assert await refused_once(anext(proxied.uploads(""), None)) is None
        await refused_once(proxied.remove("a/1"))
        await refused_once(proxied.remove_many(["a/2"]))
        await proxied.close()
    assert not client.list_objects("")


async def test_a_hung_store_gets_two_short_attempts_and_a_full_one(config: S3Config) -> None:
    now_s = 0.0
    timeouts = []

    def hang(pool: DeadlineConnections, *_: Any, **__: Any) -> None:
        nonlocal now_s
        timeouts.append(pool.remaining_s())
        now_s += timeouts[-1] + 0.01
        raise TimeoutError

    client = AsyncS3Client(config, timeout_s=4)
    with (
        patch("segue.s3.async_client.time", SimpleNamespace(monotonic=lambda: now_s)),
        patch.object(DeadlineConnections, "urlopen", hang),
        pytest.raises(StoreTimeoutError),
    ):
        await client.read("key")
    await client.close()
    assert timeouts == [1, 1, 4]  # A short attempt gets a quarter of `timeout_s`.
