"""Worker registration: epochs, leases, duplicate worker ids and the endpoint map."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from unittest.mock import patch

import pytest
from aetcd import rpc

from segue.contracts.v1 import registration_pb2
from segue_catalog.etcd.transaction import Put
from segue_catalog.etcd.watch import watch_prefix
from segue_catalog.server import unix_ms
from segue_cli.embedded.polling import poll
from tests.services.catalog.support.factories import make_model, registration
from tests.services.catalog.support.server import (
    TIMEOUT_S,
    RunningCatalog,
    expect_error,
    invalid_field,
    listed_epochs,
    read_until,
)


def keep_alive(
    catalog: RunningCatalog, registered: registration_pb2.RegisterResponse
) -> Awaitable[registration_pb2.KeepAliveResponse]:
    return catalog.stub.KeepAlive(
        registration_pb2.KeepAliveRequest(worker="w", epoch=registered.epoch, lease_id=registered.lease_id)
    )


async def test_epochs_start_at_the_clock_and_increase(catalog: RunningCatalog) -> None:
    before = unix_ms()
    epochs = [(await catalog.stub.Register(registration("w"))).epoch for _ in range(20)]
    assert epochs == sorted(set(epochs)) and epochs[0] >= before


async def test_epochs_increase_when_the_clock_goes_back(catalog: RunningCatalog) -> None:
    for now_ms, expected in [(5_000, 5_000), (4_000, 5_001), (4_000, 5_002), (9_000, 9_000)]:
        catalog.clock.fixed_ms = now_ms
        assert (await catalog.stub.Register(registration("w"))).epoch == expected


async def test_concurrent_registrations_get_distinct_epochs_and_the_largest_wins(catalog: RunningCatalog) -> None:
    catalog.clock.fixed_ms = 5_000
    responses = await asyncio.gather(*(catalog.stub.Register(registration("w")) for _ in range(8)))
    assert sorted(response.epoch for response in responses) == list(range(5_000, 5_008))
    await catalog.wait_for_workers("w", epoch=5_007)
    assert (await catalog.etcd.get(catalog.keys.epoch("w"))).value == b"5007"


@pytest.mark.slow
async def test_worker_with_an_expired_lease_is_removed_and_can_register_under_its_epoch(
    catalog: RunningCatalog,
) -> None:
    async with catalog.second_instance(lease_ttl_s=3) as short_leases:
        first = await short_leases.stub.Register(registration("w"))
    assert first.ttl_ms == 3_000
    # A map that lists only the later worker cannot predate the first registration.
    await catalog.stub.Register(registration("later"))
    await catalog.wait_for_workers("later")
    await expect_error(keep_alive(catalog, first), "NOT_FOUND")
    second = await catalog.stub.Register(registration("w", epoch=first.epoch))
    assert second.epoch == first.epoch and second.lease_id != first.lease_id
    await catalog.wait_for_workers("w", "later", epoch=first.epoch)


async def test_keepalive_extends_the_lease_in_etcd(catalog: RunningCatalog) -> None:
    registered = await catalog.stub.Register(registration("w"))

    async def remaining_s() -> int:
        return (await catalog.etcd._lease.LeaseTimeToLive(rpc.LeaseTimeToLiveRequest(ID=registered.lease_id))).TTL

    # etcd reports whole seconds, so the increase is visible only after the lease has aged.
    async for _ in poll("a keepalive raises the remaining lifetime", TIMEOUT_S, interval_s=1.1):
        before = await remaining_s()
        response = await keep_alive(catalog, registered)
        assert (response.ttl_ms, response.latest_epoch) == (registered.ttl_ms, registered.epoch)
        if await remaining_s() > before:
            break


async def test_replaced_process_cannot_disturb_the_new_one(catalog: RunningCatalog) -> None:
    old = await catalog.stub.Register(registration("w", address="10.0.0.1:1"))
    new = await catalog.stub.Register(registration("w", address="10.0.0.2:2"))
    assert (await keep_alive(catalog, old)).latest_epoch == new.epoch > old.epoch
    error = await expect_error(catalog.stub.Register(registration("w", epoch=old.epoch)), "FAILED_PRECONDITION")
    assert error.reason == "DUPLICATE_WORKER" and error.values["latest_epoch"] == str(new.epoch)
    await catalog.stub.Deregister(registration_pb2.DeregisterRequest(worker="w", epoch=old.epoch))
    await catalog.etcd.revoke_lease(old.lease_id)
    assert (await keep_alive(catalog, new)).ttl_ms == new.ttl_ms
    assert (await catalog.wait_for_workers("w", epoch=new.epoch)).endpoints[0].address == "10.0.0.2:2"


async def test_process_keeps_its_epoch_when_etcd_holds_an_older_one(catalog: RunningCatalog) -> None:
    epoch = (await catalog.stub.Register(registration("w"))).epoch
    await catalog.etcd.transact(success=[Put(catalog.keys.epoch("w"), b"17")])
    assert (await catalog.stub.Register(registration("w", epoch=epoch))).epoch == epoch
    assert (await catalog.stub.Register(registration("w"))).epoch > epoch


async def test_deregister_removes_the_endpoint_and_is_idempotent(catalog: RunningCatalog) -> None:
    registered = await catalog.stub.Register(registration("w"))
    await catalog.wait_for_workers("w")
    request = registration_pb2.DeregisterRequest(worker="w", epoch=registered.epoch)
    await catalog.stub.Deregister(request)
    await catalog.wait_for_workers()
    await catalog.stub.Deregister(request)
    await expect_error(keep_alive(catalog, registered), "NOT_FOUND")  # The lease itself is still valid.
    assert (await catalog.stub.Register(registration("w"))).epoch > registered.epoch


async def test_map_is_sorted_and_ignores_writes_that_change_no_endpoint(catalog: RunningCatalog) -> None:
    for worker in "bac":
        await catalog.stub.Register(registration(worker))
    latest = await catalog.wait_for_workers("a", "b", "c")
    assert list(listed_epochs(latest)) == ["a", "b", "c"]
    assert latest.revision > 0
    first = latest.endpoints[0]
    stream = catalog.stub.WatchEndpoints(registration_pb2.WatchEndpointsRequest())
    await stream.read()
    await catalog.etcd.transact(success=[Put(catalog.keys.endpoint("a"), first.SerializeToString())])
    first.address = "10.9.9.9:9"
    await catalog.etcd.transact(success=[Put(catalog.keys.endpoint("a"), first.SerializeToString())])
    assert (await stream.read()).endpoints[0] == first


async def test_all_streams_share_one_etcd_watch(catalog: RunningCatalog) -> None:
    with patch("segue_catalog.facts.endpoints.watch_prefix", wraps=watch_prefix) as watch:
        async with catalog.second_instance() as other:
            streams = [other.stub.WatchEndpoints(registration_pb2.WatchEndpointsRequest()) for _ in range(20)]
            for stream in streams:
                assert not (await stream.read()).endpoints
            for index in range(5):
                await catalog.stub.Register(registration(f"w-{index}"))
            for stream in streams:
                await read_until(stream, lambda latest: len(latest.endpoints) == 5)
    assert [call.args[0] for call in watch.call_args_list].count(other.etcd) == 1


async def test_worker_can_use_any_catalog_instance(catalog: RunningCatalog) -> None:
    async with catalog.second_instance() as other:
        first = await catalog.stub.Register(registration("w"))
        assert (await keep_alive(other, first)).latest_epoch == first.epoch
        second = await other.stub.Register(registration("w"))
        assert second.epoch > first.epoch
        maps = [await instance.wait_for_workers("w", epoch=second.epoch) for instance in (catalog, other)]
        assert maps[0].endpoints == maps[1].endpoints


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("field", "invalid"),
    [
        ("worker", registration("a/b")),
        ("worker", registration("")),
        ("address", registration("w", address="nowhere")),
        ("address", registration("w", address="::1:70")),
        ("address", registration("w", address="[nowhere]:70")),
        ("family", registration("w", family="ipx")),
        ("volume_id", registration("w", volume_id="a/b")),
        ("chunk_tokens", registration("w", make_model(chunk_tokens=128))),
        ("groups", registration("w", make_model(groups=[registration_pb2.LayerGroup()]))),
        ("fingerprint", registration("w", make_model("XY" * 32))),
        ("models", registration("w", *[make_model()] * 2)),
        ("names", registration_pb2.RegisterRequest(endpoint=registration("w").endpoint, models=[make_model()])),
        ("name", registration("w", make_model(), name="two words")),
    ],
)
async def test_invalid_registration_names_the_field(
    catalog: RunningCatalog, field: str, invalid: registration_pb2.RegisterRequest
) -> None:
    assert await invalid_field(catalog.stub.Register(invalid)) == field


async def test_ipv6_address_is_accepted(catalog: RunningCatalog) -> None:
    await catalog.stub.Register(registration("w", address="[::1]:7001", family="ipv6"))
