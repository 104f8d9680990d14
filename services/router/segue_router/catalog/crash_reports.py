"""Exchange reports of worker crashes with the other routers through the catalog, so that all quarantine alike.

The state machine has its own copy of all reports. While the catalog is unavailable, it goes on counting the crashes
that it sees itself, and their reports are sent when the catalog returns.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import grpc

from segue.backoff import Backoff
from segue.contracts.v1 import catalog_pb2_grpc, crashes_pb2
from segue.protocol.catalog_facts import MAX_CRASH_REPORTS, CrashReport
from segue.protocol.messages import Process
from segue.protocol.wire.convert import fill_proto, from_proto
from segue.service.logs import get_logger
from segue.service.watch import watch_forever
from segue.supervision import wait_until_set
from segue_router.clock import now_ms
from segue_router.controller.events import CrashReported, RouterEvent

_RECONNECT_BACKOFF = Backoff(initial_s=0.1, max_s=0.5)
_TIMEOUT_S = 3.0
_RETRY_S = 0.5

log = get_logger(__name__)


class CrashReports:
    """Sends the reports of router `router_id`, and passes those of other routers to `feed`."""

    def __init__(self, channel: grpc.aio.Channel, router_id: str, feed: Callable[[RouterEvent], None]) -> None:
        self._stub = catalog_pb2_grpc.CatalogStub(channel)  # type: ignore[no-untyped-call, unused-ignore]
        self._router_id = router_id
        self._feed = feed
        self._unsent: dict[Process, tuple[float, CrashReport]] = {}  # The newest version of each, with its time.
        self._has_unsent = asyncio.Event()
        self._failing = False
        self._watched = asyncio.Event()

    def share(self, report: CrashReport) -> None:
        """Send a report in the background. It replaces an unsent one about the same process."""
        self._unsent[report.worker, report.epoch] = (now_ms(), report)
        if len(self._unsent) > MAX_CRASH_REPORTS:
            del self._unsent[next(iter(self._unsent))]
        self._has_unsent.set()

    async def wait_first(self) -> None:
        """Wait briefly until the existing reports have arrived, unless the catalog is unavailable."""
        await wait_until_set(self._watched, _TIMEOUT_S)

    async def watch(self) -> None:
        """Receive reports until cancelled."""
        await watch_forever(
            partial(self._stub.WatchCrashes, crashes_pb2.WatchCrashesRequest()),
            self._on_reports,
            on_disconnect=lambda _: self._watched.set(),  # The endpoint watch logs the outage.
            backoff=_RECONNECT_BACKOFF,
        )

    async def send(self) -> None:
        """Send reports until cancelled."""
        while True:
            await self._has_unsent.wait()
            self._has_unsent.clear()
            for process in tuple(self._unsent):
                await self._send(process)
            if self._unsent:
                self._has_unsent.set()
            if self._failing:
                await asyncio.sleep(_RETRY_S)

    async def _send(self, process: Process) -> None:
        if (unsent := self._unsent.pop(process, None)) is None:
            return
        shared_ms, report = unsent
        ttl_ms = report.ttl_ms - int(now_ms() - shared_ms)
        if ttl_ms <= 0:
            return
        request = crashes_pb2.ReportCrashRequest()
        fill_proto(request.report, replace(report, router=self._router_id, ttl_ms=ttl_ms))
        try:
            await self._stub.ReportCrash(request, timeout=_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            if not self._failing:  # Log once per outage.
                reason = f"{error.code().name}: {error.details()}"
                log.warning("cannot tell other routers of a worker crash; retrying", worker=process[0], reason=reason)
            self._failing = True
            self._unsent.setdefault(process, unsent)
        else:
            self._failing = False

    def _on_reports(self, message: crashes_pb2.CrashReports) -> None:
        for report in message.reports:
            if report.router != self._router_id:
                self._feed(CrashReported(from_proto(CrashReport, report)))
        self._watched.set()
