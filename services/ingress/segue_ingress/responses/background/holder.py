"""Hold background responses under a lease, store their new tokens, and take over the responses of other ingresses.

`Holder` starts a `Run` for each response that this ingress holds. A response comes to this ingress either from a
client, through `accept`, or as a claim, which is the takeover of a response whose holder has lost its lease.
`server.build` starts the holder's three loops:

- `keep_lease` renews the lease. If the lease ends, all runs stop, and the loop gets a new lease.
- `sync_periodically` makes one call to the catalog, a sync, which stores the new tokens of all runs and makes claims.
- `delete_unconfirmed` deletes the responses that the catalog may have stored although `accept` failed.

The catalog decides which responses this ingress holds. Each sync returns that list, and runs are started and stopped to
match it. If a reply is lost, the next reply makes up for it.

A response has at most one run under one lease. Two runs could generate different tokens for the same position, and a
delayed write of the first would then mix with the writes of the second.

Background responses may fill half of the memory for requests, so that interactive requests find the other half. The
holder reserves the memory that a `RunningResponse` states before its run starts, so a run never waits for memory.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from cachetools import LRUCache

from segue.contracts.v1.background_pb2 import RunningResponse
from segue.contracts.v1.responses_pb2 import PutResponseRequest
from segue.counters import counter, gauge
from segue.service.logs import get_logger
from segue.supervision import spawn, wait_until_set
from segue_ingress.errors import ApiError, overloaded, unavailable
from segue_ingress.inference.context import ApiContext
from segue_ingress.responses.background.feeds import BATCH_INTERVAL_S, Feeds
from segue_ingress.responses.background.run import Run
from segue_ingress.responses.background.timing import until_available
from segue_ingress.sharing import Budget
from segue_ingress.tenants import Tenant
from segue_ingress.upstream.background_store import StoreCallError

_RENEWALS_PER_LEASE = 4
_LEASE_RETRY_S = 0.25
_LEASE_WAIT_S = 2.0  # A new request waits this long for the lease that replaces a lost one.
_IDLE_SYNC_S = 0.5
_NO_ROUTER_S = 25.0  # Added to `router_wait_s`, so that responses stay here while a router restarts.
# Further unconfirmed responses are not deleted. The first calls of an outage are the likeliest to have been stored.
_MAX_UNCONFIRMED = 4_096

log = get_logger(__name__)


@dataclass
class BackgroundCounters:
    """Exported as `segue_ingress_background_*`."""

    running: int = gauge("Background responses that this ingress holds")
    claims: int = counter("Background responses that this ingress took over")
    leases_lost: int = counter("Leases that ended while this ingress held background responses")
    write_failures: int = counter("Failed attempts to store the new tokens of background responses")


class _RunTask(NamedTuple):
    """A response's run, and the task that executes it."""

    run: Run
    task: asyncio.Task[None]


class Holder:
    """This ingress's background responses. The three loops that the module's docstring lists must be running."""

    def __init__(self, api: ApiContext, feeds: Feeds) -> None:
        self.counters = BackgroundCounters()
        self._api = api
        self._store = api.background_store
        self._feeds = feeds

        # A `Budget` divides a capacity among tenants: here the number of background responses, and their bytes. The
        # bytes also count in `api.memory`, which is the budget of all requests on this ingress.
        self._slots = Budget(api.settings.max_requests, api.tenants.are_several)
        self._memory = Budget(api.memory.capacity // 2, api.tenants.are_several)
        self._max_response_bytes = api.memory.capacity // 4

        self._lease_id = ""  # The `holder` in the catalog's calls. It is empty without a lease.
        self._has_lease = asyncio.Event()
        self._has_work = asyncio.Event()  # Set when a run starts, to end the idle wait between syncs.
        self._runs: dict[str, _RunTask] = {}  # By response id.
        # The ids of the responses that `accept` is storing or `delete_unconfirmed` must delete. A sync may list such
        # a response as held, but must not start it.
        self._not_to_start: set[str] = set()
        # The responses that wait for `delete_unconfirmed`.
        self._unconfirmed: asyncio.Queue[RunningResponse] = asyncio.Queue(_MAX_UNCONFIRMED)
        # By response id, how often it has lost a router since its last token. A run fails the response at a limit.
        # The counts outlast a lease, because a request that crashes every router also ends the lease.
        self._router_losses: LRUCache[str, int] = LRUCache(api.settings.max_requests)
        self._is_stopping = False  # Set by `release`.
        self._outage_logged = False

    async def accept(self, tenant: Tenant, response: PutResponseRequest, memory_bytes: int) -> bool:
        """Store a new response and start it. Return False if the operator has disabled storing.

        Raises:
            ApiError: 413 if it needs too much memory, 429 if the tenant holds its share of this ingress or of the
                bucket, 503 during an outage.
        """
        if self._is_stopping:
            raise unavailable("The server is shutting down; the request may be tried again.")
        self._check_capacity(tenant, memory_bytes)

        # The response counts against the limits during the call, so that concurrent requests cannot exceed them.
        running = RunningResponse(owner=response.owner, id=response.id, tenant=tenant.id, memory_bytes=memory_bytes)
        self._adjust_usage(tenant, running, change=1)
        self._not_to_start.add(response.id)
        lease_id = ""  # It stays empty if the catalog is never called.
        needs_deletion = False
        try:
            await wait_until_set(self._has_lease, _LEASE_WAIT_S)
            lease_id = self._lease_id
            if not lease_id:
                raise self._store.failure("start", "this ingress has no lease for background responses")
            stored = await self._store.start(lease_id, tenant.id, response, memory_bytes)
        except ApiError as error:
            may_be_stored = bool(lease_id) and error.status == 503
            needs_deletion = may_be_stored and not self._unconfirmed.full()
            if needs_deletion:
                self._unconfirmed.put_nowait(running)
            raise
        finally:
            self._adjust_usage(tenant, running, change=-1)  # `_start` counts it again for the length of its run.
            if not needs_deletion:
                self._not_to_start.remove(response.id)

        if stored and lease_id == self._lease_id:  # If the lease has ended meanwhile, the response will be claimed.
            self._start(running)
        return stored

    async def delete_unconfirmed(self) -> None:
        """Delete each response whose creation was answered with 503, until cancelled.

        The catalog may have stored it despite the error, and it would then run although no client knows its id.
        """
        while True:
            response = await self._unconfirmed.get()
            with suppress(TimeoutError):
                async with asyncio.timeout(self._api.settings.background_deadline_s):
                    await until_available(partial(self._api.response_store.delete, response.owner, response.id))
            self._not_to_start.remove(response.id)

    def _check_capacity(self, tenant: Tenant, memory_bytes: int) -> None:
        """Raise `ApiError` if one more response is too large (413), or exceeds the tenant's share (429)."""
        if memory_bytes > self._max_response_bytes:
            message = (
                f"The background response needs {memory_bytes} bytes of memory and may use {self._max_response_bytes}: "
                "shorten it, send it without 'background', or raise the setting `request_memory_bytes`."
            )
            raise ApiError(413, message, code="body_too_large")

        count = self._slots.held_by(tenant.id)
        if count >= self._slots.limit_of(tenant.id):
            raise overloaded(
                f"This tenant has {count} background responses running, which is its share of the ingress now: "
                "retry later, or raise the setting `max_requests`.",
                retry_after_s=1.0,
            )

        used_bytes = self._memory.held_by(tenant.id)
        # The second limit leaves the tenant's interactive requests half of the memory that other tenants do not hold.
        max_bytes = min(self._memory.limit_of(tenant.id), self._api.memory.available_to(tenant.id) // 2)
        if used_bytes + memory_bytes > max_bytes:
            raise overloaded(
                f"This tenant's background responses hold {used_bytes} of the {max_bytes} bytes of memory that they "
                f"may use now, and this one needs {memory_bytes}: retry later, or raise the setting "
                "`request_memory_bytes`.",
                retry_after_s=1.0,
            )

    async def keep_lease(self) -> None:
        """Renew the lease, and replace it when it ends, until `release` or cancellation.

        If no router has been connected for too long, revoke the lease so that another ingress claims the responses.
        """
        expires_at = 0.0
        no_router_since = time.monotonic()
        while not self._is_stopping:
            sent_at = time.monotonic()
            delay_s = _LEASE_RETRY_S
            if self._api.router_client.tunnels.any_up or not self._runs:
                no_router_since = sent_at
            elif sent_at - no_router_since > self._api.settings.router_wait_s + _NO_ROUTER_S:
                log.warning("no router is connected; releasing the background responses", count=len(self._runs))
                await self._revoke_lease()
                continue

            try:
                lease = await self._store.renew_lease(self._lease_id)
            except StoreCallError as error:
                # After the expiry, another ingress may be generating the same responses.
                has_ended = error.lease_lost or time.monotonic() > expires_at
                if self._lease_id and has_ended:
                    self._on_lease_lost(str(error))
            else:
                if not self._is_stopping:
                    self._lease_id = lease.holder
                    expires_at = sent_at + lease.ttl_s
                    self._has_lease.set()
                    delay_s = lease.ttl_s / _RENEWALS_PER_LEASE
            await asyncio.sleep(delay_s)

    async def release(self) -> None:
        """Stop all runs for good, and let other ingresses claim their responses at once."""
        self._is_stopping = True
        await self._revoke_lease()

    async def _revoke_lease(self) -> None:
        """Stop all runs, and tell the catalog that the lease has ended."""
        lease_id = self._lease_id
        self._forget_lease_and_runs()
        if lease_id:
            with suppress(StoreCallError):  # The lease then expires.
                await self._store.release_lease(lease_id)

    async def sync_periodically(self) -> None:
        """Sync at most once in each `BATCH_INTERVAL_S`, until cancelled. Without runs, sync less often, to claim."""
        while True:
            next_at = time.monotonic() + BATCH_INTERVAL_S
            if self._lease_id:
                await self._sync(self._lease_id)
            await asyncio.sleep(next_at - time.monotonic())
            if not self._runs:
                self._has_work.clear()
                await wait_until_set(self._has_work, _IDLE_SYNC_S)

    async def _sync(self, lease_id: str) -> None:
        """Store the runs' new tokens, claim responses that have no holder, and make the runs match the reply."""
        runs = {response_id: entry.run for response_id, entry in self._runs.items()}
        unstored = [run.unstored_output() for run in runs.values()]
        outputs = [output for output in unstored if output is not None]
        try:
            reply = await self._store.sync(lease_id, outputs, self._max_claims(), self._claim_limit_bytes())
        except StoreCallError as error:
            self._report_failure(error, had_outputs=bool(outputs))
            return
        self._outage_logged = False
        if lease_id != self._lease_id:
            return  # The lease ended during the call, and its runs were stopped.

        held = {response.id: response for response in reply}
        for output in outputs:
            if output.id in held:
                runs[output.id].mark_stored(output)
        if outputs:
            self._feeds.refresh()
        self._reconcile(held, runs_before=runs)

    def _max_claims(self) -> int:
        if not self._api.router_client.tunnels.any_up:
            return 0  # Another ingress may be able to generate them.
        return max(0, self._slots.capacity - self._slots.reserved)

    def _claim_limit_bytes(self) -> int:
        """Return the memory of background responses at which this ingress claims no more.

        Of 512 MiB, background responses may have 256, and one response 128. If interactive requests hold 200 MiB, the
        result is 512 - 200 - 128 = 184 MiB.
        """
        interactive_bytes = self._api.memory.reserved - self._memory.reserved
        # The last claim may cross the limit, so the largest response must still fit beyond it.
        claimable_bytes = self._api.memory.capacity - interactive_bytes - self._max_response_bytes
        return max(0, min(self._memory.capacity, claimable_bytes))

    def _reconcile(self, held: Mapping[str, RunningResponse], runs_before: Mapping[str, Run]) -> None:
        """Start and stop runs to match a sync's reply.

        A run that began or ended during the sync is left alone, because the reply may be older than that change.

        Args:
            held: The responses that the catalog says this ingress holds, by id.
            runs_before: The runs that existed when the sync began.
        """
        for response_id in runs_before.keys() & self._runs.keys():
            if response_id not in held:  # For example, its client has deleted it.
                self._runs[response_id].run.mark_removed()
                self._runs[response_id].task.cancel()

        for response_id, response in held.items():
            if response_id in self._runs:
                if response.cancelled:
                    self._runs[response_id].run.cancel_response()
            elif response_id not in runs_before and response_id not in self._not_to_start:
                self.counters.claims += 1
                self._start(response)

    def _start(self, response: RunningResponse) -> None:
        """Start a run, and count its response against the limits until the run's task ends."""
        tenant = self._api.tenants.by_id(response.tenant)
        response.holder = self._lease_id  # The run stores its result under this lease.
        run = Run(self._api, tenant, response, self._router_losses)
        task = spawn(run.run(), "background response")
        entry = _RunTask(run, task)
        self._runs[response.id] = entry

        def count(change: int) -> None:
            self._adjust_usage(tenant, response, change=change)
            self.counters.running += change

        def on_done(_: asyncio.Task[None]) -> None:
            if self._runs.get(response.id) is entry:  # A later lease may have started another run.
                del self._runs[response.id]
            count(-1)
            self._feeds.refresh()

        count(1)
        task.add_done_callback(on_done)
        self._has_work.set()

    def _adjust_usage(self, tenant: Tenant, response: RunningResponse, *, change: int) -> None:
        """Count a response against all limits if `change` is 1, or stop counting it if `change` is -1."""
        self._slots.add(tenant.id, change)
        self._api.tenants.quota(tenant).background_responses += change
        for budget in (self._memory, self._api.memory):
            budget.add(tenant.id, change * response.memory_bytes)

    def _on_lease_lost(self, reason: str) -> None:
        """Stop all runs, because the lease has ended or may have expired."""
        if self._runs:
            self.counters.leases_lost += 1
            log.warning("background lease lost; its responses will be claimed", count=len(self._runs), reason=reason)
        self._forget_lease_and_runs()

    def _forget_lease_and_runs(self) -> None:
        """Forget the lease and cancel all runs. Their responses go on under the next holder."""
        self._lease_id = ""
        self._has_lease.clear()
        for _, task in self._runs.values():
            task.cancel()
        self._runs.clear()

    def _report_failure(self, error: StoreCallError, *, had_outputs: bool) -> None:
        # A conflict is no outage. Another call changed the same records first, and the next sync repeats the write.
        if had_outputs and error.reason != "BACKGROUND_CONFLICT":
            self.counters.write_failures += 1
            if not self._outage_logged:
                log.warning("cannot store the tokens of background responses; their readers wait", detail=str(error))
            self._outage_logged = True
