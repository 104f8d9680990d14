"""Has the catalog delete the objects that this worker uploaded to S3 but will never publish.

If a checkpoint is dropped between its upload and its publication, its objects are orphans. The catalog's own search
would find them only after an hour, so the checkpointer tracks its uploads here and reports the abandoned ones every
second.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from contextlib import suppress

from segue.continuation.keys import ObjectKey, parse_key
from segue.protocol.catalog_facts import Chunk
from segue_worker.kv_transfer.catalog.client import CatalogClient, CatalogError

_MAX_OBJECTS = 10_000
"""Older objects are forgotten, and left to the catalog's search for orphans."""
_REPORT_BATCH_SIZE = 500


class UnpublishedObjects:
    """The objects whose upload has begun and whose chunk is not published yet. Use it on the event loop only."""

    def __init__(self, catalog: CatalogClient) -> None:
        self._catalog = catalog
        self._checkpoint_keys: OrderedDict[ObjectKey, str] = OrderedDict()  # By object, oldest first.

    def __len__(self) -> int:
        return len(self._checkpoint_keys)

    def add(self, objects: Iterable[ObjectKey], checkpoint_key: str) -> None:
        """Track a checkpoint's objects. Call it before the upload, since even a failed PUT may store its object."""
        for key in objects:
            self._checkpoint_keys[key] = checkpoint_key
        while len(self._checkpoint_keys) > _MAX_OBJECTS:
            self._checkpoint_keys.popitem(last=False)

    def note_published(self, record: Chunk) -> None:
        """Stop tracking the objects of a chunk that the catalog has recorded."""
        for receipt in record.receipts:
            self._checkpoint_keys.pop(parse_key(receipt.key), None)

    async def report_abandoned(self, is_active: Callable[[str], bool]) -> None:
        """Report one batch of objects whose checkpoints have ended. If the catalog fails, the next call repeats it.

        Args:
            is_active: Returns whether the checkpoint with a given key may still upload or publish.
        """
        abandoned = [key for key, checkpoint_key in self._checkpoint_keys.items() if not is_active(checkpoint_key)]
        batch = abandoned[:_REPORT_BATCH_SIZE]
        if not batch:
            return

        with suppress(CatalogError):
            await self._catalog.abandon(batch[0].fingerprint, [key.text for key in batch])
            for key in batch:
                self._checkpoint_keys.pop(key, None)
