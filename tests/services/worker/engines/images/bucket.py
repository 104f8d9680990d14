"""A bucket in memory, from which an engine fetches images."""

from __future__ import annotations

import asyncio
import io
from collections import Counter
from types import SimpleNamespace

from segue.continuation.tenancy import image_digest, owner
from segue.images import image_key
from segue.s3.async_client import AsyncS3Client
from segue.s3.client import ObjectStat
from segue.s3.settings import S3Config
from tests.services.worker.harness import SALT


class MemoryBucket(AsyncS3Client):
    """The real client's retries around objects in memory. Requests wait while `open` is clear."""

    def __init__(self) -> None:
        super().__init__(S3Config(endpoint="127.0.0.1:1", bucket="bucket", access_key="key", secret_key="secret"))
        self.objects: dict[str, bytes] = {}
        self.open = asyncio.Event()
        self.open.set()
        self.calls: Counter[str] = Counter()
        self.waiting = 0
        self.error = lambda: None
        self._client = SimpleNamespace(
            stat=lambda key: ObjectStat(len(self.objects[key])) if key in self.objects else None,
            download=lambda key, *_: io.BytesIO(self.objects[key]) if key in self.objects else None,
            close=self._client.close,
        )

    def store(self, file: bytes, salt: str = SALT) -> str:
        """Store an image as the ingress would, and return its digest."""
        digest = image_digest(salt, file)
        self.objects[image_key(owner(salt), digest)] = file
        return digest

    async def _attempt(self, operation, request, timeout_s):
        self.waiting += 1
        try:
            await self.open.wait()
        finally:
            self.waiting -= 1
        self.calls[operation] += 1
        error = self.error()
        if error:
            raise error
        return request()
