"""The RAM tier: borrowing, eviction with objects of mixed sizes, callbacks and accounting."""

from __future__ import annotations

import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from types import SimpleNamespace
from typing import ClassVar
from unittest.mock import patch

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from segue.continuation.keys import ObjectKey
from segue_worker.kv_transfer.tiers.errors import TierClosedError, TierFullError
from segue_worker.kv_transfer.tiers.local.extents import ALIGNMENT
from segue_worker.kv_transfer.tiers.local.ram import BorrowedObject, RamTier
from tests.services.worker.kv_transfer.tiers.support.background import NEVER_S, TIMEOUT_S, wait_until
from tests.services.worker.kv_transfer.tiers.support.memory import commit, new_ram
from tests.services.worker.kv_transfer.tiers.support.samples import FINGERPRINT, sample

# Realistic sizes, scaled down so that one aligned page stands for 1 MiB.
CHUNK = 32 * ALIGNMENT
STATE = 600 * ALIGNMENT  # The recurrent state of a hybrid model.
CAP = 20_000 * ALIGNMENT
SURPLUS = 2_500 * ALIGNMENT  # The memory beyond the capacity, for objects in transit.
BUSY = "aa" * 16
QUIET = "bb" * 16
HASHES = (f"{number:064x}" for number in count())


def add(ram: RamTier, size: int, owner: str = BUSY) -> BorrowedObject:
    """Store an object without touching its memory."""
    with ram.allocate(size, timeout_s=0) as allocation:
        key = ObjectKey(FINGERPRINT, owner, next(HASHES), "full", "00" * 32)
        return allocation.commit(key, SimpleNamespace(data=allocation.data))


def test_a_second_copy_shares_the_memory_of_the_first() -> None:
    encoded, _ = sample(1)
    ram = new_ram()
    with commit(ram, encoded) as first, commit(ram, encoded) as second:
        assert first.view is second.view and ram.used == encoded.size
    assert ram.counts.transfers == {"read": 0, "write": 1}


def test_an_unused_object_is_evicted_first_and_a_copy_to_another_tier_is_no_use() -> None:
    events: list[tuple[ObjectKey, bool]] = []
    ram = new_ram(3 * CHUNK, on_changed=lambda *event: events.append(event))
    keys = []
    for _ in range(3):
        with add(ram, CHUNK) as borrowed:
            keys.append(borrowed.key)
    for key, is_use in zip(keys, (True, True, False), strict=True):
        ram.borrow(key, is_use=is_use).release()
    with add(ram, CHUNK) as new:
        assert events == [*((key, True) for key in keys), (keys[2], False), (new.key, True)]


def test_an_object_above_the_capacity_only_passes_through() -> None:
    ram = new_ram(4 * CHUNK, SURPLUS)
    with add(ram, CHUNK) as small:
        pass
    with add(ram, STATE):
        ram.borrow(small.key).release()
    assert ram.objects() == (small.key,)


@pytest.mark.parametrize("ending", ["release", "close"])
def test_an_allocation_waits_for_borrowers(ending: str) -> None:
    ram = new_ram(CHUNK, surplus=0)
    held = add(ram, CHUNK)
    with pytest.raises(TierFullError, match="ram_bytes"):
        ram.allocate(CHUNK, timeout_s=0)
    with (
        patch.object(ram._space_available, "wait", wraps=ram._space_available.wait) as wait,
        ThreadPoolExecutor(1) as executor,
    ):
        waiting = executor.submit(ram.allocate, CHUNK, timeout_s=NEVER_S)
        wait_until(lambda: wait.called)
        if ending == "release":
            held.release()
            assert waiting.exception(TIMEOUT_S) is None
        else:
            ram.close()
            assert isinstance(waiting.exception(TIMEOUT_S), TierClosedError)


def churn(ram: RamTier, rng: random.Random, steps: int, state_share: float) -> list[int]:
    """Store chunks, tails and states, reuse some of them, and return the bytes that each state has displaced."""
    displaced = []
    keys = []
    for _ in range(steps):
        if rng.random() < state_share:
            size = STATE
        elif rng.random() < 0.9:
            size = CHUNK
        else:
            size = rng.randrange(1, CHUNK)  # A tail.

        before = ram.used
        with add(ram, size) as borrowed:
            keys.append(borrowed.key)
        if size == STATE:
            displaced.append(before + size - ram.used)
        reused = ram.borrow(rng.choice(keys[-500:]))
        if reused:
            reused.release()
    return displaced


@pytest.mark.parametrize("state_share", [0.005, 0.1])
def test_a_state_among_chunks_evicts_about_its_own_size(state_share: float) -> None:
    ram = new_ram(CAP, SURPLUS)
    rng = random.Random(1)
    churn(ram, rng, steps=1_500, state_share=0.0)
    displaced = churn(ram, rng, steps=2_000, state_share=state_share)
    assert len(displaced) > 5 and max(displaced) <= 4 * STATE and sum(displaced) <= 2 * STATE * len(displaced)
    assert ram.used >= 0.85 * CAP


def test_a_tenant_that_writes_states_evicts_its_own_objects() -> None:
    ram = new_ram(CAP, SURPLUS)
    rng = random.Random(2)
    churn(ram, rng, steps=1_000, state_share=0.0)
    for _ in range(20):  # The quiet tenant's prompts end up all over the memory.
        for _ in range(5):
            add(ram, CHUNK, QUIET).release()
        churn(ram, rng, steps=40, state_share=0.0)
    assert Counter(key.owner for key in ram.objects())[QUIET] == 20 * 5
    churn(ram, rng, steps=2_000, state_share=0.05)
    assert Counter(key.owner for key in ram.objects())[QUIET] == 20 * 5


class RamMachine(RuleBasedStateMachine):
    """After any operations, the accounting and callbacks match the contents and borrowed bytes are intact."""

    SAMPLES: ClassVar = [sample(seed, tokens=range(seed, seed + 16 * (1 + seed % 16))).encoded for seed in range(16)]
    BYTES: ClassVar = {encoded.key: encoded.to_bytes() for encoded in SAMPLES}

    @initialize(cap=st.integers(20_000, 200_000))
    def start(self, cap: int) -> None:
        self.reported: set[ObjectKey] = set()
        self.size = (cap + 70_000) // ALIGNMENT * ALIGNMENT
        self.ram = new_ram(cap, surplus=70_000, on_changed=self.on_changed)
        self.held: list[BorrowedObject] = []

    def on_changed(self, key: ObjectKey, present: bool) -> None:
        assert (key in self.reported) != present
        self.reported ^= {key}

    @rule(index=st.integers(0, 15), hold=st.booleans())
    def fill(self, index: int, hold: bool) -> None:
        try:
            self.held.append(commit(self.ram, self.SAMPLES[index]))
        except TierFullError:
            assert self.held
        else:
            if not hold:
                self.held.pop().release()

    @rule(size=st.integers(1, 60_000))
    def abandon_an_allocation(self, size: int) -> None:
        try:
            with self.ram.allocate(size, timeout_s=0) as allocation:
                allocation.data[:] = bytes(size)
        except TierFullError:
            assert self.held

    @rule(index=st.integers(0, 15))
    def borrow(self, index: int) -> None:
        key = self.SAMPLES[index].key
        borrowed = self.ram.borrow(key)
        if borrowed is not None:
            self.held.append(borrowed)
        assert (borrowed is not None) == (key in self.reported)

    @rule(index=st.integers(0, 30))
    def release(self, index: int) -> None:
        if self.held:
            borrowed = self.held.pop(index % len(self.held))
            borrowed.release()
            borrowed.release()

    @rule(index=st.integers(0, 15))
    def remove(self, index: int) -> None:
        key = self.SAMPLES[index].key
        self.ram.remove(key)
        assert key not in self.reported

    @invariant()
    def accounting_is_exact(self) -> None:
        counted = sum(len(self.BYTES[key]) for key in self.ram.objects())
        assert counted <= self.ram.used
        if not self.held:  # A borrowed object keeps its memory even if it is removed or exceeds the capacity.
            assert counted == self.ram.used <= self.ram.cap
        assert self.ram.occupancy().readers == len(self.held) and self.reported == set(self.ram.objects())

    @invariant()
    def borrowed_bytes_are_unchanged(self) -> None:
        unchanged = [bytes(borrowed.view.data) == self.BYTES[borrowed.key] for borrowed in self.held]
        assert all(unchanged)

    def teardown(self) -> None:
        if hasattr(self, "ram"):
            for borrowed in self.held:
                borrowed.release()
            self.ram.allocate(self.size, timeout_s=0)  # No memory has leaked.


TestRamMachine = RamMachine.TestCase
TestRamMachine.settings = settings(max_examples=30, stateful_step_count=40, deadline=None)


def test_pinned_objects_are_evicted_only_for_a_hole_that_nothing_else_can_make() -> None:
    ram = RamTier(memoryview(bytearray(8 * CHUNK)), cap=8 * CHUNK)
    pinned = set()
    for index in range(8):
        with add(ram, CHUNK) as cached:
            key = cached.key
            if index % 2 and ram.pin(key.fingerprint, key.owner, key.hash, key.group):
                pinned.add(key)

    for _ in range(20):
        add(ram, CHUNK).release()
    assert len(pinned) == 4 and pinned <= set(ram.objects())

    add(ram, 2 * CHUNK).release()  # Every second chunk is pinned, so no two neighbours are evictable.
    assert len(pinned - set(ram.objects())) == 1


def test_holes_between_pinned_objects_do_not_make_new_objects_evict_each_other() -> None:
    ram = RamTier(memoryview(bytearray(6 * CHUNK + ALIGNMENT)), cap=100 * CHUNK)
    for size in (CHUNK, ALIGNMENT, CHUNK):
        with add(ram, size) as cached:
            ram.pin(cached.key.fingerprint, cached.key.owner, cached.key.hash, cached.key.group)
    ram.remove(ram.objects()[1])

    keys = []
    for _ in range(12):
        with add(ram, CHUNK) as cached:
            keys.append(cached.key)
    assert list(ram.objects()[2:]) == keys[-4:]
