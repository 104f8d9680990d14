"""A scripted router and a one-model catalog that serve the real gRPC protocols on loopback sockets."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc

from segue.contracts.v1 import catalog_pb2_grpc, registration_pb2, responses_pb2, router_pb2_grpc
from segue.contracts.v1.common_pb2 import FinishReason, PromptLogprobs, Tier, TierTokens, Timings, TokenRun, Usage
from segue.contracts.v1.router_pb2 import (
    AttachMessage,
    AttemptReport,
    CompletedDelivery,
    Delivery,
    ErrorDelivery,
    GenerateRequest,
    TokensDelivery,
)
from segue.models.bundle import Bundle, pieces_of, read_bundle
from segue.service.interceptors import ErrorInterceptor
from segue.service.version import VersionInterceptor
from segue.tunnel import Closed, CloseReason, Handlers, Registry, Route, RouteClosedError, Side, Tunnel
from segue.tunnel.grpc_carrier import Carrier, Context, serve_tunnel, with_attach

SERVICE = "segue.v1.Router"
VARIANT = "ab" * 32
WEIGHTS_HASH = "cd" * 32


@dataclass
class RouterCall:
    """One request submitted to the fake router, with methods that send deliveries back."""

    route: Route
    submit: GenerateRequest
    cancelled: asyncio.Event = field(default_factory=asyncio.Event)
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    closed: Closed | None = None

    @property
    def id(self) -> str:
        return self.submit.request.request_id

    @property
    def prompt(self) -> list[int]:
        return list(self.submit.request.tokens[: self.submit.request.output_start])

    def usage(self, generated: int) -> Usage:
        """Report a quarter of the prompt as resident, a quarter as restored and the rest as computed."""
        size = len(self.prompt)
        restored = TierTokens(tier=Tier.TIER_OBJECT, tokens=size // 4, bytes=1_000)
        return Usage(
            prompt_tokens=size,
            cached_tokens=size // 4 * 2,
            restored_tokens=size // 4,
            computed_tokens=size - size // 4 * 2,
            generated_tokens=generated,
            restored_by_tier=[restored],
        )

    def tokens(self, tokens: Sequence[int], index: int) -> None:
        """Send token ids that start at position `index` of the output: first as a delivery, and later as a run."""
        if index == self.submit.delivered:
            self.deliver(tokens, index)
            return
        scored = TokensDelivery(index=index, tokens=tokens)
        self._add_logprobs(scored)
        run = TokenRun(index=index, tokens=tokens, logprobs=scored.logprobs)
        self.route.post(AttachMessage(run=run).SerializeToString())

    def deliver(self, tokens: Sequence[int], index: int) -> None:
        usage = self.usage(index + len(tokens))
        delivery = TokensDelivery(
            index=index, tokens=tokens, usage=usage, fingerprint=VARIANT, weights_hash=WEIGHTS_HASH
        )
        self._add_logprobs(delivery)
        if index == self.submit.delivered:
            report = AttemptReport(
                attempt=2, worker="w2", epoch=7, resumed_at=index, tier=Tier.TIER_OBJECT, usage=usage,
                timings=Timings(restore_ms=3, prefill_ms=5, ttft_ms=11), predicted_ttft_ms=12, ttft_ms=13,
            )  # fmt: skip
            delivery.started.append(report)
        self.send(tokens=delivery)

    def _add_logprobs(self, delivery: TokensDelivery) -> None:
        """If requested, give token `t` the log probability -t / 8, and make 70, 71, ... the most likely tokens."""

        def top(width: int, rows: int = 1) -> dict[str, Any]:
            ranks = list(range(width - 1)) * rows
            return {"top_ids": [70 + rank for rank in ranks], "top_logprobs": [-1 - rank for rank in ranks]}

        sampling = self.submit.request.sampling
        for token in delivery.tokens if sampling.logprobs else ():
            delivery.logprobs.add(logprob=-token / 8, **top(sampling.logprobs))
        if sampling.prompt_logprobs and delivery.index == 0:
            values = [-token / 8 for token in self.prompt[1:]]
            delivery.prompt_logprobs.CopyFrom(
                PromptLogprobs(logprobs=values, **top(sampling.prompt_logprobs, len(values)))
            )

    def complete(self, reason: FinishReason, generated: int) -> None:
        self.send(completed=CompletedDelivery(finish_reason=reason, usage=self.usage(generated)))
        self.route.close(CloseReason.DONE)

    def fail(self, code: grpc.StatusCode, message: str, retry_after_ms: int = 0) -> None:
        error = ErrorDelivery(code=code.value[0], message=message, retry_after_ms=retry_after_ms)
        self.send(error=error)
        self.route.close(CloseReason.DONE)

    def report_lost(self, *digests: str) -> None:
        self.send(error=ErrorDelivery(code=grpc.StatusCode.INVALID_ARGUMENT.value[0], lost_images=digests))
        self.route.close(CloseReason.DONE)

    def refuse(self, message: str) -> None:
        self.send(error=ErrorDelivery(code=grpc.StatusCode.UNAVAILABLE.value[0], message=message, refused=True))
        self.route.close(CloseReason.DONE)

    def send(self, **event: Any) -> None:
        delivery = Delivery(request_id=self.id, **event)
        self.route.post(AttachMessage(delivery=delivery).SerializeToString())


Script = Callable[[RouterCall], Awaitable[None]]


def generates(output: Sequence[int], *, batch: int = 1, gap_s: float = 0.0) -> Script:
    """Return a script that delivers `output` from the resume point up to the token limit or a stop token.

    It sends `batch` tokens in each message, `gap_s` seconds apart.
    """

    async def script(call: RouterCall) -> None:
        request = call.submit.request
        index = call.submit.delivered
        limit = call.submit.delivered + request.max_new_tokens
        tokens = [*output[:limit]]
        stop = next((i for i, token in enumerate(tokens) if token in request.stop_token_ids), None)
        reason = FinishReason.FINISH_REASON_LENGTH
        if stop is not None:
            tokens = tokens[: stop + 1]
            reason = FinishReason.FINISH_REASON_STOP
        while index < len(tokens):
            call.tokens(tokens[index : index + batch], index)
            index += batch
            await asyncio.sleep(gap_s)
        call.complete(reason, len(tokens))

    return script


def stalls_after(tokens: Sequence[int]) -> Script:
    """Return a script that delivers `tokens` one by one and never completes the request."""

    async def script(call: RouterCall) -> None:
        for index in range(call.submit.delivered, len(tokens)):
            call.tokens([tokens[index]], index)

    return script


class FakeRouter:
    """Run `script` for every submission and record the submissions in `calls`."""

    def __init__(self, script: Script, registry: Registry) -> None:
        self.script = script
        self.registry = registry
        self.calls: list[RouterCall] = []
        self.arrived: asyncio.Queue[RouterCall] = asyncio.Queue()
        self.address = ""
        self._tunnels: list[Tunnel] = []
        self._server: grpc.aio.Server | None = None
        self._scripts: set[asyncio.Task[None]] = set()

    async def start(self, port: int = 0) -> None:
        self._server = grpc.aio.server(interceptors=[VersionInterceptor()], options=[("grpc.so_reuseport", 0)])
        register = with_attach(router_pb2_grpc.add_RouterServicer_to_server, SERVICE, self._attach)
        register(router_pb2_grpc.RouterServicer(), self._server)
        bound = self._server.add_insecure_port(f"127.0.0.1:{port}")
        self.address = f"127.0.0.1:{bound}"
        await self._server.start()

    async def kill(self) -> None:
        """Break all connections abruptly, as a crash would."""
        for task in list(self._scripts):
            task.cancel()
        if self._server is not None:
            await self._server.stop(None)

    def shut_down(self) -> None:
        """Close all tunnels gracefully."""
        for tunnel in self._tunnels:
            tunnel.close(CloseReason.SHUTDOWN)

    async def next(self) -> RouterCall:
        async with asyncio.timeout(60):
            return await self.arrived.get()

    async def _attach(self, carrier: Carrier, context: Context) -> None:
        tunnel = Tunnel(carrier, self.registry, Side.ACCEPTING, Handlers(accept=self._accept))
        self._tunnels.append(tunnel)
        await serve_tunnel(tunnel, context)

    def _accept(self, route: Route, payload: bytes) -> None:
        call = RouterCall(route, AttachMessage.FromString(payload).submit)

        def on_closed(_route: Route, closed: Closed) -> None:
            call.closed = closed
            call.ended.set()

        route.on_closed = on_closed
        self.calls.append(call)
        self.arrived.put_nowait(call)
        for work in (self.script(call), self._listen(call)):
            task = asyncio.create_task(work)
            self._scripts.add(task)
            task.add_done_callback(self._scripts.discard)

    async def _listen(self, call: RouterCall) -> None:
        try:
            while True:
                if AttachMessage.FromString(await call.route.receive()).HasField("cancel"):
                    call.cancelled.set()
        except RouteClosedError:
            return


@asynccontextmanager
async def fake_router(script: Script) -> AsyncIterator[FakeRouter]:
    async with Registry() as registry:
        router = FakeRouter(script, registry)
        await router.start()
        try:
            yield router
        finally:
            await router.kill()


class FakeCatalog(catalog_pb2_grpc.CatalogServicer):
    """Serve ListModels, counting its calls, and the bundles of each name. Keep responses by owner and id."""

    def __init__(self, bundle: Bundle, max_context: int) -> None:
        self.bundles = {"m": [bundle]}
        self.non_preemptible_features: list[str] = []
        self.without_workers: set[str] = set()
        self.lost_bundles: set[str] = set()
        self.fetched: list[str] = []
        self.call_count = 0
        self.responses: dict[tuple[str, str], bytes] = {}
        self.store_available = True
        self.address = ""
        self.max_context = max_context
        self._server: grpc.aio.Server | None = None

    async def ListModels(
        self, request: registration_pb2.ListModelsRequest, context: object
    ) -> registration_pb2.ListModelsResponse:
        self.call_count += 1
        # A variant can have a longer context than its name, which the ingress must ignore.
        model = registration_pb2.Model(fingerprint="ab" * 32, max_context=2 * self.max_context, vocab_size=600)
        response = registration_pb2.ListModelsResponse(models=[model])
        for name, bundles in self.bundles.items():
            references = [
                registration_pb2.BundleRef(digest=b.digest, tokenizer=b.tokenizer, aliases=b.aliases) for b in bundles
            ]
            served = response.names.add(name=name, fingerprints=[model.fingerprint], bundles=references)
            served.max_context = self.max_context
            served.has_workers = name not in self.without_workers
            served.non_preemptible_features.extend(self.non_preemptible_features)
        return response

    async def GetBundle(self, request: Any, context: Any) -> AsyncIterator[registration_pb2.GetBundleResponse]:
        await self._require_store(context)
        self.fetched.append(request.digest)
        data = {bundle.digest: bundle.data for bundles in self.bundles.values() for bundle in bundles}
        if request.digest not in data or request.digest in self.lost_bundles:
            await context.abort(grpc.StatusCode.NOT_FOUND, "not stored")
        for piece in pieces_of(data[request.digest]):
            yield registration_pb2.GetBundleResponse(data=piece)

    async def PutResponse(self, request: Any, context: Any) -> responses_pb2.PutResponseResponse:
        await self._require_store(context)
        self.responses[request.owner, request.id] = request.body
        return responses_pb2.PutResponseResponse(stored=True)

    async def GetResponse(self, request: Any, context: Any) -> responses_pb2.GetResponseResponse:
        await self._require_store(context)
        if (request.owner, request.id) not in self.responses:
            await context.abort(grpc.StatusCode.NOT_FOUND, "not stored")
        body = self.responses[request.owner, request.id]
        return responses_pb2.GetResponseResponse(body=body.partition(b"\n")[0] if request.head_only else body)

    async def DeleteResponse(self, request: Any, context: Any) -> responses_pb2.DeleteResponseResponse:
        await self._require_store(context)
        return responses_pb2.DeleteResponseResponse(removed=bool(self.responses.pop((request.owner, request.id), None)))

    async def GetResponseUsage(self, request: Any, context: Any) -> responses_pb2.GetResponseUsageResponse:
        await self._require_store(context)
        used_bytes = sum(len(body) for (owner, _), body in self.responses.items() if owner == request.owner)
        return responses_pb2.GetResponseUsageResponse(used_bytes=used_bytes)

    async def RenewBackgroundLease(self, request: Any, context: Any) -> None:
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "background responses need a StoringCatalog")

    async def _require_store(self, context: Any) -> None:
        if not self.store_available:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "object store unavailable")

    async def start(self, port: int = 0) -> None:
        self._server = grpc.aio.server(
            interceptors=[VersionInterceptor(), ErrorInterceptor()],
            options=[("grpc.so_reuseport", 0), ("grpc.max_receive_message_length", -1)],
        )
        catalog_pb2_grpc.add_CatalogServicer_to_server(self, self._server)
        self.address = f"127.0.0.1:{self._server.add_insecure_port(f'127.0.0.1:{port}')}"
        await self._server.start()

    async def stop(self) -> None:
        if self._server is not None:
            await self._server.stop(None)


@asynccontextmanager
async def fake_catalog(folder: Path, max_context: int = 4_096) -> AsyncIterator[FakeCatalog]:
    """Start a catalog that serves `folder` as model `m`."""
    catalog = FakeCatalog(read_bundle(folder), max_context)
    await catalog.start()
    try:
        yield catalog
    finally:
        await catalog.stop()
