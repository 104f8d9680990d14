"""The object store tier against a real S3 server, with network faults injected by a proxy."""

from __future__ import annotations

import io
import socket
import threading
import time
import tracemalloc
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from unittest.mock import patch

import numpy as np
import pytest
from minio.helpers import sha256_hash

from segue.continuation.errors import ContentMismatchError, ObjectError
from segue.continuation.keys import ObjectKey
from segue.continuation.layout import LayerGroup
from segue.s3.client import MAX_ATTEMPTS, Download, S3Client
from segue.s3.errors import StoreResponseError
from segue.s3.settings import S3Config
from segue_worker.kv_transfer.tiers.base import Transfer
from segue_worker.kv_transfer.tiers.errors import (
    AbortedError,
    AccessRefusedError,
    MissingBucketError,
    SizeMismatchError,
    TierClosedError,
    TierError,
    TierTimeoutError,
    UnreachableError,
)
from segue_worker.kv_transfer.tiers.object_store import MAX_PUT_BYTES, MAX_RANGES, ObjectStoreTier
from tests.services.worker.kv_transfer.tiers.support.background import NEVER_S, TIMEOUT_S, FaultyLink, wait_until
from tests.services.worker.kv_transfer.tiers.support.memory import delivers, read
from tests.services.worker.kv_transfer.tiers.support.samples import Sample, sample
from tests.support.fault_proxy import Direction

DOWN = frozenset({Direction.DOWN})
# Objects of this group are just over 1 MiB.
LARGE = LayerGroup(window=None, kv_heads=1, head_dim=64, dtype="float32", layers=tuple(range(8)))


@pytest.fixture
def link(s3_server) -> Iterator[FaultyLink]:
    instance = FaultyLink(s3_server.endpoint)
    yield instance
    instance.close()


@pytest.fixture
def proxied(link: FaultyLink, store_config: S3Config) -> Iterator[ObjectStoreTier]:
    """A tier behind the proxy. Its stall timeout never fires, so only a call's deadline can end a wait."""
    instance = ObjectStoreTier(
        replace(store_config, endpoint=link.proxy.address), range_bytes=256 << 10, stall_timeout_s=NEVER_S
    )
    yield instance
    instance.close()


@pytest.fixture
def large(store: ObjectStoreTier):
    encoded, expected = sample(time.monotonic_ns(), group=LARGE)
    store.put(encoded.key, encoded.buffers, timeout_s=TIMEOUT_S)
    return Sample(encoded, expected)


def test_parallel_ranges_form_the_object(proxied: ObjectStoreTier, large) -> None:
    encoded, expected = large
    assert delivers(proxied, encoded, expected)


def test_a_larger_object_gets_larger_ranges(store_config: S3Config, large) -> None:
    with (
        closing(ObjectStoreTier(store_config, range_bytes=64 << 10, stall_timeout_s=NEVER_S)) as store,
        patch.object(S3Client, "download", autospec=True, side_effect=S3Client.download) as download,
    ):
        read(store, large.expected)
    assert len({call.args for call in download.call_args_list}) == MAX_RANGES


def test_connections_reset_on_accept(link: FaultyLink, proxied: ObjectStoreTier, large) -> None:
    link.apply(lambda proxy: setattr(proxy, "refuse", True))
    link.apply(lambda proxy: proxy.reset())
    with pytest.raises(UnreachableError):
        read(proxied, large.expected)


def test_connection_refused(store_config: S3Config, large) -> None:
    store = ObjectStoreTier(replace(store_config, endpoint="127.0.0.1:9"), stall_timeout_s=NEVER_S)
    assert not store.check()
    with pytest.raises(UnreachableError):
        read(store, large.expected)
    store.close()


def test_unresponsive_store_times_out(link: FaultyLink, proxied: ObjectStoreTier, large) -> None:
    link.apply(lambda proxy: proxy.blackhole(directions=DOWN))
    with pytest.raises(TierTimeoutError):
        read(proxied, large.expected, timeout_s=0.3)
    assert proxied.counts.errors["timeout"] >= 1


def test_slow_link_times_out(link: FaultyLink, proxied: ObjectStoreTier, large) -> None:
    link.apply(lambda proxy: proxy.delay(30.0, DOWN))
    with pytest.raises(TierTimeoutError):
        read(proxied, large.expected, timeout_s=0.4)


def test_reset_during_a_read_is_retried(link: FaultyLink, proxied: ObjectStoreTier, large) -> None:
    link.apply(lambda proxy: proxy.cut_after(100_000, DOWN))

    class HealDuringBackoff(Transfer):
        def wait(self, timeout: float | None = None) -> bool:
            link.apply(lambda proxy: proxy.heal())
            return False

    read(proxied, large.expected, transfer=HealDuringBackoff())
    assert proxied.counts.errors["retried"] >= 1


def test_retries_are_limited(link: FaultyLink, proxied: ObjectStoreTier, large) -> None:
    link.apply(lambda proxy: proxy.cut_after(1_000, DOWN))
    with pytest.raises(UnreachableError):
        read(proxied, large.expected)


def test_reads_work_again_after_an_outage(link: FaultyLink, proxied: ObjectStoreTier, large) -> None:
    link.apply(lambda proxy: proxy.blackhole())
    with pytest.raises(TierTimeoutError):
        read(proxied, large.expected, timeout_s=0.3)
    link.apply(lambda proxy: proxy.heal())
    link.apply(lambda proxy: proxy.reset())
    read(proxied, large.expected)


def test_cancellation_stops_a_running_read(store: ObjectStoreTier, large) -> None:
    transfer = Transfer()
    read_into = Download.read_into

    def cancel_halfway(download: Download, buffer: memoryview) -> int:
        transfer.set()
        return read_into(download, buffer[: len(buffer) // 2])  # The whole object would fit in one block.

    with patch.object(Download, "read_into", cancel_halfway), pytest.raises(AbortedError):
        read(store, large.expected, timeout_s=NEVER_S, transfer=transfer)


def test_transfers_neither_copy_nor_hash_the_object(store: ObjectStoreTier, huge) -> None:
    encoded, _ = huge
    body = memoryview(encoded.to_bytes())
    buffer = memoryview(bytearray(encoded.size))
    store.remove(encoded.key, timeout_s=TIMEOUT_S)
    with patch("minio.api.sha256_hash", wraps=sha256_hash) as hashed:
        tracemalloc.start()
        try:
            assert store.put(encoded.key, [body], timeout_s=TIMEOUT_S).created
            store.read_into(encoded.key, buffer, timeout_s=TIMEOUT_S)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    identical = buffer == body
    assert identical and peak_bytes < 1 << 20
    assert not any(call.args[0] for call in hashed.call_args_list)


def test_failed_read_returns_only_after_its_other_ranges(proxied: ObjectStoreTier, large) -> None:
    caller = threading.current_thread()
    read_into = Download.read_into
    receiving = threading.Event()
    failed = threading.Event()
    running: list[None] = []

    def fail_on_the_callers_thread(download: Download, buffer: memoryview) -> int:
        if threading.current_thread() is caller:
            assert receiving.wait(TIMEOUT_S)
            failed.set()
            raise AccessRefusedError("refused")
        running.append(None)
        receiving.set()
        assert failed.wait(TIMEOUT_S)
        time.sleep(0.05)
        count = read_into(download, buffer)
        running.pop()
        return count

    with patch.object(Download, "read_into", fail_on_the_callers_thread), pytest.raises(AccessRefusedError):
        read(proxied, large.expected)
    assert not running


@pytest.mark.parametrize("call", ["read", "put", "multipart"])
def test_abort_ends_calls_to_a_frozen_store(store_config: S3Config, large, huge, call: str) -> None:
    """Like a stopped process, the server has an open port but reads nothing, so a large upload blocks in `send`."""
    with socket.create_server(("127.0.0.1", 0)) as frozen, ThreadPoolExecutor(1) as caller:
        config = replace(store_config, endpoint=f"127.0.0.1:{frozen.getsockname()[1]}")
        max_put_bytes = 5 << 20 if call == "multipart" else MAX_PUT_BYTES
        with closing(ObjectStoreTier(config, max_put_bytes=max_put_bytes, stall_timeout_s=NEVER_S)) as store:
            if call == "read":
                result = caller.submit(read, store, large.expected, NEVER_S)
            else:
                result = caller.submit(store.put, huge.encoded.key, huge.encoded.buffers, timeout_s=NEVER_S)
            with frozen.accept()[0] as connection:
                connection.recv(1)
                store.abort()
                assert isinstance(result.exception(TIMEOUT_S), TierClosedError)


def test_corrupt_object_is_emptied_so_that_a_put_replaces_it(store: ObjectStoreTier, raw_client, large) -> None:
    encoded, expected = large
    raw_client.put_object(store.bucket, encoded.key.text, io.BytesIO(bytes(encoded.size)), encoded.size)
    with pytest.raises(ObjectError):
        read(store, expected)
    assert store.stat(encoded.key, timeout_s=TIMEOUT_S).size == 0
    assert store.take_lost(encoded.key.text) and not store.take_lost(encoded.key.text)
    store.put(encoded.key, encoded.buffers, timeout_s=TIMEOUT_S)
    assert delivers(store, encoded, expected)


def test_object_that_was_damaged_in_transit_is_kept(store: ObjectStoreTier, large) -> None:
    encoded, expected = large
    store.reject(encoded.key, ContentMismatchError("damaged in transit"))
    assert delivers(store, encoded, expected) and not store.take_lost(encoded.key.text)


def test_stalled_read_fails_before_the_deadline(link: FaultyLink, store_config: S3Config, large) -> None:
    link.apply(lambda proxy: proxy.blackhole(directions=DOWN))
    store = ObjectStoreTier(replace(store_config, endpoint=link.proxy.address), stall_timeout_s=0.1)
    with closing(store), pytest.raises(TierTimeoutError):
        read(store, large.expected, timeout_s=NEVER_S)
    assert (store.counts.errors["retried"], store.counts.errors["timeout"]) == (MAX_ATTEMPTS - 1, 1)


def test_wrong_secret(store_config: S3Config, large) -> None:
    store = ObjectStoreTier(replace(store_config, secret_key="wrong" * 8))
    for work in (
        store.check,
        lambda: read(store, large.expected),
        lambda: store.put(sample(5).encoded.key, sample(5).encoded.buffers, timeout_s=TIMEOUT_S),
    ):
        with pytest.raises(AccessRefusedError, match="secret key"):
            work()
    store.close()


def test_the_check_of_the_bucket_is_retried(store: ObjectStoreTier) -> None:
    slow_down = StoreResponseError("store", "SlowDown", status=503)
    with patch.object(S3Client, "ensure_bucket", side_effect=[slow_down, None]):
        assert store.check()


def test_a_chunk_of_a_70b_model_is_one_request(store: ObjectStoreTier) -> None:
    key = sample(time.monotonic_ns()).encoded.key
    body = memoryview(bytes((80 << 20) + 6_000))  # 80 layers of 1 MiB, and the header and token ids.
    with patch.object(store, "_client") as client:
        assert store.put(key, [body], timeout_s=TIMEOUT_S).created
    assert [name for name, _, _ in client.method_calls if name != "deadline"] == ["put"]


def test_missing_bucket(store_config: S3Config) -> None:
    store = ObjectStoreTier(replace(store_config, bucket="no-such-bucket"))
    with pytest.raises(MissingBucketError, match="no-such-bucket"):
        store.check()
    store.close()


def test_secrets_are_not_shown(store_config: S3Config) -> None:
    assert store_config.secret_key not in repr(store_config)


def test_read_of_a_wrong_sized_object_fails(store: ObjectStoreTier, raw_client) -> None:
    encoded, expected = sample(time.monotonic_ns())
    raw_client.put_object(store.bucket, encoded.key.text, io.BytesIO(b"something else"), len(b"something else"))
    with pytest.raises(SizeMismatchError):
        read(store, expected)


@pytest.mark.parametrize("leftover", [b"", b"something else"])
def test_put_overwrites_a_wrong_sized_object(store: ObjectStoreTier, raw_client, leftover: bytes) -> None:
    """Some stores keep an empty object when a writer dies, which must not block the key forever."""
    encoded, expected = sample(time.monotonic_ns())
    raw_client.put_object(store.bucket, encoded.key.text, io.BytesIO(leftover), len(leftover))
    stored = store.put(encoded.key, encoded.buffers, timeout_s=TIMEOUT_S)
    assert not stored.created and stored.size == encoded.size
    assert delivers(store, encoded, expected)
    with patch.object(store._client, "put", wraps=store._client.put) as put:
        assert store.put(encoded.key, encoded.buffers, timeout_s=TIMEOUT_S) == stored
    assert [call.kwargs["overwrite"] for call in put.call_args_list] == [False]


def test_put_is_idempotent_after_a_lost_response(
    link: FaultyLink, proxied: ObjectStoreTier, store: ObjectStoreTier
) -> None:
    encoded, _ = sample(time.monotonic_ns())
    link.apply(lambda proxy: proxy.blackhole(directions=DOWN))
    with pytest.raises(TierTimeoutError):
        proxied.put(encoded.key, encoded.buffers, timeout_s=1.0)
    wait_until(lambda: store.stat(encoded.key, timeout_s=TIMEOUT_S))
    link.apply(lambda proxy: proxy.heal())
    link.apply(lambda proxy: proxy.reset())
    again = proxied.put(encoded.key, encoded.buffers, timeout_s=TIMEOUT_S)
    assert not again.created and again.size == encoded.size


@pytest.mark.parametrize("size", [1, 4095, 256 << 10, (256 << 10) + 1, 1_000_003])
def test_range_reads_of_any_size(proxied: ObjectStoreTier, raw_client, size: int) -> None:
    key = ObjectKey("ab" * 32, "cd" * 16, "ef" * 32, "full-kv1-d4-float32", f"{size:064x}")
    data = np.random.default_rng(size).bytes(size)
    raw_client.put_object(proxied.bucket, key.text, io.BytesIO(data), size)
    buffer = bytearray(size)
    proxied.read_into(key, memoryview(buffer), timeout_s=TIMEOUT_S)
    assert buffer == data


# Objects of this group are 14 MiB, or three parts.
HUGE = LayerGroup(window=None, kv_heads=1, head_dim=256, dtype="float32", layers=tuple(range(28)))


@pytest.fixture(scope="module")
def huge():
    return sample(time.monotonic_ns(), group=HUGE)


@pytest.fixture
def multipart(link: FaultyLink, store_config: S3Config) -> Iterator[ObjectStoreTier]:
    """A tier behind the proxy that writes in parts of 5 MiB."""
    instance = ObjectStoreTier(
        replace(store_config, endpoint=link.proxy.address),
        max_put_bytes=5 << 20,
        part_bytes=5 << 20,
        stall_timeout_s=NEVER_S,
    )
    yield instance
    instance.close()


def unfinished_uploads(store_config: S3Config, key: ObjectKey) -> int:
    with closing(S3Client(store_config, connections=1, timeout_s=TIMEOUT_S)) as client:
        return len(client.list_uploads(key.text)[0])


def test_multipart_put_is_skipped_if_the_object_exists(
    multipart: ObjectStoreTier, raw_client, store_config, huge
) -> None:
    encoded, expected = huge
    multipart.remove(encoded.key, timeout_s=TIMEOUT_S)
    with patch.object(S3Client, "upload_part", autospec=True, side_effect=S3Client.upload_part) as upload_part:
        first = multipart.put(encoded.key, encoded.buffers, timeout_s=TIMEOUT_S)
        again = multipart.put(encoded.key, encoded.buffers, timeout_s=TIMEOUT_S)
    assert first.created and not again.created and upload_part.call_count == 3
    assert delivers(multipart, encoded, expected)
    assert unfinished_uploads(store_config, encoded.key) == 0


def test_multipart_put_overwrites_a_wrong_sized_object(
    multipart: ObjectStoreTier, raw_client, store_config, huge
) -> None:
    encoded, expected = huge
    raw_client.put_object(multipart.bucket, encoded.key.text, io.BytesIO(b""), 0)
    assert multipart.put(encoded.key, encoded.buffers, timeout_s=TIMEOUT_S).size == encoded.size
    read(multipart, expected)
    assert unfinished_uploads(store_config, encoded.key) == 0


def test_exactly_one_concurrent_multipart_put_creates_the_object(
    multipart: ObjectStoreTier, raw_client, store_config, huge
) -> None:
    encoded, expected = huge
    multipart.remove(encoded.key, timeout_s=TIMEOUT_S)
    results = []
    threads = [
        threading.Thread(
            target=lambda: results.append(multipart.put(encoded.key, encoded.buffers, timeout_s=TIMEOUT_S))
        )
        for _ in range(3)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert [result.created for result in results].count(True) == 1 and len(results) == 3
    read(multipart, expected)
    assert unfinished_uploads(store_config, encoded.key) == 0


@pytest.mark.slow
def test_failed_multipart_put_leaves_no_object(
    link: FaultyLink, multipart: ObjectStoreTier, raw_client, store_config, huge
) -> None:
    encoded, _ = huge
    multipart.remove(encoded.key, timeout_s=TIMEOUT_S)
    link.apply(lambda proxy: proxy.cut_after(1_000_000, frozenset({Direction.UP})))
    with pytest.raises(TierError):
        multipart.put(encoded.key, encoded.buffers, timeout_s=TIMEOUT_S)
    link.apply(lambda proxy: proxy.heal())
    assert multipart.stat(encoded.key, timeout_s=TIMEOUT_S) is None
    assert multipart.put(encoded.key, encoded.buffers, timeout_s=TIMEOUT_S).created
