"""Random sequences of publishing, pinning, collection and purging, with races and crashes inside them."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence
from contextlib import suppress

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

from segue.contracts.v1 import chunks_pb2
from segue_catalog.errors import CollectionRunningError
from tests.services.catalog.support.factories import DAY_MS, HOUR_MS
from tests.services.catalog.support.memory_catalog import SEQUENCES, MemoryCatalog, SimulatedCrash, chain_of
from tests.services.catalog.support.memory_stores import Hook

TENANT = st.integers(0, 1)
CHAIN = st.builds(chain_of, st.sampled_from(list(SEQUENCES)), TENANT, st.integers(0, 1))
CHAIN_PREFIX = st.builds(lambda chunks, length: chunks[:length], CHAIN, st.integers(1, 5))

Interruption = tuple[int, str, Sequence[chunks_pb2.Chunk]]
"""The number of the storage request before which another operation runs, that operation's name and its chunks."""
INTERRUPTIONS = st.lists(
    st.tuples(st.integers(0, 60), st.sampled_from(["publish", "pin", "use", "collect"]), CHAIN), max_size=3
)


class CatalogMachine(RuleBasedStateMachine):
    """Checks the invariants after every step, and at the end that all garbage is eventually collected."""

    def __init__(self) -> None:
        super().__init__()
        self.cluster = MemoryCatalog()
        self.loop = asyncio.new_event_loop()
        self.run = self.loop.run_until_complete

    @rule(chunks=CHAIN)
    def upload(self, chunks: Sequence[chunks_pb2.Chunk]) -> None:
        self.cluster.upload(chunks)

    @rule(chunks=CHAIN_PREFIX, interruptions=INTERRUPTIONS)
    def upload_and_publish(self, chunks: Sequence[chunks_pb2.Chunk], interruptions: list[Interruption]) -> None:
        self.cluster.upload(chunks)
        self.run(self.cluster.publish(chunks, self._hook(interruptions)))

    @rule(chunks=CHAIN_PREFIX, interruptions=INTERRUPTIONS)
    def publish_without_uploading(self, chunks: Sequence[chunks_pb2.Chunk], interruptions: list[Interruption]) -> None:
        self.run(self.cluster.publish(chunks, hook=self._hook(interruptions)))

    @rule(chunks=CHAIN_PREFIX, operation=st.sampled_from(["pin", "unpin", "use"]))
    def pin_unpin_or_use(self, chunks: Sequence[chunks_pb2.Chunk], operation: str) -> None:
        self.run(getattr(self.cluster, operation)(chunks[-1]))

    @rule(duration_ms=st.sampled_from([60_000, HOUR_MS, DAY_MS, 4 * DAY_MS, 9 * DAY_MS]))
    def advance_clock(self, duration_ms: int) -> None:
        self.cluster.now_ms += duration_ms

    @rule(interruptions=INTERRUPTIONS)
    def collect(self, interruptions: list[Interruption]) -> None:
        self.run(self.cluster.collect(self._hook(interruptions)))

    @rule(crash_at=st.integers(1, 90), interruptions=INTERRUPTIONS)
    def collect_and_crash(self, crash_at: int, interruptions: list[Interruption]) -> None:
        try:
            self.run(self.cluster.collect(self._hook(interruptions, crash_at)))
        except SimulatedCrash:
            self.cluster.etcd.expire_leases()

    @rule(tenant=TENANT, include_pinned=st.booleans(), interruptions=INTERRUPTIONS)
    def purge(self, tenant: int, include_pinned: bool, interruptions: list[Interruption]) -> None:
        self.run(self.cluster.purge(tenant, include_pinned, self._hook(interruptions)))

    @rule()
    def dry_run_predicts_the_real_run(self) -> None:
        predicted = self.run(self.cluster.collect(dry_run=True)).collected
        actual = self.run(self.cluster.collect()).collected
        assert sorted(map(str, predicted)) == sorted(map(str, actual))

    @invariant()
    def is_consistent(self) -> None:
        self.cluster.assert_consistent()

    def teardown(self) -> None:
        try:
            self.run(self._assert_only_pinned_chains_survive())
        finally:
            self.loop.close()

    async def _assert_only_pinned_chains_survive(self) -> None:
        cluster = self.cluster
        for _ in range(4):
            cluster.now_ms += 9 * DAY_MS
            await cluster.collect()
            cluster.assert_consistent()
        chunks, protected = cluster.chunks(), set()
        for chunk_hash in cluster.hashes_with("pins"):
            while chunk_hash in chunks:
                protected.add(chunk_hash)
                chunk_hash = chunks[chunk_hash].parent
        assert set(chunks) == protected
        assert not cluster.orphans() and not cluster.hashes_with("garbage")

    def _hook(self, interruptions: list[Interruption], crash_at: int | None = None) -> Hook:
        requests = itertools.count(1)

        async def hook() -> None:
            current = next(requests)
            if current == crash_at:
                raise SimulatedCrash
            for request, operation, chunks in interruptions:
                if request == current:
                    await self._interrupt(operation, chunks)
                    self.cluster.assert_consistent()

        return hook

    async def _interrupt(self, operation: str, chunks: Sequence[chunks_pb2.Chunk]) -> None:
        if operation == "publish":
            self.cluster.upload(chunks)
            await self.cluster.publish(chunks)
        elif operation == "collect":
            with suppress(CollectionRunningError):
                await self.cluster.collect()
        else:
            await getattr(self.cluster, operation)(chunks[-1])


@pytest.mark.slow
def test_invariants_hold_and_all_garbage_is_collected(soak: bool) -> None:
    limits = settings(
        max_examples=2_000 if soak else 80, stateful_step_count=16, suppress_health_check=list(HealthCheck)
    )
    run_state_machine_as_test(CatalogMachine, settings=limits)
