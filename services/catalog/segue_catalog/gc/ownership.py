"""Check that the bucket and etcd belong together before one is cleaned up based on the other.

Garbage collection deletes objects that etcd has no record of. That would destroy the whole cache after etcd loses its
data, or another cluster's cache if two share a bucket by mistake. The same random marker is therefore stored in etcd
and in the bucket. While the two differ, unrecorded objects are kept. A full rebuild writes a new marker to both.
"""

from __future__ import annotations

import secrets

from segue.s3.async_client import AsyncS3Client
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import Get, Put, Unchanged
from segue_catalog.facts.schema import Keys

MARKER_KEY = "segue-owner"
OWNER_MISMATCH_WARNING = (
    "the bucket's ownership marker does not match etcd, so orphaned objects are kept; "
    "if no other cluster uses the bucket, run `segue cache rebuild` to adopt it"
)


class BucketOwnership:
    """Reads and writes the ownership markers. Every method can raise `EtcdError` or `StoreError`."""

    def __init__(self, etcd: EtcdClient, keys: Keys, store: AsyncS3Client) -> None:
        self._etcd = etcd
        self._store = store
        self._key = keys.bucket(store.config.bucket)

    async def claim(self, *, dry_run: bool = False) -> bool:
        """Mark the bucket if it has no marker yet, and return whether this cluster owns it (or would, in a dry run)."""
        # etcd is written first and read last, so neither a crash nor a concurrent claim can look like a mismatch.
        bucket_marker = await self._store.read(MARKER_KEY)
        etcd_marker = await self._etcd_marker()
        if bucket_marker is None:
            if dry_run:
                return True
            etcd_marker = etcd_marker or await self._create_etcd_marker()
            await self._store.put_if_absent(MARKER_KEY, etcd_marker)
            bucket_marker = await self._store.read(MARKER_KEY)
        return bucket_marker == etcd_marker

    async def was_claimed(self) -> bool:
        """Return whether this cluster has ever marked the bucket. This reads only etcd."""
        return await self._etcd_marker() is not None

    async def is_verified(self) -> bool:
        """Return whether both markers exist and match. Unlike `claim`, this does not accept an unmarked bucket."""
        etcd_marker = await self._etcd_marker()
        return etcd_marker is not None and etcd_marker == await self._store.read(MARKER_KEY)

    async def adopt(self) -> None:
        """Take the bucket over from its previous owner."""
        marker = secrets.token_hex(16).encode()
        await self._etcd.transact(success=[Put(self._key, marker)])
        await self._store.remove(MARKER_KEY)
        await self._store.put_if_absent(MARKER_KEY, marker)

    async def _etcd_marker(self) -> bytes | None:
        stored = await self._etcd.get(self._key)
        return stored.value if stored else None

    async def _create_etcd_marker(self) -> bytes:
        """Store a new marker, or return the one that another catalog process stored first."""
        marker = secrets.token_hex(16).encode()
        result = await self._etcd.transact(
            compare=[Unchanged(self._key, 0)], success=[Put(self._key, marker)], failure=[Get(self._key)]
        )
        return marker if result.succeeded else result.reads[0][0].value
