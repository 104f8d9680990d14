"""A fake worker that refuses tunnels, so the router can only reach it through direct `Generate` calls."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc

from segue.contracts.v1 import common_pb2, worker_pb2, worker_pb2_grpc
from segue.service.transport import Transport
from segue.service.version import VersionInterceptor
from tests.services.router.support.fake_worker import token
from tests.services.router.support.pki import bind


class DirectOnlyWorker(worker_pb2_grpc.WorkerServicer):
    """Fail the first `Generate` call after two tokens, and complete all later ones."""

    def __init__(self) -> None:
        self.requests: list[worker_pb2.WorkerGenerateRequest] = []

    async def Attach(self, frames: Any, context: Any) -> AsyncIterator[Any]:
        await context.abort(grpc.StatusCode.UNAVAILABLE, "no tunnels")
        yield

    async def Generate(self, message: Any, context: Any) -> AsyncIterator[worker_pb2.WorkerGenerateResponse]:
        self.requests.append(message)
        request = message.request
        assignment = {"request_id": request.request_id, "attempt": message.attempt}
        response = worker_pb2.WorkerGenerateResponse()
        response.accepted.assignment.MergeFrom(type(response.accepted.assignment)(**assignment))
        response.accepted.epoch = 1
        response.accepted.accepted = True
        yield response
        index = len(request.tokens) - request.output_start
        response = worker_pb2.WorkerGenerateResponse()
        response.delta.assignment.MergeFrom(type(response.delta.assignment)(**assignment))
        response.delta.epoch = 1
        response.delta.index = index
        response.delta.tokens.append(token(index))
        yield response
        for later in range(index + 1, index + (2 if len(self.requests) == 1 else request.max_new_tokens)):
            yield worker_pb2.WorkerGenerateResponse(run={"index": later, "tokens": [token(later)]})
        if len(self.requests) == 1:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "broken in mid-stream")
        response = worker_pb2.WorkerGenerateResponse()
        response.result.assignment.MergeFrom(type(response.result.assignment)(**assignment))
        response.result.epoch = 1
        response.result.status = common_pb2.RESULT_STATUS_COMPLETED
        response.result.usage.generated_tokens = request.max_new_tokens
        response.result.usage.prompt_tokens = request.output_start
        yield response


@asynccontextmanager
async def direct_only_worker(transport: Transport | None = None) -> AsyncIterator[tuple[DirectOnlyWorker, str]]:
    """Start the worker and yield it with its address."""
    server = grpc.aio.server(interceptors=[VersionInterceptor()])
    servicer = DirectOnlyWorker()
    worker_pb2_grpc.add_WorkerServicer_to_server(servicer, server)  # type: ignore[no-untyped-call, unused-ignore]
    port = bind(server, "127.0.0.1:0", transport or Transport())
    await server.start()
    try:
        yield servicer, f"127.0.0.1:{port}"
    finally:
        await server.stop(None)
