"""Checkpoints reach the object store whatever happens to the chunk directory."""

from __future__ import annotations

import shutil

import pytest

from tests.services.worker.kv_transfer.conftest import register
from tests.services.worker.kv_transfer.rig import draw_tokens, worker


@pytest.mark.parametrize("recoverable", [True, False])
async def test_checkpoints_continue_and_lost_replicas_are_withdrawn(catalog, model, bucket, tmp_path, recoverable):
    root = tmp_path / "chunks"
    before, after = draw_tokens(256, seed=71), draw_tokens(256, seed=72)

    async def checkpoint(bench, tokens):
        ranges = model.ranges(tokens)
        bench.pool.hold(ranges)
        assert await bench.checkpoint(ranges) == 0
        (node,) = await bench.lookup(tokens)
        return node

    async with worker(model, root, bucket, catalog.target) as one:
        await register(catalog, model, node=(root / "node").read_text())
        assert (await checkpoint(one, before)).replicas
        shutil.rmtree(root)
        if not recoverable:
            root.touch()
        node = await checkpoint(one, after)
        assert node.chunk.receipts and bool(node.replicas) == recoverable
        assert one.storage.counts.directory.recreated == recoverable
    # Closing the first worker flushed its replica updates.
    async with worker(model, root, bucket, catalog.target, local=False) as other:
        (node,) = await other.lookup(before)
        assert not node.replicas
        (node,) = await other.lookup(after)
        assert bool(node.replicas) == recoverable
