"""The client of the catalog's response store. `responses/records.py` defines the bytes that are stored."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import grpc

from segue.continuation.tenancy import owner
from segue.contracts.v1 import responses_pb2
from segue.contracts.v1.catalog_pb2_grpc import CatalogStub
from segue.counters import counter
from segue.service.logs import get_logger
from segue_ingress.errors import ApiError, unavailable
from segue_ingress.sharing import FairQueue

# This exceeds the catalog's S3 timeout, so that the log names the cause of a failure.
_TIMEOUT_S = 5.0
# A record's memory can be reserved only after it has arrived, so few may be on their way at once.
_CONCURRENT_READS = 8

log = get_logger(__name__)


@dataclass
class ResponseStoreCounters:
    """Exported as `segue_ingress_response_store_*`."""

    failures: int = counter("Failed attempts to store, read or delete a response")


class ResponseStoreClient:
    """Stores responses by tenant salt and id. Every method raises `ApiError` (503) if the store is unavailable."""

    def __init__(self, catalog: grpc.aio.Channel) -> None:
        self.counters = ResponseStoreCounters()
        self._stub = CatalogStub(catalog)  # type: ignore[no-untyped-call, unused-ignore]
        self._reads = FairQueue(_CONCURRENT_READS)

    async def put(self, salt: str, response_id: str, body: bytes) -> bool:
        """Store a response durably. Return False if the operator has disabled storing."""
        request = responses_pb2.PutResponseRequest(owner=owner(salt), id=response_id, body=body)
        try:
            result: responses_pb2.PutResponseResponse = await self._stub.PutResponse(request, timeout=_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            raise self._failure("put", error.details()) from None
        return result.stored

    async def get(self, salt: str, response_id: str) -> bytes | None:
        """Return a response, or None if the tenant has none with this id."""
        request = responses_pb2.GetResponseRequest(owner=owner(salt), id=response_id)
        try:
            async with asyncio.timeout(_TIMEOUT_S), self._reads.turn(request.owner):
                result: responses_pb2.GetResponseResponse = await self._stub.GetResponse(request)
        except TimeoutError:
            raise self._failure("get", f"no answer within {_TIMEOUT_S:g} s") from None
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.NOT_FOUND:
                return None
            raise self._failure("get", error.details()) from None
        return result.body

    async def delete(self, salt: str, response_id: str) -> bool:
        """Delete a response, and return whether it existed."""
        request = responses_pb2.DeleteResponseRequest(owner=owner(salt), id=response_id)
        try:
            result: responses_pb2.DeleteResponseResponse = await self._stub.DeleteResponse(request, timeout=_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            raise self._failure("delete", error.details()) from None
        return result.removed

    def _failure(self, operation: str, detail: str | None) -> ApiError:
        self.counters.failures += 1
        log.warning("response store unavailable", operation=operation, detail=detail)
        return unavailable("The response store is unavailable: retry later, or send the whole conversation as input.")
