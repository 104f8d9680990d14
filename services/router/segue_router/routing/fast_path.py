"""The fast path: plan a conversation's next turn from the end of its prompt, without waiting for the catalog.

`steps.plan_steps` tries this before a full plan. When a worker has most of a prompt in device pages, copies in other
tiers can change the decision in only two ways:

1. Another worker could restore that prefix before the first worker's queue clears. `device_prefix` rules this out.
2. S3 could have more of the prompt than the device. `rest_is_new` rules this out for a typical turn. Otherwise the
   router asks the catalog about one chunk.

`plan_on_device` then ranks only the workers that have the prefix on their device. If all of them decline, the router
machine requests a full plan.

`request.max_cached_tokens` is the part of the prompt that can come from a cache: normally all but its last token.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

from segue.protocol.messages import GenerationRequest, Tier
from segue_router.routing.fleet import Fleet
from segue_router.routing.match import HashedPrompt, Prefix, page_prefixes
from segue_router.routing.pick import rank
from segue_router.routing.plan import Plan
from segue_router.routing.planner import plan_request

_IDLE_QUEUE_MS = 50.0  # Moving a prefix to another worker is not worth saving a shorter wait.
# These two bound what is prefilled needlessly if `rest_is_new` is wrong.
_MAX_NEW_TOKENS = 4_096
_MAX_NEW_SHARE = 0.25


def device_prefix(
    request: GenerationRequest, prompt: HashedPrompt, fleet: Fleet, now_ms: float, avoid: Collection[str] = ()
) -> int:
    """Return the length of the longest prefix in a usable worker's device pages, or 0 if a full plan is needed.

    A full plan is needed if that prefix is less than half of the prompt, or if its workers are so busy that another
    worker could restore it sooner.
    """
    chain = prompt.chain
    views = fleet.views()
    index = fleet.prefix_index
    # Also leave out the workers that have declined this request because the index listed a prefix that was gone.
    excluded = {*avoid, *fleet.workers_with_evicted_prefix(request.request_id)}

    def holders(prefix_hash: str) -> list[str]:
        workers = index.in_gpu(prefix_hash)
        return [worker for worker in workers if worker not in excluded and fleet.takes_requests(views[worker])]

    # 1. Find the prompt's last whole chunk that is on a device.
    end = next((chunk.end for chunk in reversed(chain.chunks) if holders(chunk.hash)), 0)
    whole_chunks = Prefix(end, chain.hash_at(end))

    # 2. A device may have some more pages. Look for them after all of the prompt's whole chunks, and then after the
    #    chunk from step 1. The prefixes come longest first, so the first one that a worker has is the result.
    parents = dict.fromkeys([Prefix(chain.full_end, chain.head), whole_chunks])  # They may be equal.
    with_pages = (prefix for parent in parents for prefix in page_prefixes(request, parent, chain.chunking, index))
    longest = next((prefix for prefix in with_pages if holders(prefix.hash)), whole_chunks)

    # Every worker soon holds the chat template's first pages. Such a short match must not hide a stored conversation.
    if not longest.tokens or longest.tokens < request.max_cached_tokens // 2:
        return 0

    queue_ms = min(views[worker].queue_ms(now_ms) for worker in holders(longest.hash))
    if queue_ms <= _IDLE_QUEUE_MS or queue_ms <= _restore_elsewhere_ms(prompt, whole_chunks, fleet, now_ms):
        return longest.tokens
    return 0


def rest_is_new(request: GenerationRequest, prompt: HashedPrompt, fleet: Fleet, device_tokens: int) -> bool:
    """Return whether the tokens after a device prefix are few, and no earlier prompt is known to have had them."""
    rest = request.max_cached_tokens - device_tokens
    chunk_tokens = prompt.chain.chunking.chunk_tokens
    if rest < chunk_tokens:
        return True  # At most a tail could be stored.
    if rest > min(_MAX_NEW_TOKENS, _MAX_NEW_SHARE * request.max_cached_tokens):
        return False
    later_chunks = prompt.chain.chunks[device_tokens // chunk_tokens :]
    return not any(fleet.prefix_index.was_offered(chunk.hash) for chunk in later_chunks)


def plan_on_device(
    request: GenerationRequest,
    prompts: Sequence[HashedPrompt],
    device_tokens: Sequence[int],
    fleet: Fleet,
    now_ms: float,
    avoid: Collection[str] = (),
) -> Plan | None:
    """Return a plan that has only the hits in device pages, or None if another kind of candidate is better.

    `device_tokens` is the result of `device_prefix` for each variant. The other arguments are those of `plan_request`.
    """
    # Search RAM and SSD only after the device's last whole chunk, which saves a lookup for each earlier chunk.
    narrowed: list[HashedPrompt] = []
    min_tokens: dict[str, int] = {}  # By fingerprint, the shortest hit that stays in the plan.
    for prompt, tokens in zip(prompts, device_tokens, strict=True):
        start = tokens - tokens % prompt.chain.chunking.chunk_tokens
        if tokens:
            min_tokens[prompt.model.fingerprint] = start
        # Once enough recent requests share a new prefix (a burst), later ones are spread over other workers. Such a
        # worker may have to restore the whole prefix, so the request needs a full search.
        burst = fleet.bursts.find(prompt.chain.chunks, now_ms)
        may_spread = burst is not None and len(burst.workers) > fleet.config.burst_min_requests
        narrowed.append(prompt if may_spread else replace(prompt, stored_from=start))
    plan = plan_request(request, narrowed, fleet, now_ms, avoid)

    # Keep the candidates that have, on their device, all whole chunks of the longest prefix.
    hits = {}
    for option in plan.ranked:
        candidate = option.candidate
        needed_tokens = min_tokens.get(candidate.fingerprint)
        if candidate.tier is Tier.GPU and needed_tokens is not None and candidate.cached_tokens >= needed_tokens:
            hits[candidate] = option

    # Removing candidates can move the edge of the near tie, so the hits are ranked again.
    ranked = rank(request.request_id, list(hits), avoid, plan.tiebreak)
    if not ranked or ranked[0] != plan.ranked[0].candidate:
        return None
    return replace(plan, ranked=tuple(hits[hit] for hit in ranked), is_fast_path=True)


def _restore_elsewhere_ms(prompt: HashedPrompt, prefix: Prefix, fleet: Fleet, now_ms: float) -> float:
    """Estimate how soon a worker without the prefix on its device could have restored it, if S3 had all of it."""
    size = 0
    for group in prompt.model.groups:
        tokens = min(prefix.tokens, group.window) if group.window else prefix.tokens
        size += group.stored_bytes(tokens)

    on_device = fleet.prefix_index.in_gpu(prefix.hash)
    locations = fleet.tier_index.find(prefix.hash)
    holders = set[str]().union(*fleet.tier_index.holders(locations).values())  # They have it in RAM or on SSD.
    remote_tiers = (Tier.PEER, Tier.OBJECT) if holders else (Tier.OBJECT,)

    soonest_ms = float("inf")
    for worker, view in fleet.views().items():
        if worker in on_device or prompt.model.fingerprint not in view.heartbeat.models:
            continue
        # Be optimistic: a holder reads from its cheapest tier, and any other worker from its cheapest remote tier.
        tier = next((tier for tier in view.costs.source_tiers if worker in holders or tier in remote_tiers), None)
        if tier is not None:
            loaded_ms = max(view.queue_ms(now_ms), view.costs.transfer_ms(tier, size))
            soonest_ms = min(soonest_ms, loaded_ms + view.costs.device_copy_ms(size))
    return soonest_ms
