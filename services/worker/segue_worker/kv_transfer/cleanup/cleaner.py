"""Follows the catalog's purges and retention limits, applies them to this worker, and confirms the purges.

A purge takes effect at once on the device, in the checkpoint queue, in RAM and on the SSD. The tenant's running
requests and transfers can still bring chunks back, so the tiers are cleared again when those have ended. Only then is
the purge recorded on the SSD and confirmed. Requests that arrive later are cached as usual.

A request is many assignments: its slices, and its attempts on other workers. Each one that belongs to a request from
before the purge starts the purge again on its worker.

Serials are compared for equality, so neither a clock nor a loss of etcd's data can make a new purge look applied.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from segue.continuation import tenancy
from segue.continuation.errors import IdentityError
from segue.continuation.keys import ObjectKey
from segue.contracts.v1 import cleanup_pb2, maintenance_pb2
from segue.controller.protocol import AssignmentId, GenerationRequest
from segue.service.logs import get_logger
from segue_worker.kv_transfer.catalog.client import (
    CatalogClient,
    CatalogError,
    CatalogRefusedError,
    CatalogUnavailableError,
)
from segue_worker.kv_transfer.retry import RetryDelay

if TYPE_CHECKING:  # Engines without storage run without the S3 client.
    from segue_worker.kv_transfer.cleanup.eraser import Eraser

log = get_logger(__name__)

POLL_INTERVAL_S = 1.0
_REFRESH_INTERVAL_S = 3_600.0
_RELEASE_POLL_S = 0.1
_NEXT_SLICE_S = 2.0
"""How long a purge stays pending after an assignment, so that the request's next one keeps it pending without a gap."""
_HIDE_TIMEOUT_S = 10.0
_CATCH_UP_STEP_S = 15.0


@dataclass(slots=True)
class _RunningPurge:
    serial: int
    task: asyncio.Task[None] = field(init=False)
    waiting_for: maintenance_pb2.PendingReason = maintenance_pb2.PENDING_REASON_IN_USE
    hidden: asyncio.Event = field(default_factory=asyncio.Event)  # No tier offers the tenant's chunks any more.


class CacheCleaner:
    """One worker's part in purges and retention. Call `catch_up` before the worker serves, then keep `run` running.

    Args:
        worker_id: The id under which the worker registers.
        catalog: The source of the rules.
        eraser: The worker's storage, or None if it has none.
        purge_device: The engine's `purge`.
        tenant_salts: Returns the salt of each assignment that the worker has not released yet.
    """

    def __init__(
        self,
        worker_id: str,
        catalog: CatalogClient,
        eraser: Eraser | None,
        purge_device: Callable[[str], Collection[AssignmentId]],
        tenant_salts: Callable[[], Mapping[AssignmentId, str]],
    ) -> None:
        self._worker_id = worker_id
        self._catalog = catalog
        self._eraser = eraser
        self._purge_device = purge_device
        self._tenant_salts = tenant_salts
        self._rules = cleanup_pb2.CleanupRules()
        self._purges: dict[str, cleanup_pb2.PurgeRecord] = {}  # Those of the rules, by owner id.
        self._applied: dict[str, int] = {}  # The serial of the last finished purge, by owner id.
        self._running: dict[str, _RunningPurge] = {}
        self._confirmed: cleanup_pb2.ConfirmPurgesRequest | None = None
        self._tasks = asyncio.TaskGroup()
        self._polling = asyncio.Lock()
        self._refresh_at = 0.0
        self._progressed = asyncio.Event()
        self._sweep_due = asyncio.Event()
        self._files_due = asyncio.Event()

    async def catch_up(self) -> None:
        """Apply the purges that the SSD has missed. If it fails or hangs, their chunks are hidden, and `run` goes on.

        Raises:
            CatalogError: If the catalog is unavailable. The call may be repeated.
        """
        try:
            purges = (await self._catalog.cleanup_rules("")).purges
        except CatalogRefusedError:
            return  # Either the catalog has no purges, or it will refuse the registration too and say why.
        if self._eraser is None or not self._eraser.has_ssd:
            self._applied = {purge.owner: purge.serial for purge in purges}  # A new process holds nothing.
            return
        with suppress(TimeoutError):  # All purges then count as missed.
            self._applied = dict(await asyncio.wait_for(self._eraser.load_applied_purges(), _CATCH_UP_STEP_S))
        if missed := {purge.owner: purge.serial for purge in purges if self._applied.get(purge.owner) != purge.serial}:
            await self._eraser.hide(missed)
            with suppress(OSError, TimeoutError):
                await asyncio.wait_for(self._eraser.erase_ssd(missed), _CATCH_UP_STEP_S)
                self._applied |= missed
                log.info("applied the purges that the SSD had missed", owners=len(missed))

    async def run(self) -> None:
        """Work until cancelled, through catalog outages of any length."""
        async with self._tasks:
            if self._eraser is not None:
                self._tasks.create_task(self._sweep_loop(self._eraser), name="retention")
                self._tasks.create_task(self._delete_loop(self._eraser), name="file deletion")
            retry = RetryDelay()
            while True:
                self._progressed.clear()
                try:
                    await self._poll()
                    await self._confirm()
                except CatalogError as error:
                    log.debug("cannot follow the catalog's purges; retrying", error=str(error))
                    await retry.wait()
                    continue
                retry.reset()
                with suppress(TimeoutError):
                    async with asyncio.timeout(POLL_INTERVAL_S):
                        await self._progressed.wait()

    async def refresh(self) -> None:
        """Put the chunks of all purges so far out of reach, without waiting for the disk. `run` must be running.

        Raises:
            CatalogUnavailableError: If that cannot be done now. The call may be repeated.
        """
        with suppress(CatalogRefusedError):
            await self._poll()
        try:
            async with asyncio.timeout(_HIDE_TIMEOUT_S):
                while shown := [running for running in self._running.values() if not running.hidden.is_set()]:
                    await shown[0].hidden.wait()
        except TimeoutError:
            raise CatalogUnavailableError("a purge is still being applied", None) from None

    def note_request(self, request: GenerationRequest) -> None:
        """Repeat a tenant's purge if a request from before it has just been given pages. `run` must be running."""
        purge = self._purges.get(_owner_of(request.tenant_salt)) if self._purges and request.arrived_ms else None
        if purge is not None and request.arrived_ms < purge.serial:  # A serial is the time of its purge.
            self._start_purge(purge)
            self._progressed.set()

    async def _poll(self) -> None:
        async with self._polling:  # An older answer must not replace a newer one.
            known_version = self._rules.version if time.monotonic() < self._refresh_at else ""
            rules = await self._catalog.cleanup_rules(known_version)
            if rules.HasField("retentions"):
                self._refresh_at = time.monotonic() + _REFRESH_INTERVAL_S
                self._adopt(rules)

    def _adopt(self, rules: cleanup_pb2.CleanupRules) -> None:
        self._rules = rules
        self._purges = {purge.owner: purge for purge in rules.purges}
        self._confirmed = None  # The catalog forgets a worker that does not renew its confirmation.
        self._sweep_due.set()
        for purge in rules.purges:
            older = self._running.get(purge.owner)
            if purge.serial != (older.serial if older else self._applied.get(purge.owner)):
                self._start_purge(purge)

    def _start_purge(self, purge: cleanup_pb2.PurgeRecord) -> None:
        if older := self._running.get(purge.owner):
            older.task.cancel()
            older.hidden.set()  # `refresh` goes on to wait for its successor.
        running = self._running[purge.owner] = _RunningPurge(purge.serial)
        running.task = self._tasks.create_task(self._purge(purge, running), name=f"purge {purge.owner}")

    async def _confirm(self) -> None:
        progress = cleanup_pb2.ConfirmPurgesRequest(
            worker=self._worker_id,
            volume_id=self._eraser.volume_id if self._eraser else "",
            serial=max((purge.serial for purge in self._rules.purges), default=0),
            unfinished={owner: running.waiting_for for owner, running in self._running.items()},
        )
        if progress != self._confirmed:
            await self._catalog.confirm_purges(progress)
            self._confirmed = progress

    # --- Purges ---

    async def _purge(self, purge: cleanup_pb2.PurgeRecord, running: _RunningPurge) -> None:
        owner, eraser = purge.owner, self._eraser
        requests = {request for request, salt in self._tenant_salts().items() if _owner_of(salt) == owner}
        reserved = set(self._purge_device(owner))

        async def wait_for_requests() -> None:
            while not (requests | reserved).isdisjoint(self._tenant_salts()):  # noqa: ASYNC110 - too rare for an event
                await asyncio.sleep(_RELEASE_POLL_S)
            if requests - reserved:  # These were waiting for pages, so the engine has cached them as later requests.
                self._purge_device(owner)
            if requests:
                await asyncio.sleep(_NEXT_SLICE_S)

        if eraser is None:
            running.hidden.set()
            await wait_for_requests()
        else:
            await self._purge_storage(eraser, purge, running, wait_for_requests)
        self._applied[owner] = purge.serial
        del self._running[owner]
        self._progressed.set()
        log.info("purged a tenant's cache", owner=owner)

    async def _purge_storage(
        self,
        eraser: Eraser,
        purge: cleanup_pb2.PurgeRecord,
        running: _RunningPurge,
        wait_for_requests: Callable[[], Awaitable[None]],
    ) -> None:
        owner = purge.owner
        async with asyncio.TaskGroup() as tasks:
            # An upload to a store that hangs can take long to end, and must not delay the first removal.
            tasks.create_task(eraser.stop_transfers(owner))

            def is_purged(key: ObjectKey) -> bool:
                return key.owner == owner

            await self._remove(eraser, is_purged)
            running.hidden.set()
        await wait_for_requests()
        await eraser.stop_transfers(owner)
        await self._remove(eraser, is_purged)
        running.waiting_for = maintenance_pb2.PENDING_REASON_DISK
        await _erase_ssd(eraser, {owner: purge.serial})

    async def _remove(self, eraser: Eraser, matches: Callable[[ObjectKey], bool]) -> None:
        await eraser.remove(matches)
        self._files_due.set()

    async def _delete_loop(self, eraser: Eraser) -> None:
        """Delete the removed files. A disk that hangs holds up this task, and not the removals."""
        while True:
            await self._files_due.wait()
            self._files_due.clear()
            await eraser.delete_files()

    # --- Retention ---

    async def _sweep_loop(self, eraser: Eraser) -> None:
        while True:
            await self._sweep_due.wait()
            self._sweep_due.clear()
            eraser.forget_durable()
            if expired := await eraser.find_expired(self._rules.retentions):
                await eraser.remove(lambda key: key.hash in expired)
            self._files_due.set()


def _owner_of(salt: str) -> str:
    try:
        return tenancy.owner(salt)
    except IdentityError:  # The engine will refuse the request.
        return ""


async def _erase_ssd(eraser: Eraser, serials: Mapping[str, int]) -> None:
    retry, failed = RetryDelay(), False
    while True:
        try:
            await eraser.erase_ssd(serials)
            return
        except OSError as error:
            if not failed:
                log.warning("cannot purge the chunk directory; retrying. Check the disk", error=str(error))
            failed = True
            await retry.wait()
