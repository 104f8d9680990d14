"""The fast path: plan a conversation's next step from the end of its prompt, without waiting for the catalog.

When a worker has most of a prompt in device pages, copies in other tiers can change the decision in only two ways:

1. Another worker restores that prefix before the holder's queue clears. `device_prefix` rules this out.
2. The object store has more of the prompt than the device. `rest_is_new` rules this out for a typical step. Otherwise
   the router asks the catalog about one chunk.

`plan_on_device` then ranks only the holders. If all of them decline, the router machine requests a full plan.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

from segue.protocol.messages import GenerationRequest, Tier
from segue_router.routing.fleet import Fleet
from segue_router.routing.match import Prefix, Variant, page_prefixes
from segue_router.routing.pick import rank
from segue_router.routing.plan import Plan
from segue_router.routing.planner import plan_request

_IDLE_QUEUE_MS = 50.0  # Moving a prefix to another worker is not worth saving a shorter wait.
# These two bound what is prefilled needlessly if `rest_is_new` is wrong.
_MAX_NEW_TOKENS = 4_096
_MAX_NEW_SHARE = 0.25


def device_prefix(
    request: GenerationRequest, variant: Variant, fleet: Fleet, now_ms: float, avoid: Collection[str] = ()
) -> int:
    """Return the longest prefix in a usable worker's device pages, or 0 if it is short or may be worth moving."""
    chain = variant.chain
    views = fleet.views()
    excluded = {*avoid, *fleet.stale_workers(request.request_id)}

    def holders(prefix_hash: str) -> list[str]:
        workers = fleet.index.in_gpu(prefix_hash)
        return [worker for worker in workers if worker not in excluded and fleet.takes_requests(views[worker])]

    end = next((chunk.end for chunk in reversed(chain.chunks) if holders(chunk.hash)), 0)
    chunks = Prefix(end, chain.hash_at(end))
    parents = dict.fromkeys([Prefix(chain.full_end, chain.head), chunks])
    pages = (prefix for parent in parents for prefix in page_prefixes(request, parent, chain.chunking, fleet.index))
    longest = next((prefix for prefix in pages if holders(prefix.hash)), chunks)
    # Every worker soon holds the chat template's first pages; that must not hide a stored conversation.
    if not longest.tokens or longest.tokens < request.processed // 2:
        return 0
    queue_ms = min(views[worker].queue_ms(now_ms) for worker in holders(longest.hash))
    return longest.tokens if queue_ms <= _IDLE_QUEUE_MS or queue_ms <= _move_ms(variant, chunks, fleet, now_ms) else 0


def rest_is_new(request: GenerationRequest, variant: Variant, fleet: Fleet, device_tokens: int) -> bool:
    """Return whether the tokens after a device prefix are few, and no earlier prompt is known to have had them."""
    rest = request.processed - device_tokens
    chunk_tokens = variant.chain.chunking.chunk_tokens
    if rest < chunk_tokens:
        return True
    if rest > min(_MAX_NEW_TOKENS, _MAX_NEW_SHARE * request.processed):
        return False
    return not any(
        fleet.index.was_offered(chunk.hash) for chunk in variant.chain.chunks[device_tokens // chunk_tokens :]
    )


def plan_on_device(
    request: GenerationRequest,
    variants: Sequence[Variant],
    device_tokens: Sequence[int],
    fleet: Fleet,
    now_ms: float,
    avoid: Collection[str] = (),
) -> Plan | None:
    """Return a plan of the GPU hits on each variant's `device_prefix`, or None if another candidate wins."""
    narrowed = []
    min_tokens = {}
    for variant, tokens in zip(variants, device_tokens, strict=True):
        start = tokens - tokens % variant.chain.chunking.chunk_tokens
        if tokens:
            min_tokens[variant.model.fingerprint] = start
        burst = fleet.active_burst(variant.chain.chunks, now_ms)
        may_spread = burst is not None and len(burst.workers) > fleet.config.burst_min_requests
        narrowed.append(variant if may_spread else replace(variant, stored_from=start))
    plan = plan_request(request, narrowed, fleet, now_ms, avoid)
    hits = {
        option.candidate: option
        for option in plan.ranked
        if option.candidate.tier is Tier.GPU
        and option.candidate.cached_tokens >= min_tokens.get(option.candidate.fingerprint, len(request.tokens))
    }
    # Removing candidates can move the edge of the near tie, so the hits are ranked again.
    ranked = rank(request.request_id, list(hits), avoid, plan.tiebreak)
    if not ranked or ranked[0] != plan.ranked[0].candidate:
        return None
    return replace(plan, ranked=tuple(hits[hit] for hit in ranked), is_fast_path=True)


def _move_ms(variant: Variant, prefix: Prefix, fleet: Fleet, now_ms: float) -> float:
    """Estimate how soon any other worker could have restored a prefix, if the object store had all of it."""
    groups = variant.model.groups
    size = sum(group.stored_bytes(min(prefix.tokens, group.window or prefix.tokens)) for group in groups)
    on_device = fleet.index.in_gpu(prefix.hash)
    holders = set[str]().union(*fleet.held.holders(fleet.held.find(prefix.hash)).values())
    remote = (Tier.PEER, Tier.OBJECT) if holders else (Tier.OBJECT,)
    soonest_ms = float("inf")
    for worker, view in fleet.views().items():
        tier = next((tier for tier in view.costs.source_tiers if worker in holders or tier in remote), None)
        if tier is not None and worker not in on_device and variant.model.fingerprint in view.heartbeat.models:
            loaded_ms = max(view.queue_ms(now_ms), view.costs.transfer_ms(tier, size))
            soonest_ms = min(soonest_ms, loaded_ms + view.costs.device_copy_ms(size))
    return soonest_ms
