"""Estimate the device time that a request needs, from which the router predicts the wait of the requests behind it."""

from __future__ import annotations

from segue.protocol.messages import Candidate
from segue_router.routing.filters import serving_workers
from segue_router.routing.fleet import Fleet
from segue_router.routing.match import PrefixMatch
from segue_router.routing.plan import Demand


def estimate_demand(match: PrefixMatch, fleet: Fleet, best: Candidate | None) -> Demand | None:
    """Return the demand at the costs of one worker, or None if no worker that takes requests serves the model.

    Args:
        match: The request and its cached prefixes.
        fleet: The router's view of the workers.
        best: The candidate that gets the first offer. Without one, the longest prefix that is cached anywhere is free.
    """
    views = [view for view in serving_workers(fleet.views().values(), match) if fleet.takes_requests(view)]
    if not views:
        return None
    if best is not None:
        view = fleet.views()[best.worker]
        prefill_ms = best.restore_ms + best.compute_tokens * best.prefill_ms_per_token
    else:
        view = views[0]
        stored = match.stored[-1].entry.chunk.end if match.stored else 0
        cached = max([stored, *match.local_tokens.values(), *map(match.inflight_tokens, match.inflight)])
        prefill_ms = (match.prompt_tokens - cached) * view.costs.prefill_ms_per_token(match.prompt_tokens)

    # With long sequences, the KV cache limits the batch before the lanes do.
    batch_size = view.heartbeat.lanes or 1
    output_tokens = match.request.predicted_tokens()
    capacity = view.load.pages.total * view.heartbeat.page_tokens
    if capacity:
        mean_reservation = match.prompt_tokens + (min(match.first_step, output_tokens) + output_tokens) // 2
        batch_size = max(1, min(batch_size, capacity // mean_reservation))
    decode_ms = output_tokens * view.costs.decode_step_ms(batch_size) / batch_size

    own = sum([len(view.assignments) for view in views]) + 1
    fraction = own / (own + sum([view.other_assignments for view in views]))
    # A new router has no assignments yet, but its waiting requests compete for freed room like any other router's.
    if view.heartbeat.routers:
        fraction = max(fraction, 1 / view.heartbeat.routers)
    free_lanes = max(0, len(views) * batch_size - sum([view.load.decoding for view in views]))
    return Demand(prefill_ms, decode_ms, fraction * len(views), fraction * free_lanes)
