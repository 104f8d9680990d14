"""Score: predict the time to first token (TTFT) of each way to run a request. The formula is `predict_ttft_ms`.

Exact scoring looks at every cached chunk of the prompt, which is too slow for a thousand workers. The planner
therefore calls the following, in this order, on the workers that passed the filters:

1. `worker_terms` computes each worker's queue time and prefill rate.
2. `shortlist` keeps the best few workers, by a quick estimate of their TTFT.
3. `Scorer` builds the candidates of those workers, one for each tier that has a prefix of the prompt.
4. `penalize_recomputation` adds a penalty to candidates that would slow other requests with avoidable prefill.

A `view` is the router's state of one worker (`fleet.WorkerView`). Its `batch_size` counts its assignments, `step_ms`
is a decode step over them, and `first_step_ms` is a decode step with one more. `idle_at_ms` is when its queued prefills
should be done. A `match` says where the prompt is cached (`match.PrefixMatch`):

    gpu             By worker, the longest prefix in device pages.
    inflight        By worker, the prefixes that running prefills will produce.
    stored          The chunks in any worker's RAM, on any SSD or in S3. They end at `stored_tokens`.
    local_tokens    By worker, the end of its last copy on its own device, in its RAM or on its SSD.

A candidate's score is its TTFT plus the penalty of step 4. Code that runs for every worker compares with `if`, because
calls to `min` and `max` are a measurable part of a decision.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from heapq import nsmallest

from segue.protocol.catalog_facts import ChunkEntry
from segue.protocol.messages import Candidate, RankedCandidate, Tier, pages_needed
from segue.protocol.restore_costs import max_restore_ms, prefill_cost_factor
from segue_router.routing.calibration import RESTORE_TIERS, snap_to_median
from segue_router.routing.filters import FilterContext, can_allocate
from segue_router.routing.fleet import Fleet, WorkerView
from segue_router.routing.match import NO_PREFIX, Prefix, PrefixMatch
from segue_router.routing.pick import rendezvous_hash, tie_limit_ms
from segue_router.routing.restore import OfferChains, Restore, possible_restores

_MIN_FIRST_STEP_SHARE = 0.1  # A negative overhead never removes the whole first decode step.
# The penalty counts at most this many delayed requests. That bounds the wait for a busy worker that has the prefix.
_MAX_DELAYED_REQUESTS = 4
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

        TTFT = max(queue, load) + restore + compute_tokens * prefill_ms_per_token + first_token

    Loading does not use the device, so it overlaps with queueing and only the longer of the two counts.

    >>> predict_ttft_ms(queue_ms=30, load_ms=80, restore_ms=5, compute_tokens=76, prefill_ms_per_token=0.5,
    ...                 first_token_ms=20)  # 80 + 5 + 38 + 20
    143.0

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
    """Return the candidates with a penalty for the prefill that the candidate with the longest prefix would avoid.

        penalty = avoidable tokens * prefill time per token * requests that the prefill would delay

    By TTFT alone, a request leaves a busy worker as soon as it can compute its history elsewhere a little sooner. In a
    busy fleet that adds work and lengthens every queue. The penalty is 0 for a new prompt and on an idle worker.

    For example, one candidate has 3,000 tokens cached and another 1,000. If the second one's worker prefills at 0.1 ms
    per token and runs 3 requests, its penalty is 2,000 * 0.1 * 3 = 600 ms.

    Args:
        candidates: All candidates of one request.
        fleet: Supplies the number of requests on each worker.
        avoid: Workers that recently failed the request. Their prefixes do not count as the longest.
        burst_tokens: The length of a prefix that many recent requests share. Computing it has no penalty, because
            such a prefix is spread over several workers on purpose (`bursts`).
        prefetch: Whether the request is a handover's prefetch. Its stream is still running elsewhere, so it pays a
            fixed multiple of the avoidable prefill even on an idle worker.
    """
    longest = max((candidate.cached_tokens for candidate in candidates if candidate.worker not in avoid), default=0)
    views = fleet.views()
    penalized = []
    for candidate in candidates:
        batch_size = views[candidate.worker].batch_size
        if prefetch:
            multiplier = prefill_cost_factor(batch_size, prefetch=True) - 1  # The TTFT already counts it once.
            avoidable_tokens = longest - candidate.cached_tokens
        else:
            multiplier = min(batch_size, _MAX_DELAYED_REQUESTS)
            avoidable_tokens = longest - max(candidate.cached_tokens, burst_tokens)
        penalty_ms = min(multiplier * avoidable_tokens * candidate.prefill_ms_per_token, _MAX_PENALTY_MS)
        penalized.append(replace(candidate, penalty_ms=int(penalty_ms)) if penalty_ms >= 1 else candidate)
    return penalized


@dataclass(slots=True)
class WorkerTerms:
    """The terms of the TTFT formula that all of a worker's candidates share.

    Attributes:
        view: The worker.
        queue_ms: The wait before it can start a new prefill.
        prefill_ms_per_token: Its calibrated prefill rate, including the decode steps that share its batches.
        correction: The calibrated rate divided by the rate that the worker reported.
    """

    view: WorkerView
    queue_ms: float
    prefill_ms_per_token: float
    correction: float


def worker_terms(views: Sequence[WorkerView], prompt_tokens: int, now_ms: float) -> list[WorkerTerms]:
    """Compute the queue time and prefill rate of each worker for one prompt. `views` must not be empty."""
    reported = [view.costs.prefill_ms_per_token(prompt_tokens) for view in views]
    corrected = [rate * view.costs.prefill_correction for view, rate in zip(views, reported, strict=True)]
    terms = []
    for view, reported_rate, calibrated_rate in zip(views, reported, snap_to_median(corrected), strict=True):
        correction = calibrated_rate / reported_rate if reported_rate else 1.0

        # With chunked prefill, every step also decodes the running batch. The last step counts as the first token.
        # So 5,000 tokens in steps of 2,048 take three steps, and two decode steps are added to the prefill.
        step_tokens = view.heartbeat.max_num_batched_tokens
        decode_ms = view.step_ms * ((prompt_tokens - 1) // step_tokens) if step_tokens else 0.0
        # Calibration compares whole prefill times, with these steps in them, so the correction applies to them too.
        ms_per_token = calibrated_rate + correction * decode_ms / prompt_tokens

        # Even with no prefill queued, a request waits for the rest of the current decode step.
        backlog_ms = view.idle_at_ms - now_ms
        half_step_ms = view.step_ms / 2
        queue_ms = backlog_ms if backlog_ms > half_step_ms else half_step_ms
        terms.append(WorkerTerms(view, queue_ms, ms_per_token, correction))
    return terms


def shortlist(
    workers: list[WorkerTerms], match: PrefixMatch, places: int, avoid: Collection[str], tiebreak_key: str
) -> list[WorkerTerms]:
    """Return the `places` most promising workers.

    Up to a third of the places go to the longest cached prefixes, however busy their workers are. Otherwise, when many
    requests share a prefix, each would go to yet another idle worker and prefill it again.

    The other places go to the lowest estimated TTFTs. Estimates close to the best one are tied (`tie_limit_ms`). A tie
    goes to the longest prefix on a device, and then to a hash of `tiebreak_key` and the worker. With three places:

        worker             a      b      c      d
        estimate (ms)      300    302    400    900
        tokens on device   0      16     0      8,000
        result             third  second out    first

    The workers in `avoid` have recently failed the request, and get only the places that are left over.
    """
    eligible = {terms.view.worker: terms for terms in workers}
    avoided = [eligible.pop(worker) for worker in sorted(avoid) if worker in eligible]  # Moves them out of `eligible`.
    if len(eligible) <= places:
        return [*eligible.values(), *avoided][:places]

    # A prefix that a worker is prefilling counts as its own.
    local_tokens = match.local_tokens | {
        worker: max(match.inflight_tokens(worker), match.local_tokens.get(worker, 0)) for worker in match.inflight
    }
    estimates = _estimate_ttfts_ms(eligible.values(), match, local_tokens)

    # Only workers that tie with the best or are among the `places` fastest can get a place, so only they are hashed.
    lowest_ms = nsmallest(places, estimates.values())
    tied_up_to_ms = tie_limit_ms(lowest_ms[0])
    cutoff_ms = max(tied_up_to_ms, lowest_ms[-1])
    contenders = [worker for worker, estimate_ms in estimates.items() if estimate_ms <= cutoff_ms]

    def by_estimate(worker: str) -> tuple[float, int, int]:
        """Order by TTFT, in which all tied workers are equal, then by the prefix on the device, then by hash."""
        estimate_ms = max(estimates[worker], tied_up_to_ms)
        return estimate_ms, -match.gpu_tokens(worker), rendezvous_hash(tiebreak_key, worker)

    def by_prefix(worker: str) -> tuple[int, float, str]:
        """Order by cached prefix, longest first, then by TTFT."""
        return -local_tokens[worker], estimates[worker], worker

    fastest = nsmallest(places, contenders, key=by_estimate)
    longest = nsmallest(places // 3, local_tokens.keys() & eligible.keys(), key=by_prefix)
    return [eligible[worker] for worker in dict.fromkeys(longest + fastest)][:places]


def _estimate_ttfts_ms(
    workers: Collection[WorkerTerms], match: PrefixMatch, local_tokens: Mapping[str, int]
) -> dict[str, float]:
    """Estimate each worker's best TTFT in constant time per worker.

    A worker's own copies (`local_tokens`) count as free. It then either prefills the rest of the prompt, or reads all
    stored chunks from a peer or S3 and prefills only what follows them. The estimate is the faster of the two.
    """
    prompt_tokens = match.prompt_tokens
    stored_tokens = match.stored_tokens
    unstored_tokens = prompt_tokens - stored_tokens
    network_tiers = set()  # The tiers from which any worker could read the last stored chunk.
    last_chunk_copies = match.stored[-1].copies if match.stored else ()
    for copies in last_chunk_copies:
        if copies.ram or copies.ssd:
            network_tiers.add(Tier.PEER)
        if copies.in_object_store:
            network_tiers.add(Tier.OBJECT)

    estimates = {}
    for terms in workers:
        view = terms.view
        rate = terms.prefill_ms_per_token
        cached = local_tokens.get(view.worker, 0)
        load_ms = restore_ms = 0.0
        best_ms = predict_ttft_ms(terms.queue_ms, load_ms, restore_ms, prompt_tokens - cached, rate, view.first_step_ms)

        # Compare that prefill with a restore from whichever of those tiers is the cheapest for this worker.
        if stored_tokens > cached:
            for tier in view.costs.source_tiers:  # Cheapest first.
                if tier in network_tiers:
                    read_bytes = match.restore_bytes(stored_tokens - cached)
                    load_ms = view.costs.transfer_ms(tier, read_bytes)
                    restore_ms = view.costs.device_copy_ms(read_bytes)
                    fetch_ms = predict_ttft_ms(
                        terms.queue_ms, load_ms, restore_ms, unstored_tokens, rate, view.first_step_ms
                    )
                    if fetch_ms < best_ms:
                        best_ms = fetch_ms
                    break
        estimates[view.worker] = best_ms
    return estimates


class Scorer:
    """Builds the candidates for one prompt and model variant.

    Call `candidates` for each shortlisted worker, and later `with_restore_chain` for each candidate in the plan.
    Listing the chunks to restore is expensive, so it is left to that second step.

    The scorer adds the alternatives that it rejects to the caller's counter `pruned`, under these reasons:

    - "capacity": the worker lacks the pages.
    - "break-even": the restore takes too long compared with a prefill of the same tokens.
    - "dominated": the same tier of the same worker has a better candidate.
    """

    def __init__(self, context: FilterContext, fleet: Fleet, now_ms: float, pruned: Counter[str]) -> None:
        match = context.match
        self.match = match
        self._context = context
        self._fleet = fleet
        self._now_ms = now_ms
        self._pruned = pruned
        self._chains = OfferChains(match)
        self._network_restores = fleet.network_restores(now_ms)
        # If one worker alone has the prefix, the workers that are already reading from it share its bandwidth.
        holder = match.only_holder
        self._peer_readers = {other.worker for other in self._network_restores if holder and other.peer == holder}
        # By worker, the position at which its restores begin. `candidates` records it for `with_restore_chain`.
        self._restore_starts: dict[str, int] = {}

    def candidates(self, terms: WorkerTerms) -> list[Candidate]:
        """Return a worker's best candidate per tier. The slower ones are fallbacks in case a cache entry is stale."""
        view = terms.view
        gpu = self.match.gpu.get(view.worker, NO_PREFIX)
        candidates = self._inflight_candidates(terms, gpu.tokens)

        # Reuse the prefix in device pages, as it is or extended by a restore.
        restores: list[Candidate] = []
        if gpu.tokens and self._fits(view, gpu.tokens):
            candidates.append(self._candidate(terms, Tier.GPU, gpu, resident_tokens=gpu.tokens))
            restores = self._restore_candidates(terms, resident_tokens=gpu.tokens)

        # Start from empty pages, with a full prefill or a restore.
        if self._fits(view, resident_tokens=0):
            candidates.append(self._candidate(terms, Tier.NONE, NO_PREFIX, resident_tokens=0))
            if not restores:
                restores = self._restore_candidates(terms, resident_tokens=0)
        return candidates + restores

    def with_restore_chain(self, candidate: Candidate) -> RankedCandidate:
        """Add what an offer needs to one of this scorer's candidates: the chunks to restore, and `shared_tokens`."""
        chain: tuple[ChunkEntry, ...] = ()
        if candidate.tier in RESTORE_TIERS:
            start = self._restore_starts[candidate.worker]
            chain = self._chains.build(candidate.worker, start, candidate.cached_tokens)
        return RankedCandidate(candidate, chain, self.match.shared_tokens)

    def _inflight_candidates(self, terms: WorkerTerms, gpu_tokens: int) -> list[Candidate]:
        """Return the best way to reuse a prefill that is running on the worker, if there is one."""
        options = []
        for prefix in self.match.inflight.get(terms.view.worker, ()):
            if prefix.tokens > gpu_tokens and self._fits(terms.view, prefix.tokens):
                wait_ms = max(0.0, prefix.ready_ms - self._now_ms)
                options.append(self._candidate(terms, Tier.INFLIGHT, prefix, prefix.tokens, load_ms=wait_ms))

        options.sort(key=lambda candidate: (candidate.ttft_ms, candidate.cached_tokens))
        self._pruned["dominated"] += len(options[1:])
        return options[:1]

    def _restore_candidates(self, terms: WorkerTerms, resident_tokens: int) -> list[Candidate]:
        """Return the best restore per tier. It need not be the longest, because loading can be slower than prefill.

        The restores extend the `resident_tokens` that are in the worker's device pages. One that reads from several
        tiers counts under the farthest of them.
        """
        view = terms.view
        rate = terms.prefill_ms_per_token
        # A prefill slows the worker's other streams and a restore does not. Prefill time is therefore multiplied by a
        # factor, which is 1 on an idle worker, 2 on a busy one, and higher for a prefetch.
        prefill_factor = prefill_cost_factor(view.batch_size, prefetch=self.match.request.prefetch)
        peer_readers = len(self._peer_readers | {view.worker})

        best: dict[Tier, Restore] = {}
        best_cost_ms: dict[Tier, float] = {}
        worthwhile_count = 0
        for restore in possible_restores(self.match, view, resident_tokens, peer_readers):
            copy_ms = view.costs.device_copy_ms(restore.size)
            prefill_ms = (restore.tokens - resident_tokens) * rate
            if restore.load_ms + copy_ms > max_restore_ms(prefill_ms, terms.queue_ms, prefill_factor):
                self._pruned["break-even"] += 1
                continue

            worthwhile_count += 1
            compute_tokens = self.match.prompt_tokens - restore.tokens
            # The first token takes equally long after any restore, so the comparison leaves it out.
            cost_ms = predict_ttft_ms(
                terms.queue_ms, restore.load_ms, copy_ms, compute_tokens, prefill_factor * rate, first_token_ms=0.0
            )
            if restore.tier not in best or cost_ms < best_cost_ms[restore.tier]:
                best[restore.tier] = restore
                best_cost_ms[restore.tier] = cost_ms
        self._pruned["dominated"] += worthwhile_count - len(best)
        self._restore_starts[view.worker] = resident_tokens

        candidates = []
        for tier, restore in best.items():
            prefix = Prefix(restore.tokens, restore.prefix_hash)
            load_ms = restore.load_ms + self._network_wait_ms(view, restore)
            candidates.append(self._candidate(terms, tier, prefix, resident_tokens, load_ms, restore.size))
        return candidates

    def _network_wait_ms(self, view: WorkerView, restore: Restore) -> float:
        """Return the time lost by sharing the worker's links with the restores that it is running.

        The worker runs the shorter of two restores first, so one of them waits for as long as the shorter one takes.
        """
        if restore.tier < Tier.PEER:
            return 0.0  # The worker's own RAM and SSD need no network.
        running = (other for other in self._network_restores if other.worker == view.worker)
        return sum(min(other.until_ms - self._now_ms, restore.load_ms) for other in running)

    def _fits(self, view: WorkerView, resident_tokens: int) -> bool:
        """Return whether the worker has pages for a candidate, and count the candidate as pruned if it has not."""
        fits = can_allocate(view, self._context, resident_tokens)
        if not fits:
            self._pruned["capacity"] += 1
        return fits

    def _candidate(
        self,
        terms: WorkerTerms,
        tier: Tier,
        prefix: Prefix,
        resident_tokens: int,
        load_ms: float = 0.0,
        read_bytes: int = 0,
    ) -> Candidate:
        """Score reusing `prefix`, of which `resident_tokens` need no new pages and `read_bytes` must be restored."""
        match = self.match
        view = terms.view
        heartbeat = terms.view.heartbeat
        restore_ms = view.costs.device_copy_ms(read_bytes) if read_bytes else 0.0
        compute_tokens = match.prompt_tokens - prefix.tokens
        overhead_ms = self._fleet.overhead.overhead_ms(match.fingerprint, tier)
        first_token_ms = max(view.first_step_ms + overhead_ms, view.first_step_ms * _MIN_FIRST_STEP_SHARE)
        return Candidate(
            worker=view.worker,
            epoch=heartbeat.epoch,
            fingerprint=match.fingerprint,
            tier=tier,
            cached_tokens=prefix.tokens,
            cached_bytes=read_bytes,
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
                match.prompt_tokens, match.reserved_output_tokens, heartbeat.page_tokens or 1, resident_tokens
            ),
            max_context=heartbeat.max_context,
            prefix_hash=prefix.hash,
        )
