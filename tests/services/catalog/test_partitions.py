"""A catalog leaves an etcd member that is cut off from its peers, and clients leave a catalog that has no member."""

from __future__ import annotations

import asyncio
import urllib.request
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from segue.contracts.v1 import catalog_pb2_grpc, registration_pb2
from segue.service.channel import _is_serving, open_catalog_channel, open_channel
from segue.service.transport import Transport
from segue_catalog.etcd.client import _has_quorum
from segue_cli.embedded.children import Supervisor
from segue_cli.embedded.minio import MinioServer
from segue_cli.embedded.services import ServiceAddress, service_spec
from tests.services.catalog.support.etcd_servers import enable_authentication, etcd_client
from tests.services.catalog.support.factories import hex_id, registration
from tests.services.catalog.support.server import (
    catalog_settings,
    expect_error,
    listed_epochs,
    read_until,
    retry_unavailable,
    running_catalog,
)
from tests.support.etcd_cluster import EtcdCluster, etcd_cluster

pytestmark = pytest.mark.slow

LOGIN = {"etcd_user": "segue", "etcd_password": "secret"}


@pytest.fixture(autouse=True)
def start_on_the_first_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("segue.service.failover.random.shuffle", lambda _targets: None)


@pytest.fixture(scope="module")
async def members(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[EtcdCluster]:
    folder: Path = tmp_path_factory.mktemp("etcd")
    async with Supervisor() as supervisor, etcd_cluster(folder, supervisor) as cluster:
        async with etcd_client(cluster.endpoints) as client:
            await enable_authentication(client._auth)
        yield cluster


@pytest.fixture
async def cluster(members: EtcdCluster) -> EtcdCluster:
    """Three healthy members that require a login."""
    members.heal()
    for member in members.members:
        async with etcd_client(member.endpoint) as client:
            while not await _has_quorum(client.channel):  # noqa: ASYNC110 - there is no event to wait for
                await asyncio.sleep(0.05)
    return members


@pytest.mark.parametrize("on_leader", [False, True])
async def test_a_catalog_moves_its_calls_leases_and_watch_to_another_member(
    cluster: EtcdCluster, s3_server: MinioServer, on_leader: bool
) -> None:
    leader = await cluster.leader()
    members = sorted(cluster.members, key=lambda member: member is leader, reverse=on_leader)
    endpoints = ",".join(member.endpoint for member in members)
    settings = catalog_settings(endpoints, s3_server, f"segue/{hex_id(4)}/", etcd_timeout_s=2, **LOGIN)
    async with running_catalog(settings) as catalog:
        registered = await retry_unavailable(catalog.stub.Register, registration("before"))
        maps = catalog.stub.WatchEndpoints(registration_pb2.WatchEndpointsRequest())
        await read_until(maps, lambda latest: latest.endpoints)
        (isolated,) = (member for member in cluster.members if member.endpoint == catalog.etcd.channel.address)

        cluster.isolate(isolated)
        renewal = registration_pb2.KeepAliveRequest(
            worker="before", epoch=registered.epoch, lease_id=registered.lease_id
        )
        assert (await retry_unavailable(catalog.stub.KeepAlive, renewal)).ttl_ms
        await retry_unavailable(catalog.stub.Register, registration("after"))
        await read_until(maps, lambda latest: set(listed_epochs(latest)) == {"before", "after"})

        assert catalog.etcd.channel.address != isolated.endpoint
        assert not await isolated.has_leader(), "the member still answers, but has no quorum"


async def test_clients_leave_a_catalog_whose_only_member_is_isolated(
    cluster: EtcdCluster, s3_server: MinioServer
) -> None:
    isolated, healthy, _ = cluster.members
    stranded = ServiceAddress.allocate()
    working = ServiceAddress.allocate()
    shared = {**LOGIN, **s3_server.service_settings, "s3_bucket": f"new-{hex_id(4)}", "lease_ttl_s": "600"}
    async with Supervisor() as supervisor:
        for address, member in ((stranded, isolated), (working, healthy)):
            await supervisor.start(service_spec("catalog", address, shared | {"etcd_endpoint": member.endpoint}))
        async with open_catalog_channel(f"{stranded.target},{working.target}", Transport()) as channel:
            stub = catalog_pb2_grpc.CatalogStub(channel)
            maps = stub.WatchEndpoints(registration_pb2.WatchEndpointsRequest())
            await maps.read()
            assert channel.address == stranded.target

            cluster.isolate(isolated)
            assert "moved" in (await expect_error(maps.read(), "UNAVAILABLE")).message
            assert channel.address == working.target
            await retry_unavailable(stub.Register, registration("w"))
            # Kubernetes must keep sending connections, in case all catalogs are in this state.
            await asyncio.to_thread(lambda: urllib.request.urlopen(f"http://{stranded.metrics}/readyz").close())

        cluster.heal()
        async with open_channel(stranded.target, Transport()) as channel:
            while not await _is_serving(channel):  # noqa: ASYNC110 - there is no event to wait for
                await asyncio.sleep(0.05)
