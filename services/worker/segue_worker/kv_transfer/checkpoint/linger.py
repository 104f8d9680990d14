"""Decides how long captured chunks wait before their way to S3 begins. This module does no I/O and reads no clock.

Waiting saves work in two ways. A lookup and a publication cost about as much for one chunk as for sixteen. And the next
turn of an agent often arrives within moments and makes the last turn's tail useless.

A crash loses the waiting chunks, so they wait only while that loss is small: the full chunks together must take less
than `min_tail_prefill_ms` to compute again. A tail adds no more than a running stream's unfinished chunk does. If a
chunk takes 10 ms and the limit is 50 ms:

    time    captured                  what happens
    0.0 s   2 chunks and a tail       They wait.
    0.5 s   1 chunk and a tail        They wait. The admission of their request has dropped the first tail.
    1.0 s   2 chunks                  All are looked up, because five chunks take 50 ms.
    1.2 s   a tail                    It waits, and without a further turn is looked up at 3.2 s.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from segue.protocol.worker_messages import PrefillCost, prefill_ms_per_token
from segue_worker.engines.base import CheckpointRange
from segue_worker.kv_transfer.checkpoint.queue import Checkpoint

LINGER_S = 2.0


def prefill_ms(token_range: CheckpointRange, costs: Sequence[PrefillCost]) -> float:
    """Return the time to compute a range again, which is infinite while the engine has measured no costs."""
    return len(token_range.tokens) * prefill_ms_per_token(costs, token_range.end) if costs else math.inf


def lookups_due_at(waiting: Sequence[Checkpoint], costs: Sequence[PrefillCost], min_prefill_ms: float) -> float:
    """Return the time at which to look up some checkpoints, on the clock of their `waiting_since`."""
    oldest = min(checkpoint.waiting_since for checkpoint in waiting)
    if any(checkpoint.is_window for checkpoint in waiting):  # Its loss can cost the prefill of the whole sequence.
        return oldest
    at_risk_ms = sum(prefill_ms(checkpoint.range, costs) for checkpoint in waiting if not checkpoint.range.tail)
    return oldest + LINGER_S if at_risk_ms < min_prefill_ms else oldest
