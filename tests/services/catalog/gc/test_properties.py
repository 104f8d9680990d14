"""Random sequences of publishing, use, eviction, collection and purging, with races and crashes inside them."""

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
from tests.services.catalog.support.factories import DAY_MS, HOUR_MS, object_keys
from tests.services.catalog.support.memory_catalog import SEQUENCES, TENANTS, MemoryCatalog, SimulatedCrash, chain_of
from tests.services.catalog.support.memory_stores import Hook

TENANT = st.integers(0, 1)
CHAIN = st.builds(chain_of, st.sampled_from(list(SEQUENCES)), TENANT, st.integers(0, 1))
CHAIN_PREFIX = st.builds(lambda chunks, length: chunks[:length], CHAIN, st.integers(1, 5))

Interruption = tuple[int, str, Sequence[chunks_pb2.Chunk]]
"""The number of the storage request before which another operation runs, that operation's name and its chunks."""
INTERRUPTIONS = st.lists(
    st.tuples(st.integers(1, 30), st.sampled_from(["publish", "use", "collect", "evict", "merge"]), CHAIN), max_size=3
)


class CatalogMachine(RuleBasedStateMachine):
    """Checks the invariants after every step, and at the end that all garbage is eventually collected."""

    def __init__(self) -> None:
        super().__init__()
        self.cluster = MemoryCatalog()
        self.has_parents = True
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

    @rule(chunks=CHAIN_PREFIX, interruptions=INTERRUPTIONS)
    def use(self, chunks: Sequence[chunks_pb2.Chunk], interruptions: list[Interruption]) -> None:
        self.run(self.cluster.use(chunks, self._hook(interruptions)))

    @rule(duration_ms=st.sampled_from([60_000, HOUR_MS, DAY_MS, 4 * DAY_MS, 9 * DAY_MS]))
    def advance_clock(self, duration_ms: int) -> None:
        self.cluster.now_ms += duration_ms

    @rule(interruptions=INTERRUPTIONS)
    def collect(self, interruptions: list[Interruption]) -> None:
        self.run(self.cluster.collect(self._hook(interruptions)))

    @rule(crash_at=st.integers(1, 60), interruptions=INTERRUPTIONS)
    def collect_and_crash(self, crash_at: int, interruptions: list[Interruption]) -> None:
        with suppress(SimulatedCrash):
            self.run(self.cluster.collect(self._hook(interruptions, crash_at)))

    @rule(keep=st.integers(0, 6), crash_at=st.none() | st.integers(1, 40), interruptions=INTERRUPTIONS)
    def evict(self, keep: int, crash_at: int | None, interruptions: list[Interruption]) -> None:
        with suppress(SimulatedCrash):
            self.run(self.cluster.evict(self._hook(interruptions, crash_at), keep=keep))

    @rule(tenant=TENANT, interruptions=INTERRUPTIONS)
    def purge(self, tenant: int, interruptions: list[Interruption]) -> None:
        self.has_parents = False
        self.run(self.cluster.purge(tenant, self._hook(interruptions)))
        self.run(self.cluster.purge(tenant))  # An interruption may have followed the last pass.
        assert not any(TENANTS[tenant].owner in key for key in self.cluster.objects)
        self.has_parents = True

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
            self.run(self._assert_nothing_survives())
        finally:
            self.loop.close()

    async def _assert_nothing_survives(self) -> None:
        self.cluster.now_ms += 9 * DAY_MS
        await self.cluster.collect()
        self.cluster.assert_clean()
        assert not self.cluster.records()

    def _hook(self, interruptions: list[Interruption], crash_at: int | None = None) -> Hook:
        requests = itertools.count(1)
        overtaken = set[str]()

        async def hook() -> None:
            current = next(requests)
            if current == crash_at:
                raise SimulatedCrash
            for request, operation, chunks in interruptions:
                if request == current:
                    before = self._keys_being_deleted()
                    await self._interrupt(operation, chunks, overtaken)
                    overtaken.update(before - self._keys_being_deleted())
                    self.cluster.assert_consistent(parents=self.has_parents)

        return hook

    def _keys_being_deleted(self) -> set[str]:
        records = self.cluster.records().values()
        return {record.object_key(stored) for record in records for stored in record.chunk.deleting}

    async def _interrupt(self, operation: str, chunks: Sequence[chunks_pb2.Chunk], overtaken: set[str]) -> None:
        # If a second run has finished the deletions of a stalled one, the stalled DELETE can hit a new upload. That is
        # a known limit of the design, and costs a recomputation.
        if operation == "publish" and overtaken.isdisjoint(object_keys(chunks)):
            self.cluster.upload(chunks)
            await self.cluster.publish(chunks)
        elif operation == "collect":
            await self.cluster.collect()
        elif operation == "evict":
            await self.cluster.evict(keep=1)
        elif operation == "merge":
            await self.cluster.process().records.usage_counter.read(merge=True)
        elif operation == "use":
            await self.cluster.use(chunks)


@pytest.mark.slow
@pytest.mark.usefixtures("small_batches")
def test_invariants_hold_and_all_garbage_is_collected(soak: bool) -> None:
    limits = settings(
        max_examples=2_000 if soak else 80, stateful_step_count=16, suppress_health_check=list(HealthCheck)
    )
    run_state_machine_as_test(CatalogMachine, settings=limits)
