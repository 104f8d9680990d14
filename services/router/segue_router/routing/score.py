"""Score: predict the time to first token (TTFT) of each way to run a request. The formula is `predict_ttft_ms`.

Exact scoring looks at every cached chunk of the prompt, which is too slow for a thousand workers. `shortlist` therefore
ranks all workers by a quick estimate, and `Scorer` then builds the candidates of the best few. Code that runs for
every worker compares with `if`, because calls to `min` and `max` are a measurable part of a decision.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from heapq import nsmallest

from segue.protocol.catalog_facts import ChunkEntry
from segue.protocol.messages import Candidate, RankedCandidate, Tier, pages_needed
from segue.protocol.restore_costs import max_restore_ms, prefill_weight
from segue_router.routing.calibration import RESTORE_TIERS, snap_to_median
from segue_router.routing.filters import can_allocate
from segue_router.routing.fleet import Fleet, WorkerView
from segue_router.routing.match import NO_PREFIX, Prefix, PrefixMatch
from segue_router.routing.pick import rendezvous_hash, tie_limit_ms
from segue_router.routing.restore import OfferChains, Restore, possible_restores

_MIN_FIRST_STEP_SHARE = 0.1  # A negative overhead never removes the whole first decode step.
_MAX_DELAYED_REQUESTS = 4  # Bounds how long a request waits for a busy worker that has its prefix.
_MAX_PENALTY_MS = 2**32 - 1  # The penalty must fit its protobuf field, whatever rate a worker reports.


def predict_ttft_ms(
    queue_ms: float,
    load_ms: float,
    restore_ms: float,
    compute_tokens: int,
    prefill_ms_per_token: float,
    first_token_ms: float,
) -> float:
    """Predict the time to first token on one worker (docs/routing.md, "Score").

    Loading runs beside the device and overlaps with queueing, so only the longer of the two counts.

    Args:
        queue_ms: Wait for the work that is already on the worker.
        load_ms: Time to read the cached prefix into host memory, or for a running prefill to produce it.
        restore_ms: Time to copy the prefix from host memory to the device.
        compute_tokens: Prompt tokens that are not cached.
        prefill_ms_per_token: The worker's calibrated prefill rate.
        first_token_ms: The first decode step plus fixed overhead.
    """
    wait_ms = queue_ms if queue_ms > load_ms else load_ms
    return wait_ms + restore_ms + compute_tokens * prefill_ms_per_token + first_token_ms


def penalize_recomputation(
    candidates: Sequence[Candidate], fleet: Fleet, avoid: Collection[str], burst_tokens: int, *, prefetch: bool
) -> list[Candidate]:
    """Charge each candidate for the prefill that another one avoids, once for each request that it would delay.

    By TTFT alone, a request leaves a busy worker as soon as it can compute its history elsewhere a little sooner. In a
    busy fleet that adds work and lengthens every queue. A new prompt and an idle worker are never charged. Neither are
    the first `burst_tokens`, because the rules in `bursts` decide how many workers compute a burst's prefix.

    A prefetch is charged on any worker, by the weight with which it prefers a restore.
    """
    longest = max((candidate.cached_tokens for candidate in candidates if candidate.worker not in avoid), default=0)
    views = fleet.views()
    charged = []
    for candidate in candidates:
        batch_size = views[candidate.worker].batch_size
        if prefetch:
            delayed = prefill_weight(batch_size, prefetch=True) - 1
            avoidable_tokens = longest - candidate.cached_tokens
        else:
            delayed = min(batch_size, _MAX_DELAYED_REQUESTS)
            avoidable_tokens = longest - max(candidate.cached_tokens, burst_tokens)
        penalty_ms = min(delayed * avoidable_tokens * candidate.prefill_ms_per_token, _MAX_PENALTY_MS)
        charged.append(replace(candidate, penalty_ms=int(penalty_ms)) if penalty_ms >= 1 else candidate)
    return charged


@dataclass(slots=True)
class WorkerTerms:
    """The terms that all of a worker's candidates share. `correction` is calibrated over reported prefill rate."""

    view: WorkerView
    queue_ms: float
    prefill_ms_per_token: float
    correction: float


def worker_terms(views: Sequence[WorkerView], prompt_tokens: int, now_ms: float) -> list[WorkerTerms]:
    """Compute the queue time and prefill rate of each worker for one prompt. `views` must not be empty."""
    reported = [view.costs.prefill_ms_per_token(prompt_tokens) for view in views]
    corrected = [rate * view.costs.prefill_correction for view, rate in zip(views, reported, strict=True)]
    terms = []
    for view, rate, calibrated in zip(views, reported, snap_to_median(corrected), strict=True):
        correction = calibrated / rate if rate else 1.0
        # With chunked prefill, every step also decodes the running batch. The last step counts as the first token.
        step_tokens = view.heartbeat.max_num_batched_tokens
        decode_ms = view.step_ms * ((prompt_tokens - 1) // step_tokens) if step_tokens else 0.0
        # Even with no prefill queued, a request waits for the rest of the current decode step.
        backlog_ms = view.idle_at_ms - now_ms
        half_step_ms = view.step_ms / 2
        queue_ms = backlog_ms if backlog_ms > half_step_ms else half_step_ms
        terms.append(WorkerTerms(view, queue_ms, calibrated + correction * decode_ms / prompt_tokens, correction))
    return terms


def shortlist(
    workers: list[WorkerTerms], match: PrefixMatch, size: int, avoid: Collection[str], tiebreak_key: str
) -> list[WorkerTerms]:
    """Return the `size` workers with the lowest estimated TTFT, treating ties and `avoid` as `pick.rank` does.

    A third of the places go to the longest cached prefixes, however busy their workers are. Burst handling needs those
    workers as candidates, or it would send every request to yet another idle worker to be prefilled again.
    """
    preferred = {terms.view.worker: terms for terms in workers}
    avoided = [preferred.pop(worker) for worker in sorted(avoid) if worker in preferred]
    if len(preferred) <= size:
        return [*preferred.values(), *avoided][:size]

    local_tokens = match.local_tokens | {
        worker: max(match.inflight_tokens(worker), match.local_tokens.get(worker, 0)) for worker in match.inflight
    }
    estimates = _estimate_ttfts_ms(preferred.values(), match, local_tokens)
    lowest_ms = nsmallest(size, estimates.values())
    limit_ms = tie_limit_ms(lowest_ms[0])
    cutoff_ms = max(limit_ms, lowest_ms[-1])

    def by_estimate(worker: str) -> tuple[float, int, int]:
        return max(estimates[worker], limit_ms), -match.gpu_tokens(worker), rendezvous_hash(tiebreak_key, worker)

    def by_prefix(worker: str) -> tuple[int, float, str]:
        return -local_tokens[worker], estimates[worker], worker

    contenders = [worker for worker, estimate_ms in estimates.items() if estimate_ms <= cutoff_ms]
    fastest = nsmallest(size, contenders, key=by_estimate)
    longest = nsmallest(size // 3, local_tokens.keys() & preferred.keys(), key=by_prefix)
    return [preferred[worker] for worker in dict.fromkeys(longest + fastest)][:size]


def _estimate_ttfts_ms(
    workers: Collection[WorkerTerms], match: PrefixMatch, local_tokens: Mapping[str, int]
) -> dict[str, float]:
    """Estimate each worker's best TTFT in constant time per worker.

    A worker's own copies count as free, and it either prefills the rest or fetches all that is stored elsewhere.
    """
    stored_tokens = match.stored_tokens
    remote_tiers = set()
    for copies in match.stored[-1].copies if match.stored else ():
        if copies.ram or copies.ssd:
            remote_tiers.add(Tier.PEER)
        if copies.in_object_store:
            remote_tiers.add(Tier.OBJECT)

    estimates = {}
    for terms in workers:
        view = terms.view
        rate = terms.prefill_ms_per_token
        cached = local_tokens.get(view.worker, 0)
        best_ms = predict_ttft_ms(terms.queue_ms, 0.0, 0.0, match.prompt_tokens - cached, rate, view.first_step_ms)
        for tier in view.costs.source_tiers:
            if tier in remote_tiers and stored_tokens > cached:
                size = match.restore_bytes(stored_tokens - cached)
                load_ms = view.costs.transfer_ms(tier, size)
                restore_ms = view.costs.device_copy_ms(size)
                uncached = match.prompt_tokens - stored_tokens
                fetch_ms = predict_ttft_ms(terms.queue_ms, load_ms, restore_ms, uncached, rate, view.first_step_ms)
                best_ms = fetch_ms if fetch_ms < best_ms else best_ms
                break
        estimates[view.worker] = best_ms
    return estimates


class Scorer:
    """Builds the candidates for one prompt and model variant, and counts rejected alternatives in `pruned`."""

    def __init__(self, match: PrefixMatch, fleet: Fleet, now_ms: float, pruned: Counter[str]) -> None:
        self.match = match
        self._fleet = fleet
        self._now_ms = now_ms
        self._pruned = pruned
        self._chains = OfferChains(match)
        self._remote_loads = fleet.remote_loads(now_ms)
        holder = match.only_holder
        self._peer_readers = {load.worker for load in self._remote_loads if holder and load.peer == holder}
        self._restore_starts: dict[str, int] = {}  # worker -> GPU tokens on which its restore candidates build

    def candidates(self, terms: WorkerTerms) -> list[Candidate]:
        """Return a worker's best candidate per tier. The slower ones are fallbacks in case a cache entry is stale."""
        view = terms.view
        gpu = self.match.gpu.get(view.worker, NO_PREFIX)
        candidates = self._inflight_candidates(terms, gpu.tokens)
        restores: list[Candidate] = []
        if gpu.tokens and self._fits(view, gpu.tokens):
            candidates.append(self._candidate(terms, Tier.GPU, gpu, gpu.tokens))
            restores = self._restore_candidates(terms, gpu.tokens)
        if self._fits(view, 0):
            candidates.append(self._candidate(terms, Tier.NONE, NO_PREFIX, 0))
            restores = restores or self._restore_candidates(terms, 0)
        return candidates + restores

    def with_chain(self, candidate: Candidate) -> RankedCandidate:
        """Attach the chunks that one of this scorer's candidates has to restore, and the shared prefix's end."""
        chain: tuple[ChunkEntry, ...] = ()
        if candidate.tier in RESTORE_TIERS:
            start = self._restore_starts[candidate.worker]
            chain = self._chains.build(candidate.worker, start, candidate.cached_tokens)
        return RankedCandidate(candidate, chain, self.match.shared_tokens)

    def _inflight_candidates(self, terms: WorkerTerms, gpu_tokens: int) -> list[Candidate]:
        """Return the best way to reuse a prefill that is running on the worker, if there is one."""
        options = [
            self._candidate(terms, Tier.INFLIGHT, prefix, prefix.tokens, max(0.0, prefix.ready_ms - self._now_ms))
            for prefix in self.match.inflight.get(terms.view.worker, ())
            if prefix.tokens > gpu_tokens and self._fits(terms.view, prefix.tokens)
        ]
        options.sort(key=lambda candidate: (candidate.ttft_ms, candidate.cached_tokens))
        self._pruned["dominated"] += len(options[1:])
        return options[:1]

    def _restore_candidates(self, terms: WorkerTerms, resident_tokens: int) -> list[Candidate]:
        """Return the best restore per tier. It need not be the longest, because loading can lose to prefill."""
        view = terms.view
        weight = prefill_weight(view.batch_size, prefetch=self.match.request.prefetch)
        rate = terms.prefill_ms_per_token
        best: dict[Tier, tuple[float, Restore]] = {}
        scored = 0
        for restore in possible_restores(self.match, view, resident_tokens, len(self._peer_readers | {view.worker})):
            copy_ms = view.costs.device_copy_ms(restore.size)
            prefill_ms = (restore.tokens - resident_tokens) * rate
            if restore.load_ms + copy_ms > max_restore_ms(prefill_ms, terms.queue_ms, weight):
                self._pruned["break-even"] += 1
                continue
            scored += 1
            uncached = self.match.prompt_tokens - restore.tokens
            cost_ms = predict_ttft_ms(terms.queue_ms, restore.load_ms, copy_ms, uncached, weight * rate, 0.0)
            if restore.tier not in best or cost_ms < best[restore.tier][0]:
                best[restore.tier] = (cost_ms, restore)
        self._pruned["dominated"] += scored - len(best)
        self._restore_starts[view.worker] = resident_tokens
        candidates = []
        for tier, (_, restore) in best.items():
            prefix = Prefix(restore.tokens, restore.prefix_hash)
            load_ms = restore.load_ms + self._sharing_ms(view, restore)
            candidates.append(self._candidate(terms, tier, prefix, resident_tokens, load_ms, restore.size))
        return candidates

    def _sharing_ms(self, view: WorkerView, restore: Restore) -> float:
        """Return the time lost by sharing the worker's links with the restores that it is running.

        The worker runs the shorter of two restores first, so one of them waits for as long as the shorter one takes.
        """
        if restore.tier < Tier.PEER:
            return 0.0
        running = (load for load in self._remote_loads if load.worker == view.worker)
        return sum(min(load.until_ms - self._now_ms, restore.load_ms) for load in running)

    def _fits(self, view: WorkerView, resident_tokens: int) -> bool:
        fits = can_allocate(view, self.match, resident_tokens)
        if not fits:
            self._pruned["capacity"] += 1
        return fits

    def _candidate(
        self, terms: WorkerTerms, tier: Tier, prefix: Prefix, resident_tokens: int, load_ms: float = 0.0, size: int = 0
    ) -> Candidate:
        """Score reusing `prefix`, of which `resident_tokens` need no new pages and `size` bytes must be read."""
        match = self.match
        view = terms.view
        heartbeat = terms.view.heartbeat
        restore_ms = view.costs.device_copy_ms(size) if size else 0.0
        compute_tokens = match.prompt_tokens - prefix.tokens
        overhead_ms = self._fleet.overhead.overhead_ms(match.fingerprint, tier)
        first_token_ms = max(view.first_step_ms + overhead_ms, view.first_step_ms * _MIN_FIRST_STEP_SHARE)
        return Candidate(
            worker=view.worker,
            epoch=heartbeat.epoch,
            fingerprint=match.fingerprint,
            tier=tier,
            cached_tokens=prefix.tokens,
            cached_bytes=size,
            queue_ms=terms.queue_ms,
            load_ms=load_ms,
            restore_ms=restore_ms,
            compute_tokens=compute_tokens,
            prefill_ms_per_token=terms.prefill_ms_per_token,
            first_token_ms=first_token_ms,
            ttft_ms=predict_ttft_ms(
                terms.queue_ms, load_ms, restore_ms, compute_tokens, terms.prefill_ms_per_token, first_token_ms
            ),
            correction=terms.correction,
            page_tokens=heartbeat.page_tokens,
            free_pages=view.free_pages,
            evictable_pages=view.load.pages.evictable,
            needed_pages=pages_needed(
                match.prompt_tokens, match.first_step, heartbeat.page_tokens or 1, resident_tokens
            ),
            max_context=heartbeat.max_context,
            prefix_hash=prefix.hash,
        )
