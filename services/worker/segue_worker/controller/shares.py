"""Divide one worker fairly among its tenants: choose which assignment runs next, and which ones are preempted.

Only the worker can make these choices, because a tenant's requests reach it through several routers.

Tenants compete for three resources: lanes, KV cache, and places among `max_requests`. The shares are weighted max-min
fair. A tenant's usage of a resource is the amount that it holds, divided by its tenant weight. A free lane goes to the
waiting tenant with the lowest usage, so a tenant that is alone may use everything.

When a resource has run out, a tenant may claim some, which means that another tenant's assignments (the victims) are
preempted. Either of two rules allows that:

1. Lower usage: the claimant's usage afterwards is lower than the other tenant's usage now, and the other tenant
   keeps an assignment. Each such claim makes usage more even, so two tenants never take a lane back and forth.
2. Majority: the claimant holds nothing, and the other tenant holds more than half of what is in use. Every
   tenant can thus run one answer, whatever its size and the tenant weights.

For example, with 4 lanes, and tenant weights of 1 for A, 3 for B and 1 for C:

    requests      lanes of A, B, C   reason
    A sends 4     4  0  0            A is alone.
    B sends 1     3  1  0            Rule 1: B's usage becomes 1/3, and A's was 4.
    B sends 2     1  3  0            Rule 1 twice: 2/3 is below 3, and 3/3 is below 2.
    B sends 1     1  3  0            It waits, because 4/3 is not below A's usage of 1.
    C sends 1     1  2  1            Rule 2: C has no lane, and B has 3 of 4.

Assignments are also preempted in three cases that are not claims:

- A reservation cannot grow, because the KV cache is full (`growth_victim`).
- An answer has generated its quantum (`quantum_tokens`), and another request waits for a lane (`reassign_lane`).
- An answer has generated its quantum, and a starved request needs its KV cache (`starvation_victim`).

Four kinds of request are special:

- Background work gives up every resource to its own tenant's other requests. KV cache and places are claimed from other
  tenants only after that.
- A non-preemptible answer that has a token is preempted for another request only if a reservation cannot grow. Sparing
  it then could deadlock several such answers.
- A prefetch waits for a free lane and claims nothing. It is preempted in place of an answer wherever that frees enough.
- A suspect gets no lane while another suspect is in the engine without a token. If two were there at a crash, the
  innocent one would be quarantined too.

A chunk in this module always has `ACCOUNTING_TOKENS` tokens.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import count
from typing import NamedTuple

from segue.protocol.worker_messages import StarvationReservation
from segue_worker.controller.config import WorkerConfig
from segue_worker.controller.state import ACCOUNTING_TOKENS, AssignmentState, Phase

MIN_RUN_TOKENS = 32
"""Tokens that a tenant's only assignment generates before another tenant may claim its resources."""
PREFILL_STEPS_AHEAD = 4
"""Engine steps of prefill that one tenant may have queued in the engine. This is enough to keep the engine busy."""
_OUTPUT_PER_HEADROOM_TOKEN = 16  # A long answer has one token of headroom for this many tokens of output.
_IN_ENGINE = (Phase.QUEUED, Phase.PREFILLING, Phase.DECODING, Phase.FENCED)


class Resource(Enum):
    """A resource for which tenants compete."""

    LANES = auto()
    KV_TOKENS = auto()  # KV cache, in tokens.
    ASSIGNMENTS = auto()  # Places among `max_requests`.


class LaneGrant(NamedTuple):
    """An assignment to submit to the engine, and the assignments to preempt first so that its lane is free."""

    state: AssignmentState
    victims: list[AssignmentState]


class _QueueOrder(NamedTuple):
    """The sort key of one tenant's waiting assignments. The smallest runs first, and False sorts before True."""

    is_background: bool
    is_uninterrupted: bool  # An interrupted stream goes first, because its client is in the middle of an answer.
    is_prefetch: bool
    priority: int
    waiting_since_ms: float
    arrival: int


class _PreemptionOrder(NamedTuple):
    """The sort key of possible victims. The greatest is preempted first, and True sorts after False."""

    is_prefetch: bool
    is_unprotected: bool  # A starved request is protected at first, or it would lose at once what it waited for.
    lacks_lane: bool
    priority: int  # A higher value is less urgent.
    received_at_ms: float  # The youngest request goes first.
    arrival: int


class _WaitOrder(NamedTuple):
    """The sort key of the assignments that could take over a lane after a quantum. The smallest gets it."""

    priority: int
    accepted_at_ms: float
    arrival: int


def _queue_order(state: AssignmentState) -> _QueueOrder:
    request = state.offer.request
    # A request without output has waited since the ingress received it, even if it was preempted meanwhile.
    # A resumed one has spent part of its age generating, so its age would let it overtake every new request.
    waiting_since_ms = state.accepted_at_ms if request.resumed else state.received_at_ms
    return _QueueOrder(
        is_background=request.is_background,
        is_uninterrupted=not request.interrupted,
        is_prefetch=request.prefetch,
        priority=request.priority,
        waiting_since_ms=waiting_since_ms or 0.0,
        arrival=state.arrival,
    )


def _wait_order(state: AssignmentState) -> _WaitOrder:
    return _WaitOrder(
        priority=state.offer.request.priority, accepted_at_ms=state.accepted_at_ms or 0.0, arrival=state.arrival
    )


def _preemption_order(state: AssignmentState) -> _PreemptionOrder:
    request = state.offer.request
    return _PreemptionOrder(
        is_prefetch=request.prefetch,
        is_unprotected=not state.offer.starved_ms or state.generated_tokens >= MIN_RUN_TOKENS,
        lacks_lane=state.phase in (Phase.RESTORING, Phase.WAITING),
        priority=request.priority,
        received_at_ms=state.received_at_ms,
        arrival=state.arrival,
    )


@dataclass(slots=True)
class _Tenant:
    """A tenant's accepted assignments that have not ended, and the resources that they hold.

    A prefix that several assignments share takes KV cache only once. Inputs are therefore counted in chunks of
    `ACCOUNTING_TOKENS`, which have equal keys if their prefixes are equal.

    Attributes:
        weight: The tenant weight.
        last_served: A sequence number from when the tenant arrived or last got a lane. The lowest wins a tie, so that
            tenants with equal usage are served in round robin.
        assignments: All of them, in order of acceptance.
        chunks: For each chunk key, the number of assignments whose input has that chunk.
        unshared_tokens: The tokens outside those chunks: the rest of each input, and the reserved output.
        submitted: The assignments that have a lane, each with its estimated tokens to prefill.
        submitted_chunks: Like `chunks`, for the submitted assignments only.
        unsubmitted: The assignments that have no lane yet.
        background_count: How many of `assignments` are background work.
    """

    weight: float
    last_served: int
    assignments: list[AssignmentState] = field(default_factory=list)
    chunks: Counter[int] = field(default_factory=Counter)
    unshared_tokens: int = 0
    submitted: dict[AssignmentState, int] = field(default_factory=dict)
    submitted_chunks: Counter[int] = field(default_factory=Counter)
    unsubmitted: set[AssignmentState] = field(default_factory=set)
    background_count: int = 0

    def add(self, state: AssignmentState) -> None:
        self.assignments.append(state)
        self.unsubmitted.add(state)
        self.background_count += _is_background(state)
        self.chunks.update(state.chunk_keys)
        self.unshared_tokens += _unshared_tokens(state)

    def submit(self, state: AssignmentState) -> None:
        """Record that an assignment has got a lane."""
        self.unsubmitted.remove(state)
        self.submitted[state] = self._prefill_tokens(state)
        self.submitted_chunks.update(state.chunk_keys)

    def remove(self, state: AssignmentState, resource: Resource) -> int:
        """Remove an assignment, and return how much of `resource` that frees."""
        held_before = self.held(resource)
        self.assignments.remove(state)
        self.unsubmitted.discard(state)
        self.background_count -= _is_background(state)
        _subtract(self.chunks, state.chunk_keys)
        self.unshared_tokens -= _unshared_tokens(state)
        if state in self.submitted:
            del self.submitted[state]
            _subtract(self.submitted_chunks, state.chunk_keys)
        return held_before - self.held(resource)

    def copy(self) -> _Tenant:
        """Return a copy on which preemptions can be tried out."""
        return _Tenant(
            self.weight,
            self.last_served,
            self.assignments.copy(),
            self.chunks.copy(),
            self.unshared_tokens,
            self.submitted.copy(),
            self.submitted_chunks.copy(),
            self.unsubmitted.copy(),
            self.background_count,
        )

    def holders(self, resource: Resource) -> Collection[AssignmentState]:
        """Return the assignments that hold some of a resource."""
        return self.submitted if resource is Resource.LANES else self.assignments

    def held(self, resource: Resource) -> int:
        """Return the amount of a resource that the tenant holds."""
        if resource is Resource.KV_TOKENS:
            return len(self.chunks) * ACCOUNTING_TOKENS + self.unshared_tokens
        return len(self.holders(resource))

    def usage(self, resource: Resource) -> float:
        return self.held(resource) / self.weight

    def background(self, resource: Resource) -> list[AssignmentState]:
        """Return the background work that holds a resource and can be preempted."""
        if not self.background_count:
            return []
        return [state for state in self.holders(resource) if _is_background(state) and state.preemptible]

    def next_to_run(self, waiting: list[AssignmentState], config: WorkerConfig) -> AssignmentState | None:
        """Return the first of the `waiting` assignments in queue order, or None if none may be submitted now.

        Engines prefill in order of submission, so many long prompts would delay every other tenant's first token. Once
        the tenant has `PREFILL_STEPS_AHEAD` steps of prefill queued, only its short prompts may follow, and the
        streams that overtake.

        Prefetches go before new requests, and a drain sends one after another. The engine therefore gets only one long
        prefetch for each rank at a time, so that new interactive requests start between them.
        """
        if not waiting:
            return None

        def is_short(state: AssignmentState) -> bool:
            tokens = self._prefill_tokens(state)
            return tokens <= ACCOUNTING_TOKENS or state.offer.request.overtakes(tokens, config.step_tokens)

        prefills = {state: tokens for state, tokens in self.submitted.items() if state.phase is not Phase.DECODING}
        # The longest prefill may be almost done, so it does not count.
        queued_tokens = sum(prefills.values()) - max(prefills.values(), default=0)
        if queued_tokens >= PREFILL_STEPS_AHEAD * config.step_tokens:
            waiting = [state for state in waiting if is_short(state)]

        def is_long_prefetch(state: AssignmentState, prefill_tokens: int) -> bool:
            return state.offer.request.prefetch and not _is_background(state) and prefill_tokens > config.step_tokens

        if sum(is_long_prefetch(state, tokens) for state, tokens in prefills.items()) >= config.ranks:
            interactive = [state for state in waiting if not _is_background(state)]
            waiting = [state for state in interactive if not is_long_prefetch(state, self._prefill_tokens(state))]
        return min(waiting, key=_queue_order, default=None)

    def _prefill_tokens(self, state: AssignmentState) -> int:
        """Estimate the tokens to compute. The engine computes a prefix that submitted requests share only once."""
        # The shared chunks come first, so `key` gives False, ..., False, True, ..., True. This finds the first True.
        shared_chunks = bisect_left(state.chunk_keys, True, key=lambda key: key not in self.submitted_chunks)
        return len(state.offer.request.tokens) - max(state.cached_tokens, shared_chunks * ACCOUNTING_TOKENS)


class TenantShares:
    """The accepted assignments of one worker, by tenant. This class reads their phases, but never changes them.

    An assignment is counted from `add`, when its offer is accepted, until `stop_counting`, when it ends or is
    cancelled. The engine may run a cancelled one a little longer, so a suspect is remembered until `forget_suspect`.

    Attributes:
        headroom_tokens: The KV cache to keep from offers, so that the accepted answers can grow until some of them end.
    """

    def __init__(self, config: WorkerConfig) -> None:
        self.headroom_tokens = 0
        self._config = config
        self._tenants: dict[str, _Tenant] = {}  # By name. A tenant without assignments is removed.
        self._service_numbers = count()  # The source of `_Tenant.last_served`.
        self._suspects: set[AssignmentState] = set()

    # --- Accounting ---

    def __len__(self) -> int:
        """Return the number of counted assignments."""
        return sum(len(tenant.assignments) for tenant in self._tenants.values())

    def __contains__(self, tenant: str) -> bool:
        """Return whether the tenant with this name has a counted assignment."""
        return tenant in self._tenants

    def add(self, state: AssignmentState) -> None:
        """Count an assignment whose offer was accepted."""
        name = state.offer.request.tenant
        if name not in self._tenants:
            self._tenants[name] = _Tenant(_tenant_weight(state), last_served=next(self._service_numbers))
        self._tenants[name].weight = _tenant_weight(state)  # The latest offer has the current setting.
        self._tenants[name].add(state)

        if state.offer.suspect:
            self._suspects.add(state)
        self.headroom_tokens += self._headroom(state)

    def stop_counting(self, state: AssignmentState) -> int:
        """Stop counting an assignment, if it is counted, and return the tokens of KV cache that this frees."""
        name = state.offer.request.tenant
        tenant = self._tenants.get(name)
        if tenant is None or state not in tenant.assignments:
            return 0

        freed_tokens = tenant.remove(state, Resource.KV_TOKENS)
        self.headroom_tokens -= self._headroom(state)
        if not tenant.assignments:
            del self._tenants[name]
        return freed_tokens

    def forget_suspect(self, state: AssignmentState) -> None:
        """Forget an assignment that has left the engine, if it is a suspect."""
        self._suspects.discard(state)

    def set_reserved_tokens(self, state: AssignmentState, reserved_tokens: int) -> None:
        """Set the `reserved_tokens` of a counted assignment, and update the totals that depend on it."""
        self._tenants[state.offer.request.tenant].unshared_tokens += reserved_tokens - state.reserved_tokens
        self.headroom_tokens -= self._headroom(state)
        state.reserved_tokens = reserved_tokens
        self.headroom_tokens += self._headroom(state)

    def needed_tokens(self, state: AssignmentState) -> int:
        """Return the tokens of KV cache that an offer would add to its tenant's total."""
        tenant = self._tenants.get(state.offer.request.tenant)
        held_chunks = tenant.chunks if tenant else ()
        new_chunks = sum(key not in held_chunks for key in state.chunk_keys)
        return new_chunks * ACCOUNTING_TOKENS + _unshared_tokens(state)

    def dominant_tenant(self, resource: Resource) -> str:
        """Return the tag of the tenant with the highest usage of a resource, or an empty string if there is none."""
        tenant = max(self._tenants.values(), key=lambda tenant: tenant.usage(resource), default=None)
        return tenant.assignments[0].offer.request.tenant_tag if tenant else ""

    def background_tenants(self) -> tuple[str, ...]:
        """Return the tags of the tenants that have background work which can be preempted."""
        tenants = (tenant for tenant in self._tenants.values() if tenant.background(Resource.ASSIGNMENTS))
        return tuple(tenant.assignments[0].offer.request.tenant_tag for tenant in tenants)

    def _headroom(self, state: AssignmentState) -> int:
        """Return the tokens of KV cache that admission keeps free so that this answer can grow.

        That is half of `growth_tokens`, or a sixteenth of the answer's length if that is more, because a long answer
        tends to go on for long. It never exceeds the output that the answer may still reserve.
        """
        answer_tokens = state.first_index + state.reserved_tokens
        expected_growth = max(self._config.growth_tokens // 2, answer_tokens // _OUTPUT_PER_HEADROOM_TOKEN)
        return min(expected_growth, state.max_tokens - state.reserved_tokens)

    def _all_assignments(self) -> Iterable[AssignmentState]:
        return (state for tenant in self._tenants.values() for state in tenant.assignments)

    # --- Lanes ---

    def grant_lane(self) -> LaneGrant | None:
        """Give a lane to the next waiting assignment, or return None if all must wait.

        The assignment counts as submitted from now on, so the caller must carry out the grant.
        """
        waiting_tenants = [name for name, tenant in self._tenants.items() if tenant.unsubmitted]
        if not waiting_tenants:
            return None
        lanes = {name: tenant.held(Resource.LANES) for name, tenant in self._tenants.items()}
        usage = {name: lanes[name] / tenant.weight for name, tenant in self._tenants.items()}
        has_free_lane = sum(lanes.values()) < self._config.lanes

        if not has_free_lane and not _is_majority(max(lanes.values()), self._config.lanes):
            # Without a majority, only rule 1 (lower usage) can apply, and only against a tenant that has more than one
            # lane. Leaving out the tenants that cannot meet it avoids hundreds of searches for victims.
            highest_usage = max((usage[name] for name in lanes if lanes[name] > 1), default=0.0)
            waiting_tenants = [
                name for name in waiting_tenants if (lanes[name] + 1) / self._tenants[name].weight < highest_usage
            ]

        for name in sorted(waiting_tenants, key=lambda name: (usage[name], self._tenants[name].last_served)):
            tenant = self._tenants[name]
            state = self._next_to_run(tenant, has_free_lane=has_free_lane)
            if state is None:
                continue
            victims = [] if has_free_lane else self.victims(state, Resource.LANES, shortfall=1)
            if has_free_lane or victims:
                self._submit_in_round_robin(tenant, state)
                return LaneGrant(state, victims)

        return None if has_free_lane else self._take_background_lane()

    def reassign_lane(self, running: AssignmentState, now_ms: float) -> LaneGrant | None:
        """Give the lane of an answer that has generated its quantum to a waiting assignment, if one is entitled to it.

        Otherwise a request that can claim no lane would have to wait for the end of an arbitrarily long answer. As
        with `grant_lane`, the caller must carry out the grant.
        """
        if not self._has_used_quantum(running):
            return None
        lanes_in_use = sum(len(tenant.submitted) for tenant in self._tenants.values())
        if lanes_in_use < self._config.lanes:
            return None

        # Tenants without any lane come first, in round robin.
        without_lane = [tenant for tenant in self._tenants.values() if not tenant.submitted]
        for tenant in sorted(without_lane, key=lambda tenant: tenant.last_served):
            state = self._next_to_run(tenant)
            if state:
                self._submit_in_round_robin(tenant, state)
                return LaneGrant(state, victims=[running])

        # A request of the same tenant must be more urgent (have a lower `priority`), or be as urgent and have waited
        # too long.
        own_tenant = self._tenants[running.offer.request.tenant]
        state = min(self._waiting(own_tenant), key=_wait_order, default=None)
        if state is None or state.offer.request.priority > running.offer.request.priority:
            return None
        is_more_urgent = state.offer.request.priority < running.offer.request.priority
        waited_ms = now_ms - (state.accepted_at_ms or 0.0)
        if is_more_urgent or waited_ms >= self._config.max_lane_wait_ms:
            own_tenant.submit(state)
            return LaneGrant(state, victims=[running])
        return None

    def _take_background_lane(self) -> LaneGrant | None:
        """Move a lane from a tenant's background work to its waiting request. No tenant's share changes."""
        for tenant in self._tenants.values():
            background = tenant.background(Resource.LANES)
            if not background:
                continue
            state = self._next_to_run(tenant)
            if state and not _is_background(state):
                tenant.submit(state)
                return LaneGrant(state, victims=[max(background, key=_preemption_order)])
        return None

    def _submit_in_round_robin(self, tenant: _Tenant, state: AssignmentState) -> None:
        """Count a lane for the assignment, and move its tenant to the end of the round robin."""
        tenant.last_served = next(self._service_numbers)
        tenant.submit(state)

    def _next_to_run(self, tenant: _Tenant, *, has_free_lane: bool = False) -> AssignmentState | None:
        return tenant.next_to_run(self._waiting(tenant, has_free_lane=has_free_lane), self._config)

    def _waiting(self, tenant: _Tenant, *, has_free_lane: bool = False) -> list[AssignmentState]:
        """Return a tenant's assignments that could take a lane. A prefetch takes only a free lane."""
        waiting = [state for state in tenant.unsubmitted if state.phase is Phase.WAITING]
        if not has_free_lane:
            waiting = [state for state in waiting if not state.offer.request.prefetch]

        # Only one suspect at a time may be in the engine without a token.
        if any(state.phase in _IN_ENGINE and not state.generated_tokens for state in self._suspects):
            waiting = [state for state in waiting if not state.offer.suspect]
        return waiting

    def _has_used_quantum(self, state: AssignmentState) -> bool:
        """Return whether an answer has generated its quantum. A non-preemptible answer's quantum never ends."""
        return state.preemptible and state.generated_tokens >= self._config.quantum_tokens

    # --- Victims of growth ---

    def growth_victim(self, growing: AssignmentState) -> AssignmentState:
        """Return the assignment to preempt because the reservation of `growing` cannot grow. It may be `growing`."""
        # A prefetch goes first, because no client waits for it.
        prefetches = [state for state in self._all_assignments() if state.offer.request.prefetch]
        if prefetches:
            return max(prefetches, key=_preemption_order)

        # Next is the tenant's own background work.
        own_tenant = self._tenants[growing.offer.request.tenant]
        background = [state for state in own_tenant.assignments if _is_background(state)]
        if background and not _is_background(growing):
            return max(background, key=_preemption_order)

        return max(self._tenant_to_shrink().assignments, key=_preemption_order)

    def _tenant_to_shrink(self) -> _Tenant:
        """Return the tenant that loses an assignment when the KV cache is full. It usually has the highest usage."""
        tenants = self._tenants.values()
        dominant = max(tenants, key=lambda tenant: tenant.usage(Resource.KV_TOKENS))
        if len(dominant.assignments) > 1:
            return dominant

        # Suppose that A has one answer of 5,000 tokens, and B has two of 2,000. If A's were preempted, A would hold
        # nothing and B everything, so A's resume would claim from B under rule 2. B loses an answer right away instead.
        held_by_others = sum(tenant.held(Resource.KV_TOKENS) for tenant in tenants if tenant is not dominant)
        for tenant in tenants:
            if len(tenant.assignments) > 1 and _is_majority(tenant.held(Resource.KV_TOKENS), held_by_others):
                return tenant
        return dominant

    def starvation_victim(
        self, growing: AssignmentState, reservations: Collection[StarvationReservation]
    ) -> AssignmentState | None:
        """Return the answer to preempt for starved requests before `growing` grows, or None if it may simply grow.

        `reservations` are those of the starved requests that do not fit yet. An answer must yield if it has generated
        its quantum, and one of the reservations would refuse it even one more token. If that is true of `growing`, the
        victim is the first in preemption order of all answers that must yield.
        """

        def must_yield(state: AssignmentState) -> bool:
            if not self._has_used_quantum(state):
                return False
            return any(reservation.holds_back(state.offer.request, tokens=1) for reservation in reservations)

        if not must_yield(growing):
            return None
        return max(filter(must_yield, self._all_assignments()), key=_preemption_order)

    # --- Victims of claims ---

    def victims(self, claimant: AssignmentState, resource: Resource, shortfall: int) -> list[AssignmentState]:
        """Return the assignments to preempt so that `claimant` gets a resource, or none if no rule allows that.

        Args:
            claimant: An offer that lacks KV cache or a place, or an accepted assignment that lacks a lane.
            resource: The resource that it lacks.
            shortfall: The amount that the victims must free together.
        """
        request = claimant.offer.request
        if request.prefetch:
            return []

        victims = self._victims_by_share(claimant, resource, shortfall)
        # An interrupted stream may displace prefetches even without a claim, because its client is waiting.
        outranks_prefetches = request.client_is_waiting and resource is not Resource.LANES
        if victims or outranks_prefetches:
            # If prefetches alone free enough, they replace the victims.
            return self._prefetch_victims(resource, shortfall) or victims
        return []

    def _victims_by_share(self, claimant: AssignmentState, resource: Resource, shortfall: int) -> list[AssignmentState]:
        """Apply the module's two rules. Return no victims unless they free the whole shortfall."""
        request = claimant.offer.request

        # The tenant's own background work yields first, and no longer counts as held.
        freed_by_victim = self._background_victims(claimant, resource, shortfall)
        victims = list(freed_by_victim)
        freed = sum(freed_by_victim.values())
        shortfall -= freed
        held_by_others = {name: tenant.held(resource) for name, tenant in self._tenants.items()}
        held_by_claimant = held_by_others.pop(request.tenant, 0) - freed

        # Rule 1 compares other tenants with `usage_after`. Rule 2 applies to `majority_tenant`.
        needed = self.needed_tokens(claimant) if resource is Resource.KV_TOKENS else 1
        usage_after = (held_by_claimant + needed) / _tenant_weight(claimant)
        majority_tenant = None if held_by_claimant else _majority_tenant(held_by_others)

        # Nothing may be preempted unless the whole claim succeeds, so it is tried on copies of the tenants that could
        # lose assignments. Each iteration takes one from the tenant with the highest usage, or drops that tenant.
        trials = {
            name: self._tenants[name].copy()
            for name in held_by_others
            if name == majority_tenant or self._tenants[name].usage(resource) > usage_after
        }
        while shortfall > 0:
            if not trials:
                return []
            name = max(trials, key=lambda name: trials[name].usage(resource))
            tenant = trials[name]
            holders = tenant.holders(resource)
            if len(holders) > 1:
                may_preempt = name == majority_tenant or tenant.usage(resource) > usage_after
            else:
                # Only rule 2 takes a tenant's last assignment. That must have made some progress, and the
                # claimant must have no output yet, so that two answers do not keep displacing each other.
                has_progressed = any(state.generated_tokens >= MIN_RUN_TOKENS for state in holders)
                may_preempt = name == majority_tenant and has_progressed and not request.resumed

            preemptible = [state for state in holders if state.preemptible]
            if may_preempt and preemptible:
                victim = max(preemptible, key=_preemption_order)
                victims.append(victim)
                shortfall -= tenant.remove(victim, resource)
            else:
                del trials[name]
        return victims

    def _background_victims(
        self, claimant: AssignmentState, resource: Resource, shortfall: int
    ) -> dict[AssignmentState, int]:
        """Return the background work that yields to an offer of its own tenant, and how much each victim frees."""
        tenant = self._tenants.get(claimant.offer.request.tenant)
        # `_take_background_lane` handles lanes.
        if tenant is None or resource is Resource.LANES or _is_background(claimant):
            return {}
        background = tenant.background(resource)
        if not background:
            return {}

        trial = tenant.copy()
        trial.add(claimant)  # A prefix that a victim shares with the claimant is not freed.
        freed_by_victim: dict[AssignmentState, int] = {}
        for victim in sorted(background, key=_preemption_order, reverse=True):
            if shortfall <= 0:
                break
            freed_by_victim[victim] = trial.remove(victim, resource)
            shortfall -= freed_by_victim[victim]
        return freed_by_victim

    def _prefetch_victims(self, resource: Resource, shortfall: int) -> list[AssignmentState]:
        """Return prefetches that together free `shortfall` of a resource, or none if all of them are not enough."""
        victims = []
        for tenant in self._tenants.values():
            prefetches = [state for state in tenant.holders(resource) if state.offer.request.prefetch]
            if not prefetches:
                continue
            trial = tenant.copy()
            for victim in sorted(prefetches, key=_preemption_order, reverse=True):
                victims.append(victim)
                shortfall -= trial.remove(victim, resource)
                if shortfall <= 0:
                    return victims
        return []


def _majority_tenant(held_by_tenant: dict[str, int]) -> str | None:
    """Return the name of the tenant that holds more than half of the total, if there is one."""
    total = sum(held_by_tenant.values())
    return next((name for name, held in held_by_tenant.items() if _is_majority(held, total)), None)


def _is_majority(part: int, total: int) -> bool:
    return 2 * part > total


def _is_background(state: AssignmentState) -> bool:
    return state.offer.request.is_background


def _tenant_weight(state: AssignmentState) -> float:
    weight = state.offer.tenant_weight
    return weight if weight > 0 else 1.0  # An offer without a tenant weight has 0.


def _unshared_tokens(state: AssignmentState) -> int:
    """Return the input after the last full chunk, plus the reserved output."""
    return len(state.offer.request.tokens) % ACCOUNTING_TOKENS + state.reserved_tokens


def _subtract(counts: Counter[int], keys: Iterable[int]) -> None:
    """Like `Counter.subtract`, but a key whose count reaches zero is removed."""
    for key in keys:
        left = counts.pop(key) - 1  # Unlike `del`, this runs no Python code of `Counter`.
        if left:
            counts[key] = left
