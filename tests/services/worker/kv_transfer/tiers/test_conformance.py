"""The contract in `tiers.base`, checked on every source: the SSD, a peer and a real S3 server."""

from __future__ import annotations

import io
import itertools
import random
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from segue.continuation.errors import ObjectError, TokenMismatchError
from segue.continuation.keys import ObjectKey
from segue_worker.kv_transfer.tiers.base import ExpectedObject, Source, StorageTier, Transfer
from segue_worker.kv_transfer.tiers.errors import (
    AbortedError,
    MissingObjectError,
    SizeMismatchError,
    TierClosedError,
    TierFullError,
    TierTimeoutError,
)
from segue_worker.kv_transfer.tiers.ssd.tier import SsdTier
from tests.services.worker.kv_transfer.tiers.support.background import NEVER_S, TIMEOUT_S, wait_until
from tests.services.worker.kv_transfer.tiers.support.memory import delivers, read
from tests.services.worker.kv_transfer.tiers.support.samples import Sample, sample
from tests.support.objects import EncodedObject

SEEDS = itertools.count(1)


@dataclass
class Harness:
    """A tier under test.

    Attributes:
        source: The tier to read from.
        writer: The tier that stores the objects. It differs from `source` only for a peer.
        corrupt: Replaces an object's bytes without the tier's knowledge.
        num_rejected: Returns how many corrupt objects the source has counted.
    """

    source: Source
    writer: StorageTier
    corrupt: Callable[[ObjectKey, bytes], None]
    num_rejected: Callable[[], int]


@pytest.fixture(params=["directory", "served", "store"], ids=["ssd", "peer", "object_store"])
def harness(request: pytest.FixtureRequest, tmp_path: Path) -> Harness:
    tier = request.getfixturevalue(request.param)

    def corrupt_file(key: ObjectKey, data: bytes) -> None:
        (tmp_path / "chunks" / key.text).write_bytes(data)

    def corrupt_object(key: ObjectKey, data: bytes) -> None:
        request.getfixturevalue("raw_client").put_object(tier.bucket, key.text, io.BytesIO(data), len(data))

    match request.param:
        case "directory":
            return Harness(tier, tier, corrupt_file, lambda: tier.counts.errors["corrupt"])
        case "served":
            return Harness(tier.peer, tier.directory, corrupt_file, lambda: tier.client.counts.errors["corrupt"])
        case _:
            return Harness(tier, tier, corrupt_object, lambda: tier.counts.errors["corrupt"])


@pytest.fixture
def open_bounded_tier(tmp_path: Path) -> Iterator[Callable[[int], SsdTier]]:
    """A function that opens an SSD tier with a given capacity. Calling it again simulates a restart."""
    tiers: list[SsdTier] = []

    def open_tier(cap: int) -> SsdTier:
        if tiers:
            tiers.pop().close()
        tiers.append(SsdTier(tmp_path / "bounded", cap=cap, stall_s=NEVER_S))
        return tiers[0]

    yield open_tier
    for tier in tiers:
        tier.close()


@pytest.fixture
def chunk() -> Sample:
    return sample(next(SEEDS))


def put(harness: Harness, encoded: EncodedObject):
    return harness.writer.put(encoded.key, encoded.buffers, timeout_s=TIMEOUT_S)


def flip_bit(data: bytes) -> bytes:
    middle = len(data) // 2
    return data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :]


def test_round_trip(harness, chunk):
    encoded, expected = chunk
    assert put(harness, encoded).created
    assert delivers(harness.source, encoded, expected)


def test_put_keeps_an_existing_object(harness, chunk):
    encoded, expected = chunk
    first = put(harness, encoded)
    again = harness.writer.put(encoded.key, [memoryview(bytes(encoded.size))], timeout_s=TIMEOUT_S)
    assert first.created and not again.created
    assert first.size == again.size
    assert delivers(harness.source, encoded, expected)


def test_exactly_one_concurrent_writer_creates_the_object(harness, chunk):
    encoded, expected = chunk
    results = []
    threads = [threading.Thread(target=lambda: results.append(put(harness, encoded))) for _ in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(TIMEOUT_S)
    assert [result.created for result in results].count(True) == 1 and len(results) == 6
    read(harness.source, expected)


def test_missing_object(harness, chunk):
    _, expected = chunk
    with pytest.raises(MissingObjectError):
        read(harness.source, expected)


def test_removal_is_idempotent(harness, chunk):
    encoded, expected = chunk
    put(harness, encoded)
    harness.writer.remove(expected.key, timeout_s=TIMEOUT_S)
    harness.writer.remove(expected.key, timeout_s=TIMEOUT_S)
    with pytest.raises(MissingObjectError):
        read(harness.source, expected)
    assert put(harness, encoded).created


@pytest.mark.matrix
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
    # The tier itself notices a wrong size, and verification notices any other damage.
    with pytest.raises((ObjectError, SizeMismatchError)):
        read(harness.source, expected)
    assert harness.num_rejected() == before + 1
    if isinstance(harness.writer, SsdTier):  # Also if only a peer has read the file.
        wait_until(lambda: not harness.writer.objects())
        assert put(harness, encoded).created and delivers(harness.source, encoded, expected)


def test_token_mismatch_is_rejected(harness, chunk):
    encoded, expected = chunk
    put(harness, encoded)
    wrong = ExpectedObject(
        expected.metadata, expected.group, expected.content, [*expected.tokens[:-1], expected.tokens[-1] ^ 1]
    )
    with pytest.raises(TokenMismatchError):
        read(harness.source, wrong)


def test_corruption_after_verification_is_detected(harness, chunk):
    encoded, expected = chunk
    put(harness, encoded)
    read(harness.source, expected)
    harness.corrupt(encoded.key, flip_bit(encoded.to_bytes()))
    with pytest.raises(ObjectError):
        read(harness.source, expected)


def test_concurrent_readers_get_the_right_objects(harness):
    objects = [sample(20_000 + next(SEEDS)) for _ in range(4)]
    for encoded, _ in objects:
        put(harness, encoded)
    failures: list[BaseException] = []

    def read_some(seed: int) -> None:
        rng = random.Random(seed)
        try:
            for _ in range(6):
                encoded, expected = rng.choice(objects)
                assert delivers(harness.source, encoded, expected)
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=read_some, args=(seed,)) for seed in range(6)]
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

    def poll() -> None:
        try:
            while not (seen and done.is_set()):
                try:
                    read(harness.source, expected)
                    seen.append(True)
                except MissingObjectError:
                    seen.append(False)
        except BaseException as error:
            failures.append(error)

    reader = threading.Thread(target=poll)
    reader.start()
    try:
        for _ in range(5):
            put(harness, encoded)
            harness.writer.remove(encoded.key, timeout_s=TIMEOUT_S)
    finally:
        done.set()
        reader.join(TIMEOUT_S)
    assert seen and not failures, failures


def test_read_reports_its_progress(harness, chunk):
    encoded, expected = chunk
    put(harness, encoded)
    transfer = Transfer()
    read(harness.source, expected, transfer=transfer)
    assert transfer.progress.size == encoded.size


def test_cancelled_read_raises(harness, chunk):
    encoded, expected = chunk
    put(harness, encoded)
    transfer = Transfer()
    transfer.set()
    with pytest.raises(AbortedError):
        read(harness.source, expected, transfer=transfer)


def test_expired_timeout_gives_bytes_or_a_timeout_error(harness, chunk):
    encoded, expected = chunk
    put(harness, encoded)
    with suppress(TierTimeoutError):  # A tier may finish before it checks the time. No other error is allowed.
        read(harness.source, expected, timeout_s=1e-6)


def test_read_updates_the_cost_estimate(harness, chunk):
    encoded, expected = chunk
    put(harness, encoded)
    before = harness.source.meter.estimate().samples
    read(harness.source, expected)
    assert harness.source.meter.estimate().samples > before


@pytest.mark.parametrize("fixture", ["directory", "store"])
def test_a_tier_measures_itself_and_refuses_calls_once_closed(request, fixture, chunk):
    tier = request.getfixturevalue(fixture)
    (encoded, expected) = chunk
    tier.probe()
    cost = tier.meter.estimate()
    assert cost.samples >= 1 and cost.latency_ms > 0 and cost.bytes_per_ms > 0
    tier.close()
    tier.close()
    with pytest.raises(TierClosedError):
        read(tier, expected)
    with pytest.raises(TierClosedError):
        tier.put(encoded.key, encoded.buffers, timeout_s=1)


# The remaining tests apply to the SSD tier, which has a capacity.


def test_capacity_is_exact_across_restarts(open_bounded_tier):
    size = sample(0).encoded.size
    cap = 3 * size + size // 2
    tier = open_bounded_tier(cap)
    for round_ in range(3):
        for seed in range(8):
            encoded, _ = sample(30_000 + 8 * round_ + seed)
            tier.put(encoded.key, encoded.buffers, timeout_s=TIMEOUT_S)
            assert tier.used == len(tier.objects()) * size <= cap
        keys_before = tier.objects()
        tier = open_bounded_tier(cap)
        assert tier.used == len(tier.objects()) * size <= cap
        assert set(tier.objects()) == set(keys_before)


def test_unused_object_is_evicted_first(open_bounded_tier):
    objects = [sample(50_000 + seed) for seed in range(4)]
    tier = open_bounded_tier(3 * objects[0].encoded.size)
    for encoded, _ in objects[:3]:
        tier.put(encoded.key, encoded.buffers, timeout_s=TIMEOUT_S)
    for _, expected in (objects[0], objects[2]):
        read(tier, expected)
    tier.put(objects[3].encoded.key, objects[3].encoded.buffers, timeout_s=TIMEOUT_S)
    assert set(tier.objects()) == {objects[index].encoded.key for index in (0, 2, 3)}


def test_oversized_object_is_refused_without_evicting(open_bounded_tier):
    small = sample(60_000, tokens=range(16))
    large = sample(60_001)
    tier = open_bounded_tier(large.encoded.size - 1)
    tier.put(small.encoded.key, small.encoded.buffers, timeout_s=TIMEOUT_S)
    with pytest.raises(TierFullError):
        tier.put(large.encoded.key, large.encoded.buffers, timeout_s=TIMEOUT_S)
    assert tier.objects() == (small.encoded.key,)


def test_concurrent_reads_writes_and_evictions(open_bounded_tier):
    objects = [sample(70_000 + seed) for seed in range(12)]
    tier = open_bounded_tier(4 * objects[0].encoded.size)
    seen = Counter[str]()
    failures: list[BaseException] = []

    def work(seed: int) -> None:
        rng = random.Random(seed)
        try:
            for _ in range(100):
                encoded, expected = rng.choice(objects)
                try:
                    if rng.random() < 0.5:
                        seen["created"] += tier.put(encoded.key, encoded.buffers, timeout_s=TIMEOUT_S).created
                    else:
                        assert delivers(tier, encoded, expected)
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
    assert seen["read"] > 10
    assert seen["created"] > 4 + 10, "the tier holds four objects, so more than ten must have been evicted"
    assert tier.used == len(tier.objects()) * objects[0].encoded.size
    assert not (tier.counts.errors["failed"] or tier.counts.errors["missing"])
    assert tier.occupancy().readers == 0
