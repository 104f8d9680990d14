"""The routing pipeline: match the prompt, filter the workers, score a shortlist, and pick an order.

`plan_request` is the entry point, and `_run_pipeline` has the four stages.

A model name can have several variants, whose chunk hashes differ. `prompts` is therefore the request's one prompt,
hashed once for each variant. Each variant is matched, filtered and scored by itself, and all are ranked together.

Two kinds of plan single out one worker: the plan for a request's `preferred_worker`, and the plan that asks a worker to
reserve capacity for a starved request (`with_starvation_reservation`).

Planning only reads the fleet. A plan affects later plans once it leads to an offer (`feedback.LoadAssumed`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import NamedTuple

from segue.protocol.common import Candidate, GenerationRequest, Pruned, Tier
from segue_router.routing.candidates import Scorer
from segue_router.routing.demand import estimate_demand
from segue_router.routing.feedback import PlannedPrompt
from segue_router.routing.filters import (
    FILTERS,
    FilterContext,
    filter_context,
    filter_workers,
    find_draining_with_prefix,
    find_workers_to_hold,
)
from segue_router.routing.fleet import Fleet, WorkerView
from segue_router.routing.match import NO_PREFIX, HashedPrompt, PrefixMatch, match_prefix
from segue_router.routing.pick import rank, rendezvous_hash
from segue_router.routing.plan import Obstacle, ObstacleKind, Plan
from segue_router.routing.score import LongestPrefix, worker_terms
from segue_router.routing.shortlist import shortlist


def plan_request(
    request: GenerationRequest,
    prompts: Sequence[HashedPrompt],
    fleet: Fleet,
    now_ms: float,
    avoid: Collection[str] = (),
    only_worker: WorkerView | None = None,
) -> Plan:
    """Rank the ways to run a request, or explain why there is none.

    Args:
        request: The request, including any tokens generated before a resume.
        prompts: The prompt hashed for each variant of the requested model; empty if the model is unknown.
        fleet: The router's view of the workers.
        now_ms: The router's clock.
        avoid: Workers to rank last.
        only_worker: If set, no other worker is considered.
    """
    if only_worker is None:
        preferred = _plan_on_preferred_worker(request, prompts, fleet, now_ms, avoid)
        if preferred is not None:
            return preferred

    allowed = _allowed_workers(fleet, only_worker)
    plan = _run_pipeline(allowed, request, prompts, fleet, now_ms, avoid, preempting_workers=())
    if plan.obstacle is None or plan.obstacle.kind is not ObstacleKind.NO_CAPACITY:
        return plan

    # Every worker is full, but some may preempt background work or a tenant that is above its fair share.
    preempting_workers = fleet.workers_that_may_preempt(request, now_ms)
    if preempting_workers:
        plan = _run_pipeline(allowed, request, prompts, fleet, now_ms, avoid, preempting_workers)
    return plan


def _run_pipeline(
    allowed: Collection[WorkerView],
    request: GenerationRequest,
    prompts: Sequence[HashedPrompt],
    fleet: Fleet,
    now_ms: float,
    avoid: Collection[str],
    preempting_workers: Collection[str],
) -> Plan:
    """Run the pipeline on the `allowed` workers. The `preempting_workers` are candidates even if they are full."""
    pruned: Counter[str] = Counter()

    # Match.
    matches = [match_prefix(request, prompt, fleet) for prompt in prompts]
    # A draining worker stays eligible if it has much more of the conversation than any other worker.
    draining_with_prefix = find_draining_with_prefix(matches, fleet, now_ms)
    contexts = [
        filter_context(
            match,
            fleet,
            now_ms,
            avoid=avoid,
            draining_with_prefix=draining_with_prefix,
            capacity_exempt=preempting_workers,
        )
        for match in matches
    ]

    workers_to_hold = find_workers_to_hold(allowed, contexts)

    # Filter and score.
    scored = _filter_and_score(allowed, contexts, fleet, now_ms, avoid, pruned)
    if not scored.candidates and draining_with_prefix:
        # A soft filter may have rejected the staying workers in favor of a draining one that has no candidate.
        pruned.clear()
        contexts = [replace(context, draining_with_prefix=()) for context in contexts]
        scored = _filter_and_score(allowed, contexts, fleet, now_ms, avoid, pruned)
    if not scored.candidates:
        demands = (estimate_demand(match, fleet, best=None) for match in matches)
        demand = next((demand for demand in demands if demand is not None), None)
        obstacle = _obstacle(request, prompts, pruned)
        return Plan(pruned=_pruned_counts(pruned), obstacle=obstacle, demand=demand, workers_to_hold=workers_to_hold)

    # Pick.
    ranked = rank(request.request_id, scored.candidates, avoid)
    # The decision record has only the kept candidates, so the final order must follow from them alone.
    kept = rank(request.request_id, ranked[: fleet.config.max_ranked], avoid)
    pruned["rank"] += len(ranked) - len(kept)

    best = kept[0]
    best_match = scored.scorers[best.fingerprint].match
    return Plan(
        ranked=tuple(scored.scorers[candidate.fingerprint].with_restore_chain(candidate) for candidate in kept),
        pruned=_pruned_counts(pruned),
        demand=estimate_demand(best_match, fleet, best),
        workers_to_hold=workers_to_hold,
        prompt=PlannedPrompt(
            chunks={prompt.model.fingerprint: prompt.chain.chunks for prompt in prompts},
            # A prefetch or a resumed stream repeats its own prompt, which does not show that others share it.
            device_prefix="" if request.interrupted else scored.longest.device_hash,
            preempting_tenant=request.tenant_tag if preempting_workers else None,
            only_peer=_only_peer(best_match, best),
        ),
    )


class _Scored(NamedTuple):
    """The candidates of all variants in no particular order, and the facts with which they were scored."""

    candidates: list[Candidate]
    scorers: dict[str, Scorer]  # By fingerprint.
    longest: LongestPrefix


def _filter_and_score(
    allowed: Collection[WorkerView],
    contexts: Sequence[FilterContext],
    fleet: Fleet,
    now_ms: float,
    avoid: Collection[str],
    pruned: Counter[str],
) -> _Scored:
    """For each variant, filter the workers and build the candidates of the best ones. This adds to `pruned`."""
    eligible: list[tuple[FilterContext, list[WorkerView]]] = []
    for context in contexts:
        views, rejected = filter_workers(allowed, context)
        pruned.update(rejected)
        if views:
            eligible.append((context, views))
    longest = _longest_prefix(eligible, fleet, avoid)

    candidates: list[Candidate] = []
    scorers: dict[str, Scorer] = {}
    for context, views in eligible:
        match = context.match
        workers = worker_terms(views, context.request, now_ms)
        shortlisted = shortlist(workers, match, longest, fleet.config.shortlist_size, avoid)
        pruned["shortlist"] += len(workers) - len(shortlisted)

        scorer = Scorer(context, longest, fleet, now_ms, pruned)
        scorers[match.fingerprint] = scorer
        for terms in shortlisted:
            candidates += scorer.candidates(terms)
    return _Scored(candidates, scorers, longest)


def _longest_prefix(
    eligible: Sequence[tuple[FilterContext, Sequence[WorkerView]]], fleet: Fleet, avoid: Collection[str]
) -> LongestPrefix:
    """Return the prompt's longest prefix under any variant. A device counts only if its worker is likely to stay."""
    stored_tokens = 0
    on_device = NO_PREFIX
    for context, views in eligible:
        stored_tokens = max(stored_tokens, context.match.stored_tokens)
        for view in views:
            prefix = context.match.resident_prefix(view.worker)
            if prefix.tokens > on_device.tokens and view.worker not in avoid and not view.draining:
                on_device = prefix
    uses = fleet.prefix_index.expected_uses(on_device.hash)
    return LongestPrefix(max(stored_tokens, on_device.tokens), on_device.tokens, on_device.hash, uses)


# --- Plans for one particular worker ---


def with_starvation_reservation(
    plan: Plan,
    request: GenerationRequest,
    prompts: Sequence[HashedPrompt],
    fleet: Fleet,
    now_ms: float,
    only_worker: WorkerView | None = None,
) -> Plan:
    """Return `plan` with `reserve_on` set to the worker that should reserve capacity for a starved request.

    That worker makes the reservation when it declines an offer. If it is not in the plan because it is full, it is
    therefore added as the last candidate. The other arguments are those of `plan_request`.
    """
    matches = [match_prefix(request, prompt, fleet) for prompt in prompts]
    # Exempt all workers from the capacity filters, because the reservation is meant for a worker that is full.
    contexts = [filter_context(match, fleet, now_ms, capacity_exempt=fleet.views()) for match in matches]
    allowed = _allowed_workers(fleet, only_worker)
    views = [view for context in contexts for view in filter_workers(allowed, context).accepted]

    def preference(view: WorkerView) -> tuple[bool, int, int, int]:
        """Return a key that is highest for the best worker. Its items are in the order of their importance.

        The best worker has a reservation for this request already. Otherwise it has the fewest reservations for other
        requests, and then the most available pages. The hash breaks ties.
        """
        reservations = view.load.starvation_reservations
        has_reserved = any(reservation.request_id == request.request_id for reservation in reservations)
        available_pages = view.free_pages + view.load.pages.evictable
        return has_reserved, -len(reservations), available_pages, rendezvous_hash(request.request_id, view.worker)

    chosen = max(views, key=preference, default=None)
    if chosen is None:
        return plan
    if any(option.candidate.worker == chosen.worker for option in plan.ranked):
        return replace(plan, reserve_on=chosen.worker)

    chosen_plan = _plan_on_single_worker(chosen, contexts, fleet, now_ms, pruned=Counter())
    if chosen_plan is None:
        return plan
    ranked = (*plan.ranked[: fleet.config.max_ranked - 1], chosen_plan.ranked[0])
    base = plan if plan.ranked else chosen_plan  # A plan without candidates has an obstacle, which must go.
    return replace(
        base, ranked=ranked, pruned=plan.pruned, reserve_on=chosen.worker, workers_to_hold=plan.workers_to_hold
    )


def _plan_on_preferred_worker(
    request: GenerationRequest, prompts: Sequence[HashedPrompt], fleet: Fleet, now_ms: float, avoid: Collection[str]
) -> Plan | None:
    """Return a plan for the request's `preferred_worker`, or None if there is none or it cannot take the request.

    The ingress names the worker that has just computed the input, for example for an earlier slice of the answer.
    """
    view = fleet.views().get(request.preferred_worker)
    if view is None or view.worker in avoid or not fleet.takes_requests(view):
        return None

    contexts = [filter_context(match_prefix(request, prompt, fleet), fleet, now_ms) for prompt in prompts]
    pruned = Counter({"not-preferred": len(fleet.views()) - 1})
    plan = _plan_on_single_worker(view, contexts, fleet, now_ms, pruned)
    # `is_fast_path` marks a plan that has not considered all workers. If this worker declines, a full plan is made.
    return None if plan is None else replace(plan, is_fast_path=True)


def _plan_on_single_worker(
    view: WorkerView, contexts: Sequence[FilterContext], fleet: Fleet, now_ms: float, pruned: Counter[str]
) -> Plan | None:
    """Rank one worker's candidates for the first variant that has any, or return None. This adds to `pruned`."""
    for context in contexts:
        if not filter_workers([view], context).accepted:
            continue

        match = context.match
        request = context.request
        scorer = Scorer(context, LongestPrefix(), fleet, now_ms, pruned)
        (terms,) = worker_terms([view], request, now_ms)
        ranked = rank(request.request_id, scorer.candidates(terms))
        if not ranked:
            continue

        chunks = {match.fingerprint: match.prompt.chain.chunks}
        return Plan(
            ranked=tuple(map(scorer.with_restore_chain, ranked)),
            pruned=_pruned_counts(pruned),
            demand=estimate_demand(match, fleet, ranked[0]),
            prompt=PlannedPrompt(chunks, only_peer=_only_peer(match, ranked[0])),
        )
    return None


# --- Helpers ---


def _allowed_workers(fleet: Fleet, only_worker: WorkerView | None) -> Collection[WorkerView]:
    return fleet.views().values() if only_worker is None else [only_worker]


def _only_peer(match: PrefixMatch, best: Candidate) -> str:
    """Return the worker from which the best candidate would read its prefix, or "" unless there is exactly one."""
    return match.only_source if best.tier in (Tier.PEER, Tier.OBJECT) else ""


def _pruned_counts(pruned: Counter[str]) -> tuple[Pruned, ...]:
    return tuple(Pruned(reason, count) for reason, count in sorted(pruned.items()) if count)


def no_worker(request: GenerationRequest) -> Obstacle:
    """Return the obstacle of a request whose model has no ready worker."""
    return Obstacle(ObstacleKind.NO_WORKER, f"no worker serves model {request.model!r} now")


def _obstacle(request: GenerationRequest, prompts: Sequence[HashedPrompt], rejected: Counter[str]) -> Obstacle:
    """Explain an empty plan from the number of workers that each filter rejected."""
    if not prompts:
        detail = f"model {request.model!r} is not known: list the served names with ListModels"
        return Obstacle(ObstacleKind.UNKNOWN_MODEL, detail)

    tokens = len(request.tokens)
    max_context = max(prompt.model.max_context for prompt in prompts)
    if max_context and tokens >= max_context:
        detail = f"{tokens} tokens allow no output in the model's context of {max_context}: shorten the prompt"
        return Obstacle(ObstacleKind.TOO_LONG, detail)

    workers = rejected.total() - rejected["memory-only"]
    if not workers and rejected["memory-only"]:
        detail = (
            f"the tenant is memory-only, but no worker of model {request.model!r} can keep its prompts off disks: "
            "upgrade the workers, or set engine_memory_only on remote ones whose servers keep nothing on a disk"
        )
        return Obstacle(ObstacleKind.MEMORY_ONLY, detail)

    refused = rejected["refused"]
    too_small = sum(rejected[constraint.name] for constraint in FILTERS if constraint.is_length_limit)
    if refused and workers == refused + too_small:
        return Obstacle(ObstacleKind.INVALID, "no worker can continue the answer")
    if workers == refused + rejected["draining"]:  # This is also true if the model has no worker at all.
        return no_worker(request)
    if workers == too_small:
        detail = f"{tokens} tokens allow no output on any of {workers} workers: shorten the prompt"
        return Obstacle(ObstacleKind.TOO_LONG, detail)

    reasons = ", ".join(f"{count} {reason}" for reason, count in sorted(rejected.items()) if count)
    return Obstacle(
        ObstacleKind.NO_CAPACITY, f"none of the model's {rejected.total()} workers has capacity now ({reasons})"
    )
