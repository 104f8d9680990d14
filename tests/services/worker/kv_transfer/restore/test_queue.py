"""The restores after a crash, for an 8B model on an H100, in logical time."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import pytest

from segue.protocol.restore_costs import max_restore_ms, prefill_cost_factor
from segue_worker.kv_transfer.restore.queue import QueuedRestore, RestoreQueue

CHUNK_TOKENS = 256
KV_BYTES_PER_TOKEN = 131_072
CHUNK_BYTES = CHUNK_TOKENS * KV_BYTES_PER_TOKEN
STREAMS = (100_000, 65_000, 30_000)  # Their lengths in tokens.
SLACK_MS = 300
PRIOR_BYTES_PER_MS = 3e6
FIRST_SAMPLE_MS = 1_500.0


def prefill_ms(start: int, end: int) -> float:
    """A fixed cost for each token, plus attention, which grows with the token's position."""
    return 0.04 * (end - start) + 6.55e-7 * (end**2 - start**2)


@dataclass
class Link:
    """The worker's estimate of its bandwidth."""

    bytes_per_ms: float = PRIOR_BYTES_PER_MS


@dataclass
class Reads:
    link: Link
    chunks: int

    def predict_ms(self) -> float:
        return self.chunks * CHUNK_BYTES / self.link.bytes_per_ms

    def note_chunk_started(self) -> None:
        self.chunks -= 1


def enqueue(
    queue: RestoreQueue, link: Link, tokens: int, *, now_s: float = 0.0, prefetch: bool = False, prefix: str = ""
) -> QueuedRestore:
    chunks = tokens // CHUNK_TOKENS
    hashes = [f"{prefix or tokens} {index}" for index in range(chunks)]
    restore = QueuedRestore(Reads(link, chunks), hashes, now_s, prefetch=prefetch)
    queue.add(restore)
    return restore


class Recovery(NamedTuple):
    """The gap in each stream's output, and the streams that were prefilled. A stream is named by its length."""

    gaps_ms: dict[int, float]
    prefilled: set[int]


def recover(streams: Sequence[int], bytes_per_ms: float, *, prefetch: bool = False) -> Recovery:
    """Move streams to a fresh, busy worker."""
    queue = RestoreQueue()
    link = Link()
    running = {tokens: enqueue(queue, link, tokens, prefetch=prefetch) for tokens in streams}
    factor = prefill_cost_factor(3, prefetch=prefetch)
    gaps_ms: dict[int, float] = {}
    prefilled: set[int] = set()
    now_ms = device_free_ms = 0.0
    while running:
        if now_ms >= FIRST_SAMPLE_MS:
            link.bytes_per_ms = bytes_per_ms
        for tokens, restore in list(running.items()):
            rest_ms = prefill_ms(tokens - restore.reads.chunks * CHUNK_TOKENS, tokens)
            restore.max_remaining_ms = SLACK_MS + max_restore_ms(rest_ms, 0.0, factor)
            if not restore.reads.chunks:
                gaps_ms[tokens] = now_ms
            elif not queue.is_in_time(restore):
                device_free_ms = max(device_free_ms, now_ms) + rest_ms
                gaps_ms[tokens] = device_free_ms
                prefilled.add(tokens)
            else:
                continue
            queue.discard(running.pop(tokens))
        for restore in running.values():
            if queue.is_first(restore):
                restore.note_chunk_started()
        now_ms += CHUNK_BYTES / bytes_per_ms
    return Recovery(gaps_ms, prefilled)


RECOMPUTE_MS = sum(prefill_ms(0, tokens) for tokens in STREAMS)


def test_on_a_fast_network_all_are_restored_and_short_streams_do_not_wait_for_long_ones():
    gaps_ms, prefilled = recover(STREAMS, bytes_per_ms=2e6)
    assert not prefilled
    # The streams have 3.9, 8.5 and 13.1 GB, and are read one after another at 2 GB/s.
    assert gaps_ms == pytest.approx({30_000: 1_970, 65_000: 6_230, 100_000: 12_780}, rel=0.01)
    assert max(gaps_ms.values()) <= 0.8 * RECOMPUTE_MS


@pytest.mark.parametrize("streams", [STREAMS, STREAMS[::-1]])
def test_on_a_slow_network_some_are_prefilled_while_others_load(streams):
    gaps_ms, prefilled = recover(streams, bytes_per_ms=0.7e6)
    assert set() < prefilled < set(streams)
    assert max(gaps_ms.values()) <= 1.25 * RECOMPUTE_MS


def test_prefetches_are_restored_even_on_a_slow_network():
    assert not recover(STREAMS, bytes_per_ms=0.7e6, prefetch=True).prefilled


def test_a_prefetch_yields_to_any_other_restore():
    queue = RestoreQueue()
    enqueue(queue, Link(), tokens=1_000, prefetch=True)
    assert queue.is_first(enqueue(queue, Link(), tokens=100_000, now_s=60.0))


def test_new_short_restores_do_not_starve_a_long_one():
    queue = RestoreQueue()
    long = enqueue(queue, Link(bytes_per_ms=2e6), tokens=100_000)
    # The long restore needs 6.5 s, and waiting counts half. It thus goes before those that arrive after about 13 s.
    early = enqueue(queue, Link(bytes_per_ms=2e6), tokens=1_000, now_s=5.0)
    assert queue.is_first(early)
    queue.discard(early)
    enqueue(queue, Link(bytes_per_ms=2e6), tokens=1_000, now_s=14.0)
    assert queue.is_first(long)


@pytest.mark.parametrize(("prefix", "in_time"), [("same", True), ("other", False)])
def test_a_restore_does_not_count_a_wait_for_fetches_that_it_shares(prefix, in_time):
    queue = RestoreQueue()
    enqueue(queue, Link(), tokens=65_000, prefix="same")
    second = enqueue(queue, Link(), tokens=65_000, now_s=0.1, prefix=prefix)
    second.max_remaining_ms = 1.5 * second.remaining_ms
    assert queue.is_in_time(second) is in_time


def test_a_restore_with_nothing_to_fetch_is_never_late():
    queue = RestoreQueue()
    enqueue(queue, Link(), tokens=100_000)
    from_ram = enqueue(queue, Link(), tokens=0, prefetch=True)
    from_ram.max_remaining_ms = 1.0
    assert queue.is_in_time(from_ram)
