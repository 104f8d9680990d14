"""The client of the catalog's store for the responses of `/v1/responses`, which it keeps in the bucket.

This module moves bytes and turns the catalog's errors into HTTP errors. Its caller, `responses/records.py`, defines
what the bytes mean.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import grpc
from cachetools import TTLCache

from segue.contracts.v1 import responses_pb2
from segue.contracts.v1.catalog_pb2_grpc import CatalogStub
from segue.counters import counter
from segue.service.errors import read_error
from segue.service.logs import get_logger
from segue_ingress.errors import ApiError, unavailable
from segue_ingress.sharing import FairSemaphore

# This exceeds the catalog's S3 timeout, so that the log names the cause of a failure.
TIMEOUT_S = 5.0
# This is short because `check_quota` delays the first token, and storing the response enforces the quota anyway.
_QUOTA_TIMEOUT_S = 1.0
# A response's memory can be reserved only after it has arrived, so few may be on their way at once.
_CONCURRENT_READS = 8
_NEAR_QUOTA_RATIO = 0.75  # The alert SegueResponseQuotaFilling states this number.
_LOG_INTERVAL_S = 600
_MAX_LOGGED_OWNERS = 1_024
_REMEDY = "retry later, or continue a conversation by sending all of it as input"

log = get_logger(__name__)


@dataclass
class ResponseStoreCounters:
    """Exported as `segue_ingress_response_store_*`."""

    failures: int = counter("Failed attempts to store, read or delete a response")
    near_quota: int = counter("Requests to store a response whose tenant has used over 75% of its storage quota")
    over_quota: int = counter("Responses refused or not stored because their tenant has used up its storage quota")


class ResponseStoreClient:
    """Stores responses by owner id and response id. Reads and writes raise `ApiError` (503) during an outage."""

    def __init__(self, catalog: grpc.aio.Channel) -> None:
        self.counters = ResponseStoreCounters()
        self._stub = CatalogStub(catalog)  # type: ignore[no-untyped-call, unused-ignore]
        self._reads = FairSemaphore(_CONCURRENT_READS)
        self._recently_logged: TTLCache[str, None] = TTLCache(_MAX_LOGGED_OWNERS, _LOG_INTERVAL_S)

    async def check_quota(self, owner: str, quota_bytes: int) -> None:
        """Raise `ApiError` (429) if the tenant's responses already take `quota_bytes`. An outage is not an error."""
        request = responses_pb2.GetResponseUsageRequest(owner=owner)
        try:
            usage = await self._stub.GetResponseUsage(request, timeout=_QUOTA_TIMEOUT_S)
        except grpc.aio.AioRpcError:
            return
        if usage.used_bytes > _NEAR_QUOTA_RATIO * quota_bytes:
            self._report_near_quota(owner, usage.used_bytes, quota_bytes)
        if usage.used_bytes >= quota_bytes:
            raise self.over_quota(quota_bytes)

    def _report_near_quota(self, owner: str, used_bytes: int, quota_bytes: int) -> None:
        """Count the request for the alert. No metric may name a tenant, so the log says which owner is affected."""
        self.counters.near_quota += 1
        if owner not in self._recently_logged:
            self._recently_logged[owner] = None
            log.warning("response quota is filling", owner=owner, used_bytes=used_bytes, quota_bytes=quota_bytes)

    async def put(self, request: responses_pb2.PutResponseRequest) -> bool:
        """Store a response durably. Return False if the operator has disabled storing.

        Raises:
            ApiError: 429 if the tenant's responses already take the request's `quota_bytes`.
        """
        try:
            result: responses_pb2.PutResponseResponse = await self._stub.PutResponse(request, timeout=TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            if read_error(error).reason == "QUOTA_EXCEEDED":
                raise self.over_quota(request.quota_bytes) from None
            raise self.failure("put", error.details()) from None
        return result.stored

    async def get(
        self, owner: str, response_id: str, *, head_only: bool = False
    ) -> responses_pb2.GetResponseResponse | None:
        """Return a response, or None if the tenant has none with this id.

        With `head_only`, the body is only its first line, which holds the response object without the conversation.
        """
        request = responses_pb2.GetResponseRequest(owner=owner, id=response_id, head_only=head_only)
        try:
            async with asyncio.timeout(TIMEOUT_S), self._reads.hold(request.owner):
                result: responses_pb2.GetResponseResponse = await self._stub.GetResponse(request)
        except TimeoutError:
            raise self.failure("get", f"no answer within {TIMEOUT_S:g} s") from None
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.NOT_FOUND:
                return None
            raise self.failure("get", error.details()) from None
        return result

    async def delete(self, owner: str, response_id: str) -> bool:
        """Delete a response, and return whether the call's last try removed it. An earlier try may have done so."""
        request = responses_pb2.DeleteResponseRequest(owner=owner, id=response_id)
        try:
            result: responses_pb2.DeleteResponseResponse = await self._stub.DeleteResponse(request, timeout=TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            raise self.failure("delete", error.details()) from None
        return result.removed

    def over_quota(self, quota_bytes: int) -> ApiError:
        """Count a refusal, and return the 429 for the client."""
        self.counters.over_quota += 1
        message = (
            f"Your stored responses have reached their quota of {quota_bytes:,} bytes: send `store: false`, delete "
            "responses with DELETE /v1/responses/{id}, or ask the operator to raise `stored_response_bytes`. Their "
            "images count too, and are freed hours after all responses of the same time have been deleted."
        )
        return ApiError(429, message, "insufficient_quota", param="store", code="insufficient_quota")

    def failure(self, operation: str, detail: str | None, remedy: str = _REMEDY) -> ApiError:
        """Count and log a failure, and return the 503 for the client."""
        self.counters.failures += 1
        log.warning("response store unavailable", operation=operation, detail=detail)
        return unavailable(f"The response store is unavailable: {remedy}.")
