"""Extend the catalog of the router's tests with the calls that workers make, and call it without gRPC."""

# ruff: noqa: N802 - The methods are named after the RPCs.

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from segue.contracts.v1 import chunks_pb2
from segue.contracts.v1 import registration_pb2 as pb
from segue.service.transport import Transport
from tests.services.router.support.fake_catalog import FakeCatalog

_CALL_S = 0.004
_LEASE_MS = 10_000


class Catalog(FakeCatalog):
    """A catalog whose chunks never expire, and whose leases do so only through `expire_lease`."""

    def __init__(self) -> None:
        super().__init__(Transport())

    async def expire_lease(self, worker: str) -> None:
        """Wait for a whole lease, and then remove a worker from the endpoint map."""
        await asyncio.sleep(_LEASE_MS / 1e3)
        await self.remove(worker)

    async def Register(self, request: pb.RegisterRequest, context: object) -> pb.RegisterResponse:
        for name in request.names:
            variants = self.names.setdefault(name, [])
            variants.extend(model for model in request.models if model not in variants)
        endpoint = pb.Endpoint()
        endpoint.CopyFrom(request.endpoint)
        endpoint.epoch = request.epoch or self.revision
        endpoint.names[:] = request.names
        await self.put(endpoint)
        return pb.RegisterResponse(epoch=endpoint.epoch, lease_id=1, ttl_ms=_LEASE_MS)

    async def KeepAlive(self, request: object, context: object) -> pb.KeepAliveResponse:
        return pb.KeepAliveResponse(ttl_ms=_LEASE_MS)

    async def Deregister(self, request: pb.DeregisterRequest, context: object) -> None:
        await self.remove(request.worker)

    async def PutBundle(self, request: object, context: object) -> pb.PutBundleResponse:
        return pb.PutBundleResponse(stored=True)

    async def Publish(self, request: chunks_pb2.PublishRequest, context: object) -> None:
        for chunk in request.chunks:
            self.chunks[chunk.hash] = chunks_pb2.ChunkEntry(chunk=chunk)

    async def Lookup(self, request: chunks_pb2.LookupRequest, context: Any) -> chunks_pb2.LookupResponse:
        response = await super().Lookup(request, context)
        if request.verify_objects and request.start > 0:
            response.parent_missing = request.after not in self.chunks
        return response

    async def RecordUse(self, request: object, context: object) -> None:
        """Do nothing, because chunks never expire."""


class CatalogChannel:
    """Stands in for a gRPC channel to the catalog."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog

    def unary_stream(self, path: str, **options: object) -> Callable[..., Any]:
        method = path.rpartition("/")[2]
        return partial(getattr(self._catalog, method), context=None)

    def unary_unary(self, path: str, **options: object) -> Callable[..., Any]:
        handle = self.unary_stream(path)

        async def call(request: object, timeout: float | None = None) -> object:
            await asyncio.sleep(_CALL_S)
            return await handle(request)

        return call

    stream_unary = unary_unary
    stream_stream = unary_stream

    async def close(self, grace_s: float | None) -> None:
        """Do nothing, because there is no connection."""
