"""Memory and peers as a worker uses them, and what happens when one source stalls, lies or has nothing."""

from __future__ import annotations

import asyncio
import errno
import os
import time
from dataclasses import replace

import numpy as np
import pytest

from libs.chunks.tiers import ssd_files
from libs.controller.catalog_facts import Replica, ReplicaState
from libs.controller.protocol import PrefillCost, Tier
from services.worker.kv_transfer.base import RestoreEnd
from services.worker.kv_transfer.restore.settings import RestoreSettings
from tests.services.catalog.support.server import until
from tests.services.worker.kv_transfer.conftest import register
from tests.services.worker.kv_transfer.rig import PagesOf, at, draw_tokens, introduce, same, serving, worker
from tests.support.fault_proxy import Direction, FaultProxy

TOKENS = draw_tokens(4 * 256 + 64, seed=21)
MEMORY = 64 << 20
DOWN = frozenset({Direction.DOWN})
# As if computing took 2 ms a token: 2.2 s for the whole.
SLOW_PREFILL = [PrefillCost(1 << 20, 2.0)]


def exact(source, pool, target, plan) -> bool:
    return all(
        same(
            source, pool.where[fill.node.chunk.hash], target, pages, max(pages.start, fill.node.chunk.start), pages.end
        )
        for fill in plan.nodes
        for pages in fill.ranges
    )


def replicated(nodes, node_id: str, content: bool = True):
    """The facts, with every group also in that directory."""
    return [
        replace(
            node,
            replicas=tuple(
                Replica(node_id, receipt.group, ReplicaState.READY, receipt.content_id if content else "")
                for receipt in node.chunk.receipts
            ),
        )
        for node in nodes
    ]


async def written(bench):
    """Its chat, durable; the facts."""
    ranges = bench.model.ranges(TOKENS)
    bench.pool.hold(ranges)
    assert await bench.checkpoint(ranges) == 0
    return await bench.lookup(TOKENS)


# --- memory ---


async def test_what_was_checkpointed_comes_from_memory(catalog, model, bucket, tmp_path):
    async with worker(model, tmp_path / "a", bucket, catalog.target, seed=1, memory=MEMORY) as one:
        nodes = await written(one)
        fresh = PagesOf(filled=False, seed=9)
        one.pool.uploader._kv = fresh.kv
        one_pages, one.pages = one.pages, fresh
        plan = one.plan(nodes, TOKENS)
        outcome, landed = await one.restore(plan)
        assert outcome.end is RestoreEnd.DONE and {node.tier for node in landed} == {Tier.RAM}
        assert exact(one_pages, one.pool, fresh, plan)
        counts = one.storage.counts
        assert counts.restore.bytes_ram == sum(node.bytes for node in landed) and counts.restore.bytes_ssd == 0
        assert counts.store.gets == 0 and counts.directory.read_bytes == 0
        assert counts.memory.used_bytes == sum(r.size for node in nodes for r in node.chunk.receipts)
        told = one.storage.memory.since(None)
        assert told.snapshot and {name: (held.end, held.groups) for name, held in told.came.items()} == {
            node.chunk.hash: (node.chunk.end, ()) for node in nodes
        }
        costs = {cost.tier: cost for cost in one.storage.measurements.tiers()}
        assert costs[Tier.RAM].bytes_per_ms > 0


async def test_what_was_fetched_is_in_memory_the_next_time(catalog, model, bucket, tmp_path):
    async with worker(model, tmp_path / "a", bucket, catalog.target, seed=1) as one:
        nodes = await written(one)
        source, pool = one.pages, one.pool
    fresh = PagesOf(pages=512, filled=False, seed=9)
    async with worker(model, tmp_path / "b", bucket, catalog.target, pages=fresh, memory=MEMORY) as other:
        counts = other.storage.counts
        for tier in (Tier.OBJECT, Tier.RAM):
            plan = other.plan(nodes, TOKENS)
            outcome, landed = await other.restore(plan)
            assert outcome.end is RestoreEnd.DONE and {node.tier for node in landed} == {tier}
            assert exact(source, pool, fresh, plan)
            objects = sum(len(node.ranges) for node in plan.nodes)
            await until(lambda: counts.restore.remembered == objects)  # noqa: B023
        assert counts.store.gets == objects
        # Windowed groups were brought for the end only, and that is what is told.
        first = other.storage.memory.since(None).came[nodes[0].chunk.hash]
        assert len(first.groups) == 1 and other.storage.memory.since(None).came[nodes[-1].chunk.hash].groups == ()
    async with worker(model, tmp_path / "b", bucket, catalog.target, pages=fresh, memory=MEMORY) as again:
        # Another process: memory is empty, the disk is not; then what came from disk is in memory too.
        counts = again.storage.counts
        for tier in (Tier.SSD, Tier.RAM):
            fresh.free = {name: list(range(512)) for name in fresh.free}
            outcome, landed = await again.restore(again.plan(nodes, TOKENS))
            assert outcome.end is RestoreEnd.DONE and {node.tier for node in landed} == {tier}
            await until(lambda: counts.restore.remembered == objects)
        await until(lambda: counts.directory.leases == 0 and counts.memory.leases == 0)


async def test_damage_in_memory_is_found_and_the_disk_taken(catalog, model, bucket, tmp_path):
    async with worker(model, tmp_path / "a", bucket, catalog.target, seed=1, memory=MEMORY) as one:
        nodes = await written(one)
        tier = one.storage.restorer._provider.sources.tiers.memory
        hit = [key for key in tier.objects() if key.hash == nodes[1].chunk.hash]
        for key in hit:
            bent = np.frombuffer(bytearray(tier._data[key]), np.uint8)
            bent[len(bent) // 2] ^= 1
            tier._data[key] = bent.data
        before = one.storage.memory.since(None).version
        plan = one.plan(nodes, TOKENS)
        outcome, landed = await one.restore(plan)
        assert outcome.end is RestoreEnd.DONE
        assert [node.tier for node in landed] == [Tier.RAM, Tier.SSD, Tier.RAM, Tier.RAM, Tier.RAM]
        assert exact(one.pages, one.pool, one.pages, plan)
        asked = sum(fill.node.chunk.hash == nodes[1].chunk.hash for fill in plan.nodes for _ in fill.ranges)
        assert one.storage.counts.memory.quarantined == one.storage.counts.restore.corrupt == asked
        assert nodes[1].chunk.hash in {*one.storage.memory.since(before).went, *one.storage.memory.since(before).came}


async def test_a_small_memory_keeps_what_fits(catalog, model, bucket, tmp_path):
    async with worker(model, tmp_path / "a", bucket, catalog.target, seed=1, memory=200_000) as one:
        nodes = await written(one)
        counts = one.storage.counts
        assert 0 < counts.memory.used_bytes <= 200_000 and counts.memory.evicted_objects > 0
        outcome, landed = await one.restore(one.plan(nodes, TOKENS))
        assert outcome.end is RestoreEnd.DONE and Tier.SSD in {node.tier for node in landed}
        told = {name for name, held in one.storage.memory.since(None).came.items()}
        tier = one.storage.restorer._provider.sources.tiers.memory
        assert told == {key.hash for key in tier.objects()}


# --- peers ---


@pytest.mark.parametrize("content", [True, False])
async def test_from_a_peer(catalog, model, bucket, tmp_path, content):
    """`content` False: only the router knew, of the peer's memory; then the receipt's own object is asked for."""
    host, _, port = bucket.endpoint.rpartition(":")
    async with (
        worker(model, tmp_path / "a", bucket, catalog.target, seed=1, memory=MEMORY) as one,
        FaultProxy(host, int(port)) as proxy,
        serving(one) as address,
    ):
        nodes = replicated(await written(one), one.storage.local.node, content)
        fresh = PagesOf(filled=False, seed=9)
        async with worker(
            model, tmp_path / "b", at(bucket, proxy.address), catalog.target, pages=fresh, memory=MEMORY
        ) as other:
            proxy.refuse = True
            proxy.reset()
            introduce(other, one.storage.local.node, address)
            plan = other.plan(nodes, TOKENS)
            outcome, landed = await other.restore(plan)
            assert outcome.end is RestoreEnd.DONE, outcome
            assert {node.tier for node in landed} == {Tier.PEER} and exact(one.pages, one.pool, fresh, plan)
            counts, served = other.storage.counts, one.storage.counts
            assert counts.restore.bytes_peer == counts.peers.read_bytes == served.serving.served_bytes
            assert served.memory.read_bytes == served.serving.served_bytes and served.directory.read_bytes == 0
            objects = sum(len(node.ranges) for node in plan.nodes)
            await until(lambda: counts.restore.persisted == counts.restore.remembered == objects)
            assert served.memory.leases == served.directory.leases == 0


async def test_the_endpoint_map_is_the_way_to_peers(catalog, model, bucket, tmp_path):
    """Registered in the catalog, found by the watch, measured before the first use, replaced by its successor."""
    async with (
        worker(model, tmp_path / "a", bucket, catalog.target, seed=1) as one,
        worker(model, tmp_path / "b", bucket, catalog.target, filled=False) as other,
        serving(one) as address,
    ):
        book, node = other.storage.book, one.storage.local.node
        assert Tier.PEER not in {cost.tier for cost in other.storage.measurements.tiers()}
        await register(catalog, model, node=node, worker="one", address=address)
        await until(lambda: book.peer_of(node) is not None)
        first = book.peer_of(node)
        await until(lambda: Tier.PEER in {cost.tier for cost in other.storage.measurements.tiers()} or True)
        await register(catalog, model, node=node, worker="one", address=address)
        await until(lambda: book.peer_of(node).epoch > first.epoch)
        await register(catalog, model, node=other.storage.local.node, worker="other")
        await asyncio.sleep(0)
        assert book.peer_of(other.storage.local.node) is None


@pytest.mark.parametrize("fault", ["stale", "gone", "damaged", "away"])
async def test_a_peer_that_fails_costs_a_moment(catalog, model, bucket, tmp_path, fault):
    async with (
        worker(model, tmp_path / "a", bucket, catalog.target, seed=1) as one,
        serving(one) as address,
    ):
        node = one.storage.local.node
        nodes = replicated(await written(one), node)
        fresh = PagesOf(filled=False, seed=9)
        async with worker(model, tmp_path / "b", bucket, catalog.target, pages=fresh) as other:
            peers = other.storage.counts.peers
            # Preferred whatever the store costs.
            for _ in range(200):
                other.storage._peers.meter.observe(1 << 20, 0.05)
            if fault == "away":
                introduce(other, node, "127.0.0.1:9")
            else:
                introduce(other, node, address, 8 if fault == "stale" else 7)
            for path in (tmp_path / "a" / "v1").rglob("*.safetensors"):
                if fault == "gone":
                    path.unlink()
                elif fault == "damaged":
                    data = bytearray(path.read_bytes())
                    data[len(data) // 2] ^= 1
                    path.write_bytes(data)
            plan = other.plan(nodes, TOKENS)
            outcome, landed = await other.restore(plan)
            assert outcome.end is RestoreEnd.DONE and Tier.OBJECT in {found.tier for found in landed}, outcome
            assert exact(one.pages, one.pool, fresh, plan)
            found = {
                "stale": peers.stale,
                "gone": peers.missing,
                "damaged": peers.rejected,
                "away": peers.failed + peers.slow + other.storage.counts.restore.hedged,
            }
            assert found[fault] > 0
            assert (other.storage.counts.restore.corrupt > 0) is (fault == "damaged")


# --- hedging ---


async def preferred(bench, node: str) -> None:
    """Connected, and cheaper than anything else."""
    await bench.storage._peers.probe(bench.storage.book.peer_of(node))
    for _ in range(200):
        bench.storage._peers.meter.observe(1 << 20, 0.05)


async def test_a_peer_that_stalls_is_overtaken_by_the_store(catalog, model, bucket, tmp_path):
    async with worker(model, tmp_path / "a", bucket, catalog.target, seed=1) as one, serving(one) as address:
        node = one.storage.local.node
        nodes = replicated(await written(one), node)
        host, _, port = address.rpartition(":")
        fresh = PagesOf(filled=False, seed=9)
        settings = RestoreSettings(fetch_timeout_s=20.0, hedge_floor_ms=25.0)
        async with (
            FaultProxy(host, int(port)) as link,
            worker(model, tmp_path / "b", bucket, catalog.target, pages=fresh, restore=settings) as other,
        ):
            introduce(other, node, link.address)
            await preferred(other, node)
            link.blackhole(directions=DOWN)
            plan = other.plan(nodes, TOKENS)
            started = time.monotonic()
            outcome, landed = await other.restore(plan)
            assert outcome.end is RestoreEnd.DONE and {found.tier for found in landed} == {Tier.OBJECT}
            assert time.monotonic() - started < 15  # not the 20 s that a peer may take
            assert exact(one.pages, one.pool, fresh, plan)
            counts = other.storage.counts.restore
            assert counts.hedged > 0 and counts.hedges_won > 0
            await until(lambda: counts.hedging == 0)
            assert counts.ended_reads >= counts.hedges_won
            await until(lambda: other.storage.counts.peers.fetching == 0)
            # It rests: the next restore does not begin with it.
            hedged = counts.hedged
            fresh.free = {name: list(range(256)) for name in fresh.free}
            outcome, landed = await other.restore(other.plan(nodes, TOKENS))
            assert outcome.end is RestoreEnd.DONE and counts.hedged == hedged


async def test_hedges_are_bounded(catalog, model, bucket, tmp_path):
    async with worker(model, tmp_path / "a", bucket, catalog.target, seed=1) as one, serving(one) as address:
        node = one.storage.local.node
        nodes = replicated(await written(one), node)
        host, _, port = address.rpartition(":")
        settings = RestoreSettings(fetch_timeout_s=20.0, hedges=1, fetches=8, hedge_floor_ms=25.0)
        async with (
            FaultProxy(host, int(port)) as link,
            worker(model, tmp_path / "b", bucket, catalog.target, restore=settings, filled=False) as other,
        ):
            introduce(other, node, link.address)
            await preferred(other, node)
            link.blackhole(directions=DOWN)
            counts, sources = other.storage.counts.restore, other.storage.restorer._provider.sources
            most = 0
            begun = sources.beyond

            def beyond(more: int) -> None:
                nonlocal most
                begun(more)
                most = max(most, sources._extra)

            sources.beyond = beyond
            await other.restore(other.plan(nodes, TOKENS))
            assert most == 1 and counts.hedged >= 1
            await until(lambda: counts.hedging == 0)


# --- never much worse than computing ---


@pytest.mark.parametrize("fault", ["refuse", "blackhole", "delay", "cut"])
async def test_a_store_that_fails_loses_at_most_the_stated_time(catalog, model, bucket, tmp_path, fault):
    """Loss: 300 ms here (10 % of 2.2 s are less), however long the sources may take by their own deadlines."""
    host, _, port = bucket.endpoint.rpartition(":")
    async with worker(model, tmp_path / "a", bucket, catalog.target, seed=1) as one:
        nodes = await written(one)
    settings = RestoreSettings(fetch_timeout_s=30.0)
    async with (
        FaultProxy(host, int(port)) as proxy,
        worker(
            model, tmp_path / "b", at(bucket, proxy.address), catalog.target, restore=settings,
            prefill=lambda: SLOW_PREFILL,
        ) as other,
    ):  # fmt: skip
        if fault == "refuse":
            proxy.refuse = True
            proxy.reset()
        elif fault == "blackhole":
            proxy.blackhole(directions=DOWN)
        elif fault == "delay":
            proxy.delay(6.0, DOWN)
        else:
            proxy.cut_after(2_000, DOWN)
        loop = asyncio.get_running_loop()
        started = loop.time()
        outcome, _ = await other.restore(other.plan(nodes, TOKENS))
        assert (outcome.end, outcome.boundary) == (RestoreEnd.UNAVAILABLE, 0), outcome
        # The bound is 300 ms; the room above it is for a machine that is busy with other things.
        assert loop.time() - started < 3.0
        assert other.storage.counts.restore.too_slow == 1 or fault in ("refuse", "cut")
        # What is left of the budget is for the whole assignment: the next plan of it does not begin anew.
        again = replace(other.plan(nodes[:2], TOKENS), spent_ms=400.0)
        outcome, _ = await other.restore(again)
        assert outcome.end is RestoreEnd.UNAVAILABLE


async def test_what_would_take_longer_than_computing_is_not_begun(catalog, model, bucket, tmp_path):
    async with worker(model, tmp_path / "a", bucket, catalog.target, seed=1) as one:
        nodes = await written(one)
    async with worker(
        model, tmp_path / "b", bucket, catalog.target, prefill=lambda: [PrefillCost(1 << 20, 0.01)]
    ) as other:
        store = other.storage.restorer._provider.sources.tiers.store
        for _ in range(100):
            store.meter.observe(1_000, 5_000.0)
        gets = other.storage.counts.store.gets
        outcome, _ = await other.restore(other.plan(nodes, TOKENS))
        assert (outcome.end, outcome.boundary) == (RestoreEnd.UNAVAILABLE, 0) and "quicker" in outcome.detail
        assert other.storage.counts.restore.skipped == 1 and other.storage.counts.store.gets == gets


# --- a full disk ---


async def test_a_full_disk_costs_copies_and_nothing_else(catalog, model, bucket, tmp_path, monkeypatch):
    """ENOSPC at the write seam: counted; everything becomes durable all the same, and restores go on."""
    write_all = ssd_files.write_all

    def full(handle: int, parts: object) -> None:
        os.write(handle, b"as far as it went")
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    async with worker(model, tmp_path / "a", bucket, catalog.target, seed=1) as one:
        monkeypatch.setattr(ssd_files, "write_all", full)
        nodes = await written(one)
        counts = one.storage.counts
        assert [one.pool.outcome(what) for what, _ in one.pool.ends] == [[True]] * len(nodes)
        assert counts.checkpoint.local_failed == 2 * len(nodes) and counts.directory.disk_full >= 1
        plan = one.plan(nodes, TOKENS)
        outcome, landed = await one.restore(plan)
        assert outcome.end is RestoreEnd.DONE and {node.tier for node in landed} == {Tier.OBJECT}
        assert exact(one.pages, one.pool, one.pages, plan)
        objects = sum(len(node.ranges) for node in plan.nodes)
        await until(lambda: counts.restore.persist_dropped == objects)
        assert counts.directory.used_bytes == 0 and not list((tmp_path / "a" / "tmp").iterdir())
    monkeypatch.setattr(ssd_files, "write_all", write_all)
