"""Registers the worker in the catalog's endpoint map and renews its lease.

The first registration gives the process its epoch. If the lease expires, for example during a catalog outage, the
worker keeps serving and registers again with the same epoch. If the catalog knows a larger epoch, another process has
taken over the id and this one must exit.

Before it registers, the worker sends its model's bundle to the catalog, which stores it in the bucket. If the object
store is down, the worker registers anyway and sends the bundle later. Of all workers with the same bundle, the first in
the endpoint map keeps checking that the bucket has it, and sends it again if it is missing.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import cast

import grpc

from segue.backoff import Backoff
from segue.contracts.v1 import catalog_pb2_grpc, registration_pb2
from segue.models.bundle import Bundle, pieces_of
from segue.protocol.catalog_facts import Endpoint, Model
from segue.protocol.wire.convert import to_proto
from segue.service.errors import StartError
from segue.service.logs import get_logger
from segue.service.startup import wait_for_dependency
from segue.service.version import checked_response
from segue_worker.kv_transfer.catalog.client import CatalogError

log = get_logger(__name__)

_NEW_EPOCH = 0  # In a registration, this asks the catalog to assign an epoch.
_CALL_TIMEOUT_S = 3.0
_UPLOAD_TIMEOUT_S = 60.0
_BUNDLE_CHECK_INTERVAL_S = 20.0
_FIRST_RETRY_S = 0.5
_MAX_RETRY_S = 10.0
_RETRYABLE = frozenset(
    {
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.RESOURCE_EXHAUSTED,
        grpc.StatusCode.ABORTED,
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.UNKNOWN,
        grpc.StatusCode.INTERNAL,
    }
)


class CatalogUnreachableError(StartError):
    """The catalog could not be reached at startup."""

    def __init__(self, address: str, waited_s: float, reason: str) -> None:
        super().__init__(
            f"catalog unavailable at {address} after {waited_s:g} s ({reason})",
            remedy="start it, or correct the setting `catalog`",
        )


class RegistrationRefusedError(StartError):
    """The catalog rejected the registration, and retrying would not help."""


class DuplicateWorkerError(RuntimeError):
    """A newer process has registered the same worker id."""

    def __init__(self, worker_id: str, epoch: int, latest_epoch: int | None = None) -> None:
        replacement = f"epoch {latest_epoch}" if latest_epoch else "a newer process"
        super().__init__(
            f"duplicate worker id {worker_id!r}: {replacement} has replaced this process (epoch {epoch}); "
            "give each worker its own worker_id, or stop the other process"
        )


@dataclass(frozen=True, slots=True)
class _Lease:
    """A granted lease. Its lifetime counts from when the request was sent, because the reply may have been delayed."""

    epoch: int
    lease_id: int
    ttl_s: float
    requested_at: float

    @property
    def expired(self) -> bool:
        return time.monotonic() >= self.requested_at + self.ttl_s


class Registration:
    """One worker process's entry in the catalog. Call `register` once, then keep `run` and `keep_bundle` running.

    Attributes:
        reregistrations: How often the worker has registered again after losing its lease.
        before_reregister: Awaited before the worker registers again after losing its lease, so that it can apply the
            purges that it has missed. May raise `CatalogError`.
        on_cleanup_version: Called with the version of the catalog's purges and retention limits, which every endpoint
            map and lease renewal carries.
    """

    def __init__(
        self, channel: grpc.aio.Channel, catalog_address: str, worker_id: str, bundle: Bundle | None = None
    ) -> None:
        self.worker_id = worker_id
        self.bundle = bundle
        self.reregistrations = 0
        self.before_reregister: Callable[[], Awaitable[None]] | None = None
        self.on_cleanup_version: Callable[[str], None] = lambda version: None
        self._stub = catalog_pb2_grpc.CatalogStub(channel)  # type: ignore[no-untyped-call, unused-ignore]
        self._catalog_address = catalog_address
        self._request = registration_pb2.RegisterRequest()  # Kept for registering again.
        self._lease: _Lease | None = None
        self._deregistered = False
        self._bundle_failures = 0  # Consecutive failures to publish the bundle.
        self._checks_bundle = True  # Whether this worker is the first in the endpoint map with its bundle.

    @property
    def registered(self) -> bool:
        """Whether the worker holds a lease that has not expired by the local clock."""
        return self._lease is not None and not self._lease.expired and not self._deregistered

    async def register(
        self, endpoint: Endpoint, models: Sequence[Model], names: Sequence[str], timeout_s: float
    ) -> int:
        """Register the endpoint with its models and their served names, and return the new epoch.

        Raises:
            CatalogUnreachableError: If the catalog is still unreachable after `timeout_s`.
            RegistrationRefusedError: If the catalog rejects the request.
        """
        self._request = registration_pb2.RegisterRequest(
            endpoint=cast(registration_pb2.Endpoint, to_proto(endpoint)),
            models=[cast(registration_pb2.Model, to_proto(model)) for model in models],
            names=names,
        )

        async def attempt() -> _Lease:
            try:
                await self._try_publish_bundle()
                return await self._request_lease(_NEW_EPOCH)
            except grpc.aio.AioRpcError as error:
                if error.code() in _RETRYABLE:
                    raise CatalogError(_describe_error(error)) from error
                reason = _describe_error(error)
                raise RegistrationRefusedError(
                    f"the catalog at {self._catalog_address} rejected worker {self.worker_id!r} ({reason})",
                    remedy="correct the setting or version that the message names",
                ) from error

        backoff = Backoff(_FIRST_RETRY_S, _MAX_RETRY_S, jitter=1.0)
        try:
            self._lease = await wait_for_dependency("the catalog", attempt, (CatalogError,), timeout_s, backoff)
        except CatalogError as error:
            raise CatalogUnreachableError(self._catalog_address, timeout_s, str(error)) from error
        return self._lease.epoch

    async def run(self) -> None:
        """Renew the lease until `deregister` is called, retrying through catalog outages of any length.

        Raises:
            DuplicateWorkerError: If a newer process has registered this worker id.
        """
        failures = 0
        while not self._deregistered:
            lease = self._lease
            assert lease is not None, "call register() first"
            started = time.monotonic()
            try:
                await self._renew(lease)
                failures = 0
                # Three renewals per lifetime let the lease survive a failed renewal.
                interval_s = lease.ttl_s / 3 * random.uniform(0.8, 1.0)  # noqa: S311 - jitter
                delay_s = started + interval_s - time.monotonic()
            except (grpc.aio.AioRpcError, CatalogError) as error:
                log.warning(
                    "catalog unavailable; retrying",
                    target=self._catalog_address,
                    error=str(error) if isinstance(error, CatalogError) else _describe_error(error),
                    registered=self.registered,
                )
                failures += 1
                delay_s = _retry_delay_s(failures, min(_MAX_RETRY_S, lease.ttl_s / 2))
            await asyncio.sleep(delay_s)

    def note_endpoints(self, endpoint_map: registration_pb2.EndpointMap) -> None:
        """Read from a new endpoint map whether this worker must check the bundle, and pass on the cleanup version."""
        digest = self.bundle.digest if self.bundle else ""
        with_bundle = (endpoint.worker for endpoint in endpoint_map.endpoints if endpoint.bundle == digest)
        first_worker = next(with_bundle, self.worker_id)
        self._checks_bundle = first_worker == self.worker_id
        self.on_cleanup_version(endpoint_map.cleanup_version)

    async def keep_bundle(self) -> None:
        """Publish the bundle again whenever it is missing, until cancelled.

        This is separate from `run`, so that a slow upload does not delay the lease renewals.
        """
        while True:
            if self._bundle_failures:
                await asyncio.sleep(_retry_delay_s(self._bundle_failures, _MAX_RETRY_S))
            else:
                await asyncio.sleep(_BUNDLE_CHECK_INTERVAL_S * random.uniform(0.7, 1.3))  # noqa: S311 - jitter
                if not self._checks_bundle:
                    continue
            try:
                await self._try_publish_bundle()
            except grpc.aio.AioRpcError as error:
                log.warning("the catalog refused the model's bundle", error=_describe_error(error))

    async def deregister(self, timeout_s: float = _CALL_TIMEOUT_S) -> None:
        """Remove the endpoint without waiting for its lease to expire. A failure is only logged."""
        if self._deregistered or self._lease is None:
            return
        self._deregistered = True
        request = registration_pb2.DeregisterRequest(worker=self.worker_id, epoch=self._lease.epoch)
        try:
            await self._stub.Deregister(request, timeout=min(timeout_s, _CALL_TIMEOUT_S))
        except grpc.aio.AioRpcError as error:
            log.warning("deregistration failed; the lease will expire instead", error=_describe_error(error))

    async def _try_publish_bundle(self) -> None:
        """Publish the bundle, and raise only an error that a retry cannot fix.

        Any other error adds to `_bundle_failures`, which makes `keep_bundle` retry with backoff.
        """
        earlier_failures = self._bundle_failures
        self._bundle_failures = 0  # Both a success and a permanent error end the retries.
        try:
            await self._publish_bundle()
        except grpc.aio.AioRpcError as error:
            if error.code() not in _RETRYABLE:
                raise
            if earlier_failures == 0:  # Log each outage once.
                log.warning(
                    "cannot confirm that the bucket has the model's bundle; retrying", error=_describe_error(error)
                )
            self._bundle_failures = earlier_failures + 1

    async def _publish_bundle(self) -> None:
        if self.bundle is None:
            return
        digest = self.bundle.digest
        # A call without data only asks whether the bundle is stored.
        query = registration_pb2.PutBundleRequest(digest=digest)
        response = await self._stub.PutBundle(iter([query]), timeout=_CALL_TIMEOUT_S)
        if not response.stored:
            pieces = (
                registration_pb2.PutBundleRequest(digest=digest, data=piece) for piece in pieces_of(self.bundle.data)
            )
            await self._stub.PutBundle(pieces, timeout=_UPLOAD_TIMEOUT_S)
            log.info("published the model's bundle", bundle=self.bundle.digest[:16], bytes=len(self.bundle.data))

    async def _renew(self, lease: _Lease) -> None:
        """Renew the lease, and register again only if the catalog reports that it is gone.

        A lease that has expired by the local clock may still exist, because etcd extends all leases when it restarts
        or elects a leader. A full etcd renews such a lease, but grants no new one.
        """
        request = registration_pb2.KeepAliveRequest(worker=self.worker_id, epoch=lease.epoch, lease_id=lease.lease_id)
        requested_at = time.monotonic()
        try:
            response = await self._stub.KeepAlive(request, timeout=self._lease_call_timeout_s())
        except grpc.aio.AioRpcError as error:
            if error.code() is not grpc.StatusCode.NOT_FOUND:
                raise
            await self._reregister(lease.epoch)
            return

        if response.latest_epoch > lease.epoch:
            raise DuplicateWorkerError(self.worker_id, lease.epoch, response.latest_epoch)
        self._lease = _Lease(lease.epoch, lease.lease_id, response.ttl_ms / 1e3, requested_at)
        self.on_cleanup_version(response.cleanup_version)

    def _lease_call_timeout_s(self) -> float:
        """Allow a call the lease's whole lifetime, because a retry would join the end of a busy catalog's queue."""
        return _CALL_TIMEOUT_S if self._lease is None else max(_CALL_TIMEOUT_S, self._lease.ttl_s)

    async def _reregister(self, epoch: int) -> None:
        if self.before_reregister is not None:
            await self.before_reregister()
        if self._deregistered:  # A drain removed the lease while a renewal was in flight.
            return
        try:
            self._lease = await self._request_lease(epoch)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.FAILED_PRECONDITION:
                raise DuplicateWorkerError(self.worker_id, epoch) from error
            raise
        self.reregistrations += 1
        log.info("registered again after losing the lease", epoch=epoch)

    async def _request_lease(self, epoch: int) -> _Lease:
        """Register with this epoch, or with `_NEW_EPOCH`, and return the lease."""
        self._request.epoch = epoch
        requested_at = time.monotonic()
        call = self._stub.Register(self._request, timeout=self._lease_call_timeout_s())
        response = await checked_response(call, self._catalog_address)  # This checks the catalog's protocol version.
        return _Lease(response.epoch, response.lease_id, response.ttl_ms / 1e3, requested_at)


def _retry_delay_s(failures: int, max_s: float) -> float:
    return Backoff(_FIRST_RETRY_S, max_s, jitter=1.0).delay_s(failures, random.random())  # noqa: S311 - jitter


def _describe_error(error: grpc.aio.AioRpcError) -> str:
    return f"{error.code().name}: {error.details()}"
