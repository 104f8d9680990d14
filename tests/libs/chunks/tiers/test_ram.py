"""The RAM tier: zero-copy adoption, change detection, callbacks and accounting."""

from __future__ import annotations

from typing import ClassVar

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from segue.chunks.errors import MissingObjectError, TierFullError
from segue.chunks.tiers.ram import RamTier, _checksum
from segue.chunks.verification import open_verified
from segue.continuation.errors import ContentMismatchError
from tests.libs.chunks.samples import sample


def to_buffer(encoded) -> memoryview:
    return np.frombuffer(bytearray(encoded.to_bytes()), np.uint8).data


def test_adopting_verified_bytes_neither_copies_nor_hashes() -> None:
    encoded, expected = sample(1)
    data = to_buffer(encoded)
    memory = RamTier(1 << 20)
    assert memory.adopt(encoded.key, data, verified=True).created
    opened = open_verified(memory, expected, timeout_s=1)
    assert not opened.hashed
    address = np.frombuffer(opened.buffer.data, np.uint8).ctypes.data
    assert address == np.frombuffer(data, np.uint8).ctypes.data
    assert not memory.adopt(encoded.key, to_buffer(encoded), verified=True).created
    assert memory.used == encoded.size
    opened.release()


def test_unverified_bytes_are_hashed_on_first_read() -> None:
    encoded, expected = sample(2)
    memory = RamTier(1 << 20)
    memory.adopt(encoded.key, to_buffer(encoded), verified=False)
    first, second = (open_verified(memory, expected, timeout_s=1) for _ in range(2))
    assert first.hashed and not second.hashed
    first.release()
    second.release()


@given(st.binary(min_size=1, max_size=200), st.data())
def test_checksum_detects_any_flipped_bit(data: bytes, choices: st.DataObject) -> None:
    bit = choices.draw(st.integers(0, 8 * len(data) - 1))
    corrupted = bytearray(data)
    corrupted[bit // 8] ^= 1 << (bit % 8)
    assert _checksum(memoryview(data)) != _checksum(memoryview(corrupted))


def test_callbacks_report_additions_and_removals() -> None:
    events: list[tuple[str, str]] = []
    samples = [sample(seed) for seed in range(3)]
    memory = RamTier(
        2 * samples[0][0].size,
        on_added=lambda key: events.append(("added", key.hash)),
        on_removed=lambda key: events.append(("removed", key.hash)),
    )
    for encoded, _ in samples:
        memory.put(encoded.key, encoded.parts, timeout_s=1)
    memory.reject(samples[2][0].key, ContentMismatchError("damaged"))
    memory.remove(samples[1][0].key, timeout_s=1)
    hashes = [encoded.key.hash for encoded, _ in samples]
    assert events == [
        ("added", hashes[0]),
        ("added", hashes[1]),
        ("removed", hashes[0]),
        ("added", hashes[2]),
        ("removed", hashes[2]),
        ("removed", hashes[1]),
    ]


class RamMachine(RuleBasedStateMachine):
    """After any operations, the accounting and callbacks match the contents and borrowed bytes are intact."""

    SAMPLES: ClassVar = [sample(seed, tokens=range(seed, seed + 16 * (1 + seed % 16))) for seed in range(16)]

    @initialize(cap=st.integers(20_000, 300_000))
    def start(self, cap: int) -> None:
        self.reported: set[str] = set()
        self.memory = RamTier(
            cap,
            on_added=lambda key: self.reported.add(key.hash),
            on_removed=lambda key: self.reported.discard(key.hash),
        )
        self.held: list[tuple[bytes, object]] = []

    @rule(index=st.integers(0, 15), adopt=st.booleans())
    def fill(self, index: int, adopt: bool) -> None:
        encoded, _ = self.SAMPLES[index]
        try:
            if adopt:
                self.memory.adopt(encoded.key, to_buffer(encoded), verified=True)
            else:
                self.memory.put(encoded.key, encoded.parts, timeout_s=1)
            assert self.memory.holds(encoded.key)
        except TierFullError:
            assert encoded.size > self.memory.cap or self.held

    @rule(index=st.integers(0, 15))
    def borrow(self, index: int) -> None:
        encoded, expected = self.SAMPLES[index]
        try:
            self.held.append((encoded.to_bytes(), open_verified(self.memory, expected, timeout_s=1)))
        except MissingObjectError:
            assert not self.memory.holds(encoded.key)

    @rule(index=st.integers(0, 30))
    def release(self, index: int) -> None:
        if self.held:
            self.held.pop(index % len(self.held))[1].release()

    @rule(index=st.integers(0, 15), damaged=st.booleans())
    def remove(self, index: int, damaged: bool) -> None:
        key = self.SAMPLES[index][0].key
        if damaged:
            self.memory.reject(key, ContentMismatchError("damaged"))
        else:
            self.memory.remove(key, timeout_s=1)
        assert not self.memory.holds(key)

    @invariant()
    def accounting_is_exact(self) -> None:
        if not hasattr(self, "memory"):
            return
        memory = self.memory
        counted = sum(memory.stat(key, timeout_s=1).size for key in memory.objects())
        assert counted <= memory.used <= memory.cap
        assert memory.used == counted or self.held
        assert memory.occupancy().used_bytes == memory.used and memory.occupancy().readers == len(self.held)
        assert self.reported == {key.hash for key in memory.objects()}
        assert set(memory._data) == set(memory.objects())

    @invariant()
    def borrowed_bytes_are_unchanged(self) -> None:
        for data, opened in getattr(self, "held", []):
            assert bytes(opened.view.data) == data


TestRamMachine = RamMachine.TestCase
TestRamMachine.settings = settings(max_examples=40, stateful_step_count=40, deadline=None)
