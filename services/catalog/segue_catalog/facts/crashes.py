"""Pass the routers' reports of worker crashes on to all routers, which decide from them what to quarantine.

Each report is one key under a lease. It holds only salted hashes of prompts, so a purge has nothing to remove.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import aclosing

from segue.contracts.v1.crashes_pb2 import CrashReport, CrashReports, StoredCrashReport
from segue.protocol.catalog_facts import MAX_CRASH_REPORTS, MAX_PROMPTS_PER_CRASH
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.errors import EtcdUnavailableError
from segue_catalog.etcd.transaction import MAX_OPERATIONS, Delete, KeyValue, Put
from segue_catalog.etcd.watch import Changes, Snapshot, watch_prefix
from segue_catalog.facts.schema import MS_PER_DAY, Keys, encode_proto
from segue_catalog.facts.validation import check_at_most, check_hex, check_worker_id

_ROUTER_ID_BYTES = 8


class CrashLog:
    """Stores reports, and mirrors them for as long as `run` is running.

    Subscribers have no queues, so a slow one skips intermediate versions of a report. While etcd is unavailable, the
    last known reports are served.
    """

    def __init__(self, etcd: EtcdClient, keys: Keys, *, now_ms: Callable[[], int]) -> None:
        self._etcd = etcd
        self._keys = keys
        self._now_ms = now_ms
        self._reports: dict[bytes, tuple[int, StoredCrashReport]] = {}  # Key -> (version, report), oldest first.
        self._version = 0  # Counts the updates from etcd. It is 0 until the first snapshot.
        self._changed = asyncio.Condition()
        self._closed = False

    async def add(self, report: CrashReport) -> None:
        """Store a report until it expires. If there are too many, delete the oldest."""
        check_hex("router", report.router, _ROUTER_ID_BYTES)
        check_worker_id(report.worker)
        check_at_most("ttl_ms", report.ttl_ms, MS_PER_DAY)
        check_at_most("prompts", len(report.prompts), MAX_PROMPTS_PER_CRASH)
        check_at_most("positions", len(report.positions), len(report.prompts))
        key = self._keys.crash(report.worker, report.epoch, report.router)
        stored = StoredCrashReport(report=report, expires_ms=self._now_ms() + report.ttl_ms)
        lease, _ = await self._etcd.grant_lease(max(1, math.ceil(report.ttl_ms / 1_000)))
        others = [other for other in self._reports if other != key]
        excess = others[: min(max(0, len(others) + 1 - MAX_CRASH_REPORTS), MAX_OPERATIONS - 1)]
        await self._etcd.transact(success=[Put(key, encode_proto(stored), lease), *map(Delete, excess)])

    async def run(self) -> None:
        """Apply changes from etcd until cancelled."""
        try:
            async with aclosing(watch_prefix(self._etcd, self._keys.crashes)) as events:
                async for event in events:
                    if isinstance(event, Snapshot):
                        self._reports.clear()
                        await self._apply((kv.key, kv) for kv in sorted(event.kvs, key=lambda kv: kv.mod_revision))
                    elif isinstance(event, Changes):
                        await self._apply(event.events)
        finally:
            await self.close()

    async def close(self) -> None:
        """End all subscriptions."""
        self._closed = True
        async with self._changed:
            self._changed.notify_all()

    async def subscribe(self) -> AsyncGenerator[CrashReports]:
        """Yield all reports, and then those that are added or replaced, until `close` is called.

        Raises:
            EtcdError: If the first snapshot does not arrive within the etcd client's timeout.
        """
        sent = 0
        try:
            async with asyncio.timeout(self._etcd.timeout_s):
                await self._wait_for_change(sent)
        except TimeoutError:
            raise EtcdUnavailableError(self._etcd.endpoint, "crash reports not read yet") from None
        while not self._closed:
            message, is_first = self._reports_after(sent), not sent
            sent = self._version
            if message.reports or is_first:
                yield message
            await self._wait_for_change(sent)

    def _reports_after(self, version: int) -> CrashReports:
        message = CrashReports()
        for stored in [stored for added, stored in self._reports.values() if added > version][-MAX_CRASH_REPORTS:]:
            message.reports.append(stored.report)
            # Another catalog's clock may be ahead, which must not lengthen the report's life.
            message.reports[-1].ttl_ms = min(max(0, stored.expires_ms - self._now_ms()), stored.report.ttl_ms)
        return message

    async def _wait_for_change(self, version: int) -> None:
        async with self._changed:
            await self._changed.wait_for(lambda: self._closed or self._version != version)

    async def _apply(self, changes: Iterable[tuple[bytes, KeyValue | None]]) -> None:
        self._version += 1
        for key, kv in changes:
            self._reports.pop(key, None)
            if kv is not None:
                self._reports[key] = (self._version, StoredCrashReport.FromString(kv.value))
        async with self._changed:
            self._changed.notify_all()
