"""Checkpoints under page pressure, object loss and capture errors, with the real page pool, etcd and S3."""

from __future__ import annotations

import asyncio
import itertools
import threading
from contextlib import asynccontextmanager, contextmanager
from unittest.mock import AsyncMock, Mock

import pytest
import torch

from libs.chunks.tiers.object_store import ObjectStoreTier
from libs.continuation.chain import root
from libs.continuation.keys import parse_key
from libs.contracts.segue.v1 import catalog_pb2 as pb
from libs.paging.admission import Wanted
from libs.paging.pool import PagePool
from libs.paging.route import Continuation
from libs.paging.sizing import GroupSpec, PageSizes
from services.catalog.gc.ownership import BucketOwnership
from services.worker.engines.native.runtime.kv import KVStore
from services.worker.kv_transfer.base import RestoreEnd
from services.worker.kv_transfer.checkpoint.capture import Capturer
from services.worker.kv_transfer.checkpoint.mover import Mover
from services.worker.kv_transfer.checkpoint.settings import CheckpointSettings
from tests.libs.paging.pool_device import key
from tests.services.catalog.support.server import until
from tests.services.worker.kv_transfer.rig import LAYOUT, OWNER, PAGE, Bench, draw_tokens, worker

PAGES = 256
CHAT = draw_tokens(1_600, seed=1)
ONE_CHUNK_BYTES = 250_000
REQUESTS = itertools.count(1)


class Server:
    """Drives the page pool and the checkpointer as a worker does, without running a model."""

    def __init__(self, bench: Bench, pool: PagePool) -> None:
        self.bench, self.pool = bench, pool
        self.checkpointer = bench.storage.checkpointer
        self.metrics = self.checkpointer.metrics

    def serve(self, tokens: tuple[int, ...]) -> int:
        """Prefill a prompt and return the number of cached tokens."""
        model, number = self.bench.model, next(REQUESTS)
        of = Continuation(model.fingerprint, root(model.fingerprint, model.salt), OWNER)
        cached = self.pool.reserve(key(number), Wanted(of, tokens, 1), number).resident
        pages = self.pool.job_pages(key(number))
        pages.begin()
        pages.prepare(len(tokens))
        pages.computed(len(tokens))
        for what in self.pool.release(key(number), number):
            self.checkpointer.offer(what)
        self.pool.check_integrity()
        return cached

    async def idle(self) -> None:
        # Not `drain`, which has a retry of its own.
        await until(lambda: self.metrics.pending == 0 and self.metrics.staged_bytes == 0)
        assert self.metrics.offered == self.metrics.durable + self.metrics.dropped


@pytest.fixture
def start(catalog, model, bucket, tmp_path):
    @asynccontextmanager
    async def started(seed: int = 0, **settings):
        groups = [GroupSpec(group.name, group.window or 0, PAGES) for group in LAYOUT.groups]
        pool, checkpoint = PagePool(groups, PageSizes(step=2_048)), CheckpointSettings(**settings)
        async with worker(
            model, tmp_path, bucket, catalog.target, seed=seed, local=False, leases=pool, checkpoint=checkpoint
        ) as bench:
            yield Server(bench, pool)

    return started


@contextmanager
def stalled(owner: type, method: str, when=lambda *_: True):
    """Block calls of a method until the block ends; yields an event that is set once a call is blocked."""
    entered, resume, real = threading.Event(), threading.Event(), getattr(owner, method)

    def blocked(self, *args, **kwargs):
        if when(*args):
            entered.set()
            resume.wait()
        return real(self, *args, **kwargs)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, method, blocked)
        try:
            yield entered
        finally:
            resume.set()


async def assert_durable(server: Server, tokens: tuple[int, ...]) -> None:
    """Every receipt has its object, and the whole prompt can be restored from the bucket."""
    await server.idle()
    bench = server.bench
    nodes = await bench.lookup(tokens)
    assert [node.chunk.end for node in nodes] == [node.end for node in bench.model.chain(tokens)]
    for receipt in (receipt for node in nodes for receipt in node.chunk.receipts):
        assert await asyncio.to_thread(bench.storage.tiers[-1].stat, parse_key(receipt.key), timeout_s=30)
    outcome, _ = await bench.restore(bench.plan(nodes, tokens))
    assert outcome.end is RestoreEnd.DONE


async def lose_objects(catalog, nodes) -> None:
    assert nodes
    for node in nodes:
        for receipt in node.chunk.receipts:
            await catalog.store.remove(receipt.key)


async def test_three_times_the_kv_cache_is_served_while_the_store_is_stalled(start):
    prompts = [draw_tokens(PAGES * PAGE // 4, seed) for seed in range(12)]
    async with start(staging_bytes=ONE_CHUNK_BYTES, patience_s=3_600) as server:
        with stalled(ObjectStoreTier, "put") as uploading:
            for prompt in prompts:
                server.serve(prompt)
                await until(uploading.is_set)
                advertised = server.pool.largest()
                assert advertised.free + advertised.evictable == PAGES
            # Eight prompts of four chunks were evicted, and one chunk had reached staging.
            await until(lambda: server.metrics.dropped_evicted == 31)
            assert (server.metrics.durable, server.metrics.dropped) == (0, 31)
        await server.idle()
        assert [len(await server.bench.lookup(prompt)) for prompt in prompts] == [1] + [0] * 7 + [4] * 4
        server.serve(prompts[1])
        await assert_durable(server, prompts[1])


async def test_a_branch_checkpoints_the_prefix_of_an_evicted_route(start):
    branch = CHAT[:512] + draw_tokens(256, seed=2)
    async with start() as server:
        server.serve(CHAT[:1_536])
        assert server.serve(branch) == 512
        server.serve(draw_tokens(1_536, seed=3))
        server.serve(draw_tokens(1_536, seed=4))
        await assert_durable(server, branch)
        assert (server.metrics.dropped_evicted, server.metrics.backfilled) == (6, 3)


async def test_ancestors_that_timed_out_are_checkpointed_with_the_next_turn(start):
    async with start() as server:
        with stalled(ObjectStoreTier, "put"):
            server.serve(CHAT[:600])
            later = server.checkpointer._clock() + 3_600
            server.checkpointer._clock = lambda: later
            await until(lambda: server.metrics.dropped == 3)
        assert (server.metrics.dropped_too_late, server.metrics.backfilled) == (1, 0)
        assert server.serve(CHAT) == 600
        await assert_durable(server, CHAT)


@pytest.mark.parametrize("repair", [False, True])
async def test_a_resident_conversation_is_durable_again_after_bucket_loss(start, catalog, model, repair, monkeypatch):
    async with start() as server:
        server.serve(CHAT[:1_000])
        await server.idle()
        await lose_objects(catalog, await server.bench.lookup(CHAT[:1_000]))
        if repair:
            # The bucket is shared with other tests, so this catalog cannot claim it.
            monkeypatch.setattr(BucketOwnership, "is_verified", AsyncMock(return_value=True))
            async for _ in catalog.stub.Repair(pb.RepairRequest(fingerprint=model.fingerprint)):
                pass
            assert not await server.bench.lookup(CHAT)
        assert server.serve(CHAT) == 1_000
        assert await server.checkpointer.drain(60) == 0
        assert (server.metrics.dropped_refused, server.metrics.backfilled, server.metrics.offered_again) == (1, 7, 0)
        await assert_durable(server, CHAT)


@pytest.mark.parametrize("seed", [0, 1], ids=["same bytes", "different bytes"])
async def test_recomputing_replaces_only_the_lost_objects(start, catalog, seed):
    tokens = CHAT[:768]
    async with start() as first:
        first.serve(tokens)
        await first.idle()
        before = await first.bench.lookup(tokens)
    await lose_objects(catalog, before[1:2])
    async with start(seed) as second:
        second.serve(tokens)
        await assert_durable(second, tokens)
        assert second.bench.storage.counts.store.puts == len(LAYOUT.groups)
        after = await second.bench.lookup(tokens)
        assert [old == new for old, new in zip(before, after, strict=True)] == [True, seed == 0, True]


@pytest.mark.parametrize(("owner", "method"), [(KVStore, "read"), (Mover, "keep"), (Mover, "upload")])
async def test_checkpointing_continues_after_an_unexpected_error(start, monkeypatch, owner, method):
    async with start() as server:
        with monkeypatch.context() as patch:
            patch.setattr(owner, method, Mock(side_effect=torch.OutOfMemoryError("CUDA out of memory")))
            server.serve(CHAT[:256])
            await server.idle()
        assert server.metrics.dropped_failed == 2, "one attempt and one retry"
        assert server.serve(CHAT[:600]) == 256
        await assert_durable(server, CHAT[:600])


async def test_a_range_orphaned_during_its_capture_is_not_uploaded(start):
    async with start() as server:
        with stalled(ObjectStoreTier, "put"), stalled(Capturer, "_encode", lambda what, *_: what.start) as capturing:
            server.serve(CHAT[:512])
            await until(capturing.is_set)
            captured = server.metrics.captured_bytes
            server.checkpointer._clock = lambda: float("inf")
            await until(lambda: server.metrics.dropped_orphans == 1)
        await server.idle()
        assert server.metrics.captured_bytes == captured
