"""Prefix bursts: many requests that share a long prefix which is not cached yet, such as a new system prompt.

Routing by TTFT alone handles a burst badly twice. At first every idle worker looks equally good, so each router
chooses a different worker, and all of them prefill the prefix. Later the worker that has the prefix looks best, so it
decodes every request while the other workers idle. The planner applies two rules (docs/routing.md, "Prefix bursts"):

1. Agree (`initial_tiebreak`). Ties for a new prefix are broken by its hash instead of the request id, so independent
   routers choose the same worker.
2. Spread (`BurstPolicy`). After the first few requests, slightly slower workers count as tied too, and the request
   goes to the tied worker that has had the fewest requests of the burst.

Both rules return a `TieBreak`, which tells `pick.rank` which candidates are tied and how to order them. Its `key`
is hashed to order the tied workers, `window_ms` widens the tie, and `min_cached_tokens` keeps shorter prefixes out.

Candidates are ranked and tied by `score_ms`, which is their predicted `ttft_ms` plus a penalty for delaying other
requests. Nearly equal times count as equal: `tie_limit_ms(x)` is x plus 1%, or plus 2 ms if that is more.

For example, a burst shares a prefix of 8,000 tokens, whose prefill takes 800 ms. Spreading may cost half of that:

    worker   source of the prefix   score    tied with the best?
    a        its device             100 ms   It is the best.
    b        a restore from a       300 ms   Yes, because it has the prefix and is within 100 + 400 ms.
    c        none, but it is idle   850 ms   No.

If workers could not restore the prefix quickly and only a had it, c would be asked to prefill an extra copy. The tie
would then be widened to `tie_limit_ms(850)` = 858.5 ms.

A `Burst` has the `chunk_hashes` of its first request. `burst.workers` has one item for each request so far, so its
length is the size of the burst. `config.RoutingConfig` describes the thresholds.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from segue.protocol.messages import Candidate, Tier
from segue_router.routing.feedback import Burst
from segue_router.routing.fleet import Fleet
from segue_router.routing.match import PrefixMatch
from segue_router.routing.pick import tie_limit_ms
from segue_router.routing.plan import DEFAULT_TIEBREAK, TieBreak
from segue_router.routing.score import predict_ttft_ms

_ABANDONED_MS = 250.0  # A prefill that is this late has probably been abandoned.
_MIN_FETCH_SPEEDUP = 4.0  # If fetching a prefix is this many times faster than prefill, only one worker prefills it.
_SPREAD_SLACK = 0.5  # Spreading may delay a request by this share of the prefill time that the cache saves it.


def initial_tiebreak(match: PrefixMatch, prefill_ms_per_token: float, min_prefill_ms: float) -> TieBreak:
    """Break ties by the first uncached chunk if the uncached chunks take at least `min_prefill_ms` to prefill."""
    chain = match.prompt.chain
    # Find the longest prefix that is cached anywhere. `stored_tokens` is the longest in any RAM, on any SSD or in S3.
    # `local_tokens` has each worker's longest on its own device, in its RAM or on its SSD.
    cached = max([match.stored_tokens, *match.local_tokens.values()])
    new_tokens = chain.full_end - cached  # Up to the end of the prompt's last whole chunk.
    if new_tokens <= 0 or new_tokens * prefill_ms_per_token < min_prefill_ms:
        return DEFAULT_TIEBREAK
    first_new_chunk = next(chunk for chunk in chain.chunks if chunk.end > cached)
    return TieBreak(key=first_new_chunk.hash)


def burst_tokens(match: PrefixMatch, fleet: Fleet, now_ms: float) -> int:
    """Return the length of the prefix that a prompt shares with the first request of an active burst, or 0."""
    chunks = match.prompt.chain.chunks
    burst = fleet.bursts.find(chunks, now_ms)
    if burst is None:
        return 0
    return max((chunk.end for chunk in chunks if chunk.hash in burst.chunk_hashes), default=0)


@dataclass(frozen=True)
class BurstPolicy:
    """Decides whether one request belongs to a burst, and whether a less used worker should get it.

    Attributes:
        match: The request and its cached prefixes.
        ranked: Its candidates for that model variant, best first.
        fleet: The router's view of the workers.
        now_ms: The router's clock.
    """

    match: PrefixMatch
    ranked: Sequence[Candidate]
    fleet: Fleet
    now_ms: float

    def burst(self, tiebreak: TieBreak) -> Burst | None:
        """Return the burst that the request belongs to, or the one that it starts if it is offered."""
        chunks = self.match.prompt.chain.chunks
        burst = self.fleet.bursts.find(chunks, self.now_ms)
        if burst is None and tiebreak.key:  # `initial_tiebreak` sets a key only for a long, new prefix.
            hashes = frozenset(chunk.hash for chunk in chunks)
            return Burst(tiebreak.key, hashes, self.now_ms + self.fleet.config.burst_window_ms)
        return burst

    def spread(self, burst: Burst) -> TieBreak | None:
        """Return a tie wide enough to include the workers that should share the burst, or None to route normally."""
        best = self.ranked[0]
        chunk_tokens = self.match.prompt.chain.chunking.chunk_tokens
        tokens = best.cached_tokens - best.cached_tokens % chunk_tokens  # Other workers can fetch only whole chunks.
        if len(burst.workers) <= self.fleet.config.burst_min_requests or not self._is_long(tokens):
            return None

        window_ms = _SPREAD_SLACK * tokens * best.prefill_ms_per_token
        extra_copy = self._candidate_for_extra_copy(tokens, window_ms)
        if extra_copy is not None:
            # Widen the tie until it includes a worker that will prefill the prefix again.
            return TieBreak(burst.key, window_ms=tie_limit_ms(extra_copy.score_ms) - best.score_ms)
        # Share the burst among the workers that have the prefix or can restore it.
        return TieBreak(burst.key, window_ms=window_ms, min_cached_tokens=tokens)

    def _candidate_for_extra_copy(self, tokens: int, window_ms: float) -> Candidate | None:
        """Return an idle worker that should prefill the prefix again, because too few have it and fetching is slow.

        Args:
            tokens: The length of the prefix.
            window_ms: How much slower than the best candidate a worker may be, and still share the burst.
        """
        best = self.ranked[0]
        if tokens > burst_tokens(self.match, self.fleet, self.now_ms):
            return None  # The request continues its own conversation, which the rest of the burst does not share.
        if self._is_worth_fetching(tokens):
            return None  # Other workers can restore the prefix from a peer instead.

        sharing = {
            candidate.worker
            for candidate in self.ranked
            if candidate.cached_tokens >= tokens and candidate.score_ms <= best.score_ms + window_ms
        }
        if len(sharing | self._device_holders(tokens)) >= self._max_copies():
            return None

        for candidate in self.ranked:
            # The worker must be idle, and not much slower at a full prefill than the best worker would be.
            # The limit is a time without a penalty, so it is compared with `ttft_ms` and not with `score_ms`.
            limit_ms = min(self._idle_full_prefill_ms(candidate), self._idle_full_prefill_ms(best) + window_ms)
            if candidate.worker not in sharing and candidate.ttft_ms <= tie_limit_ms(limit_ms):
                return candidate
        return None

    def _device_holders(self, tokens: int) -> set[str]:
        """Return the workers that have the prefix in device pages, or are prefilling it on time."""
        # By worker, `gpu` has the longest prefix in device pages, and `inflight` the prefixes in running prefills.
        holders = {worker for worker, prefix in self.match.gpu.items() if prefix.tokens >= tokens}
        for worker, prefixes in self.match.inflight.items():
            if any(prefix.tokens >= tokens and prefix.ready_ms >= self.now_ms - _ABANDONED_MS for prefix in prefixes):
                holders.add(worker)
        return holders

    def _is_worth_fetching(self, tokens: int) -> bool:
        """Return whether a worker like the best one can fetch this many tokens much faster than prefill them."""
        best = self.ranked[0]
        view = self.fleet.views()[best.worker]
        costs = view.costs
        if Tier.PEER not in costs.source_tiers:
            return False
        if not any(cost.tier in (Tier.RAM, Tier.SSD) for cost in view.heartbeat.tiers):
            return False  # Peers read from RAM or SSD, so this worker could not serve them.

        size = self.match.restore_bytes(tokens)
        fetch_ms = costs.transfer_ms(Tier.PEER, size) + costs.device_copy_ms(size)
        return tokens * best.prefill_ms_per_token >= _MIN_FETCH_SPEEDUP * fetch_ms

    def _is_long(self, tokens: int) -> bool:
        """Return whether a prefix takes so long to prefill that the rules for bursts apply."""
        return tokens * self.ranked[0].prefill_ms_per_token >= self.fleet.config.coalesce_min_prefill_ms

    def _max_copies(self) -> int:
        return min(self.fleet.config.prefix_copies, len({candidate.worker for candidate in self.ranked}))

    def _idle_full_prefill_ms(self, candidate: Candidate) -> float:
        """Return the TTFT on the candidate's worker if it were idle and prefilled the whole prompt."""
        return predict_ttft_ms(
            queue_ms=0.0,
            load_ms=0.0,
            restore_ms=0.0,
            compute_tokens=self.match.prompt_tokens,
            prefill_ms_per_token=candidate.prefill_ms_per_token,
            first_token_ms=candidate.first_token_ms,
        )
