"""Check that the bucket and etcd belong together before either is cleaned up based on the other.

Garbage collection deletes objects that etcd has no record of. That would destroy the cache after etcd has lost its
data or returned to a snapshot, or another cluster's cache if two share a bucket by mistake. etcd and the bucket
therefore each have an ownership record: a random cluster id, and a counter. After chunks or metadata have changed,
`upkeep.py` advances the counter, first in etcd and then in the bucket.

    bucket    etcd
    a1b2 7    a1b2 7    The cluster owns the bucket.
    a1b2 7    a1b2 8    The cluster owns the bucket. The write to the bucket is under way, or has failed.
    a1b2 7    a1b2 5    etcd was restored from a snapshot.
    a1b2 7    none      etcd has lost its data, or the bucket belongs to another cluster.
    c3d4 0    a1b2 7    Another cluster has adopted the bucket.

The bucket also has a backup of the metadata that a rebuild cannot recover from chunks: the models, the served names,
the digests of their bundles and the tenants' retention limits.
"""

from __future__ import annotations

import json
import secrets
import time
from contextlib import aclosing
from functools import partial
from typing import Literal, NamedTuple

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


class _OwnershipRecord(NamedTuple):
    """The value `<cluster id> <counter>` in etcd or in the bucket."""

    cluster_id: bytes
    counter: int

    @classmethod
    def new(cls) -> _OwnershipRecord:
        return cls(secrets.token_hex(16).encode(), counter=0)

    @classmethod
    def decode(cls, value: bytes) -> _OwnershipRecord:
        """Parse a record. A malformed value counts as the id of some other cluster."""
        cluster_id, _, counter = value.partition(b" ")
        return cls(cluster_id, int(counter)) if counter.isdigit() else cls(value, counter=0)

    def encode(self) -> bytes:
        return b"%s %d" % (self.cluster_id, self.counter)


class BucketOwnership:
    """Maintains the ownership records and the metadata backup. Every method can raise `EtcdError` or `StoreError`."""

    def __init__(self, etcd: EtcdClient, keys: Keys, store: AsyncS3Client) -> None:
        self._etcd = etcd
        self._keys = keys
        self._store = store
        self._key = keys.ownership(store.config.bucket)
        # What `refresh` had read from etcd when this process last wrote the metadata backup. None forces a new backup.
        self._saved_state: tuple[tuple[KeyValue, ...], ...] | None = None
        # etcd's ownership record when `refresh` last found the bucket's to match, and the monotonic time of that.
        self._confirmed: KeyValue | None = None
        self._confirmed_at = 0.0

    async def require(self) -> KeyValue:
        """Return etcd's ownership record if this cluster owns the bucket, or raise `BucketNotOwnedError`."""
        # etcd is written first and read last, so neither a crash nor a concurrent write can look like a mismatch.
        return self._compare(await self._store.read(OWNERSHIP_KEY), await self._etcd.get(self._key))

    async def claim(self) -> KeyValue:
        """Take ownership of a bucket that has no ownership record, and then do the same as `require`."""
        in_bucket = await self._store.read(OWNERSHIP_KEY)
        in_etcd = await self._etcd.get(self._key)
        if in_bucket is not None:
            return self._compare(in_bucket, in_etcd)
        if in_etcd is None and await self._has_data():
            # The data is not this cluster's, and only an operator may adopt it. Without records, this call raises.
            return self._compare(in_bucket, in_etcd)

        # Several processes can start at once. Both writes are conditional, so all end up with the first record.
        new_record = Put(self._key, _OwnershipRecord.new().encode())
        await self._etcd.transact(compare=[Unchanged.absent(self._key)], success=[new_record])
        in_etcd = await self._etcd.get(self._key)
        if in_etcd:
            await self._store.put_if_absent(OWNERSHIP_KEY, in_etcd.value)
        self._saved_state = None
        return await self.require()

    async def was_claimed(self) -> bool:
        """Return whether this cluster has ever claimed the bucket. This reads only etcd."""
        return await self._etcd.get(self._key) is not None

    async def refresh(self, *, advance: bool, max_age_s: float = 0.0) -> None:
        """`claim` the bucket. If the metadata has changed, advance the counter and write a new backup.

        Args:
            advance: Whether to advance the counter in any case, because chunks have been published.
            max_age_s: For this long after a check, the bucket is read again only if there is something to write or
                etcd's record has changed. That delays only the news of an adoption, and every deletion checks anew.
        """
        keys = self._keys
        # The cleanup version is a key that changes with every retention limit. It stands in for the many limits, which
        # are read only after a change. A purge changes that key too, and thus advances the counter.
        reads: list[Read] = [Get(keys.cleanup_version), *map(GetPrefix, (keys.models, keys.names, keys.bundles))]
        results = (await self._etcd.read([Get(self._key), *reads])).reads
        ownership = results[0]
        state = results[1:]
        _version, models, names, bundles = state
        metadata = [*models, *names, *bundles]
        is_changed = state != self._saved_state
        is_confirmed = ownership == (self._confirmed,) and time.monotonic() < self._confirmed_at + max_age_s
        if is_confirmed and not (advance or is_changed):
            return
        self._confirmed = None
        if is_changed:
            metadata += [kv async for page in self._etcd.scan(keys.retentions) for kv in page]

        # Ownership is checked after the reads. If etcd had lost its data before them, the check raises, and the empty
        # result does not overwrite the backup.
        in_etcd = await self.claim()
        self._confirmed = in_etcd
        self._confirmed_at = time.monotonic()
        if advance or is_changed:
            await self._advance_counter(in_etcd)

        if is_changed:
            values = {kv.key.decode().removeprefix(keys.prefix): kv.value.hex() for kv in metadata}
            await self._store.put(METADATA_BACKUP_KEY, add_checksum(encode_json(values)))
            self._saved_state = state

    async def _advance_counter(self, in_etcd: KeyValue) -> None:
        record = _OwnershipRecord.decode(in_etcd.value)
        advanced = record._replace(counter=record.counter + 1).encode()
        result = await self._etcd.transact(
            compare=[Unchanged(self._key, in_etcd.mod_revision)], success=[Put(self._key, advanced)]
        )
        if result.succeeded:  # Otherwise another process has just advanced it.
            await self._store.put(OWNERSHIP_KEY, advanced)

    async def restore_metadata(self) -> None:
        """Write the bucket's metadata backup to etcd. A missing or corrupt backup counts as empty."""
        backup = verify_checksum(await self._store.read(METADATA_BACKUP_KEY) or b"")
        values = json.loads(backup) if backup else {}
        for name, value in values.items():
            key = (self._keys.prefix + name).encode()
            await retry_on_conflict(f"restoration of {name}", partial(self._restore, key, bytes.fromhex(value)))
        await self._etcd.transact(success=[new_cleanup_version(self._keys)])

    async def adopt(self) -> None:
        """Take the bucket over under a new cluster id. Any other cluster that uses it then stops collecting."""
        record = _OwnershipRecord.new().encode()
        await self._etcd.transact(success=[Put(self._key, record)])
        await self._store.put(OWNERSHIP_KEY, record)

    async def _restore(self, key: bytes, value: bytes) -> Literal[True] | None:
        """Write one key of the backup to etcd, but keep what workers have registered since the loss.

        A model that is in etcd stays as it is, and a served name gets the fingerprints from both sources.

        Returns:
            True when done, or None after a conflicting write, which makes `retry_on_conflict` call again.
        """
        stored = await self._etcd.get(key)
        if stored is not None and key.startswith(self._keys.models):
            return True
        if stored is not None and key.startswith(self._keys.names):
            fingerprints = list(dict.fromkeys(json.loads(value) + json.loads(stored.value)))
            value = encode_json(fingerprints[-MAX_MODELS_PER_NAME:])
        result = await self._etcd.transact(compare=[Unchanged.since_read(key, stored)], success=[Put(key, value)])
        return True if result.succeeded else None

    async def _has_data(self) -> bool:
        """Return whether the bucket has any chunk objects or stored responses."""
        for prefix in (f"{KEY_VERSION}/", RESPONSES_PREFIX):
            async with aclosing(self._store.list(prefix)) as pages:
                if await anext(pages, None):
                    return True
        return False

    def _compare(self, in_bucket: bytes | None, in_etcd: KeyValue | None) -> KeyValue:
        """Return `in_etcd` if the two ownership records match, or raise `BucketNotOwnedError`."""
        not_owned = partial(BucketNotOwnedError, self._store.config.bucket)
        if in_bucket is None:
            raise not_owned("it has no ownership record")
        if in_etcd is None:
            raise not_owned("etcd has lost its data, or the bucket belongs to another cluster")

        bucket_record = _OwnershipRecord.decode(in_bucket)
        etcd_record = _OwnershipRecord.decode(in_etcd.value)
        if bucket_record.cluster_id != etcd_record.cluster_id:
            raise not_owned("another cluster has adopted it")
        if bucket_record.counter > etcd_record.counter:
            raise not_owned("etcd has returned to an earlier state")
        return in_etcd
