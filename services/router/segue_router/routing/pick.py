"""Pick: order scored candidates, best first. This is the planner's last step.

Predictions are not exact, so candidates within 1 % or 2 ms of the best score count as tied. With scores of 300, 302 and
310 ms, the first two are tied. A tie goes to the worker with the longest prefix in device pages, and then to a
rendezvous hash of request and worker. The hash keeps routers with the same view from all choosing one worker, and
unlike a random choice it is reproducible.

For a burst of requests with a common prefix, `bursts` supplies a `TieBreak` that changes the width and order of a tie.
Its `window_ms` widens the tie, `min_cached_tokens` keeps shorter prefixes out, and `key` and `offset` set the order.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple

from blake3 import blake3

from segue.protocol.messages import Candidate, Tier
from segue_router.routing.plan import DEFAULT_TIEBREAK, TieBreak

NEAR_TIE_RATIO = 0.01
NEAR_TIE_MS = 2.0
_MASK_64 = 2**64 - 1


def rank(
    request_id: str,
    candidates: Collection[Candidate],
    avoid: Collection[str] = (),
    tiebreak: TieBreak = DEFAULT_TIEBREAK,
) -> list[Candidate]:
    """Order candidates, best first. The result does not depend on their input order.

    Args:
        request_id: The tie-break key, unless `tiebreak` names another.
        candidates: Scored candidates, possibly several per worker.
        avoid: Workers that recently failed this request. They rank behind all others.
        tiebreak: How to order near ties.
    """
    tied, others = _split_ties(candidates, avoid, tiebreak)
    workers = _hash_order(tied, tiebreak.key or request_id)
    if tiebreak == DEFAULT_TIEBREAK:
        # On a fast device a few pages save less time than the tie is wide, but reusing them also saves memory.
        gpu_tokens = {candidate.worker: candidate.cached_tokens for candidate in tied if candidate.tier is Tier.GPU}
        workers.sort(key=lambda worker: -gpu_tokens.get(worker, 0))

    # Rotate the order by `offset`: with an offset of 1, the workers a, b, c rank as b, c, a.
    places = {worker: (place - tiebreak.offset) % len(workers) for place, worker in enumerate(workers)}
    return sorted(tied, key=lambda candidate: places[candidate.worker]) + others


def favor_least_used(
    candidates: Collection[Candidate], avoid: Collection[str], tiebreak: TieBreak, counts: Mapping[str, int]
) -> TieBreak:
    """Return `tiebreak` rotated so that `rank` starts with the tied worker that has had the fewest requests.

    `counts` has the number of the burst's requests that each worker has had.
    """
    tied = _split_ties(candidates, avoid, tiebreak).tied
    usage = [counts.get(worker, 0) for worker in _hash_order(tied, tiebreak.key)]
    return replace(tiebreak, offset=usage.index(min(usage)) if usage else 0)


def tie_limit_ms(best_ms: float) -> float:
    """Return the highest score that still ties with `best_ms`."""
    return best_ms + max(best_ms * NEAR_TIE_RATIO, NEAR_TIE_MS)


def rendezvous_hash(key: str, worker: str) -> int:
    """Return a 64-bit hash that orders workers differently for each key and identically in every process."""
    # This is the SplitMix64 finalizer (Steele et al., 2014), which is cheaper than hashing each pair of strings.
    value = ((_hash_string(key) ^ _hash_string(worker)) + 0x9E3779B97F4A7C15) & _MASK_64
    value = ((value ^ (value >> 30)) * 0xBF58476D1CE4E5B9) & _MASK_64
    value = ((value ^ (value >> 27)) * 0x94D049BB133111EB) & _MASK_64
    return value ^ (value >> 31)


@lru_cache(maxsize=65_536)
def _hash_string(text: str) -> int:
    return int.from_bytes(blake3(text.encode()).digest(8), "little")


def _hash_order(candidates: Sequence[Candidate], key: str) -> list[str]:
    return sorted({candidate.worker for candidate in candidates}, key=lambda worker: rendezvous_hash(key, worker))


class _Ties(NamedTuple):
    """The candidates that tie with the best, and all others. Both lists are sorted by score."""

    tied: list[Candidate]
    others: list[Candidate]


def _split_ties(candidates: Collection[Candidate], avoid: Collection[str], tiebreak: TieBreak) -> _Ties:
    def sort_key(candidate: Candidate) -> tuple[bool, float, str, Tier, int, str]:
        """Put workers to avoid last. The identity makes the order of equal scores independent of the input's order."""
        identity = (candidate.worker, candidate.tier, candidate.cached_tokens, candidate.fingerprint)
        return (candidate.worker in avoid, candidate.score_ms, *identity)

    ties = _Ties(tied=[], others=[])
    if not candidates:
        return ties

    ordered = sorted(candidates, key=sort_key)
    best = ordered[0]
    limit_ms = max(tie_limit_ms(best.score_ms), best.score_ms + tiebreak.window_ms)
    for candidate in ordered:
        is_close = candidate.score_ms <= limit_ms and candidate.cached_tokens >= tiebreak.min_cached_tokens
        # A worker to avoid can tie only if every candidate is on such a worker.
        is_equally_preferred = (candidate.worker in avoid) == (best.worker in avoid)
        if is_close and is_equally_preferred:
            ties.tied.append(candidate)
        else:
            ties.others.append(candidate)
    return ties
