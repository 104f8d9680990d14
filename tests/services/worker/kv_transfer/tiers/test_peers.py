"""A worker finds its peers through the catalog, restores from them, and falls back to S3 when they fail."""

from dataclasses import replace
from unittest.mock import patch

import pytest

from segue.chunks.tiers.peer import Peer
from segue.contracts.v1 import worker_pb2_grpc
from segue.controller.protocol import Tier
from segue.service.grpc_server import GrpcServer
from segue.service.transport import Transport
from segue_worker.kv_transfer.tiers.hedged_read import ReadPool
from tests.libs.chunks.peers import FetchOnly
from tests.services.catalog.support.server import until
from tests.services.worker.kv_transfer.support.fake_engine import RESTORED_OBJECTS
from tests.services.worker.kv_transfer.support.faults import break_link, corrupt, sampled
from tests.services.worker.kv_transfer.support.harness import RAM_BYTES, RESTORE, TIMEOUT_S, until_equal


@pytest.fixture
async def origin(start_worker):
    """A worker that has `PROMPT` in RAM and on SSD."""
    worker = await start_worker("origin", ram_bytes=RAM_BYTES)
    await worker.save()
    return worker


@pytest.fixture
def servicer(origin):
    return FetchOnly(origin.storage.peer_server)


@pytest.fixture
async def link(origin, servicer, proxy_to):
    """A proxy in front of the origin's `FetchChunk` server, registered as the origin's address."""
    server = GrpcServer("127.0.0.1:0", Transport())
    server.add(servicer, worker_pb2_grpc.add_WorkerServicer_to_server, "segue.v1.Worker")
    await server.start()
    proxy = await proxy_to(server.target)
    servicer.epoch = await origin.register(proxy.address)
    yield proxy
    await server.stop(0)
    await until(lambda: origin.counts.peer_server.streams == 0)


@pytest.fixture
def start_reader(start_worker, origin, link):
    """Start another worker and wait until it has discovered the origin."""

    async def start(**options):
        worker = await start_worker(**options)
        await until(lambda: worker.peers.find(origin.storage.volume_id))
        await until_equal(worker.replica_counts, [2] * 5)
        return worker

    return start


@pytest.mark.parametrize("known_from", ["catalog", "heartbeat"])
async def test_chunks_are_restored_from_a_peer_and_cached(origin, start_reader, known_from):
    worker = await start_reader(ram_bytes=RAM_BYTES)
    entries = await worker.lookup()
    if known_from == "heartbeat":  # Heartbeats advertise RAM contents without content ids.
        entries = [
            replace(entry, replicas=tuple(replace(replica, content_id="") for replica in entry.replicas))
            for entry in entries
        ]
    assert set(await worker.restore(entries)) == {Tier.PEER}
    served_bytes = origin.counts.peer_server.served_bytes
    assert worker.counts.restore.bytes["peer"] == worker.peers.client.counts.transferred_bytes["read"] == served_bytes
    assert (origin.ram.counts.transferred_bytes["read"], origin.ssd.counts.transferred_bytes["read"]) == (
        served_bytes,
        0,
    )
    await until(
        lambda: worker.ram.counts.transfers["write"] == worker.ssd.counts.transfers["write"] == RESTORED_OBJECTS
    )


@pytest.mark.parametrize("first_probe_fails", [False, True])
async def test_peers_are_measured_on_discovery_and_replaced_on_restart(origin, link, start_reader, first_probe_fails):
    link.refuse = first_probe_fails
    worker = await start_reader(ram_bytes=RAM_BYTES, measure_costs=True)
    if first_probe_fails:
        await until(lambda: link.accepted)
        assert Tier.PEER not in {cost.tier for cost in worker.storage.tier_costs()}
        link.heal()
    await until(lambda: {cost.tier for cost in worker.storage.tier_costs()} >= {Tier.RAM, Tier.SSD, Tier.PEER})
    await worker.register()
    new_epoch = await origin.register(link.address)
    await until(lambda: getattr(worker.peers.find(origin.storage.volume_id), "epoch", None) == new_epoch)
    assert worker.peers.find(worker.storage.volume_id) is None


@pytest.mark.parametrize("fault", ["stale_epoch", "missing", "corrupt", "failed"])
async def test_a_failing_peer_falls_back_to_s3(origin, servicer, link, start_reader, fault):
    """Each fault is named after the reason under which the peer tier counts it."""
    worker = await start_reader()
    entries = await worker.lookup()
    for key in origin.ram.objects():
        origin.ram.remove(key, timeout_s=TIMEOUT_S)
    match fault:
        case "stale_epoch":
            servicer.epoch += 1
        case "missing":
            for path in origin.files():
                path.unlink()
        case "corrupt":
            for path in origin.files():
                path.write_bytes(corrupt(path.read_bytes()))
        case "failed":
            break_link(link, "refuse")
    assert set(await worker.restore(entries)) == {Tier.OBJECT}
    assert worker.peers.client.counts.errors[fault] > 0
    assert (worker.counts.restore.corrupt > 0) is (fault == "corrupt")


@pytest.mark.parametrize("max_hedges", [1, 2])
async def test_a_stalled_peer_loses_to_s3_and_is_then_skipped(origin, link, start_reader, max_hedges):
    settings = replace(RESTORE, min_hedge_delay_ms=25.0, max_hedges=max_hedges, read_threads=8)
    worker = await start_reader(ssd_bytes=0, restore=settings)
    entries, counts = await worker.lookup(), worker.counts.restore
    await worker.peers.client.probe(worker.peers.find(origin.storage.volume_id), TIMEOUT_S)
    break_link(link, "blackhole")
    with sampled(ReadPool, "can_hedge", lambda: counts.hedging) as hedges_in_flight:
        assert set(await worker.restore(entries)) == {Tier.OBJECT}
    assert max(hedges_in_flight) <= max_hedges
    await until(lambda: counts.hedging == worker.peers.client._gate.used == 0)
    assert counts.hedged > 0 and worker.peers.client.counts.transfers["read"] == 0

    hedged = counts.hedged
    with patch.object(Peer, "get", side_effect=AssertionError("read during the cooldown")):
        assert set(await worker.restore(entries)) == {Tier.OBJECT}
    assert counts.hedged == hedged
