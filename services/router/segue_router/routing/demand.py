"""Estimate the device time that a request needs, and this router's share of the workers that can supply it.

The planner attaches the result to each plan, and `controller.backlog` predicts queue waits from it (docs/routing.md,
"Shedding").
"""

from __future__ import annotations

from segue.protocol.common import Candidate
from segue_router.routing.filters import serving_workers
from segue_router.routing.fleet import Fleet, WorkerView
from segue_router.routing.match import PrefixMatch
from segue_router.routing.plan import Demand


def estimate_demand(match: PrefixMatch, fleet: Fleet, best: Candidate | None) -> Demand | None:
    """Return the demand at the costs of one worker, or None if no worker that takes requests serves the model.

    Args:
        match: The request and its cached prefixes.
        fleet: The router's view of the workers.
        best: The candidate that gets the first offer. If it is None, the estimate uses any worker's costs, and assumes
            that the longest prefix that is cached anywhere needs no time.
    """
    views = [view for view in serving_workers(fleet.views().values(), match) if fleet.takes_requests(view)]
    if not views:
        return None

    if best is not None:
        view = fleet.views()[best.worker]
        cached = best.cached_tokens
        prefill_ms = best.restore_ms + best.compute_tokens * best.prefill_ms_per_token
    else:
        view = views[0]
        cached = max([match.stored_tokens, *match.local_tokens.values(), *map(match.inflight_tokens, match.inflight)])
        prefill_ms = (match.prompt_tokens - cached) * view.costs.prefill_ms_per_token(match.prompt_tokens)

    # With long sequences, the KV cache limits the batch before the lanes do.
    batch_size = view.heartbeat.lanes or 1
    output_tokens = match.request.predicted_tokens()  # `max_new_tokens`, but at most one quantum.
    capacity = view.load.pages.total * view.heartbeat.page_tokens  # In tokens; 0 if the worker has not reported it.
    if capacity:
        # A reservation grows with its answer, so take the mean of its first and its last size.
        first_output_tokens = min(match.reserved_output_tokens, output_tokens)
        mean_reservation = match.prompt_tokens + (first_output_tokens + output_tokens) // 2
        batch_size = max(1, min(batch_size, capacity // mean_reservation))
    decode_ms = output_tokens * view.costs.decode_step_ms(batch_size) / batch_size

    # This router's share of the workers is its share of their assignments, counting this request.
    own_assignments = sum([len(each.assignments) for each in views]) + 1
    other_assignments = sum([each.other_assignments for each in views])
    share = own_assignments / (own_assignments + other_assignments)
    # A new router has no assignments yet, but its waiting requests compete for freed capacity like any other router's.
    if view.heartbeat.routers:  # The number of routers that the worker reports.
        share = max(share, 1 / view.heartbeat.routers)

    decoding = sum([each.load.decoding for each in views])
    free_lanes = max(0, len(views) * batch_size - decoding)

    return Demand(
        prefill_ms,
        decode_ms,
        workers=share * len(views),
        free_lanes=share * free_lanes,
        kv_cache_usage=_kv_cache_usage(view, match.prompt_tokens),
        # A server that offloads may load any prefix, even from a server that has failed.
        cached_share=1.0 if view.heartbeat.server_offloads else cached / match.prompt_tokens,
    )


def _kv_cache_usage(view: WorkerView, prompt_tokens: int) -> float:
    """Return the share of a worker's KV cache that its requests would hold with this prompt, or 0 if it is idle."""
    # The remote engine's `pages` are so many that they never limit it, which gives a usage near 0.
    pages = view.load.server_pages if view.load.server_pages.total else view.load.pages
    page_tokens = view.heartbeat.page_tokens
    offered_pages = sum([assumed.pages for assumed in view.assumed_loads.values()])  # Not yet in its report.
    held_tokens = (pages.total - pages.free - pages.evictable + offered_pages) * page_tokens
    if held_tokens <= 0 or not pages.total:  # An idle worker must take even a prompt that fills it.
        return 0.0
    return (held_tokens + prompt_tokens) / (pages.total * page_tokens)
