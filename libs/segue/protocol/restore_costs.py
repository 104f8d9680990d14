"""The choice between restoring KV cache and prefilling it. Routers and workers share it, so that they agree.

A restore runs beside the device, but a prefill slows every other stream on it. On a busy worker, prefill time therefore
counts twice. The factor does not grow with the batch, because the request itself has to wait for a slow restore.

For example, 50,000 tokens take 2 s to prefill. An idle worker restores them if that takes at most 2 s. A busy worker
whose queue is 0.5 s long accepts a restore of up to 0.5 + 2 * 2 = 4.5 s.
"""

from __future__ import annotations

from typing import Protocol

_BUSY_WORKER_FACTOR = 2
_PREFETCH_FACTOR = 10
_ATTENTION_DOUBLING_TOKENS = 131_072
"""The prompt length at which attention is assumed to double the time per token.

The true value depends on the model, and is about 60,000 for an 8B model.
"""


class LinearCost(Protocol):
    """The time to read from a tier, as a latency plus the size divided by a bandwidth."""

    @property
    def latency_ms(self) -> float: ...

    @property
    def bytes_per_ms(self) -> float: ...


def prefill_cost_factor(other_requests: int, *, prefetch: bool) -> int:
    """Return how many times the duration of a prefill counts against that of a restore.

    No client waits for a prefetch, because its stream usually still runs elsewhere. It therefore prefers a restore
    strongly, even on a worker that is idle just now.
    """
    if prefetch:
        return _PREFETCH_FACTOR
    return _BUSY_WORKER_FACTOR if other_requests else 1


def max_restore_ms(prefill_ms: float, queue_ms: float, factor: int) -> float:
    """Return the longest restore that is preferred to a prefill of the same tokens.

    Args:
        prefill_ms: The time to prefill them.
        queue_ms: The wait before that prefill could start. A restore overlaps with it.
        factor: The result of `prefill_cost_factor`.
    """
    return queue_ms + factor * prefill_ms


def extrapolate_prefill(ms_per_token: float, measured_tokens: int, prompt_tokens: int) -> float:
    """Return the mean time per token of a prompt that is longer than the longest one that was measured.

    Attention makes the time per token grow linearly with the length. A fresh worker has timed only a few hundred
    tokens, and at that rate a long prefill would seem to beat any restore.
    """
    return ms_per_token * (_ATTENTION_DOUBLING_TOKENS + prompt_tokens) / (_ATTENTION_DOUBLING_TOKENS + measured_tokens)


def remote_read_ms(peer: LinearCost, store: LinearCost, *, peer_bytes: int, store_bytes: int, both_bytes: int) -> float:
    """Predict the time to read from peers and the object store at once.

    The calculation first assigns `both_bytes` to the store, and then moves bytes to the peers until both tiers finish
    together or none are left to move. Take two tiers without latency that each read 1 byte per ms, 10 bytes that only
    peers have, and 30 that both have. The peers would take 10 ms and the store 30 ms. Moving 10 bytes gives 20 ms each.

    Args:
        peer: The cost of reading from peers.
        store: The cost of reading from the object store.
        peer_bytes: The bytes that only peers have.
        store_bytes: The bytes that only the object store has.
        both_bytes: The bytes that both have. They are divided so that both tiers finish together, if possible.
    """
    # A router calls this for every chunk of a prompt, so it avoids `min`, `max` and helper functions.
    peer_ms = peer.latency_ms + peer_bytes / peer.bytes_per_ms
    store_ms = store.latency_ms + (store_bytes + both_bytes) / store.bytes_per_ms
    if not store_bytes and not both_bytes:
        return peer_ms if peer_bytes else 0.0
    if store_ms <= peer_ms:  # Moving bytes to the peers would not help.
        return peer_ms if peer_bytes else store_ms
    # Each moved byte narrows the gap from both sides: it adds to the peers' time and subtracts from the store's.
    moved_bytes = (store_ms - peer_ms) / (1 / peer.bytes_per_ms + 1 / store.bytes_per_ms)
    if moved_bytes < both_bytes:
        return peer_ms + moved_bytes / peer.bytes_per_ms
    # The peers read all of `both_bytes`. The store still finishes last, unless it has nothing left to read.
    if store_bytes:
        return store_ms - both_bytes / store.bytes_per_ms
    return peer_ms + both_bytes / peer.bytes_per_ms
