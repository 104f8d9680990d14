"""The sequence of planning one request, which the router and both simulators share.

A plan may need the catalog's entries for the prompt. This module does no I/O, so it yields each question, and the
caller fills in the answer before it asks for the next step.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass

from segue.protocol.messages import GenerationRequest
from segue_router.routing.fast_path import device_prefix, plan_on_device, rest_is_new
from segue_router.routing.fleet import Fleet
from segue_router.routing.match import Variant
from segue_router.routing.plan import Obstacle, Plan
from segue_router.routing.planner import plan_request, with_saved_room
from segue_router.routing.suspects import Suspect, choose_worker


@dataclass(slots=True)
class HasMore:
    """Asks whether the object store has more than `tokens` of the prompt. Without an answer, all of it is looked up."""

    variant: Variant
    tokens: int
    answer: bool = True


@dataclass(slots=True)
class LookUp:
    """Asks the caller to replace `variants` by ones that have the catalog's entries, as far as they are known."""

    variants: Sequence[Variant]


def plan_steps(
    request: GenerationRequest,
    variants: Sequence[Variant],
    fleet: Fleet,
    clock: Callable[[], float],
    avoid: Collection[str] = (),
    *,
    skip_fast_path: bool = False,
    reserve_if_declined: bool = False,
    suspect: Suspect | None = None,
) -> Iterator[HasMore | LookUp | Plan]:
    """Plan which workers to offer a request to, and leave the catalog calls that this needs to the caller.

    Each `HasMore` or `LookUp` that is yielded asks for one call, whose result the caller writes into it before it
    continues. The fleet may change meanwhile. The last item is the `Plan`.

    Args:
        request: The request, including any tokens generated before a resume.
        variants: The prompt hashed for each variant of the requested model; empty if the model is unknown.
        fleet: The router's view of the workers.
        clock: Returns the router's time in ms.
        avoid: Workers that recently failed this request. They rank last.
        skip_fast_path: Rank all workers, even if one has most of the prompt on its device.
        reserve_if_declined: The request is starved, so one worker should save room for it if all of them decline.
        suspect: Set if the prompt may have crashed a worker.
    """
    skip_fast_path = skip_fast_path or reserve_if_declined or suspect is not None
    on_device = [] if skip_fast_path else [device_prefix(request, each, fleet, clock(), avoid) for each in variants]
    if any(on_device):
        tokens, variant = max(zip(on_device, variants, strict=True), key=lambda pair: pair[0])
        more = HasMore(variant, tokens, answer=not rest_is_new(request, variant, fleet, tokens))
        if more.answer:
            yield more
        if not more.answer and (plan := plan_on_device(request, variants, on_device, fleet, clock(), avoid)):
            yield plan
            return
    lookup = LookUp(variants)
    yield lookup
    only_worker = None if suspect is None else choose_worker(suspect, request, lookup.variants, fleet, clock())
    if isinstance(only_worker, Obstacle):
        yield Plan(obstacle=only_worker)
        return
    plan = plan_request(request, lookup.variants, fleet, clock(), avoid, only_worker)
    yield with_saved_room(plan, request, lookup.variants, fleet, clock(), only_worker) if reserve_if_declined else plan
