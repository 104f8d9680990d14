"""Both ends of a connection refuse another protocol version, while tools need none."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import Mock, patch

import grpc
import pytest

from segue.contracts.v1 import catalog_pb2_grpc, worker_pb2_grpc
from segue.contracts.v1 import registration_pb2 as pb
from segue.service import version
from segue.service.channel import open_channel
from segue.service.grpc_server import GrpcServer
from segue.service.transport import Transport
from segue.service.version import PROTOCOL_VERSION, checked_response, checked_stream
from segue.tunnel.errors import CarrierLostError
from segue.tunnel.grpc_carrier import dial, with_attach


class Catalog(catalog_pb2_grpc.CatalogServicer):
    async def Register(self, request: Any, context: Any) -> pb.RegisterResponse:
        return pb.RegisterResponse(epoch=7)

    async def WatchEndpoints(self, request: Any, context: Any) -> AsyncIterator[pb.EndpointMap]:
        yield pb.EndpointMap(revision=1)
        yield pb.EndpointMap(revision=2)


@pytest.fixture(autouse=True)
def log(monkeypatch: pytest.MonkeyPatch) -> Mock:
    monkeypatch.setattr(version, "log", Mock())
    version._recently_logged.clear()
    return version.log


@asynccontextmanager
async def served() -> AsyncIterator[str]:
    server = GrpcServer("127.0.0.1:0", Transport())
    server.add(Catalog(), catalog_pb2_grpc.add_CatalogServicer_to_server, "segue.v1.Catalog")
    add_worker = with_attach(worker_pb2_grpc.add_WorkerServicer_to_server, "segue.v1.Worker", Mock())
    server.add(worker_pb2_grpc.WorkerServicer(), add_worker, "segue.v1.Worker")
    await server.start()
    try:
        yield server.target
    finally:
        await server.stop(0)


async def register(channel: grpc.aio.Channel) -> int:
    call = catalog_pb2_grpc.CatalogStub(channel).Register(pb.RegisterRequest())
    return (await checked_response(call, "catalog")).epoch


async def watch(channel: grpc.aio.Channel) -> list[int]:
    call = catalog_pb2_grpc.CatalogStub(channel).WatchEndpoints(pb.WatchEndpointsRequest())
    return [message.revision async for message in checked_stream(call, "catalog")]


async def assert_refused(work: Any, message: str) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await work
    assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED
    assert message in caught.value.details() and "upgrade the older" in caught.value.details()


async def test_equal_versions_connect(log: Mock) -> None:
    async with served() as target, open_channel(target, Transport()) as channel:
        assert (await register(channel), await watch(channel)) == (7, [1, 2])
    log.error.assert_not_called()


async def test_a_client_without_a_version_can_act_as_a_tool_but_not_as_a_service(log: Mock) -> None:
    async with served() as target, grpc.aio.insecure_channel(target) as channel:
        assert await watch(channel) == [1, 2]
        for _ in range(3):
            await assert_refused(register(channel), "the client has protocol version none")
    log.error.assert_called_once()


@pytest.mark.parametrize("other", [PROTOCOL_VERSION - 1, PROTOCOL_VERSION + 1, PROTOCOL_VERSION * 11])
async def test_a_client_of_another_version_is_refused(other: int) -> None:
    options = [("grpc.primary_user_agent", f"segue-protocol/{other}")]
    async with served() as target, grpc.aio.insecure_channel(target, options) as channel:
        for call in (register, watch):
            await assert_refused(call(channel), f"version {other}, but the server has {PROTOCOL_VERSION}")


async def test_a_server_without_a_version_is_refused(log: Mock) -> None:
    server = grpc.aio.server()
    catalog_pb2_grpc.add_CatalogServicer_to_server(Catalog(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with open_channel(f"127.0.0.1:{port}", Transport()) as channel:
            for call in (register, watch):
                await assert_refused(call(channel), "the server has none")
    finally:
        await server.stop(None)
    log.error.assert_called_once()


async def test_a_refused_service_logs_the_mismatch_too(log: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    check_client = version._check_client

    async def check_as_newer_server(method: str, context: Any) -> None:
        with patch.object(version, "PROTOCOL_VERSION", PROTOCOL_VERSION + 1):
            await check_client(method, context)

    monkeypatch.setattr(version, "_check_client", check_as_newer_server)
    async with served() as target, open_channel(target, Transport()) as channel:
        await assert_refused(register(channel), f"the server has {PROTOCOL_VERSION + 1}")
        carrier = dial(channel, "tunnel", "segue.v1.Worker", check_server=version.check_server)
        with pytest.raises(CarrierLostError, match=f"the server has {PROTOCOL_VERSION + 1}"):
            await carrier.read()
    assert {call.kwargs.get("server") for call in log.error.call_args_list} == {None, "catalog", "tunnel"}
