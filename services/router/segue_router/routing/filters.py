"""Filter: the hard constraints that a worker must meet before the planner scores it for a request.

To add a constraint, write a predicate here and list it in `FILTERS`. No other code has to change (docs/routing.md,
"Adding a filter").

Filters run for every worker on every request, so keep them cheap. They see slightly stale state, and the worker checks
admission again when the offer arrives.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from segue.protocol.common import LONG_CONVERSATION_TOKENS, GenerationRequest, pages_needed
from segue_router.routing.fleet import Fleet, WorkerView
from segue_router.routing.match import PrefixMatch
from segue_router.routing.pick import rendezvous_hash

MAX_HELD_WORKERS = 8
"""Limits the workers that one stream holds, so that a very long stream does not empty a whole fleet for itself."""


@dataclass(slots=True)
class FilterContext:
    """The facts about one request that the filters need. `filter_context` builds it once per model variant.

    Attributes:
        match: The cached copies of the request's prompt.
        prompt_tokens: The length of its input.
        admission_tokens: The KV cache that a worker sets aside when it admits the request, for the input and the first
            output tokens.
        failed: The workers that have failed this request.
        avoid: The workers to rank last. They include all that have declined it since its last token.
        suspended: The workers that get no requests for a while, because they fail them or are slow. A worker is left
            out if it may get this request as a test of its recovery.
        draining_with_prefix: The draining workers that may still take the request. See `find_draining_with_prefix`.
        capacity_exempt: The workers that get an offer even if they are full, because they can preempt other answers
            or keep capacity free for a starved request.
    """

    request: GenerationRequest
    match: PrefixMatch
    prompt_tokens: int
    admission_tokens: int
    failed: Collection[str]
    avoid: Collection[str]
    suspended: Collection[str]
    draining_with_prefix: Collection[str]
    capacity_exempt: Collection[str]


@dataclass(frozen=True, slots=True)
class Filter:
    """One hard constraint. By default, a request for which it leaves no worker waits in the router's queue.

    Attributes:
        name: The reason under which rejected workers are counted in `Explain`, decision records and errors.
        accepts: Returns whether the worker may run the request.
        is_length_limit: If such filters reject every worker, the request fails as too long instead of waiting.
        is_soft: The filter is skipped if it would reject every worker that the earlier filters left.
        checks_capacity: The filter rejects a worker only for being full at the moment. It should accept the workers
            in `FilterContext.capacity_exempt`.
    """

    name: str
    accepts: Callable[[WorkerView, FilterContext], bool]
    is_length_limit: bool = False
    is_soft: bool = False
    checks_capacity: bool = False


# --- The filters ---


def keeps_off_disks_if_needed(view: WorkerView, context: FilterContext) -> bool:
    """Accept a worker unless the request is `memory_only`, and the worker would refuse it for that."""
    return view.heartbeat.serves_memory_only or not context.request.memory_only


def has_not_refused(view: WorkerView, context: FilterContext) -> bool:
    """Accept a worker unless it has refused to continue this stream."""
    return view.worker not in context.request.refused_by


def is_not_draining(view: WorkerView, context: FilterContext) -> bool:
    """Accept a worker that takes new requests, or a draining worker that still has this conversation."""
    return not view.draining or view.worker in context.draining_with_prefix


def fits_context(view: WorkerView, context: FilterContext) -> bool:
    """Accept a worker whose context limit allows at least one output token. A limit of 0 means none was reported."""
    limit = view.heartbeat.max_context
    return not limit or context.prompt_tokens < limit


def fits_kv_cache(view: WorkerView, context: FilterContext) -> bool:
    """Accept a worker whose KV cache, if it were empty, would fit the input and one output token."""
    capacity = view.load.pages.total * (view.heartbeat.page_tokens or 1)
    return not capacity or context.prompt_tokens < capacity


def isolates_if_needed(view: WorkerView, context: FilterContext) -> bool:
    """Accept a worker unless it would fail the request, with an error that says why, for lack of a separate cache."""
    return not (view.heartbeat.lacks_isolation and context.request.needs_isolation)


def is_responsive(view: WorkerView, _context: FilterContext) -> bool:
    """Accept a worker that has not missed a heartbeat, and whose engine responds."""
    return not view.unresponsive


def has_not_failed(view: WorkerView, context: FilterContext) -> bool:
    """Accept a worker that has not failed this request. A broken worker looks idle, so it would get every retry."""
    return view.worker not in context.failed


def is_not_suspended(view: WorkerView, context: FilterContext) -> bool:
    """Accept a worker unless it is suspended."""
    return view.worker not in context.suspended


def respects_starvation_reservations(view: WorkerView, context: FilterContext) -> bool:
    """Accept a worker unless the request would take capacity that the worker has reserved for a starved request."""
    if not view.load.starvation_reservations or view.worker in context.capacity_exempt:
        return True
    # `holds_back` is the worker's own rule for whether a reservation makes it decline a request of this size.
    reservations = view.load.starvation_reservations
    return not any(reservation.holds_back(context.request, context.admission_tokens) for reservation in reservations)


def has_queue_capacity(view: WorkerView, context: FilterContext) -> bool:
    """Accept a worker that has fewer than its maximum number of assignments."""
    return not view.load.queue_full or view.worker in context.capacity_exempt


def has_kv_capacity(view: WorkerView, context: FilterContext) -> bool:
    """Accept a worker that has enough pages now to admit the request."""
    # Most workers pass this cheap check, which assumes that nothing is cached.
    available_pages = view.free_pages + view.load.pages.evictable
    if context.admission_tokens <= available_pages * view.heartbeat.page_tokens - view.load.headroom_tokens:
        return True

    # The request may still fit, because a prefix that is on the device needs no new pages.
    return can_allocate(view, context, context.match.resident_prefix(view.worker).tokens)


# Filters run in this order, and a rejected worker is counted under the first filter that rejects it. Constraints that
# waiting cannot change come first, so that a soft filter is never left with only workers that cannot run the request.
FILTERS = (
    Filter("memory-only", keeps_off_disks_if_needed),
    Filter("refused", has_not_refused),
    Filter("draining", is_not_draining),
    Filter("context", fits_context, is_length_limit=True),
    Filter("too-large", fits_kv_cache, is_length_limit=True),
    Filter("isolation", isolates_if_needed, is_soft=True),
    Filter("unresponsive", is_responsive, is_soft=True),
    Filter("failed", has_not_failed, is_soft=True),
    Filter("suspended", is_not_suspended, is_soft=True),
    Filter("starvation-reservation", respects_starvation_reservations, checks_capacity=True),
    Filter("queue-full", has_queue_capacity, checks_capacity=True),
    Filter("capacity", has_kv_capacity, checks_capacity=True),
)


# --- Running the filters ---


class FilterResult(NamedTuple):
    """The workers that passed all filters, and the number of rejected workers by filter name."""

    accepted: list[WorkerView]
    rejected: Counter[str]


def filter_context(
    match: PrefixMatch,
    fleet: Fleet,
    now_ms: float,
    *,
    avoid: Collection[str] = (),
    draining_with_prefix: Collection[str] = (),
    capacity_exempt: Collection[str] = (),
) -> FilterContext:
    """Collect the facts about a request that the filters need. `FilterContext` describes the keyword arguments."""
    return FilterContext(
        request=match.request,
        match=match,
        prompt_tokens=match.prompt_tokens,
        admission_tokens=match.prompt_tokens + match.reserved_output_tokens,
        failed=fleet.suspensions.failed_workers(match.request),
        suspended=fleet.suspensions.excluded_workers(match.request, now_ms),
        avoid=avoid,
        draining_with_prefix=draining_with_prefix,
        capacity_exempt=capacity_exempt,
    )


def filter_workers(
    views: Iterable[WorkerView], context: FilterContext, *, ignore_capacity: bool = False
) -> FilterResult:
    """Run `FILTERS` on the workers that serve the request's model variant. The other workers are not counted."""
    remaining = serving_workers(views, context.match)
    rejected: Counter[str] = Counter()
    for constraint in FILTERS:
        if ignore_capacity and constraint.checks_capacity:
            continue

        accepts = constraint.accepts
        accepted = [view for view in remaining if accepts(view, context)]
        if constraint.is_soft and not accepted:
            continue
        rejected[constraint.name] = len(remaining) - len(accepted)
        remaining = accepted
    return FilterResult(remaining, rejected)


def serving_workers(views: Iterable[WorkerView], match: PrefixMatch) -> list[WorkerView]:
    """Return the workers that have the request's model variant and tokenizer."""
    suits = match.request.suits_tokenizer
    return [view for view in views if match.fingerprint in view.heartbeat.models and suits(view.heartbeat.tokenizer)]


def find_draining_with_prefix(matches: Sequence[PrefixMatch], fleet: Fleet, now_ms: float) -> set[str]:
    """Return the draining workers that have much more of a conversation than any worker that is not draining.

    Such a worker can start the conversation's next turn at once, and a handover then moves the stream and its KV cache.
    "Much more" is at least `LONG_CONVERSATION_TOKENS` on its device, in its RAM or on its SSD (`local_tokens`). A
    worker is left out if it is `withheld`, which means that this router's tunnels to it take no new requests.

    `matches` has one item for each variant of the request's model.
    """
    views = fleet.views()
    draining_tokens = {
        worker: tokens
        for match in matches
        for worker, tokens in match.local_tokens.items()
        if tokens >= LONG_CONVERSATION_TOKENS and views[worker].heartbeat.draining
    }
    # A prefetch is itself part of a handover, so it must go to another worker.
    if not draining_tokens or matches[0].request.prefetch:
        return set()

    staying_tokens = [
        match.local_tokens.get(view.worker, 0)
        for match in matches
        for view in serving_workers(views.values(), match)
        if not view.draining
    ]
    if not staying_tokens:
        return set()  # No worker could take the stream over, so the request waits for one.

    # While the staying workers are full, a new turn could not be handed over, and would stall at the drain's deadline.
    is_new_turn = not matches[0].request.interrupted
    if is_new_turn and not any(_fits_on_staying_worker(match, fleet, now_ms) for match in matches):
        return set()

    min_tokens = max(staying_tokens) + LONG_CONVERSATION_TOKENS
    return {worker for worker, tokens in draining_tokens.items() if tokens >= min_tokens and not views[worker].withheld}


def _fits_on_staying_worker(match: PrefixMatch, fleet: Fleet, now_ms: float) -> bool:
    context = filter_context(match, fleet, now_ms)
    return bool(filter_workers(fleet.views().values(), context).accepted)


def find_workers_to_hold(views: Collection[WorkerView], contexts: Sequence[FilterContext]) -> tuple[str, ...]:
    """Return the busy workers that could run an interrupted stream or a prefetch, and lack the fewest pages for it.

    `contexts` has one item for each variant that the request may use. Other kinds of request hold no worker.
    """
    if not contexts or not contexts[0].request.interrupted:
        return ()

    sort_keys: dict[str, tuple[int, int, int]] = {}
    for context in contexts:
        for view in filter_workers(views, context, ignore_capacity=True).accepted:
            if not view.batch_size or view.draining:  # No more capacity can come free on an idle worker.
                continue
            resident_tokens = context.match.resident_prefix(view.worker).tokens
            # Ties go to the longest prefix. The hash then gives a stream the same workers in each of its plans.
            tiebreak = rendezvous_hash(context.request.request_id, view.worker)
            key = (_missing_pages(view, context, resident_tokens), -resident_tokens, tiebreak)
            sort_keys[view.worker] = min(key, sort_keys.get(view.worker, key))

    ordered = sorted(sort_keys, key=sort_keys.__getitem__)
    return tuple(ordered[:MAX_HELD_WORKERS])


def can_allocate(view: WorkerView, context: FilterContext, resident_tokens: int) -> bool:
    """Return whether free and evictable pages suffice to admit the request, if it reuses `resident_tokens`."""
    return view.worker in context.capacity_exempt or not _missing_pages(view, context, resident_tokens)


def _missing_pages(view: WorkerView, context: FilterContext, resident_tokens: int) -> int:
    """Return how many more pages must come free before the worker can admit the request."""
    pages = view.load.pages
    page_tokens = view.heartbeat.page_tokens or 1
    is_capacity_unknown = not pages.total
    if is_capacity_unknown:
        return 0

    # The pages of the reused prefix cannot also be evicted. But if running requests share them, as they do a system
    # prompt, they are not among the evictable ones. Only the worker knows, so assume that until it has declined.
    reused_pages = resident_tokens // page_tokens
    if view.worker not in context.avoid:
        pages_in_use = pages.total - pages.free - pages.evictable
        reused_pages = max(0, reused_pages - pages_in_use)
    evictable = max(0, pages.evictable - reused_pages)
    # A worker reserves fewer output tokens if the prompt nearly fills its KV cache.
    tokens_after_prompt = pages.total * page_tokens - context.prompt_tokens
    output_tokens = max(0, min(context.match.reserved_output_tokens, tokens_after_prompt))
    needed = pages_needed(
        context.prompt_tokens, output_tokens + view.load.headroom_tokens, page_tokens, resident_tokens
    )
    return max(0, needed - view.free_pages - evictable)
