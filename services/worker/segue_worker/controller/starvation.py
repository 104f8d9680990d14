"""Save room on a worker for starved requests, which smaller or luckier ones would otherwise overtake for ever.

A router repeats a starved request's offer about once a second, with `reserve_if_declined`. Each decline gives the request a
*ticket* that lasts a few seconds. Until the request is accepted or the ticket expires, the worker declines the offers
that would take its room. Only the worker can decide this, because the offers come from several routers.

Running answers yield in the same way. Each attempt is owed one turn of output, or two requests that do not fit together
would displace each other every few seconds. After that, answers are preempted until the room is there, youngest first.

Each tenant has one ticket, which goes to the lowest `priority` value and then to the longest wait. It always holds back the
tenant's own offers. It also holds back other tenants', within limits that keep a greedy tenant from stalling them:

- Its tenant must have nothing left on the worker. Other tenants then wait only for each other's turns to end.
- Only the ticket with the longest wait does. A request's wait begins when its tenant's previous one has started, so
  tenants take turns however long their backlogs are.
- Tickets for more than a quarter of the KV cache do so for at most a minute at a time, and a quarter of all time.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum, auto

from segue.protocol.messages import Offer, StarvationReservation

TICKET_MS = 3_000.0
MAX_HOLD_BACK_MS = 60_000.0
_REST_FACTOR = 3.0
_SMALL_SHARE = 0.25
_MAX_SPARE_TOKENS = 2**32 - 1


class _Reach(Enum):
    """When a ticket may hold back other tenants."""

    NEVER = auto()
    AT_TIMES = auto()
    ALWAYS = auto()


@dataclass(frozen=True, slots=True)
class _Ticket:
    request_id: str
    priority: int
    since_ms: float
    tokens: int
    reach: _Reach
    expires_ms: float


class Tickets:
    """The tickets of one worker. Times are ms on the caller's clock."""

    def __init__(self) -> None:
        self._tickets: dict[str, _Ticket] = {}  # By tenant tag.
        self._holding_since_ms: float | None = None  # Set while large tickets may hold back other tenants.
        self._rest_until_ms = -math.inf

    def __len__(self) -> int:
        return len(self._tickets)

    def issue(self, offer: Offer, tokens: int, capacity_tokens: float, has_others: bool, now_ms: float) -> None:
        """Issue or renew the ticket of a declined offer, unless a more urgent request of its tenant has it.

        Args:
            tokens: The tokens of KV cache that the offer needs.
            capacity_tokens: Those of the whole worker.
            has_others: Whether its tenant has other assignments on the worker.
        """
        self._advance(now_ms)
        request = offer.request
        since_ms = now_ms - offer.starved_ms
        old = self._tickets.get(request.tenant_tag)
        if old is not None and old.request_id == request.request_id:
            since_ms = old.since_ms
            tokens = max(tokens, old.tokens)
        elif old is not None and (old.priority, old.since_ms) <= (request.priority, since_ms):
            return
        is_small = tokens <= _SMALL_SHARE * capacity_tokens
        reach = _Reach.NEVER if has_others else _Reach.ALWAYS if is_small else _Reach.AT_TIMES
        self._tickets[request.tenant_tag] = _Ticket(
            request.request_id, request.priority, since_ms, tokens, reach, now_ms + TICKET_MS
        )
        self._advance(now_ms)

    def redeem(self, offer: Offer, now_ms: float) -> None:
        """Drop the ticket of an accepted offer, if it has one."""
        self._advance(now_ms)
        ticket = self._tickets.get(offer.request.tenant_tag)
        if ticket is not None and ticket.request_id == offer.request.request_id:
            del self._tickets[offer.request.tenant_tag]
            self._advance(now_ms)

    def unmet(self, available_tokens: float, now_ms: float) -> list[StarvationReservation]:
        """Return the saved rooms that are larger than `available_tokens`."""
        rooms = self.saved(available_tokens, now_ms)
        return [room for room in rooms if self._tickets[room.tenant].tokens > available_tokens]

    def saved(self, available_tokens: float, now_ms: float) -> tuple[StarvationReservation, ...]:
        """Return the room that is saved, given the tokens of KV cache that a new assignment could get."""
        self._advance(now_ms)
        reaches = (_Reach.ALWAYS,) if self._holding_since_ms is None else (_Reach.ALWAYS, _Reach.AT_TIMES)
        eligible = (ticket for ticket in self._tickets.values() if ticket.reach in reaches)
        first = min(eligible, key=lambda ticket: ticket.since_ms, default=None)
        return tuple(
            StarvationReservation(
                ticket.request_id,
                tenant,
                ticket.priority,
                all_tenants=ticket is first,
                spare_tokens=int(min(max(0, available_tokens - ticket.tokens), _MAX_SPARE_TOKENS)),
            )
            for tenant, ticket in self._tickets.items()
        )

    def _advance(self, now_ms: float) -> None:
        """Drop expired tickets, and end or begin the period in which large ones may hold back other tenants."""
        expiries = [ticket.expires_ms for ticket in self._tickets.values() if ticket.reach is _Reach.AT_TIMES]
        needed_until_ms = max(expiries, default=now_ms)
        if self._holding_since_ms is not None:
            end_ms = min(needed_until_ms, self._holding_since_ms + MAX_HOLD_BACK_MS)
            if end_ms <= now_ms:
                self._rest_until_ms = end_ms + _REST_FACTOR * (end_ms - self._holding_since_ms)
                self._holding_since_ms = None
        if self._holding_since_ms is None and self._rest_until_ms <= now_ms < needed_until_ms:
            self._holding_since_ms = now_ms
        self._tickets = {tenant: ticket for tenant, ticket in self._tickets.items() if now_ms < ticket.expires_ms}
