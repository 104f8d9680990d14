"""The routing pipeline: match the prompt, filter the workers, score a shortlist, and pick an order.

`plan_request` runs it. A continuing conversation reaches it through `fast_path`.

Planning only reads the fleet. A plan affects later ones once it leads to an offer (`feedback.LoadAssumed`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import replace

from segue.protocol.messages import Candidate, GenerationRequest, Pruned, Tier
from segue_router.routing.bursts import BurstPolicy, burst_tokens, initial_tiebreak
from segue_router.routing.demand import estimate_demand
from segue_router.routing.feedback import PlannedPrompt
from segue_router.routing.filters import FILTERS, draining_holders, filter_workers
from segue_router.routing.fleet import Fleet, WorkerView
from segue_router.routing.match import PrefixMatch, Variant
from segue_router.routing.pick import favor_least_used, rank, rendezvous_hash
from segue_router.routing.plan import DEFAULT_TIEBREAK, Obstacle, ObstacleKind, Plan
from segue_router.routing.score import Scorer, penalize_recomputation, shortlist, worker_terms


def plan_request(
    request: GenerationRequest,
    variants: Sequence[Variant],
    fleet: Fleet,
    now_ms: float,
    avoid: Collection[str] = (),
    only_worker: WorkerView | None = None,
) -> Plan:
    """Rank the ways to run a request, or explain why there is none.

    Args:
        request: The request, including any tokens generated before a resume.
        variants: The prompt hashed for each variant of the requested model; empty if the model is unknown.
        fleet: The router's view of the workers.
        now_ms: The router's clock.
        avoid: Workers that recently failed this request. They rank last.
        only_worker: If set, no other worker is considered.
    """
    if only_worker is None:
        preferred = _plan_on_preferred_worker(request, variants, fleet, now_ms, avoid)
        if preferred is not None:
            return preferred
    allowed = _allowed_workers(fleet, only_worker)
    plan = _plan_on_workers(allowed, request, variants, fleet, now_ms, avoid, claimable=())
    if plan.obstacle is None or plan.obstacle.kind is not ObstacleKind.NO_CAPACITY:
        return plan
    # Every worker is full, but one may make room by preempting background work or a tenant that is above its share.
    claimable = fleet.claimable_workers(request, now_ms)
    if claimable:
        plan = _plan_on_workers(allowed, request, variants, fleet, now_ms, avoid, claimable)
    return plan


def with_saved_room(
    plan: Plan,
    request: GenerationRequest,
    variants: Sequence[Variant],
    fleet: Fleet,
    now_ms: float,
    only_worker: WorkerView | None = None,
) -> Plan:
    """Choose one worker to save room for a starved request, and add it as the last candidate if it is not in `plan`.

    A worker that is saving room for the request goes on. Otherwise the choice is the least contended one.
    """
    suspended = fleet.suspensions.closed_workers(request, now_ms)
    matches = [PrefixMatch(request, variant, fleet, fleet.views(), suspended) for variant in variants]
    views = [view for match in matches for view in filter_workers(_allowed_workers(fleet, only_worker), match)[0]]

    def preference(view: WorkerView) -> tuple[bool, int, int, int]:
        is_saving = any(room.request_id == request.request_id for room in view.load.starvation_reservations)
        available = view.free_pages + view.load.pages.evictable
        return (
            is_saving,
            -len(view.load.starvation_reservations),
            available,
            rendezvous_hash(request.request_id, view.worker),
        )

    view = max(views, key=preference, default=None)
    if view is None:
        return plan
    if all(option.candidate.worker != view.worker for option in plan.ranked):
        forced = _plan_on_worker(view, matches, fleet, now_ms, Counter())
        if forced is None:
            return plan
        ranked = (*plan.ranked[: fleet.config.max_ranked - 1], forced.ranked[0])
        plan = replace(plan if plan.ranked else forced, ranked=ranked, pruned=plan.pruned)
    return replace(plan, reserve_on=view.worker)


def _allowed_workers(fleet: Fleet, only_worker: WorkerView | None) -> Collection[WorkerView]:
    return fleet.views().values() if only_worker is None else [only_worker]


def _plan_on_workers(
    allowed: Collection[WorkerView],
    request: GenerationRequest,
    variants: Sequence[Variant],
    fleet: Fleet,
    now_ms: float,
    avoid: Collection[str],
    claimable: Collection[str],
) -> Plan:
    config = fleet.config
    pruned: Counter[str] = Counter()
    scorers: dict[str, Scorer] = {}
    candidates: list[Candidate] = []
    tiebreak = DEFAULT_TIEBREAK
    suspended = fleet.suspensions.closed_workers(request, now_ms)
    matches = [PrefixMatch(request, variant, fleet, claimable, suspended) for variant in variants]
    holders = draining_holders(matches, fleet)
    for match in matches:
        # Filter.
        match.draining_holders = holders
        views, rejected = filter_workers(allowed, match)
        pruned.update(rejected)
        if not views:
            continue

        # Score.
        workers = worker_terms(views, match.prompt_tokens, now_ms)
        if not scorers:
            fastest = min([terms.prefill_ms_per_token for terms in workers])
            tiebreak = initial_tiebreak(match, fastest, config.coalesce_min_prefill_ms)
        shortlisted = shortlist(workers, match, config.shortlist_size, avoid, tiebreak.key or request.request_id)
        pruned["shortlist"] += len(workers) - len(shortlisted)
        scorer = scorers[match.fingerprint] = Scorer(match, fleet, now_ms, pruned)
        for terms in shortlisted:
            candidates += scorer.candidates(terms)
    if not candidates:
        demand = next(filter(None, (estimate_demand(match, fleet, None) for match in matches)), None)
        return Plan(pruned=_pruned_counts(pruned), obstacle=_obstacle(request, variants, pruned), demand=demand)
    shared_tokens = max(burst_tokens(match, fleet, now_ms) for match in matches)
    candidates = penalize_recomputation(candidates, fleet, avoid, shared_tokens, prefetch=request.prefetch)

    # Pick.
    ranked = rank(request.request_id, candidates, avoid, tiebreak)
    kept = ranked[: config.max_ranked]
    pruned["rank"] += len(ranked) - len(kept)

    # In a prefix burst, the request may go to a less used worker.
    fingerprint = ranked[0].fingerprint
    same_variant = [candidate for candidate in ranked if candidate.fingerprint == fingerprint]
    policy = BurstPolicy(scorers[fingerprint].match, same_variant, fleet, now_ms)
    burst = policy.burst(tiebreak)
    if burst is not None and (spread := policy.spread(burst)):
        kept = _distinct_workers_first(ranked)[: config.max_ranked]
        tiebreak = favor_least_used(kept, avoid, spread, burst.counts)

    # Only the kept candidates are recorded, so the final order must follow from them alone.
    kept = rank(request.request_id, kept, avoid, tiebreak)
    offers = tuple(scorers[candidate.fingerprint].with_chain(candidate) for candidate in kept)
    chunks = {variant.model.fingerprint: variant.chain.chunks for variant in variants}
    best_match = scorers[kept[0].fingerprint].match
    claimant = request.tenant_tag if claimable else None
    return Plan(
        offers,
        _pruned_counts(pruned),
        tiebreak=tiebreak,
        demand=estimate_demand(best_match, fleet, kept[0]),
        prompt=PlannedPrompt(chunks, burst, claimant, _only_peer(best_match, kept[0])),
    )


def _plan_on_preferred_worker(
    request: GenerationRequest, variants: Sequence[Variant], fleet: Fleet, now_ms: float, avoid: Collection[str]
) -> Plan | None:
    """Return a plan for the worker that has just computed the input, if there is one and it passes the filters."""
    view = fleet.views().get(request.preferred_worker)
    if view is None or view.worker in avoid or not fleet.takes_requests(view):
        return None
    matches = [PrefixMatch(request, variant, fleet) for variant in variants]
    plan = _plan_on_worker(view, matches, fleet, now_ms, Counter({"not-preferred": len(fleet.views()) - 1}))
    return plan and replace(plan, is_fast_path=True)


def _plan_on_worker(
    view: WorkerView, matches: Sequence[PrefixMatch], fleet: Fleet, now_ms: float, pruned: Counter[str]
) -> Plan | None:
    """Rank one worker's candidates for the first variant with which it passes the filters."""
    for match in matches:
        views, _ = filter_workers([view], match)
        if not views:
            continue
        scorer = Scorer(match, fleet, now_ms, pruned)
        (terms,) = worker_terms(views, match.prompt_tokens, now_ms)
        candidates = penalize_recomputation(scorer.candidates(terms), fleet, (), 0, prefetch=match.request.prefetch)
        ranked = rank(match.request.request_id, candidates)
        if ranked:
            chunks = {match.fingerprint: match.variant.chain.chunks}
            prompt = PlannedPrompt(chunks, only_peer=_only_peer(match, ranked[0]))
            offers = tuple(map(scorer.with_chain, ranked))
            demand = estimate_demand(match, fleet, ranked[0])
            return Plan(offers, _pruned_counts(pruned), demand=demand, prompt=prompt)
    return None


def _only_peer(match: PrefixMatch, best: Candidate) -> str:
    return match.only_holder if best.tier in (Tier.PEER, Tier.OBJECT) else ""


def _distinct_workers_first(ranked: Sequence[Candidate]) -> list[Candidate]:
    """Move each worker's best candidate to the front, so that truncation keeps as many workers as possible."""
    best: dict[str, Candidate] = {}
    for candidate in ranked:
        best.setdefault(candidate.worker, candidate)
    return [*best.values(), *(candidate for candidate in ranked if best[candidate.worker] is not candidate)]


def _pruned_counts(pruned: Counter[str]) -> tuple[Pruned, ...]:
    return tuple(Pruned(reason, count) for reason, count in sorted(pruned.items()) if count)


def no_worker(request: GenerationRequest) -> Obstacle:
    """Return the obstacle of a request whose model has no ready worker."""
    return Obstacle(ObstacleKind.NO_WORKER, f"no worker serves model {request.model!r} now")


def _obstacle(request: GenerationRequest, variants: Sequence[Variant], rejected: Counter[str]) -> Obstacle:
    """Explain an empty plan from the number of workers that each filter rejected."""
    if not variants:
        detail = f"model {request.model!r} is not known: list the served names with ListModels"
        return Obstacle(ObstacleKind.UNKNOWN_MODEL, detail)
    tokens = len(request.tokens)
    max_context = max(variant.model.max_context for variant in variants)
    if max_context and tokens >= max_context:
        detail = f"{tokens} tokens leave no room for output in the model's context of {max_context}: shorten the prompt"
        return Obstacle(ObstacleKind.TOO_LONG, detail)
    workers = rejected.total()
    if workers == rejected["draining"]:
        return no_worker(request)
    if workers == sum(rejected[constraint.name] for constraint in FILTERS if constraint.is_length_limit):
        detail = f"{tokens} tokens leave no room for output on any of {workers} workers: shorten the prompt"
        return Obstacle(ObstacleKind.TOO_LONG, detail)
    reasons = ", ".join(f"{count} {reason}" for reason, count in sorted(rejected.items()) if count)
    return Obstacle(ObstacleKind.NO_CAPACITY, f"none of the model's {workers} workers has room now ({reasons})")
