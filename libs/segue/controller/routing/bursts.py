"""Prefix bursts: many requests that share a long prefix which is not cached yet, such as a new system prompt.

Routing by TTFT alone handles a burst badly twice. At first every idle worker looks equally good, so all of them prefill
the same prefix. Later the worker that has the prefix looks best, so it decodes for everyone while the rest idle.
Three rules prevent this (docs/routing.md, "Prefix bursts"):

1. Agree: ties for a new prefix are broken by its hash, so that independent routers choose the same *leaders*.
2. Hold: once `prefix_copies` leaders are prefilling it, further requests wait until peers can fetch it.
3. Spread: then each request goes to the worker that has received the fewest requests of the burst.

`BurstPolicy` makes these decisions during planning. `PrefixHolds` is the router machine's list of waiting requests.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from segue.controller.feedback import Burst
from segue.controller.protocol import Candidate, Heartbeat, Process, Tier, short_hash
from segue.controller.routing.calibration import RESTORE_TIERS
from segue.controller.routing.fleet import Fleet
from segue.controller.routing.match import Prefix, PrefixMatch
from segue.controller.routing.pick import tie_limit_ms
from segue.controller.routing.plan import DEFAULT_TIEBREAK, HeldPrefix, Hold, TieBreak
from segue.controller.routing.score import predict_ttft_ms

HOLD_GRACE_MS = 250.0  # Time for a leader to copy a finished prefix to RAM and report it.
_MIN_FETCH_SPEEDUP = 4.0  # Waiting pays only if fetching the prefix is this much faster than prefilling it.
_SPREAD_SLACK = 0.5  # Spreading may delay a request by this share of the prefill time that the cache saves it.


def initial_tiebreak(
    match: PrefixMatch, held: HeldPrefix | None, prefill_ms_per_token: float, min_prefill_ms: float
) -> TieBreak:
    """Break ties by the first uncached chunk if the uncached chunks take at least `min_prefill_ms` to prefill."""
    if held is not None:
        return TieBreak(held.prefix)
    chain = match.variant.chain
    cached = max([match.stored_tokens, *match.local_tokens.values()])
    new_tokens = chain.full_end - cached
    if new_tokens <= 0 or new_tokens * prefill_ms_per_token < min_prefill_ms:
        return DEFAULT_TIEBREAK
    return TieBreak(next(chunk.hash for chunk in chain.chunks if chunk.end > cached))


def burst_tokens(match: PrefixMatch, fleet: Fleet, now_ms: float) -> int:
    """Return the length of the prefix that a prompt shares with the first request of an active burst, or 0."""
    chunks = match.variant.chain.chunks
    if (burst := fleet.active_burst(chunks, now_ms)) is None:
        return 0
    return max((chunk.end for chunk in chunks if chunk.hash in burst.chunk_hashes), default=0)


@dataclass(frozen=True)
class BurstPolicy:
    """Decides whether one request is held or spread.

    Attributes:
        match: The request and its cached prefixes.
        ranked: Its candidates for that model variant, best first.
        held: The prefix for which it has already waited, if any.
        fleet: The router's view of the workers.
        now_ms: The router's clock.
    """

    match: PrefixMatch
    ranked: Sequence[Candidate]
    held: HeldPrefix | None
    fleet: Fleet
    now_ms: float

    def is_leader(self) -> bool:
        """Return whether the best candidate prefills so much that other requests may wait for it."""
        return self._is_long(self.match.variant.chain.full_end - self.ranked[0].cached_tokens)

    def burst(self, tiebreak: TieBreak) -> Burst | None:
        """Return the burst that the request belongs to, or the one that it starts if it is offered."""
        chunks = self.match.variant.chain.chunks
        burst = self.fleet.active_burst(chunks, self.now_ms)
        if burst is None and tiebreak.key:
            hashes = frozenset(chunk.hash for chunk in chunks)
            return Burst(tiebreak.key, hashes, self.now_ms + self.fleet.knobs.burst_window_ms)
        return burst

    def hold(self) -> Hold | None:
        """Return the prefix that the request should wait for, or None if it should be offered now."""
        best, held = self.ranked[0], self.held
        if held is None and not self.match.inflight:
            return None
        cached = best.cached_tokens
        if held is not None and cached >= held.tokens:
            if self._is_fetchable(held.tokens):
                return None
            cached = 0  # Only the leaders could serve the request so far; wait until other workers can too.

        # For a request that is already waiting, one surviving leader is enough.
        required = self._max_copies() if held is None else 1
        longer = self._prefixes_beyond(cached)
        if len(longer) < required:
            return None
        target = sorted((max(prefixes) for prefixes in longer.values()), reverse=True)[required - 1]
        ready_ms = {
            worker: min(prefix for prefix in prefixes if prefix.tokens >= target.tokens).ready_ms
            for worker, prefixes in longer.items()
            if max(prefixes).tokens >= target.tokens
        }
        if held is None and self.match.inflight.keys().isdisjoint(ready_ms):
            return None
        leaders = [self.fleet.views()[worker].heartbeat for worker in sorted(ready_ms)]
        if not self._is_worth_fetching(target.tokens - cached, leaders):
            return None

        max_wait_ms = self._unqueued_ms(best, cached)
        budget_ms = max_wait_ms if held is None else held.remaining_wait_ms
        remaining_ms = max(0.0, min(ready_ms.values()) - self.now_ms)
        if budget_ms <= 0 or remaining_ms > budget_ms:
            return None
        processes = tuple((leader.worker, leader.epoch) for leader in leaders)
        return Hold(target.hash, target.tokens, processes, min(remaining_ms + HOLD_GRACE_MS, budget_ms), max_wait_ms)

    def spread(self, burst: Burst) -> TieBreak | None:
        """Return a tie wide enough to include the workers that should share the burst, or None to route normally."""
        best = self.ranked[0]
        if self.held is not None:
            tokens = self.held.tokens
        elif len(burst.workers) > self.fleet.knobs.burst_min_requests:
            tokens = self._whole_chunks(best.cached_tokens)
        else:
            return None
        if best.cached_tokens < tokens or not self._is_long(tokens):
            return None
        window_ms = _SPREAD_SLACK * tokens * best.prefill_ms_per_token
        if self.held is None and (extra := self._extra_leader(tokens, window_ms)):
            return TieBreak(burst.key, window_ms=tie_limit_ms(extra.score_ms) - best.score_ms)
        return TieBreak(burst.key, window_ms=window_ms, min_cached_tokens=tokens)

    def _extra_leader(self, tokens: int, window_ms: float) -> Candidate | None:
        """Return an idle worker that should prefill the prefix again because too few have it and fetching is slow."""
        best = self.ranked[0]
        if tokens > burst_tokens(self.match, self.fleet, self.now_ms):
            return None  # The request continues its own conversation, which the rest of the burst does not share.
        if self._is_worth_fetching(tokens, [self.fleet.views()[best.worker].heartbeat]):
            return None
        serving = {
            candidate.worker
            for candidate in self.ranked
            if candidate.cached_tokens >= tokens and candidate.score_ms <= best.score_ms + window_ms
        }
        if len(serving | self._prefixes_beyond(tokens - 1).keys()) >= self._max_copies():
            return None
        for candidate in self.ranked:
            limit_ms = min(self._unqueued_ms(candidate, 0), self._unqueued_ms(best, 0) + window_ms)
            if candidate.worker not in serving and candidate.ttft_ms <= tie_limit_ms(limit_ms):
                return candidate
        return None

    def _prefixes_beyond(self, tokens: int) -> dict[str, list[Prefix]]:
        """Return each worker's prefixes longer than `tokens` that are in GPU pages, or in flight and not overdue."""
        longer: dict[str, list[Prefix]] = {}
        for worker, prefixes in self.match.inflight.items():
            for prefix in prefixes:
                if prefix.tokens > tokens and prefix.ready_ms >= self.now_ms - HOLD_GRACE_MS:
                    longer.setdefault(worker, []).append(prefix)
        chunk_hashes = {chunk.end: chunk.hash for chunk in self.match.variant.chain.chunks}
        for worker, prefix in self.match.gpu.items():
            # Peers fetch whole chunks, so a prefix that ends inside a chunk would never be reported as fetchable.
            end = self._whole_chunks(prefix.tokens)
            if end > tokens and end in chunk_hashes:
                longer.setdefault(worker, []).append(Prefix(end, chunk_hashes[end], self.now_ms))
        return longer

    def _whole_chunks(self, tokens: int) -> int:
        """Round a prefix length down to the end of a full chunk."""
        return tokens - tokens % self.match.variant.chain.chunking.chunk_tokens

    def _is_fetchable(self, tokens: int) -> bool:
        """Return whether some worker can restore this prefix from RAM or a farther tier."""
        return any(candidate.tier in RESTORE_TIERS and candidate.cached_tokens >= tokens for candidate in self.ranked)

    def _is_worth_fetching(self, tokens: int, leaders: Sequence[Heartbeat]) -> bool:
        """Return whether the best worker can fetch this many tokens from the leaders much faster than prefill them."""
        best = self.ranked[0]
        costs = self.fleet.views()[best.worker].costs
        if Tier.PEER not in costs.source_tiers or tokens < costs.break_even_tokens[Tier.PEER]:
            return False
        if not any(cost.tier in (Tier.RAM, Tier.SSD) for leader in leaders for cost in leader.tiers):
            return False
        size = self.match.restore_bytes(tokens)
        fetch_ms = costs.transfer_ms(Tier.PEER, size) + costs.device_copy_ms(size)
        return self._is_long(tokens) and tokens * best.prefill_ms_per_token >= _MIN_FETCH_SPEEDUP * fetch_ms

    def _is_long(self, tokens: int) -> bool:
        return tokens * self.ranked[0].prefill_ms_per_token >= self.fleet.knobs.coalesce_min_prefill_ms

    def _max_copies(self) -> int:
        return min(self.fleet.knobs.prefix_copies, len({candidate.worker for candidate in self.ranked}))

    def _unqueued_ms(self, candidate: Candidate, cached_tokens: int) -> float:
        """Return the TTFT on the candidate's worker if it were idle and prefilled everything after `cached_tokens`."""
        uncached = self.match.prompt_tokens - cached_tokens
        return predict_ttft_ms(0.0, 0.0, 0.0, uncached, candidate.prefill_ms_per_token, candidate.first_token_ms)


class PrefixHolds:
    """The requests that are waiting for a prefix, in arrival order."""

    def __init__(self) -> None:
        self._holds: dict[str, Hold] = {}

    def __len__(self) -> int:
        return len(self._holds)

    def __contains__(self, request_id: str) -> bool:
        return request_id in self._holds

    @property
    def prefixes(self) -> Collection[str]:
        """The hashes of all awaited prefixes."""
        return dict.fromkeys(hold.prefix for hold in self._holds.values()).keys()

    def add(self, request_id: str, hold: Hold) -> None:
        """Start holding a request."""
        self._holds[request_id] = hold

    def remove(self, request_id: str) -> bool:
        """Stop holding a request and return whether it was held."""
        return self._holds.pop(request_id, None) is not None

    def led_by(self, process: Process) -> tuple[str, ...]:
        """Return the requests that wait for any prefix from this worker process."""
        return tuple(request_id for request_id, hold in self._holds.items() if process in hold.leaders)

    def waiting_for(self, process: Process, prefixes: Collection[str]) -> tuple[str, ...]:
        """Return the requests that wait for one of these prefixes from this worker process."""
        return tuple(request_id for request_id in self.led_by(process) if self._holds[request_id].prefix in prefixes)


def updated_prefixes(heartbeat: Heartbeat, awaited: Collection[str]) -> tuple[str, ...]:
    """Return the awaited prefixes that a heartbeat reports as fetchable from RAM or SSD, or as abandoned."""
    if not awaited:
        return ()
    added = {key for held in heartbeat.held for key in held.added}
    fetchable = [prefix for prefix in awaited if short_hash(prefix) in added] if added else []
    # A prefix that has only moved from INFLIGHT to GPU is listed as both gone and resident.
    present_hashes = {resident.hash for resident in heartbeat.resident if resident.hash in awaited}
    removed = awaited if heartbeat.snapshot else [gone.hash for gone in heartbeat.gone if gone.hash in awaited]
    abandoned = [prefix for prefix in removed if prefix not in present_hashes]
    return tuple(dict.fromkeys(fetchable + abandoned))
