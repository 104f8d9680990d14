"""An in-memory catalog that serves the real gRPC API and can be slowed down or stopped."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import grpc

from segue.continuation.chain import chunks_after, root, tails_after
from segue.continuation.chunking import NATIVE_CHUNKING
from segue.contracts.v1 import catalog_pb2_grpc, chunks_pb2, decisions_pb2, registration_pb2
from segue.service.transport import Transport
from segue.service.version import VersionInterceptor
from tests.services.router.support.pki import bind

FINGERPRINT = "ab" * 32
GROUP = registration_pb2.LayerGroup(name="full-kv1-d4-float32", layers=[0], kv_heads=1, head_dim=4, dtype="float32")
CONTEXT = 8_192


def model(fingerprint: str = FINGERPRINT, **overrides: object) -> registration_pb2.Model:
    fields = {"fingerprint": fingerprint, "groups": [GROUP], "chunk_tokens": 256, "max_context": CONTEXT}
    return registration_pb2.Model(**{**fields, **overrides})  # type: ignore[arg-type]


class FakeCatalog(catalog_pb2_grpc.CatalogServicer):
    """Tests change the endpoint map with `put` and `remove`, and edit `names` and `chunks` directly."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self.names: dict[str, list[registration_pb2.Model]] = {"m": [model()]}
        self.endpoints: dict[str, registration_pb2.Endpoint] = {}
        self.chunks: dict[str, chunks_pb2.ChunkEntry] = {}
        self.resolves = 0
        """The number of ResolveName calls."""
        self.lookups: list[chunks_pb2.LookupRequest] = []
        self.lookup_gate = asyncio.Event()
        """Clear this to block lookups."""
        self.lookup_gate.set()
        self.lookup_errors: list[grpc.StatusCode] = []
        """The next lookups fail with these codes."""
        self.decisions: list[decisions_pb2.DecisionRecord] = []
        self.append_error: grpc.StatusCode | None = None
        self.appends = 0
        """The number of AppendDecisions calls, including failed ones."""
        self.revision = 1
        self.watchers = 0
        self.address = ""
        self._port = 0
        self._changed = asyncio.Condition()
        self._server: grpc.aio.Server | None = None

    async def WatchEndpoints(
        self, request: registration_pb2.WatchEndpointsRequest, context: object
    ) -> AsyncIterator[registration_pb2.EndpointMap]:
        self.watchers += 1
        try:
            while True:
                revision = self.revision
                endpoints = [self.endpoints[name] for name in sorted(self.endpoints)]
                yield registration_pb2.EndpointMap(endpoints=endpoints, revision=revision)
                async with self._changed:
                    await self._changed.wait_for(lambda last=revision: self.revision != last)
        finally:
            self.watchers -= 1

    async def ResolveName(
        self, request: registration_pb2.ResolveNameRequest, context: grpc.aio.ServicerContext
    ) -> object:
        self.resolves += 1
        if request.name not in self.names:
            await context.abort(grpc.StatusCode.NOT_FOUND, "no such name")
        return registration_pb2.ResolveNameResponse(models=self.names[request.name])

    async def Lookup(
        self, request: chunks_pb2.LookupRequest, context: grpc.aio.ServicerContext
    ) -> chunks_pb2.LookupResponse:
        self.lookups.append(request)
        if self.lookup_errors:
            await context.abort(self.lookup_errors.pop(0), "scripted")
        await self.lookup_gate.wait()
        parent = request.after or root(request.fingerprint, request.tenant_salt, NATIVE_CHUNKING)
        tokens = list(request.tokens)
        response = chunks_pb2.LookupResponse(revision=self.revision)
        end = request.start
        for node in chunks_after(parent, tokens, request.start):
            if node.hash not in self.chunks:
                break
            response.entries.append(self.chunks[node.hash])
            parent = node.hash
            end = node.end
        for tail in reversed(tails_after(parent, tokens[end - request.start :], end)):
            if tail.hash in self.chunks:
                response.tail.CopyFrom(self.chunks[tail.hash])
                break
        return response

    async def AppendDecisions(
        self, request: decisions_pb2.AppendDecisionsRequest, context: grpc.aio.ServicerContext
    ) -> decisions_pb2.AppendDecisionsResponse:
        self.appends += 1
        if self.append_error is not None:
            await context.abort(self.append_error, "scripted")
        self.decisions += request.records
        return decisions_pb2.AppendDecisionsResponse()

    async def put(self, endpoint: registration_pb2.Endpoint) -> None:
        self.endpoints[endpoint.worker] = endpoint
        await self.notify_watchers()

    async def remove(self, worker: str) -> None:
        del self.endpoints[worker]
        await self.notify_watchers()

    async def notify_watchers(self) -> None:
        async with self._changed:
            self.revision += 1
            self._changed.notify_all()

    def publish(self, tokens: Sequence[int], salt: str = "00" * 32) -> list[chunks_pb2.ChunkEntry]:
        """Record the full chunks and longest tail of `tokens` as stored."""
        base = root(FINGERPRINT, salt, NATIVE_CHUNKING)
        links = list(chunks_after(base, tokens))
        end = links[-1].end if links else 0
        links += tails_after(links[-1].hash if links else base, tokens[end:], end)[-1:]
        entries = []
        for link in links:
            receipt = chunks_pb2.Receipt(group=GROUP.name, bucket="b", key=link.hash, size=1_000, content_id="cd" * 32)
            chunk = chunks_pb2.Chunk(
                hash=link.hash,
                parent=link.parent,
                start=link.start,
                end=link.end,
                receipts=[receipt],
                tail=link.is_tail,
            )
            self.chunks[link.hash] = chunks_pb2.ChunkEntry(chunk=chunk)
            entries.append(self.chunks[link.hash])
        return entries

    async def start(self) -> None:
        """Start serving. After `stop`, this reuses the same port."""
        self._server = grpc.aio.server(interceptors=[VersionInterceptor()], options=[("grpc.so_reuseport", 0)])
        catalog_pb2_grpc.add_CatalogServicer_to_server(self, self._server)
        self._port = bind(self._server, f"127.0.0.1:{self._port}", self._transport)
        self.address = f"127.0.0.1:{self._port}"
        await self._server.start()

    async def stop(self) -> None:
        if self._server is not None:
            await self._server.stop(None)


@asynccontextmanager
async def fake_catalog(transport: Transport | None = None) -> AsyncIterator[FakeCatalog]:
    catalog = FakeCatalog(transport or Transport())
    await catalog.start()
    try:
        yield catalog
    finally:
        catalog.lookup_gate.set()
        await catalog.stop()
