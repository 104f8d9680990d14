"""Check that the bucket and etcd belong together before one is cleaned up based on the other.

Garbage collection deletes objects that etcd has no record of. That would destroy the cache after etcd has lost its
data or returned to a snapshot, or another cluster's if two share a bucket by mistake. Both therefore hold a *marker*:
a random id, and a counter that advances after each change, first in etcd and then in the bucket. The cluster owns the
bucket if the ids are equal and etcd's counter is not behind.

The bucket also has a copy of the few records that cannot be rebuilt from chunks: the *registry* of models, served
names, their bundles' digests and the tenants' retention limits.
"""

from __future__ import annotations

import json
import secrets
from contextlib import aclosing
from functools import partial

from segue.continuation.keys import KEY_VERSION
from segue.s3.async_client import AsyncS3Client
from segue_catalog.errors import BucketNotOwnedError
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import Get, GetPrefix, KeyValue, Put, Read, Unchanged
from segue_catalog.facts.models import MAX_MODELS_PER_NAME
from segue_catalog.facts.retention import new_cleanup_version
from segue_catalog.facts.retry import retry_on_conflict
from segue_catalog.facts.schema import Keys, encode_json
from segue_catalog.responses.store import RESPONSES_PREFIX, add_checksum, verify_checksum

OWNERSHIP_KEY = "segue-owner"
METADATA_BACKUP_KEY = "segue-registry"


class BucketOwnership:
    """Reads and writes the markers and the registry's copy. Every method can raise `EtcdError` or `StoreError`."""

    def __init__(self, etcd: EtcdClient, keys: Keys, store: AsyncS3Client) -> None:
        self._etcd = etcd
        self._keys = keys
        self._store = store
        self._key = keys.ownership(store.config.bucket)
        self._saved_state: tuple[tuple[KeyValue, ...], ...] | None = None

    async def require(self) -> KeyValue:
        """Return etcd's marker, or raise `BucketNotOwnedError`."""
        # etcd is written first and read last, so neither a crash nor a concurrent write can look like a mismatch.
        return self._compare(await self._store.read(OWNERSHIP_KEY), await self._etcd.get(self._key))

    async def claim(self) -> KeyValue:
        """Do the same, but first mark a bucket that has no marker, unless it has data that etcd never knew."""
        in_bucket = await self._store.read(OWNERSHIP_KEY)
        in_etcd = await self._etcd.get(self._key)
        if in_bucket is not None or (in_etcd is None and await self._has_data()):
            return self._compare(in_bucket, in_etcd)
        await self._etcd.transact(compare=[Unchanged(self._key, 0)], success=[Put(self._key, _new_marker())])
        in_etcd = await self._etcd.get(self._key)
        if in_etcd:
            await self._store.put_if_absent(OWNERSHIP_KEY, in_etcd.value)
        self._saved_state = None
        return await self.require()

    async def was_claimed(self) -> bool:
        """Return whether this cluster has ever marked the bucket. This reads only etcd."""
        return await self._etcd.get(self._key) is not None

    async def refresh(self, *, advance: bool) -> None:
        """`claim` the bucket, save the registry if it has changed, and then or with `advance`, advance the markers."""
        keys = self._keys
        # The cleanup version stands in for the many retention limits. It also makes a purge advance the markers.
        reads: list[Read] = [Get(keys.cleanup_version), *map(GetPrefix, (keys.models, keys.names, keys.bundles))]
        # Everything is read before the claim, so that an etcd that is lost just now cannot overwrite the copy.
        state = (await self._etcd.read(reads)).reads
        registry = [kv for kvs in state[1:] for kv in kvs]
        is_changed = state != self._saved_state
        if is_changed:
            registry += [kv async for page in self._etcd.scan(keys.retentions) for kv in page]
        marker = await self.claim()
        if advance or is_changed:
            cluster_id, counter = _parse(marker.value)
            advanced = b"%s %d" % (cluster_id, counter + 1)
            # After a conflict, another process has just done the same.
            result = await self._etcd.transact(
                compare=[Unchanged(self._key, marker.mod_revision)], success=[Put(self._key, advanced)]
            )
            if result.succeeded:
                await self._store.put(OWNERSHIP_KEY, advanced)
        if is_changed:
            values = {kv.key.decode().removeprefix(keys.prefix): kv.value.hex() for kv in registry}
            await self._store.put(METADATA_BACKUP_KEY, add_checksum(encode_json(values)))
            self._saved_state = state

    async def restore_metadata(self) -> None:
        """Write the bucket's copy of the registry to etcd, if it is intact, and keep what workers have added since."""
        values = json.loads(verify_checksum(await self._store.read(METADATA_BACKUP_KEY) or b"") or "{}")
        for name, value in values.items():
            key = (self._keys.prefix + name).encode()
            await retry_on_conflict(f"restoration of {name}", partial(self._restore, key, bytes.fromhex(value)))
        await self._etcd.transact(success=[new_cleanup_version(self._keys)])

    async def adopt(self) -> None:
        """Take the bucket over from its previous owner."""
        marker = _new_marker()
        await self._etcd.transact(success=[Put(self._key, marker)])
        await self._store.put(OWNERSHIP_KEY, marker)

    async def _restore(self, key: bytes, value: bytes) -> bool | None:
        stored = await self._etcd.get(key)
        if stored is not None and key.startswith(self._keys.models):
            return True
        if stored is not None and key.startswith(self._keys.names):
            fingerprints = list(dict.fromkeys(json.loads(value) + json.loads(stored.value)))
            value = encode_json(fingerprints[-MAX_MODELS_PER_NAME:])
        result = await self._etcd.transact(compare=[Unchanged.since_read(key, stored)], success=[Put(key, value)])
        return result.succeeded or None

    async def _has_data(self) -> bool:
        for prefix in (f"{KEY_VERSION}/", RESPONSES_PREFIX):
            async with aclosing(self._store.list(prefix)) as pages:
                if await anext(pages, None):
                    return True
        return False

    def _compare(self, in_bucket: bytes | None, in_etcd: KeyValue | None) -> KeyValue:
        if in_bucket is None:
            cause = "it has no ownership record"
        elif in_etcd is None:
            cause = "etcd has lost its data, or the bucket belongs to another cluster"
        elif _parse(in_bucket)[0] != _parse(in_etcd.value)[0]:
            cause = "another cluster has adopted it"
        elif _parse(in_bucket)[1] > _parse(in_etcd.value)[1]:
            cause = "etcd has returned to an earlier state"
        else:
            return in_etcd
        raise BucketNotOwnedError(self._store.config.bucket, cause)


def _new_marker() -> bytes:
    return f"{secrets.token_hex(16)} 0".encode()


def _parse(marker: bytes) -> tuple[bytes, int]:
    cluster_id, _, counter = marker.partition(b" ")
    return (cluster_id, int(counter)) if counter.isdigit() else (marker, 0)
