"""An asyncio front end to `S3Client`, used by the catalog and the CLI."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import TypeVar

from segue.s3.client import LIST_PAGE_SIZE, MAX_ATTEMPTS, RETRY_BACKOFF, ListedObject, ObjectStat, S3Client, Upload
from segue.s3.errors import BucketMissingError, StoreDeniedError, StoreError, StoreResponseError
from segue.s3.settings import S3Config

T = TypeVar("T")

RequestObserver = Callable[[str, float, bool], None]
"""Receives each attempt's operation name, its duration in seconds, and whether the store responded."""

# These two rates give a large write and a batch of deletions their extra time.
_WRITE_BYTES_PER_S = 16 << 20
_REMOVAL_S_PER_KEY = 0.06
_REMOVAL_BATCH_KEYS = 1_000
_CONCURRENT_REMOVALS = 4


class AsyncS3Client:
    """Runs S3 requests on a thread pool, and retries those that fail from overload or an outage.

    Every method may raise `StoreError`: after about a second if the store is down, and after 1.5 times `timeout_s` if
    it hangs. Listings, batches and large writes wait longer. All requests are idempotent, so they can be repeated after
    a lost response. As with any S3 client, an attempt that has timed out may still take effect later.

    Args:
        config: The bucket and its credentials.
        observe: Called after each attempt, for metrics.
        threads: Maximum number of concurrent requests.
        timeout_s: Maximum time to wait for a connection or for the next bytes of a response.
    """

    def __init__(
        self, config: S3Config, observe: RequestObserver | None = None, *, threads: int = 16, timeout_s: float = 3.0
    ) -> None:
        self.config = config
        self._observe = observe
        self._timeout_s = timeout_s
        self._uploads_seen_ms: dict[str, int] = {}  # The Unix time at which `uploads` first listed each upload id.
        self._removals = asyncio.Semaphore(_CONCURRENT_REMOVALS)
        self._executor = ThreadPoolExecutor(threads, thread_name_prefix="s3")
        self._client = S3Client(config, connections=threads, timeout_s=timeout_s)

    async def ensure_bucket(self, create: bool) -> None:
        """Check that the bucket exists. If it does not, create it or raise `BucketMissingError`."""
        await self._run("bucket", lambda: self._client.ensure_bucket(create))

    async def stat(self, key: str) -> ObjectStat | None:
        """Return an object's size, or None if it does not exist."""
        return await self._run("stat", lambda: self._client.stat(key))

    async def read(self, key: str, offset: int = 0, length: int = 0) -> bytes | None:
        """Return an object's bytes, or None if it does not exist. A `length` of 0 reads to the end."""

        def read_body() -> bytes | None:
            download = self._client.download(key, offset, length)
            if download is None:
                return None
            with closing(download):
                return download.read()

        return await self._run("read", read_body)

    async def put(self, key: str, body: bytes) -> None:
        """Write an object, replacing any existing one."""
        extra_s = len(body) / _WRITE_BYTES_PER_S
        await self._run("put", lambda: self._client.put(key, body, overwrite=True), extra_s)

    async def put_if_absent(self, key: str, body: bytes) -> bool:
        """Write an object unless the key exists, and return whether it was written."""
        extra_s = len(body) / _WRITE_BYTES_PER_S
        return await self._run("put", lambda: self._client.put(key, body, overwrite=False), extra_s)

    async def remove(self, key: str) -> None:
        """Delete an object if it exists."""
        await self._run("remove", lambda: self._client.remove(key))

    async def remove_many(self, keys: Sequence[str]) -> None:
        """Delete the objects that exist, 1,000 per request.

        Raises:
            StoreError: If only single objects failed, all batches have been tried, and the error's `undeleted_keys`
                names those objects. If that set is empty, a whole request failed, and any object may remain.
        """
        refusals: list[StoreError] = []
        for start in range(0, len(keys), _REMOVAL_BATCH_KEYS):
            # The client removes the deleted keys from this list, so a retry sends only the others.
            remaining = list(keys[start : start + _REMOVAL_BATCH_KEYS])
            request = partial(self._client.remove_many, remaining)
            try:
                async with self._removals:  # A batch can hold its thread for a minute, and others need threads too.
                    await self._run("remove_many", request, extra_s=len(remaining) * _REMOVAL_S_PER_KEY)
            except StoreError as error:
                if not error.undeleted_keys:
                    raise
                refusals.append(error)
        if refusals:  # Raise the first error, with the keys of all of them.
            refusals[0].undeleted_keys = frozenset(key for error in refusals for key in error.undeleted_keys)
            raise refusals[0]

    async def list(self, prefix: str, after: str | None = None) -> AsyncGenerator[tuple[ListedObject, ...]]:
        """Yield the objects under `prefix` in key order and in non-empty pages, starting after the key `after`."""
        extra_s = self._timeout_s
        while page := await self._run("list", partial(self._client.list_objects, prefix, after), extra_s):
            yield page
            if len(page) < LIST_PAGE_SIZE:
                return
            after = page[-1].key

    async def folders(self, prefix: str) -> tuple[str, ...]:
        """Return the distinct key prefixes that continue `prefix` up to the next "/", inclusive."""
        return await self._run("list", partial(self._client.list_folders, prefix), extra_s=self._timeout_s)

    async def uploads(self, prefix: str) -> AsyncGenerator[tuple[Upload, ...]]:
        """Yield the unfinished multipart uploads under `prefix`, in non-empty pages.

        MinIO treats a prefix as an exact key, and without a prefix it also lists other buckets' uploads. This method
        therefore takes two steps, which work on S3 as well:

        1. List all uploads, without a prefix.
        2. For each key that starts with `prefix`, list the uploads of that exact key. Only those are in this bucket.

        SeaweedFS does not say when an upload began, so the time when this client first listed it stands in.
        """
        after: Upload | None = None
        seen_ms: dict[str, int] = {}  # It replaces `_uploads_seen_ms` at the end, which forgets the finished uploads.
        while True:
            list_all = partial(self._client.list_uploads, "", after)
            page, has_more = await self._run("uploads", list_all, extra_s=self._timeout_s)
            for upload in page:
                seen_ms[upload.upload_id] = self._uploads_seen_ms.get(upload.upload_id, int(time.time() * 1_000))

            confirmed_ids: set[str] = set()
            for key in {upload.key for upload in page if upload.key.startswith(prefix)}:
                uploads_of_key, _ = await self._run("uploads", partial(self._client.list_uploads, key))
                confirmed_ids.update(upload.upload_id for upload in uploads_of_key)
            dated = (replace(upload, initiated_ms=upload.initiated_ms or seen_ms[upload.upload_id]) for upload in page)
            matching = tuple(upload for upload in dated if upload.upload_id in confirmed_ids)
            if matching:
                yield matching

            made_no_progress = not page or page[-1] == after
            if not has_more or made_no_progress:
                self._uploads_seen_ms = seen_ms
                return
            after = page[-1]

    async def abort(self, upload: Upload) -> None:
        """Delete an unfinished upload if it still exists."""
        await self._run("abort", lambda: self._client.abort_upload(upload))

    async def close(self) -> None:
        """Cancel queued requests. Running requests finish or time out in the background."""
        self._executor.shutdown(wait=False, cancel_futures=True)
        self._client.close()

    async def _run(self, operation: str, request: Callable[[], T], extra_s: float = 0.0) -> T:
        """Make a request, and retry it while its error `is_outage`: the store is down or overloaded.

        The retries end after `MAX_ATTEMPTS`. If the store sends no response at all, they also end once 1.5 times the
        timeout has passed. With a timeout of 3 s, a hung store gets attempts of 0.75, 0.75 and 3 s.

        Args:
            operation: The name for `observe`.
            request: The blocking call.
            extra_s: Time that is added to each attempt and to the total, for work that takes the store long.
        """
        started = time.monotonic()
        failures = 0
        while True:
            # Two attempts get a quarter of the timeout each, so that a stalled connection is replaced soon.
            # Later attempts get all of it, in case the store is only slow.
            is_early = time.monotonic() - started < self._timeout_s / 2
            timeout_s = self._timeout_s / 4 if is_early else self._timeout_s
            try:
                return await self._attempt(operation, request, timeout_s + extra_s)
            except StoreError as error:
                failures += 1
                overdue = time.monotonic() - started > 1.5 * self._timeout_s + extra_s
                seems_hung = overdue and not isinstance(error, StoreResponseError)
                if not error.is_outage or seems_hung or failures == MAX_ATTEMPTS:
                    raise
            await asyncio.sleep(RETRY_BACKOFF.delay_s(failures, random.random()))  # noqa: S311

    async def _attempt(self, operation: str, request: Callable[[], T], timeout_s: float) -> T:
        def send() -> T:
            with self._client.timeout(timeout_s):
                return request()

        started = time.monotonic()
        responded = False
        try:
            result = await asyncio.get_running_loop().run_in_executor(self._executor, send)
            responded = True
            return result
        except StoreResponseError, StoreDeniedError, BucketMissingError:
            responded = True
            raise
        finally:
            if self._observe is not None:
                self._observe(operation, time.monotonic() - started, responded)
