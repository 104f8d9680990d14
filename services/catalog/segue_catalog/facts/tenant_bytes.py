"""Count the bytes of each tenant's stored responses or images, in a small etcd record that all catalog processes share.

The counts enforce the quotas. An object is added before it is written, and subtracted after it is deleted, so a crash
leaves the count too high rather than too low. Garbage collection corrects it from the bucket (`gc/counts.py`).

Changes that arrive during a transaction share the next one, so a busy tenant does not queue behind etcd's disk. While
etcd is unavailable, each process continues from the last count that it saw, and records its changes afterwards.
"""

from __future__ import annotations

import asyncio
import json
import time
from dataclasses import asdict, dataclass, field

from cachetools import LRUCache

from segue.service.logs import get_logger
from segue.supervision import run_to_completion
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.errors import EtcdError
from segue_catalog.etcd.transaction import Get, KeyValue, Put, Unchanged
from segue_catalog.facts.schema import Keys, encode_json

log = get_logger(__name__)

_MAX_ATTEMPTS = 16
# An account is dropped with any changes that an outage kept from etcd. The next collection corrects the count.
_MAX_ACCOUNTS = 10_000
# Without a backoff after a failure, every response would wait for etcd's timeout.
_OUTAGE_BACKOFF_S = 10.0
# This exceeds the time that a deletion can take.
_DELETION_MARKER_TTL_S = 300


@dataclass(frozen=True, slots=True)
class Count:
    """One tenant's record.

    Attributes:
        used: Bytes in the bucket.
        written: A running total of the increases, from which a recount learns what was stored while it was listing.
    """

    used: int = 0
    written: int = 0

    @classmethod
    def decode(cls, stored: KeyValue | None) -> Count:
        fields = json.loads(stored.value) if stored else {}
        return cls(fields.get("used", 0), fields.get("written", 0))

    def encode(self) -> bytes:
        return encode_json(asdict(self))


@dataclass(slots=True)
class _Account:
    """This process's view of one tenant's count, which is `others + own`.

    Suppose that this process has added 130 bytes, of which it has written 100 to etcd, and that etcd has a count of
    1,000. Then `own` is 130, `recorded` is 100 and `others` is 900, so this process sees a count of 1,030.

    Attributes:
        own: The sum of this process's changes, in bytes.
        recorded: The part of `own` that is in etcd.
        others: The count in etcd without `recorded`, when it was last read.
        calls: The number of changes so far.
        synced_calls: The value of `calls` when the last `_sync` began. If changes 5, 6 and 7 wait for the lock, the
            `_sync` of change 5 writes all three and sets this to 7, so that changes 6 and 7 skip their own.
        lock: Allows one `_sync` at a time.
    """

    own: int = 0
    recorded: int = 0
    others: int = 0
    calls: int = 0
    synced_calls: int = 0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class TenantBytes:
    """Reads and changes the counts. No method raises `EtcdError`.

    `prefix` is `keys.response_byte_counts`, or `keys.image_byte_counts` for the images outside stored responses.
    """

    def __init__(self, etcd: EtcdClient, keys: Keys, prefix: bytes) -> None:
        self._etcd = etcd
        self._keys = keys
        self._prefix = prefix
        self._accounts: LRUCache[str, _Account] = LRUCache(_MAX_ACCOUNTS)
        self._backoff_until = 0.0

    async def add(self, owner: str, size: int) -> int:
        """Add `size` bytes, which may be 0 or negative, and return the count before this change."""
        account = self._accounts.setdefault(owner, _Account())
        own_before = account.own
        account.own += size
        account.calls += 1
        call = account.calls

        async with account.lock:
            if account.synced_calls < call and time.monotonic() >= self._backoff_until:
                # If `_sync` were cancelled after etcd had committed, `recorded` would miss the change, and the next
                # call would write it again.
                await run_to_completion(self._sync(owner, account))
            return max(0, account.others + own_before)

    async def read(self, owner: str) -> int:
        """Return a tenant's count. Like `add`, this also writes the changes that etcd does not have yet."""
        return await self.add(owner, 0)

    async def subtract_deleted(self, owner: str, response_id: str, size: int) -> None:
        """Subtract a deleted response only once: of several concurrent calls, only one can create its marker key."""
        if time.monotonic() < self._backoff_until:
            return
        marker = self._keys.deleted_response(owner, response_id)
        try:
            lease, _ = await self._etcd.grant_lease(_DELETION_MARKER_TTL_S)
            result = await self._etcd.transact(compare=[Unchanged.absent(marker)], success=[Put(marker, b"", lease)])
        except EtcdError as error:
            self._back_off(error)
            return
        if result.succeeded:
            await self.add(owner, -size)

    async def _sync(self, owner: str, account: _Account) -> None:
        """Write this process's changes to etcd and read the other processes'. After a failure, a later call retries."""
        key = self._prefix + owner.encode()
        calls = account.calls
        change = account.own - account.recorded
        try:
            stored = await self._etcd.get(key)
            for _attempt in range(_MAX_ATTEMPTS):
                count = Count.decode(stored)
                account.others = count.used - account.recorded
                if not change:
                    break
                changed = Count(used=max(0, count.used + change), written=count.written + max(0, change))
                result = await self._etcd.transact(
                    compare=[Unchanged.since_read(key, stored)],
                    success=[Put(key, changed.encode())],
                    failure=[Get(key)],
                )
                if result.succeeded:
                    account.recorded += change
                    break
                stored = next(iter(result.reads[0]), None)  # The failed transaction has read the new value.
        except EtcdError as error:
            self._back_off(error)
        account.synced_calls = calls

    def _back_off(self, error: EtcdError) -> None:
        if time.monotonic() >= self._backoff_until:
            log.warning("storage quotas use the last known counts until etcd is available", error=str(error))
        self._backoff_until = time.monotonic() + _OUTAGE_BACKOFF_S
