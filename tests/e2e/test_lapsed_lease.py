"""A model's only worker goes on serving while it is cut off from the catalog, and then applies the purge it missed."""

from __future__ import annotations

import asyncio
import itertools
import secrets
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any

import pytest

from segue.continuation import tenancy
from segue.contracts.v1 import maintenance_pb2, router_pb2, router_pb2_grpc
from segue.service.channel import open_channel
from segue.service.lifecycle import Service
from segue.service.transport import Transport
from segue_catalog.etcd.errors import EtcdLeaseError
from segue_cli.embedded.polling import poll
from segue_cli.embedded.ports import free_ports
from segue_router.server import Router
from segue_router.settings import RouterSettings
from tests.e2e.support import TIMEOUT_S, random_prompt
from tests.services.catalog.support.server import RunningCatalog, empty_catalog, job_result
from tests.services.router.support.harness import shut_down
from tests.services.worker.processes import Process
from tests.support.deployment import RELAXED_ROUTER_SETTINGS
from tests.support.fault_proxy import FaultProxy
from tests.support.polling import until
from tests.support.router_client import Tenant, generate, generate_request

if TYPE_CHECKING:
    from segue_cli.embedded.etcd import EtcdServer
    from segue_cli.embedded.minio import MinioServer

pytestmark = pytest.mark.slow

MODEL = "parrot"
WORKER = "cut-off"
PURGED = Tenant("purged", "ab" * 32)
BYSTANDER = Tenant("bystander", "ab" * 32)


@asynccontextmanager
async def echo_worker(catalog_address: str) -> AsyncIterator[None]:
    api_port, metrics_port = free_ports(2)
    settings = {
        "listen": f"127.0.0.1:{api_port}",
        "metrics_listen": f"127.0.0.1:{metrics_port}",
        "catalog": catalog_address,
        "worker_id": WORKER,
        "served_model_name": MODEL,
        "engine": "echo",
        "echo_decode_ms": "50",
    }
    process = Process("worker", settings).start()
    try:
        await process.until_ready()
        yield
    finally:
        process.stop()


@asynccontextmanager
async def router_with_client(catalog_address: str) -> AsyncIterator[tuple[Router, Any]]:
    settings = RouterSettings(listen="127.0.0.1:0", catalog=catalog_address, **RELAXED_ROUTER_SETTINGS)
    async with asyncio.TaskGroup() as tasks:
        service = Service(settings, tasks)
        router = Router(settings, service)
        await router.start()
        channel = open_channel(service.target, Transport())
        try:
            yield router, router_pb2_grpc.RouterStub(channel)
        finally:
            await channel.close(None)
            await shut_down(service)


async def purge(catalog: RunningCatalog, *, dry_run: bool = False) -> list[tuple[str, int]]:
    """Return the workers that have not finished the tenant's purge, with the reasons."""
    request = maintenance_pb2.PurgeRequest(owner=tenancy.owner(PURGED.salt), dry_run=dry_run)
    result = await job_result(catalog.stub.Purge(request, timeout=TIMEOUT_S))
    return [(pending.worker, pending.reason) for pending in result.pending]


async def test_worker_without_a_lease_serves_and_applies_a_missed_purge_when_it_returns(
    etcd_server: EtcdServer, s3_server: MinioServer
) -> None:
    async with AsyncExitStack() as stack:
        name = f"lapsed-{secrets.token_hex(4)}"
        catalog = await stack.enter_async_context(empty_catalog(etcd_server.endpoint, s3_server, name))
        short_leases = await stack.enter_async_context(catalog.second_instance(lease_ttl_s=5))
        host, port = short_leases.target.split(":")
        link = await stack.enter_async_context(FaultProxy(host, int(port)))
        await stack.enter_async_context(echo_worker(link.address))
        router, client = await stack.enter_async_context(router_with_client(catalog.target))
        prompt = random_prompt(600, seed=1)

        async def cached_tokens() -> int:
            answer = await generate(client, MODEL, PURGED, prompt, max_tokens=4)
            assert answer.tokens == list(prompt[:4])
            return answer.usage.cached_tokens

        async def status() -> router_pb2.WorkerStatus:
            (worker,) = (await client.ListWorkers(router_pb2.ListWorkersRequest(), timeout=TIMEOUT_S)).workers
            return worker

        stream_request = generate_request(MODEL, BYSTANDER, prompt, max_tokens=12_000, deadline_ms=900_000)
        stream = client.Generate(stream_request)
        stack.callback(stream.cancel)
        expected = itertools.cycle(prompt)

        async def assert_stream_advances() -> None:
            """Read past the tokens that the router has sent already."""
            state = router.machine._requests[stream_request.request.request_id]
            sent = state.delivered
            while True:
                delivery = await stream.read()
                assert delivery.WhichOneof("event") == "tokens", delivery
                assert all(token == next(expected) for token in delivery.tokens.tokens)
                if delivery.tokens.index >= sent:
                    break
            assert state.attempts.last_number == 1

        assert not await cached_tokens()
        await until(lambda: stream_request.request.request_id in router.machine._requests)
        await assert_stream_advances()
        epoch = (await status()).heartbeat.epoch

        link.refuse = True
        link.reset()
        registered = await catalog.etcd.get(catalog.keys.endpoint(WORKER))
        if registered:
            # On a slow machine, the lease may have expired just now.
            with suppress(EtcdLeaseError):
                await catalog.etcd.revoke_lease(registered.lease)  # This saves the wait for it to expire.
        # Only the heartbeat of an unlisted worker is recorded there.
        await until(lambda: any(entry.heartbeat_at for entry in router.workers.pool._core.endpoints))
        assert await purge(catalog) == [(WORKER, maintenance_pb2.PENDING_REASON_UNCONFIRMED)]
        assert await cached_tokens(), "the worker cannot know of the purge"
        await assert_stream_advances()
        assert not (await status()).listed

        link.refuse = False
        await until(lambda: router.endpoints.endpoints)
        assert not await cached_tokens()
        async for _ in poll("the worker has confirmed the purge"):
            if not await purge(catalog, dry_run=True):
                break
        assert (await status()).endpoint.epoch == epoch
        await assert_stream_advances()
