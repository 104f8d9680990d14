"""Filter: the hard constraints that a worker must meet before it is scored for a request.

To add a constraint, write a predicate and list it in `FILTERS`. Its name then appears in `Explain`, in decision records
and in the error for a request that no worker can take. Filters run for every worker on every request, so keep them
cheap. They see slightly stale state; the worker checks admission again when the offer arrives.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from segue.protocol.messages import LONG_CONVERSATION_TOKENS, pages_needed
from segue_router.routing.fleet import Fleet, WorkerView
from segue_router.routing.match import PrefixMatch


@dataclass(frozen=True, slots=True)
class Filter:
    """One hard constraint.

    Attributes:
        name: The reason under which rejected workers are counted.
        accepts: Returns whether the worker may run the request.
        is_length_limit: If such filters reject every worker, the request fails as too long instead of queueing.
        spares_last: The filter is skipped if it would reject every worker that the earlier filters left.
        checks_room: It rejects a worker only for being full at the moment.
    """

    name: str
    accepts: Callable[[WorkerView, PrefixMatch], bool]
    is_length_limit: bool = False
    spares_last: bool = False
    checks_room: bool = False


def is_not_draining(view: WorkerView, match: PrefixMatch) -> bool:
    """Accept a worker that takes new requests, and a draining one for a conversation that has yet to move."""
    return not view.draining or view.worker in match.draining_holders


def is_responsive(view: WorkerView, _match: PrefixMatch) -> bool:
    """Accept a worker that has not missed a heartbeat."""
    return not view.unresponsive


def fits_context(view: WorkerView, match: PrefixMatch) -> bool:
    """Accept a worker whose context limit lets the answer begin. A limit of 0 means none was reported."""
    limit = view.heartbeat.max_context
    return not limit or match.prompt_tokens < limit


def fits_kv_cache(view: WorkerView, match: PrefixMatch) -> bool:
    """Accept a worker whose KV cache would let the answer begin if it were empty."""
    capacity = view.load.pages.total * (view.heartbeat.page_tokens or 1)
    return not capacity or match.prompt_tokens < capacity


def has_not_failed(view: WorkerView, match: PrefixMatch) -> bool:
    """Accept a worker that has not failed this request. A faulty worker always has room, and would get every retry."""
    return view.worker not in match.failed


def is_not_suspended(view: WorkerView, match: PrefixMatch) -> bool:
    """Accept a worker that is not suspended, or that this request may probe."""
    return view.worker not in match.suspended


def has_queue_room(view: WorkerView, match: PrefixMatch) -> bool:
    """Accept a worker that has fewer than its maximum number of assignments."""
    return not view.load.queue_full or view.worker in match.claimable


def leaves_saved_room(view: WorkerView, match: PrefixMatch) -> bool:
    """Accept a worker unless the request would take the room that it is saving for a starved one."""
    if not view.load.starvation_reservations or view.worker in match.claimable:
        return True
    return not any(
        room.holds_back(match.request, match.prompt_tokens + match.first_step)
        for room in view.load.starvation_reservations
    )


def has_capacity(view: WorkerView, match: PrefixMatch) -> bool:
    """Accept a worker that has enough pages now, counting those that it can share with a cached prefix."""
    available = (view.free_pages + view.load.pages.evictable) * view.heartbeat.page_tokens - view.load.headroom_tokens
    if match.prompt_tokens + match.first_step <= available:
        return True
    return can_allocate(view, match, max(match.gpu_tokens(view.worker), match.inflight_tokens(view.worker)))


FILTERS = (
    Filter("draining", is_not_draining),
    Filter("context", fits_context, is_length_limit=True),
    Filter("too-large", fits_kv_cache, is_length_limit=True),
    Filter("unresponsive", is_responsive, spares_last=True),
    Filter("failed", has_not_failed, spares_last=True),
    Filter("suspended", is_not_suspended, spares_last=True),
    Filter("saved-room", leaves_saved_room, checks_room=True),
    Filter("queue-full", has_queue_room, checks_room=True),
    Filter("capacity", has_capacity, checks_room=True),
)


def serving_workers(views: Iterable[WorkerView], match: PrefixMatch) -> list[WorkerView]:
    """Return the workers that have the request's model variant and tokenizer."""
    suits = match.request.suits_tokenizer
    return [view for view in views if match.fingerprint in view.heartbeat.models and suits(view.heartbeat.tokenizer)]


def draining_holders(matches: Sequence[PrefixMatch], fleet: Fleet) -> set[str]:
    """Return the draining workers that hold much more of a conversation than any worker that stays.

    Such a worker starts the next turn at once, and the turn's handover then moves the conversation. Without a worker
    that stays, there is nowhere to move it to, and the request waits for one.
    """
    views = fleet.views()
    draining_tokens = {
        worker: tokens
        for match in matches
        for worker, tokens in match.local_tokens.items()
        if tokens >= LONG_CONVERSATION_TOKENS and views[worker].heartbeat.draining
    }
    if not draining_tokens or matches[0].request.prefetch:
        return set()
    staying_tokens = [
        match.local_tokens.get(view.worker, 0)
        for match in matches
        for view in serving_workers(views.values(), match)
        if not view.draining
    ]
    if not staying_tokens:
        return set()
    min_tokens = max(staying_tokens) + LONG_CONVERSATION_TOKENS
    return {worker for worker, tokens in draining_tokens.items() if tokens >= min_tokens and not views[worker].withheld}


def filter_workers(
    views: Iterable[WorkerView], match: PrefixMatch, *, ignore_room: bool = False
) -> tuple[list[WorkerView], Counter[str]]:
    """Return the serving workers that pass all filters, and how many each filter rejected."""
    remaining = serving_workers(views, match)
    rejected: Counter[str] = Counter()
    for constraint in FILTERS:
        if ignore_room and constraint.checks_room:
            continue
        accepts = constraint.accepts
        accepted = [view for view in remaining if accepts(view, match)]
        if accepted or not constraint.spares_last:
            rejected[constraint.name] = len(remaining) - len(accepted)
            remaining = accepted
    return remaining, rejected


def can_allocate(view: WorkerView, match: PrefixMatch, resident_tokens: int) -> bool:
    """Return whether free and evictable pages cover the first reservation, given `resident_tokens` in pages."""
    pages = view.load.pages
    page_tokens = view.heartbeat.page_tokens or 1
    if not pages.total or view.worker in match.claimable:
        return True
    # The pages of the reused prefix cannot also be evicted to make room.
    evictable = max(0, pages.evictable - resident_tokens // page_tokens)
    first_step = max(0, min(match.first_step, pages.total * page_tokens - match.prompt_tokens))
    needed = pages_needed(match.prompt_tokens, first_step + view.load.headroom_tokens, page_tokens, resident_tokens)
    return needed <= view.free_pages + evictable
