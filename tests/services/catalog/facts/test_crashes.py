"""Crash reports reach every watcher through etcd, are limited in number, and expire."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from segue.contracts.v1.crashes_pb2 import CrashReport, ReportCrashRequest, WatchCrashesRequest
from segue_catalog.etcd.transaction import GetPrefix
from segue_catalog.facts import crashes
from tests.services.catalog.support.server import TIMEOUT_S, RunningCatalog, expect_error, invalid_field


async def report(catalog: RunningCatalog, **fields: Any) -> None:
    defaults: dict[str, Any] = {"router": "ab" * 8, "worker": "w", "epoch": 1, "ttl_ms": 600_000}
    await catalog.stub.ReportCrash(ReportCrashRequest(report=CrashReport(**defaults | fields)))


async def stored_epochs(catalog: RunningCatalog) -> list[str]:
    (kvs,) = (await catalog.etcd.read([GetPrefix(catalog.keys.crashes)])).reads
    return [catalog.keys.split(kv.key)[2] for kv in kvs]


async def test_a_watch_gets_all_reports_and_then_only_the_changed_ones(catalog: RunningCatalog) -> None:
    catalog.clock.advance(0)
    await report(catalog, prompts=[7], positions=[3])
    await report(catalog, epoch=2)
    async with catalog.second_instance() as other:
        other.clock.fixed_ms = catalog.clock() + 100_000
        stream = other.stub.WatchCrashes(WatchCrashesRequest(), timeout=TIMEOUT_S)
        first = (await stream.read()).reports
        assert [(item.epoch, item.prompts, item.ttl_ms) for item in first] == [(1, [7], 500_000), (2, [], 500_000)]
        await report(catalog, prompts=[7], positions=[9])
        (changed,) = (await stream.read()).reports
        assert (changed.epoch, changed.prompts, changed.positions) == (1, [7], [9])
        await other.servicer.crashes.close()
        await expect_error(stream.read(), "UNAVAILABLE")


async def test_the_oldest_and_the_expired_reports_leave_etcd(
    catalog: RunningCatalog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(crashes, "MAX_CRASH_REPORTS", 2)
    stream = catalog.stub.WatchCrashes(WatchCrashesRequest(), timeout=TIMEOUT_S)
    await stream.read()
    for epoch in (3, 2, 1):
        await report(catalog, epoch=epoch)
        await stream.read()
    stream.cancel()
    assert await stored_epochs(catalog) == ["1", "2"]
    await report(catalog, epoch=1, ttl_ms=1)
    async with asyncio.timeout(TIMEOUT_S):
        while await stored_epochs(catalog) != ["2"]:  # noqa: ASYNC110 - etcd expires the lease
            await asyncio.sleep(0.1)


async def test_malformed_reports_are_refused(catalog: RunningCatalog) -> None:
    assert await invalid_field(report(catalog, router="a/b")) == "router"
    assert await invalid_field(report(catalog, worker="a/b")) == "worker"
    assert await invalid_field(report(catalog, ttl_ms=2**31)) == "ttl_ms"
    assert await invalid_field(report(catalog, prompts=range(2_000))) == "prompts"
    assert await invalid_field(report(catalog, positions=[1])) == "positions"
