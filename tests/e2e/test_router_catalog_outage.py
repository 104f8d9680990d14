"""The router keeps serving, with its tunnels intact, while a real catalog is killed and restarted."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from typing import TYPE_CHECKING, Any

import grpc
import pytest

from segue.contracts.v1 import catalog_pb2_grpc, decisions_pb2, registration_pb2
from segue.service.channel import open_channel
from segue.service.lifecycle import Service
from segue.service.transport import Transport
from segue_cli.embedded.ports import free_ports
from segue_router.server import Router
from segue_router.settings import RouterSettings
from tests.services.router.support.fake_catalog import model
from tests.services.router.support.fake_worker import Job, scripted_worker
from tests.services.router.support.harness import ingress_to, shut_down
from tests.support.paths import REPO_ROOT
from tests.support.polling import until

if TYPE_CHECKING:
    from segue_cli.embedded.etcd import EtcdServer
    from segue_cli.embedded.minio import MinioServer

pytestmark = pytest.mark.slow


class CatalogProcess:
    def __init__(self, etcd: EtcdServer, s3: MinioServer, port: int) -> None:
        self.address = f"127.0.0.1:{port}"
        settings = {
            "listen": self.address, "etcd_endpoint": etcd.endpoint, "etcd_prefix": f"router-{port}/",
            "s3_endpoint": s3.url, "s3_bucket": s3.bucket, "s3_access_key": s3.access_key,
            "s3_secret_key": s3.secret_key, "lease_ttl_s": "5",
        }  # fmt: skip
        self._env = {f"SEGUE_CATALOG_{key.upper()}": value for key, value in settings.items()}
        self._process: asyncio.subprocess.Process | None = None

    async def start(self) -> None:
        self._process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "segue_catalog", cwd=REPO_ROOT, env=os.environ | self._env,
            stderr=asyncio.subprocess.DEVNULL,
        )  # fmt: skip

    async def kill(self) -> None:
        if self._process is not None and self._process.returncode is None:
            self._process.send_signal(signal.SIGKILL)
            await self._process.wait()


async def register(stub: Any, endpoint: registration_pb2.Endpoint, epoch: int = 0) -> registration_pb2.RegisterResponse:
    request = registration_pb2.RegisterRequest(endpoint=endpoint, models=[model()], names=["m"], epoch=epoch)
    async with asyncio.timeout(60):
        while True:
            try:
                response: registration_pb2.RegisterResponse = await stub.Register(request, timeout=2)
            except grpc.aio.AioRpcError:
                await asyncio.sleep(0.1)  # not up yet
            else:
                return response


@pytest.mark.long
async def test_router_survives_a_catalog_crash(
    etcd_server: EtcdServer, s3_server: MinioServer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("segue_router.decisions.writer._MAX_DELAY_S", 0.1)
    caplog.set_level("DEBUG", "segue_router.decisions.writer")

    catalog = CatalogProcess(etcd_server, s3_server, free_ports(1)[0])
    await catalog.start()
    channel = open_channel(catalog.address, Transport())
    stub: Any = catalog_pb2_grpc.CatalogStub(channel)
    try:
        async with scripted_worker("w0", Job.run) as worker, asyncio.TaskGroup() as tasks:
            worker.epoch = (await register(stub, worker.endpoint)).epoch
            settings = RouterSettings(
                listen="127.0.0.1:0",
                catalog=catalog.address,
                heartbeat_expiry_s=600,
                offer_timeout_ms=60_000,
            )
            service = Service(settings, tasks)
            router = Router(settings, service)
            await router.start()
            pool = router.workers.pool
            try:
                async with ingress_to(service.target) as ingress:
                    await until(lambda: bool(router.monitor.fleet.views()), "first heartbeat")
                    await (await ingress.submit()).completed(4)
                    await catalog.kill()
                    await until(lambda: not router.endpoints.counters.catalog_connected, "noticed")
                    await (await ingress.submit()).completed(4)
                    # The fake worker does not renew its lease, so the restarted catalog has an empty map.
                    await catalog.start()
                    await until(lambda: bool(router.endpoints.counters.catalog_connected), "followed again")
                    await until(lambda: not pool.expected_workers(), "unlisted")
                    await (await ingress.submit()).completed(4)
                    await register(stub, worker.endpoint, worker.epoch)
                    await until(lambda: pool.expected_workers() == {"w0"}, "listed again")
                    await (await ingress.submit()).completed(4)
                    assert len(worker.tunnels) == 2 and not any(tunnel.closed for tunnel in worker.tunnels)
                # Each of the four decisions is recorded exactly once, even if it was made during the outage.
                decisions = router.decision_writer.counters.decisions
                await until(lambda: decisions["appended"] == 4, "decisions appended")
                stored = await stub.ListDecisions(decisions_pb2.ListDecisionsRequest())
                assert len(stored.records) == 4 == len({record.request_id for record in stored.records})
                assert all(record.worker == "w0" and record.ranked for record in stored.records)
                assert "writing decision records failed" in caplog.text and decisions["dropped"] == 0
            finally:
                await shut_down(service)
    finally:
        await channel.close(None)
        await catalog.kill()
