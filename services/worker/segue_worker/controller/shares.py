"""Divide one worker among its tenants: choose the next assignment to run, and those to preempt for another tenant.

Shares are weighted max-min fair. A tenant's *usage* of a resource is what it holds, divided by its weight. A free lane
goes to the waiting tenant with the lowest usage, so a tenant that is alone may use everything. When a resource runs
out, a tenant may claim it from another under either of two rules:

1. The claimant's usage afterwards is lower than the other's usage before, and the other keeps an assignment. Each such
   claim makes usage more even, so two tenants never take the same lane back and forth.
2. The claimant holds nothing, and the other holds more than half of what is in use. Every tenant can thus run one
   answer, whatever its size and the weights. Only a request without output may take the other's last assignment,
   and only after that has generated `MIN_RUN_TOKENS`, so two answers do not keep displacing each other.

Within a tenant, background work, such as a background response, gives up its lane, KV cache and place
among `max_requests` to any other. KV cache and places are claimed from other tenants only after that.

A reservation that cannot grow takes room from the tenant with the highest usage, which may be its own, and there from
the youngest answer. An answer that has had its *turn* of `quantum_tokens` also yields to requests that could otherwise
wait for its end: see `successor` and `saved_room_victim`.

Once a `non_preemptible` answer has a token, it is preempted neither for a claim nor after its turn, so others may have to
wait for its end. A reservation that cannot grow does not spare it, because such answers could then deadlock.

A prefetch waits for a lane in its tenant's order, but claims nothing. It is preempted in place of an answer wherever that
is enough, and it gives up its KV cache to an interrupted stream, whose client is waiting.

Only the worker can decide this, because a tenant's requests reach it through several routers.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import count

from segue.protocol.messages import StarvationReservation
from segue_worker.controller.config import WorkerConfig
from segue_worker.controller.state import ACCOUNTING_TOKENS, AssignmentState, Phase

MIN_RUN_TOKENS = 32
"""Tokens that a tenant's only assignment generates before it may be preempted."""
PREFILL_STEPS_AHEAD = 4  # Enough that the engine never waits for the next prompt.
_OUTPUT_PER_HEADROOM_TOKEN = 16
_IN_ENGINE = (Phase.QUEUED, Phase.PREFILLING, Phase.DECODING, Phase.FENCED)


class Resource(Enum):
    """What tenants compete for."""

    LANES = auto()
    KV_TOKENS = auto()
    ASSIGNMENTS = auto()  # Limited by `max_requests`.


@dataclass(slots=True)
class _Tenant:
    """A tenant's accepted assignments that have not ended. A prefix that several of them share counts once."""

    weight: float
    turn: int  # When it last got a lane. This breaks ties, so that tenants with equal usage alternate.
    assignments: list[AssignmentState] = field(default_factory=list)
    chunks: Counter[int] = field(default_factory=Counter)
    other_tokens: int = 0  # Reserved tokens outside the full chunks of the inputs.
    submitted: dict[AssignmentState, int] = field(default_factory=dict)  # Those with a lane, and their prefill tokens.
    submitted_chunks: Counter[int] = field(default_factory=Counter)
    unsubmitted: set[AssignmentState] = field(default_factory=set)

    def add(self, state: AssignmentState) -> None:
        self.assignments.append(state)
        self.unsubmitted.add(state)
        self.chunks.update(state.chunk_keys)
        self.other_tokens += _other_tokens(state)

    def submit(self, state: AssignmentState) -> None:
        self.unsubmitted.remove(state)
        self.submitted[state] = self._prefill_tokens(state)
        self.submitted_chunks.update(state.chunk_keys)

    def remove(self, state: AssignmentState) -> None:
        self.assignments.remove(state)
        self.unsubmitted.discard(state)
        _subtract(self.chunks, state.chunk_keys)
        self.other_tokens -= _other_tokens(state)
        if self.submitted.pop(state, None) is not None:
            _subtract(self.submitted_chunks, state.chunk_keys)

    def free(self, state: AssignmentState, resource: Resource) -> int:
        """Remove an assignment, and return how much of a resource that frees."""
        before = self.held(resource)
        self.remove(state)
        return before - self.held(resource)

    def copy(self) -> _Tenant:
        return _Tenant(
            self.weight,
            self.turn,
            self.assignments.copy(),
            self.chunks.copy(),
            self.other_tokens,
            self.submitted.copy(),
            self.submitted_chunks.copy(),
            self.unsubmitted.copy(),
        )

    def holders(self, resource: Resource) -> Collection[AssignmentState]:
        return self.submitted if resource is Resource.LANES else self.assignments

    def held(self, resource: Resource) -> int:
        if resource is Resource.KV_TOKENS:
            return len(self.chunks) * ACCOUNTING_TOKENS + self.other_tokens
        return len(self.holders(resource))

    def background(self, resource: Resource) -> list[AssignmentState]:
        """Return the background work that holds a resource and can be preempted."""
        return [state for state in self.holders(resource) if _is_background(state) and state.preemptible]

    def usage(self, resource: Resource) -> float:
        return self.held(resource) / self.weight

    def next_to_run(self, waiting: list[AssignmentState], step_tokens: int) -> AssignmentState | None:
        """Return the first of the `waiting` assignments, unless the engine has enough of this tenant's prompts.

        Engines prefill in order of submission, so many long prompts would delay every other tenant's first token.
        """
        if not waiting:
            return None
        prompts = [tokens for state, tokens in self.submitted.items() if state.phase is not Phase.DECODING]
        # The longest prompt may be almost done, so it does not count.
        if sum(prompts) - max(prompts, default=0) >= PREFILL_STEPS_AHEAD * step_tokens:
            waiting = [state for state in waiting if self._prefill_tokens(state) <= ACCOUNTING_TOKENS]
        return min(waiting, key=_queue_order, default=None)

    def _prefill_tokens(self, state: AssignmentState) -> int:
        """Estimate the tokens to compute. The engine computes a prefix that submitted requests share only once."""
        shared_chunks = bisect_left(state.chunk_keys, True, key=lambda key: key not in self.submitted_chunks)
        return len(state.offer.request.tokens) - max(state.cached_tokens, shared_chunks * ACCOUNTING_TOKENS)


class TenantShares:
    """The accepted assignments of one worker by tenant. This class never changes their phases.

    Attributes:
        headroom_tokens: The KV cache to keep from offers, so that the accepted answers can grow until some of them end.
    """

    def __init__(self, config: WorkerConfig) -> None:
        self.headroom_tokens = 0
        self._config = config
        self._tenants: dict[str, _Tenant] = {}
        self._turns = count()
        self._suspects: set[AssignmentState] = set()

    def __len__(self) -> int:
        return sum(len(tenant.assignments) for tenant in self._tenants.values())

    def __contains__(self, tenant: str) -> bool:
        return tenant in self._tenants

    def add(self, state: AssignmentState) -> None:
        """Count an assignment whose offer was accepted."""
        name = state.offer.request.tenant
        if name not in self._tenants:
            self._tenants[name] = _Tenant(_weight(state), next(self._turns))
        self._tenants[name].weight = _weight(state)
        self._tenants[name].add(state)
        if state.offer.suspect:
            self._suspects.add(state)
        self.headroom_tokens += self._headroom(state)

    def discard(self, state: AssignmentState) -> int:
        """Stop counting an assignment, if it is counted, and return the tokens of KV cache that this frees."""
        name = state.offer.request.tenant
        tenant = self._tenants.get(name)
        if tenant is None or state not in tenant.assignments:
            return 0
        freed = tenant.free(state, Resource.KV_TOKENS)
        self.headroom_tokens -= self._headroom(state)
        if not tenant.assignments:
            del self._tenants[name]
        return freed

    def release(self, state: AssignmentState) -> None:
        """Forget an assignment that is gone. A cancelled suspect holds back the others until then."""
        self._suspects.discard(state)

    def resize(self, state: AssignmentState, reserved_tokens: int) -> None:
        """Change the reserved output of a counted assignment."""
        self._tenants[state.offer.request.tenant].other_tokens += reserved_tokens - state.reserved_tokens
        self.headroom_tokens -= self._headroom(state)
        state.reserved_tokens = reserved_tokens
        self.headroom_tokens += self._headroom(state)

    def _headroom(self, state: AssignmentState) -> int:
        """Return the tokens of KV cache that admission keeps free so that this answer can grow.

        That is half a step of growth, or a part of the answer's length, because a long answer tends to go on for long.
        """
        expected = (state.first_index + state.reserved_tokens) // _OUTPUT_PER_HEADROOM_TOKEN
        return min(max(self._config.growth_tokens // 2, expected), state.max_tokens - state.reserved_tokens)

    def dominant_tenant(self, resource: Resource) -> str:
        """Return the tag of the tenant with the highest usage of a resource, or an empty string if there is none."""
        tenant = max(self._tenants.values(), key=lambda tenant: tenant.usage(resource), default=None)
        return tenant.assignments[0].offer.request.tenant_tag if tenant else ""

    def background_tenants(self) -> tuple[str, ...]:
        """Return the tags of the tenants that have background work which can be preempted."""
        tenants = (tenant for tenant in self._tenants.values() if tenant.background(Resource.ASSIGNMENTS))
        return tuple(tenant.assignments[0].offer.request.tenant_tag for tenant in tenants)

    def needed_tokens(self, state: AssignmentState) -> int:
        """Return the tokens of KV cache that an offer would add to those that its tenant holds."""
        tenant = self._tenants.get(state.offer.request.tenant)
        new_chunks = sum(tenant is None or key not in tenant.chunks for key in state.chunk_keys)
        return new_chunks * ACCOUNTING_TOKENS + _other_tokens(state)

    def next_turn(self) -> tuple[AssignmentState, list[AssignmentState]] | None:
        """Take the next turn: return the assignment to submit and those to preempt for it, or None if all must wait."""
        lanes = {name: tenant.held(Resource.LANES) for name, tenant in self._tenants.items()}
        has_free_lane = sum(lanes.values()) < self._config.lanes
        usage = {name: lanes[name] / tenant.weight for name, tenant in self._tenants.items()}
        waiting = [name for name, tenant in self._tenants.items() if len(tenant.assignments) > lanes[name]]
        if not has_free_lane and 2 * max(lanes.values()) <= self._config.lanes:
            # Only the first rule can apply. Checking it here spares a search for each of hundreds of tenants.
            highest = max((usage[name] for name in lanes if lanes[name] > 1), default=0.0)
            waiting = [name for name in waiting if (lanes[name] + 1) / self._tenants[name].weight < highest]
        for name in sorted(waiting, key=lambda name: (usage[name], self._tenants[name].turn)):
            state = self._next_to_run(self._tenants[name], has_free_lane=has_free_lane)
            if state:
                victims = [] if has_free_lane else self.victims(state, Resource.LANES, shortfall=1)
                if has_free_lane or victims:
                    self._tenants[name].turn = next(self._turns)
                    self._tenants[name].submit(state)
                    return state, victims
        return None if has_free_lane else self._take_background_lane()

    def _next_to_run(self, tenant: _Tenant, *, has_free_lane: bool = False) -> AssignmentState | None:
        return tenant.next_to_run(self._waiting(tenant, has_free_lane=has_free_lane), self._config.step_tokens)

    def _waiting(self, tenant: _Tenant, *, has_free_lane: bool = False) -> list[AssignmentState]:
        """Return a tenant's assignments that could take a lane. A prefetch takes only a free one."""
        waiting = [state for state in tenant.unsubmitted if state.phase is Phase.WAITING]
        if not has_free_lane:
            waiting = [state for state in waiting if not state.offer.request.prefetch]
        # If two suspects were in their first step at a crash, the innocent one would be quarantined too.
        if any(state.phase in _IN_ENGINE and not state.generated_tokens for state in self._suspects):
            waiting = [state for state in waiting if not state.offer.suspect]
        return waiting

    def _take_background_lane(self) -> tuple[AssignmentState, list[AssignmentState]] | None:
        """Move a lane from a tenant's background work to its waiting request. No tenant's share changes."""
        for tenant in self._tenants.values():
            background = tenant.background(Resource.LANES)
            if background and (state := self._next_to_run(tenant)) and not _is_background(state):
                tenant.submit(state)
                return state, [max(background, key=_preemption_order)]
        return None

    def successor(self, state: AssignmentState, now_ms: float) -> AssignmentState | None:
        """If an answer has had its turn, give its lane to a waiting assignment, and return that one, if any.

        It belongs to a tenant without a lane, or is of the same tenant and is more urgent or has waited too long.
        """
        if not self._has_had_turn(state):
            return None
        config = self._config
        own = self._tenants[state.offer.request.tenant]
        if sum(len(tenant.submitted) for tenant in self._tenants.values()) < config.lanes:
            return None
        without_lane = [tenant for tenant in self._tenants.values() if not tenant.submitted]
        for tenant in sorted(without_lane, key=lambda tenant: tenant.turn):
            first = self._next_to_run(tenant)
            if first:
                tenant.turn = next(self._turns)
                tenant.submit(first)
                return first

        def claim(other: AssignmentState) -> tuple[int, float, int]:
            return -other.offer.request.priority, now_ms - (other.accepted_at_ms or 0.0), -other.arrival

        first = max(self._waiting(own), key=claim, default=None)
        if first is None or claim(first)[:2] < (-state.offer.request.priority, config.max_lane_wait_ms):
            return None
        own.submit(first)
        return first

    def saved_room_victim(
        self, state: AssignmentState, rooms: Collection[StarvationReservation]
    ) -> AssignmentState | None:
        """Return the answer to preempt if `state` may not grow into `rooms`, among all answers that may not."""

        def must_yield(one: AssignmentState) -> bool:
            return self._has_had_turn(one) and any(room.holds_back(one.offer.request, 1) for room in rooms)

        if not must_yield(state):
            return None
        states = (one for tenant in self._tenants.values() for one in tenant.assignments)
        return max(filter(must_yield, states), key=_preemption_order)

    def _has_had_turn(self, state: AssignmentState) -> bool:
        """Return whether an answer's turn is over. That of a non-preemptible answer lasts until its end."""
        return state.preemptible and state.generated_tokens >= self._config.quantum_tokens

    def growth_victim(self, state: AssignmentState) -> AssignmentState:
        """Return the assignment to preempt because a reservation cannot grow. It may be the one with that reservation."""
        prefetches = [
            one for tenant in self._tenants.values() for one in tenant.assignments if one.offer.request.prefetch
        ]
        if prefetches:
            return max(prefetches, key=_preemption_order)
        background = [one for one in self._tenants[state.offer.request.tenant].assignments if _is_background(one)]
        if background and not _is_background(state):
            return max(background, key=_preemption_order)
        donors = self._tenants.values()
        donor = max(donors, key=lambda tenant: tenant.usage(Resource.KV_TOKENS))
        if len(donor.assignments) == 1:  # Under the second rule, it would claim its room back at once.
            others = sum(tenant.held(Resource.KV_TOKENS) for tenant in donors if tenant is not donor)
            majority = (tenant for tenant in donors if 2 * tenant.held(Resource.KV_TOKENS) > others)
            donor = next((tenant for tenant in majority if len(tenant.assignments) > 1), donor)
        return max(donor.assignments, key=_preemption_order)

    def victims(self, state: AssignmentState, resource: Resource, shortfall: int) -> list[AssignmentState]:
        """Return the assignments to preempt so that `shortfall` of a resource is freed, or none if no rule allows it."""
        request = state.offer.request
        if request.prefetch:
            return []
        victims = self._victims_by_share(state, resource, shortfall)
        is_stalled = request.interrupted and not request.is_background and resource is not Resource.LANES
        if victims or is_stalled:
            return self._prefetch_victims(resource, shortfall) or victims
        return []

    def _prefetch_victims(self, resource: Resource, shortfall: int) -> list[AssignmentState]:
        """Return prefetches that together free `shortfall` of a resource, or none if all of them are not enough."""
        victims = []
        for tenant in self._tenants.values():
            prefetches = [state for state in tenant.holders(resource) if state.offer.request.prefetch]
            remaining = tenant.copy() if prefetches else tenant
            for victim in sorted(prefetches, key=_preemption_order, reverse=True):
                victims.append(victim)
                shortfall -= remaining.free(victim, resource)
                if shortfall <= 0:
                    return victims
        return []

    def _victims_by_share(self, state: AssignmentState, resource: Resource, shortfall: int) -> list[AssignmentState]:
        request = state.offer.request
        held = {name: tenant.held(resource) for name, tenant in self._tenants.items()}
        victims = self._background_victims(state, resource, shortfall)
        freed = sum(victims.values())
        own = held.pop(request.tenant, 0) - freed
        shortfall = shortfall - freed
        in_use = own + sum(held.values())
        needed = self.needed_tokens(state) if resource is Resource.KV_TOKENS else 1
        usage_after = (own + needed) / _weight(state)
        majority = next((name for name in held if not own and 2 * held[name] > in_use), None)
        # Nothing may be preempted unless the whole claim succeeds, so it is tried on copies.
        donors = {
            name: self._tenants[name].copy()
            for name in held
            if name == majority or held[name] / self._tenants[name].weight > usage_after
        }
        while shortfall > 0:
            if not donors:
                return []
            name = max(donors, key=lambda name: donors[name].usage(resource))
            donor = donors[name]
            holders = donor.holders(resource)
            if len(holders) > 1:
                may_preempt = name == majority or donor.usage(resource) > usage_after
            else:
                has_run = any(last.generated_tokens >= MIN_RUN_TOKENS for last in holders)
                may_preempt = name == majority and has_run and not request.resumed
            preemptible = [one for one in holders if one.preemptible]
            if not (may_preempt and preemptible):
                del donors[name]
                continue
            victim = max(preemptible, key=_preemption_order)
            victims[victim] = donor.free(victim, resource)
            shortfall -= victims[victim]
        return list(victims)

    def _background_victims(
        self, state: AssignmentState, resource: Resource, shortfall: int
    ) -> dict[AssignmentState, int]:
        """Return the background work that yields to an offer of its own tenant, and how much each preempt frees."""
        tenant = self._tenants.get(state.offer.request.tenant)
        if tenant is None or resource is Resource.LANES or state.offer.request.is_background:
            return {}
        victims: dict[AssignmentState, int] = {}
        background = tenant.background(resource)
        if background:
            tenant = tenant.copy()
            tenant.add(state)  # A prefix that the offer shares is not freed.
            for victim in sorted(background, key=_preemption_order, reverse=True):
                if shortfall > 0:
                    victims[victim] = tenant.free(victim, resource)
                    shortfall -= victims[victim]
        return victims


def _is_background(state: AssignmentState) -> bool:
    return state.offer.request.is_background


def _queue_order(state: AssignmentState) -> tuple[bool, bool, bool, int, int]:
    """Order one tenant's assignments: background work last, interrupted streams first, then by priority and arrival.

    A prefetch follows the interrupted streams, whose clients are waiting.
    """
    request = state.offer.request
    return _is_background(state), not request.interrupted, request.prefetch, request.priority, state.arrival


def _preemption_order(state: AssignmentState) -> tuple[bool, bool, bool, int, float, int]:
    """The greatest is preempted first: a prefetch, one without a lane, then the highest `priority` value, then the youngest.

    A starved request is preempted last until it has run, or the room that was saved for it would be lost at once.
    """
    has_run = not state.offer.starved_ms or state.generated_tokens >= MIN_RUN_TOKENS
    lacks_lane = state.phase in (Phase.RESTORING, Phase.WAITING)
    request = state.offer.request
    return request.prefetch, has_run, lacks_lane, request.priority, state.received_at_ms, state.arrival


def _weight(state: AssignmentState) -> float:
    weight = state.offer.tenant_weight
    return weight if weight > 0 else 1.0


def _other_tokens(state: AssignmentState) -> int:
    return len(state.offer.request.tokens) % ACCOUNTING_TOKENS + state.reserved_tokens


def _subtract(counts: Counter[int], keys: Iterable[int]) -> None:
    """Like `Counter.subtract`, but a key whose count reaches zero is removed."""
    for key in keys:
        counts[key] -= 1
        if not counts[key]:
            del counts[key]
