"""The contract in `segue.chunks.tiers.base`, checked on every tier: RAM, SSD, a gRPC peer and a real S3 server."""

from __future__ import annotations

import io
import itertools
import os
import random
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from segue.chunks.errors import (
    AbortedError,
    MissingObjectError,
    SizeMismatchError,
    TierClosedError,
    TierFullError,
    TierTimeoutError,
)
from segue.chunks.tiers.base import ExpectedObject, Source, StorageTier, Transfer
from segue.chunks.tiers.ram import RamTier
from segue.chunks.tiers.ssd import SsdTier
from segue.chunks.verification import open_verified
from segue.continuation.errors import ObjectError, TokenMismatchError
from segue.continuation.keys import ObjectKey
from segue.continuation.objects import EncodedObject
from tests.libs.chunks.background import TIMEOUT_S
from tests.libs.chunks.samples import sample

SEEDS = itertools.count(1)

Sample = tuple[EncodedObject, ExpectedObject]


@dataclass
class Harness:
    """A tier under test.

    Attributes:
        source: The tier to read from.
        writer: The tier that stores the objects. It differs from `source` only for a peer.
        corrupt: Replaces an object's bytes without the tier's knowledge.
        num_rejected: Returns how many corrupt objects the source has counted.
        discards: Whether the source stops serving an object that failed verification.
    """

    source: Source
    writer: StorageTier
    corrupt: Callable[[ObjectKey, bytes], None]
    num_rejected: Callable[[], int]
    discards: bool


@pytest.fixture(params=["memory", "directory", "served", "store"], ids=["ram", "ssd", "peer", "object_store"])
def harness(request: pytest.FixtureRequest, tmp_path: Path) -> Harness:
    tier = request.getfixturevalue(request.param)

    def corrupt_buffer(key: ObjectKey, data: bytes) -> None:
        tier._data[key] = memoryview(bytearray(data))

    def corrupt_file(key: ObjectKey, data: bytes) -> None:
        path = tmp_path / "chunks" / key.text
        path.write_bytes(data)
        os.utime(path, (1, 1))  # Two writes within one clock tick would have the same mtime.

    def corrupt_object(key: ObjectKey, data: bytes) -> None:
        request.getfixturevalue("raw_client").put_object(tier.bucket, key.text, io.BytesIO(data), len(data))

    match request.param:
        case "memory":
            return Harness(tier, tier, corrupt_buffer, lambda: tier.counts.errors["corrupt"], discards=True)
        case "directory":
            return Harness(tier, tier, corrupt_file, lambda: tier.counts.errors["corrupt"], discards=True)
        case "served":
            return Harness(
                tier.peer, tier.directory, corrupt_file, lambda: tier.client.counts.errors["corrupt"], discards=False
            )
        case _:
            return Harness(tier, tier, corrupt_object, lambda: tier.counts.errors["corrupt"], discards=False)


@pytest.fixture(params=["ram", "ssd"])
def open_bounded_tier(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Callable[[int], RamTier | SsdTier]]:
    """A function that opens a tier with a given capacity. Calling it again simulates a restart."""
    tiers: list[RamTier | SsdTier] = []

    def open_tier(cap: int) -> RamTier | SsdTier:
        if tiers:
            tiers.pop().close()
        tiers.append(RamTier(cap) if request.param == "ram" else SsdTier(tmp_path / "bounded", cap=cap))
        return tiers[0]

    yield open_tier
    for tier in tiers:
        tier.close()


@pytest.fixture
def chunk() -> Sample:
    return sample(next(SEEDS))


def put(harness: Harness, encoded: EncodedObject):
    return harness.writer.put(encoded.key, encoded.parts, timeout_s=TIMEOUT_S)


def flip_bit(data: bytes) -> bytes:
    middle = len(data) // 2
    return data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :]


def test_round_trip(harness, chunk):
    encoded, expected = chunk
    assert put(harness, encoded).created
    with open_verified(harness.source, expected, timeout_s=TIMEOUT_S).view as view:
        assert bytes(view.data) == encoded.to_bytes()
        assert view.token_ids().tolist() == list(expected.tokens)
    stat = harness.source.stat(encoded.key, timeout_s=TIMEOUT_S)
    assert stat is not None and stat.size == encoded.size


def test_put_keeps_an_existing_object(harness, chunk):
    encoded, expected = chunk
    first = put(harness, encoded)
    again = harness.writer.put(encoded.key, [memoryview(bytes(encoded.size))], timeout_s=TIMEOUT_S)
    assert first.created and not again.created
    assert (first.size, first.etag) == (again.size, again.etag)
    opened = open_verified(harness.source, expected, timeout_s=TIMEOUT_S)
    assert bytes(opened.view.data) == encoded.to_bytes()
    opened.release()


def test_exactly_one_concurrent_writer_creates_the_object(harness, chunk):
    encoded, expected = chunk
    results = []
    threads = [threading.Thread(target=lambda: results.append(put(harness, encoded))) for _ in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(TIMEOUT_S)
    assert [result.created for result in results].count(True) == 1 and len(results) == 6
    open_verified(harness.source, expected, timeout_s=TIMEOUT_S).release()


def test_missing_object(harness, chunk):
    _, expected = chunk
    assert harness.source.stat(expected.key, timeout_s=TIMEOUT_S) is None
    with pytest.raises(MissingObjectError):
        open_verified(harness.source, expected, timeout_s=TIMEOUT_S)


def test_buffer_stays_valid_after_removal(harness, chunk):
    encoded, expected = chunk
    put(harness, encoded)
    opened = open_verified(harness.source, expected, timeout_s=TIMEOUT_S)
    harness.writer.remove(expected.key, timeout_s=TIMEOUT_S)
    harness.writer.remove(expected.key, timeout_s=TIMEOUT_S)
    # Compare outside the assert: in CI, pytest would spend minutes diffing this many bytes.
    unchanged = bytes(opened.view.data) == encoded.to_bytes()
    assert unchanged
    with pytest.raises(MissingObjectError):
        open_verified(harness.source, expected, timeout_s=TIMEOUT_S)
    opened.release()
    opened.release()
    assert harness.source.stat(expected.key, timeout_s=TIMEOUT_S) is None
    assert put(harness, encoded).created


@pytest.mark.parametrize("damage", ["flip", "truncate", "empty", "swap", "grow", "garbage"])
def test_corruption_is_detected_and_counted(harness, chunk, damage):
    encoded, expected = chunk
    other, _ = sample(10_000 + next(SEEDS))
    data = encoded.to_bytes()
    corrupted = {
        "flip": flip_bit(data),
        "truncate": data[:-100],
        "empty": b"",
        "swap": other.to_bytes(),
        "grow": data + b"\0",
        "garbage": bytes(len(data)),
    }[damage]
    put(harness, encoded)
    harness.corrupt(encoded.key, corrupted)
    before = harness.num_rejected()
    with pytest.raises((ObjectError, SizeMismatchError)) as caught:
        open_verified(harness.source, expected, timeout_s=TIMEOUT_S)
    # Remote tiers refuse a wrong size before reading, which does not count as a rejected object.
    assert harness.num_rejected() == before + isinstance(caught.value, ObjectError)
    with pytest.raises(MissingObjectError if harness.discards else (ObjectError, SizeMismatchError)):
        open_verified(harness.source, expected, timeout_s=TIMEOUT_S)
    if harness.discards:
        assert put(harness, encoded).created
        open_verified(harness.source, expected, timeout_s=TIMEOUT_S).release()


def test_token_mismatch_is_rejected(harness, chunk):
    encoded, expected = chunk
    put(harness, encoded)
    wrong = ExpectedObject(
        expected.metadata, expected.group, expected.content, [*expected.tokens[:-1], expected.tokens[-1] ^ 1]
    )
    with pytest.raises(TokenMismatchError):
        open_verified(harness.source, wrong, timeout_s=TIMEOUT_S)


def test_token_mismatch_is_rejected_after_earlier_verification(harness, chunk):
    encoded, expected = chunk
    put(harness, encoded)
    open_verified(harness.source, expected, timeout_s=TIMEOUT_S).release()
    wrong = ExpectedObject(
        expected.metadata, expected.group, expected.content, [*expected.tokens[:-1], expected.tokens[-1] ^ 1]
    )
    with pytest.raises(TokenMismatchError):
        open_verified(harness.source, wrong, timeout_s=TIMEOUT_S)


def test_corruption_after_verification_is_detected(harness, chunk):
    encoded, expected = chunk
    put(harness, encoded)
    open_verified(harness.source, expected, timeout_s=TIMEOUT_S).release()
    harness.corrupt(encoded.key, flip_bit(encoded.to_bytes()))
    with pytest.raises(ObjectError):
        open_verified(harness.source, expected, timeout_s=TIMEOUT_S)


def test_concurrent_readers_get_the_right_objects(harness):
    objects = [sample(20_000 + next(SEEDS)) for _ in range(4)]
    for encoded, _ in objects:
        put(harness, encoded)
    failures: list[BaseException] = []

    def read(seed: int) -> None:
        rng = random.Random(seed)
        try:
            for _ in range(6):
                encoded, expected = rng.choice(objects)
                opened = open_verified(harness.source, expected, timeout_s=TIMEOUT_S)
                assert bytes(opened.view.data) == encoded.to_bytes()
                opened.release()
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=read, args=(seed,)) for seed in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(TIMEOUT_S)
    assert not failures, failures


def test_writes_are_atomic_for_readers(harness, chunk):
    encoded, expected = chunk
    seen: list[bool] = []
    failures: list[BaseException] = []
    done = threading.Event()

    def read() -> None:
        try:
            while not (seen and done.is_set()):
                try:
                    open_verified(harness.source, expected, timeout_s=TIMEOUT_S).release()
                    seen.append(True)
                except MissingObjectError:
                    seen.append(False)
        except BaseException as error:
            failures.append(error)

    reader = threading.Thread(target=read)
    reader.start()
    try:
        for _ in range(5):
            put(harness, encoded)
            harness.writer.remove(encoded.key, timeout_s=TIMEOUT_S)
    finally:
        done.set()
        reader.join(TIMEOUT_S)
    assert seen and not failures, failures


def test_cancelled_read_raises(harness, chunk):
    encoded, expected = chunk
    put(harness, encoded)
    transfer = Transfer()
    transfer.set()
    with pytest.raises(AbortedError):
        harness.source.get(expected.key, expected.size, timeout_s=TIMEOUT_S, abort=transfer)


def test_transfer_counts_received_bytes(harness, chunk):
    encoded, expected = chunk
    put(harness, encoded)
    transfer = Transfer()
    open_verified(harness.source, expected, timeout_s=TIMEOUT_S, abort=transfer).release()
    assert transfer.received_bytes == encoded.size


def test_expired_timeout_gives_bytes_or_a_timeout_error(harness, chunk):
    encoded, expected = chunk
    put(harness, encoded)
    with suppress(TierTimeoutError):
        open_verified(harness.source, expected, timeout_s=1e-6).release()


def test_read_updates_the_cost_estimate(harness, chunk):
    encoded, expected = chunk
    put(harness, encoded)
    before = harness.source.meter.estimate().samples
    open_verified(harness.source, expected, timeout_s=TIMEOUT_S).release()
    assert harness.source.meter.estimate().samples > before


def test_probe_updates_the_cost_estimate(harness):
    harness.source.probe()
    cost = harness.source.meter.estimate()
    assert cost.samples >= 1 and cost.latency_ms > 0 and cost.bytes_per_ms > 0


def test_closed_tier_refuses_calls(harness, chunk):
    encoded, expected = chunk
    put(harness, encoded)
    harness.source.close()
    harness.source.close()
    calls = [
        lambda: harness.source.get(expected.key, expected.size, timeout_s=1),
        lambda: harness.source.stat(expected.key, timeout_s=1),
    ]
    if harness.writer is harness.source:
        calls.append(lambda: put(harness, encoded))
    for call in calls:
        with pytest.raises(TierClosedError):
            call()


# The remaining tests apply to tiers with a capacity.


def test_capacity_is_exact_across_restarts(open_bounded_tier):
    size = sample(0)[0].size
    cap = 3 * size + size // 2
    tier = open_bounded_tier(cap)
    for round_ in range(3):
        for seed in range(8):
            encoded, _ = sample(30_000 + 8 * round_ + seed)
            tier.put(encoded.key, encoded.parts, timeout_s=TIMEOUT_S)
            assert tier.used == len(tier.objects()) * size <= cap
        keys_before = tier.objects()
        tier = open_bounded_tier(cap)
        # After a restart, the SSD tier has its files and the RAM tier is empty.
        assert tier.used == len(tier.objects()) * size <= cap
        assert set(tier.objects()) <= set(keys_before)


def test_borrowed_objects_are_kept_and_counted(open_bounded_tier):
    objects = [sample(40_000 + seed) for seed in range(3)]
    size = objects[0][0].size
    tier = open_bounded_tier(2 * size)
    for encoded, _ in objects[:2]:
        tier.put(encoded.key, encoded.parts, timeout_s=TIMEOUT_S)
    held = [open_verified(tier, expected, timeout_s=TIMEOUT_S) for _, expected in objects[:2]]
    with pytest.raises(TierFullError):
        tier.put(objects[2][0].key, objects[2][0].parts, timeout_s=TIMEOUT_S)
    # A removed object counts against the capacity until it is released.
    tier.remove(objects[0][0].key, timeout_s=TIMEOUT_S)
    assert tier.used == 2 * size and bytes(held[0].view.data) == objects[0][0].to_bytes()
    with pytest.raises(TierFullError):
        tier.put(objects[2][0].key, objects[2][0].parts, timeout_s=TIMEOUT_S)
    held[0].release()
    assert tier.used == size
    tier.put(objects[2][0].key, objects[2][0].parts, timeout_s=TIMEOUT_S)
    assert tier.used == 2 * size and bytes(held[1].view.data) == objects[1][0].to_bytes()
    held[1].release()
    assert tier.occupancy().readers == 0


def test_unused_object_is_evicted_first(open_bounded_tier):
    objects = [sample(50_000 + seed) for seed in range(4)]
    tier = open_bounded_tier(3 * objects[0][0].size)
    for encoded, _ in objects[:3]:
        tier.put(encoded.key, encoded.parts, timeout_s=TIMEOUT_S)
    for _, expected in (objects[0], objects[2]):
        open_verified(tier, expected, timeout_s=TIMEOUT_S).release()
    tier.put(objects[3][0].key, objects[3][0].parts, timeout_s=TIMEOUT_S)
    assert set(tier.objects()) == {objects[index][0].key for index in (0, 2, 3)}


def test_oversized_object_is_refused_without_evicting(open_bounded_tier):
    small, large = sample(60_000, tokens=range(16)), sample(60_001)
    tier = open_bounded_tier(large[0].size - 1)
    tier.put(small[0].key, small[0].parts, timeout_s=TIMEOUT_S)
    with pytest.raises(TierFullError):
        tier.put(large[0].key, large[0].parts, timeout_s=TIMEOUT_S)
    assert tier.objects() == (small[0].key,)


def test_concurrent_reads_writes_and_evictions(open_bounded_tier):
    objects = [sample(70_000 + seed) for seed in range(12)]
    tier = open_bounded_tier(4 * objects[0][0].size)
    seen = Counter[str]()
    failures: list[BaseException] = []

    def store(encoded: EncodedObject, adopt: bool) -> bool:
        if adopt and isinstance(tier, RamTier):
            return tier.adopt(encoded.key, memoryview(bytearray(encoded.to_bytes())), verified=True).created
        return tier.put(encoded.key, encoded.parts, timeout_s=TIMEOUT_S).created

    def work(seed: int) -> None:
        rng = random.Random(seed)
        try:
            for _ in range(250):
                encoded, expected = rng.choice(objects)
                try:
                    if rng.random() < 0.5:
                        seen["created"] += store(encoded, rng.random() < 0.5)
                    else:
                        opened = open_verified(tier, expected, timeout_s=TIMEOUT_S)
                        assert bytes(opened.view.data) == encoded.to_bytes()
                        opened.release()
                        seen["read"] += 1
                except (MissingObjectError, TierFullError) as error:
                    seen[type(error).__name__] += 1
                assert tier.used <= tier.cap
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=work, args=(seed,)) for seed in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(TIMEOUT_S)
    assert not failures, failures
    assert seen["read"] > 10 and seen["created"] > 4 + 10, "nothing was evicted"
    assert tier.used == sum(tier.stat(key, timeout_s=TIMEOUT_S).size for key in tier.objects())
    assert tier.occupancy().readers == 0
