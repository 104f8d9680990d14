"""Compact etcd's history, as the Kubernetes API server does. etcd keeps every old revision of a key until then.

A compaction normally goes up to the revision that was current at the previous one. That keeps one interval of history,
from which watches can resume. A burst of writes could fill a small etcd within an interval, so fast growth causes an
immediate compaction of all history:

    minute   current revision   used quota   compacted up to
    5        100                20%          nothing, because there is no previous revision yet
    10       180                22%          100
    11       900                35%          900, because the use has grown by over a tenth of the quota
"""

from __future__ import annotations

import time

from segue_catalog.etcd.client import EtcdClient

_COMPACTION_INTERVAL_S = 300.0
_COMPACTION_GROWTH_RATIO = 0.1


class Compactor:
    """Decides when to compact etcd, and up to which revision. `Upkeep` calls it after each measurement of etcd."""

    def __init__(self, etcd: EtcdClient) -> None:
        self._etcd = etcd
        # The monotonic time and etcd's revision at the previous compaction, and the lowest use of etcd's quota since.
        self._compacted_at = time.monotonic()
        self._previous_revision = 0
        self._lowest_ratio = 1.0

    async def compact_if_due(self, ratio: float) -> None:
        """Compact if the interval has passed, or if `ratio`, the used fraction of etcd's quota, has grown fast."""
        self._lowest_ratio = min(self._lowest_ratio, ratio)
        has_grown = ratio >= self._lowest_ratio + _COMPACTION_GROWTH_RATIO
        is_due = time.monotonic() >= self._compacted_at + _COMPACTION_INTERVAL_S
        if not (has_grown or is_due):
            return

        current = await self._etcd.revision()  # It is below the previous revision if etcd has been restored.
        revision = current if has_grown else min(self._previous_revision, current)
        if revision:  # It is 0 after the first interval.
            await self._etcd.compact(revision)
        self._compacted_at = time.monotonic()
        self._lowest_ratio = ratio
        self._previous_revision = current
