"""How an assignment gets its pages: what it begins with, what it needs, what must go for it. All or nothing.

Works on the pool's books under the pool's lock; `pool` says why a reservation suffices.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from libs.continuation.chain import node_hash
from libs.continuation.errors import IdentityError
from libs.controller.catalog_facts import Node
from libs.controller.protocol import AssignmentId
from libs.paging.books import Books
from libs.paging.errors import InsufficientPagesError, PageStateError, PrefixGoneError
from libs.paging.eviction import EvictionLog, EvictionReason, ReturnCost, ranked
from libs.paging.ranges import CheckpointRange
from libs.paging.residency import Match
from libs.paging.route import UNMAPPED, Continuation, Reservation, Route

# Overflow is harmless: the checkpointer also notices an eviction when it tries to lease the pages.
_MAX_EVICTED_RANGES = 4_096


@dataclass(frozen=True, slots=True)
class Wanted:
    """What an offer asks the pool for.

    `max_new`: generation budget, at least 1. `resident`: tokens that must be resident or under computation already
    (PrefixGoneError otherwise). `chain`: nodes to restore, contiguous; used as far as it connects to what is resident.
    """

    of: Continuation
    tokens: tuple[int, ...]
    max_new: int
    resident: int = 0
    chain: tuple[Node, ...] = ()


@dataclass(frozen=True, slots=True)
class Reserved:
    """`resident`: computed tokens the assignment begins with; `restore`: the nodes worth restoring behind them."""

    resident: int
    restore: tuple[Node, ...]


@dataclass(frozen=True, slots=True)
class Awaited:
    """A boundary an assignment waits for, its hash, and who is on the way to it, the first of several."""

    leader: AssignmentId
    hash: str
    boundary: int


class Admission:
    """Routes and reservations are the pool's own; nobody else adds to them."""

    def __init__(
        self,
        books: Books,
        routes: dict[int, Route],
        reservations: dict[AssignmentId, Reservation],
        log: EvictionLog,
        cost: ReturnCost,
    ) -> None:
        self._books, self._routes, self._reservations = books, routes, reservations
        self._log, self._cost = log, cost
        self._groups, self._sizes = books.groups, books.sizes
        self._next_route = 1
        self.evicted_ranges: deque[CheckpointRange] = deque(maxlen=_MAX_EVICTED_RANGES)

    def admit(self, key: AssignmentId, wanted: Wanted, hashes: list[str], now: float) -> Reserved:
        """See PagePool.reserve."""
        if key in self._reservations:
            raise PageStateError("pool", -1, f"{key} reserves twice")
        self.seal_all()
        match = self._books.index.find(wanted.of.root, wanted.tokens, hashes, len(wanted.tokens) - 1)
        found = match.boundary if match else 0
        if wanted.resident > max(found, self._computing(hashes)):
            raise PrefixGoneError(wanted.resident, found)
        match, restore = self._connect(wanted, hashes, match)
        while True:
            try:
                return Reserved(self._reserve(key, wanted, hashes, match, now), restore)
            except InsufficientPagesError:
                if match is None or not (partial := match.boundary % self._sizes.page):
                    raise
                # Copying a partial page keeps its whole source route resident. Recompute that page instead.
                match = self._books.index.find(wanted.of.root, wanted.tokens, hashes, match.boundary - partial)

    def _reserve(self, key: AssignmentId, wanted: Wanted, hashes: list[str], match: Match | None, now: float) -> int:
        """Reserve the pages after `match` and return its length in tokens. Changes nothing if it raises."""
        boundary = match.boundary if match else 0
        claims = match is not None and match.route.holder is None and match.route.end == boundary
        budget_end = len(wanted.tokens) + max(1, wanted.max_new) - 1
        owed = [0] * len(self._groups) if match is None or claims else self._books.owed(match)
        demand = self.demand(match, claims, budget_end, owed)
        route = match.route if match is not None and claims else self._new_route(wanted, hashes, now)
        held = Reservation(
            key, route, budget_end, boundary, claims, [self._first_new(match, claims)] * len(self._groups), []
        )
        copies = not claims and boundary % self._sizes.page > 0
        route.holder = held
        if match is not None and not claims and not copies:
            # Share before evicting, so that one common page does not protect the rest of a long source route.
            self._books.share(held, match)
        try:
            self._make_room(demand, match.route if match is not None and copies else None, now)
        except InsufficientPagesError:
            route.holder = None
            if not claims:
                self.drop(route, EvictionReason.UNUSED, now)
            raise
        held.spare = [frames.take(count) for frames, count in zip(self._books.frames, demand, strict=True)]
        route.tokens, route.hashes, route.last_used = list(wanted.tokens), hashes, now
        self._reservations[key] = held
        self._books.admit(held)
        route.may_backfill = True
        if match is not None and not claims:
            self._books.pay(match, held.spare, owed)
            if copies:
                self._books.share(held, match)
        self._books.map_full(held)
        self._books.settle(route)
        return boundary

    def adopt(self, held: Reservation) -> None:
        """Swaps what a fresh assignment shares for a longer prefix of another route, if its free pages allow."""
        route, sizes, books = held.route, self._sizes, self._books
        self.seal_all()
        match = books.index.find(route.of.root, route.tokens, route.hashes, len(route.tokens) - 1)
        if match is None or match.boundary <= route.end or match.route is route:
            return
        owed = books.owed(match)
        if any(count > frames.free for count, frames in zip(owed, books.frames, strict=True)):
            return
        books.pay(match, [frames.take(count) for frames, count in zip(books.frames, owed, strict=True)], owed)
        books.finish_copies(held)
        first_new = match.boundary // sizes.page
        for g, (group, frames) in enumerate(zip(self._groups, books.frames, strict=True)):
            # Everything of its own goes back to spare first: pages it shares go to nobody.
            own = held.first_new[g]
            for index, page in enumerate(route.tables[g]):
                if page != UNMAPPED:
                    books.unmap(route, g, page, held if index >= own else None)
            route.tables[g].clear()
            needed = sizes.demand(group.window, first_new, held.budget_end)
            while len(held.spare[g]) > needed:
                frames.give_back(held.spare[g].pop())
            held.first_new[g] = first_new
        books.share(held, match)
        books.map_full(held)
        books.settle(route)

    def awaited(self, held: Reservation, without: Collection[AssignmentId]) -> Awaited | None:
        """See PagePool.awaits."""
        route, chunk = held.route, self._sizes.chunk
        mine = route.hashes[: (len(route.tokens) - 1) // chunk]
        leader, most, boundary = None, route.end // chunk, 0
        for key, other in self._reservations.items():
            if other is held:
                break
            if len(other.route.hashes) <= most or len(mine) <= most or other.route.hashes[most] != mine[most]:
                continue  # goes no farther on this one's way than what is known to be coming
            count = _common(other.route.hashes, mine)
            end = self._last_common_page(route, other.route, count * chunk)
            if other.route.end < end and key not in without:
                leader, most, boundary = key, count, end
        if leader is None:
            return None
        self.seal_all()
        match = self._books.index.find(route.of.root, route.tokens, route.hashes, len(route.tokens) - 1)
        if match is not None and match.boundary >= boundary:
            return None
        tail = route.tokens[most * chunk : boundary]
        return Awaited(leader, node_hash(mine[most - 1], tail) if tail else mine[most - 1], boundary)

    def _last_common_page(self, route: Route, other: Route, end: int) -> int:
        """Extend a common prefix of `end` tokens by whole pages, stopping before the last token of `route`."""
        page = self._sizes.page
        while end + page < len(route.tokens) and route.tokens[end : end + page] == other.tokens[end : end + page]:
            end += page
        return end

    def demand(self, match: Match | None, claims: bool, budget_end: int, owed: Sequence[int]) -> list[int]:
        """New pages by group. A branch that leaves its match inside a page needs that page anew: copy-on-write."""
        first_new = self._first_new(match, claims)
        return [
            self._sizes.demand(group.window, first_new, budget_end) + extra
            for group, extra in zip(self._groups, owed, strict=True)
        ]

    def _first_new(self, match: Match | None, claims: bool) -> int:
        if match is None:
            return 0
        return self._sizes.pages(match.boundary) if claims else match.boundary // self._sizes.page

    def drop(self, route: Route, reason: EvictionReason, now: float) -> None:
        """Forgets a route."""
        del self._routes[route.id]
        self.evicted_ranges.extend(route.unsettled.values())
        self._log.record(route, reason, self._books.drop(route), now)

    def seal_all(self) -> None:
        """The device may have passed boundaries that nobody has heard of yet."""
        for held in self._reservations.values():
            self._books.seal(held.route)

    def _new_route(self, wanted: Wanted, hashes: list[str], now: float) -> Route:
        empty: list[list[int]] = [[] for _ in self._groups]
        route = Route(
            self._next_route, wanted.of, list(wanted.tokens), 0, empty, [0] * len(self._groups), hashes, 0, now
        )
        self._next_route += 1
        self._routes[route.id] = route
        return route

    def _computing(self, hashes: Sequence[str]) -> int:
        """Tokens of the longest prefix that a running assignment has in its prompt too, computed or not."""
        longest = max((_common(held.route.hashes, hashes) for held in self._reservations.values()), default=0)
        return longest * self._sizes.chunk

    def _connect(
        self, wanted: Wanted, hashes: Sequence[str], match: Match | None
    ) -> tuple[Match | None, tuple[Node, ...]]:
        """Where to begin, and what to restore behind it: from a resident chunk boundary, or from 0."""
        limit = len(wanted.tokens) - 1
        chain = [node for node in wanted.chain if node.chunk.end <= limit]
        found = match.boundary if match else 0
        if not chain or chain[-1].chunk.end <= found or not self._is_chain(wanted, chain):
            return match, ()
        base = found // self._sizes.chunk * self._sizes.chunk
        nodes = tuple(node for node in chain if node.chunk.start >= base)
        if not nodes or nodes[0].chunk.start != base:
            return match, ()
        if base == 0:
            return None, nodes
        lower = self._books.index.find(wanted.of.root, wanted.tokens, hashes, base)
        return (lower, nodes) if lower is not None and lower.boundary == base else (match, ())

    def _is_chain(self, wanted: Wanted, chain: Sequence[Node]) -> bool:
        """Whether the nodes are contiguous and name the request's own tokens."""
        position, parent = chain[0].chunk.start, chain[0].chunk.parent
        for node in chain:
            chunk = node.chunk
            if chunk.start != position or chunk.parent != parent:
                return False
            try:
                if node_hash(parent, wanted.tokens[chunk.start : chunk.end]) != chunk.hash:
                    return False
            except IdentityError:  # The chain comes from the caller: a malformed one must not crash the worker.
                return False
            position, parent = chunk.end, chunk.hash
        return True

    def _make_room(self, demand: Sequence[int], protected: Route | None, now: float) -> None:
        """Evicts until the demand is free. Raises InsufficientPagesError before anything has gone."""
        frames = self._books.frames
        lacking = [count - frame.free for count, frame in zip(demand, frames, strict=True)]
        if max(lacking) <= 0:
            return
        idle = (route for route in self._routes.values() if not route.must_stay and route is not protected)
        candidates = ranked(idle, now, self._cost)
        victims = [route for route in candidates if not route.unsettled]
        # Evicting these loses their checkpoints, so they go last.
        pending = [route for route in candidates if route.unsettled]
        trims = [
            (route, g, self._books.rest_index(route, g, pressed=True))
            for route in self._routes.values()
            if route.holder is None and route.lease is None and route.unsettled and route is not protected
            for g, group in enumerate(self._groups)
            if group.window and lacking[g] > 0
        ]
        for count, freed in enumerate(self._books.freed_by(victims, trims, pending), 1):
            if all(have >= lack for have, lack in zip(freed, lacking, strict=True)):
                for route in victims[:count]:
                    self.drop(route, EvictionReason.CAPACITY, now)
                for route, g, below in trims[: max(0, count - len(victims))]:
                    lost = self._books.trim(route, g, below, None)
                    self._log.record(route, EvictionReason.PRESSURE, lost or 0, now)
                    self._books.settle(route)
                for route in pending[: max(0, count - len(victims) - len(trims))]:
                    self.drop(route, EvictionReason.PRESSURE, now)
                return
        names = [group.name for group in self._groups]
        raise InsufficientPagesError(
            dict(zip(names, demand, strict=True)),
            {frame.group: frame.free for frame in frames},
            {frame.group: frame.evictable for frame in frames},
        )


def _common(one: Sequence[str], other: Sequence[str]) -> int:
    """How many hashes of two chains are the same: a chain's hash names all that comes before it."""
    low, high = 0, min(len(one), len(other))
    while low < high:
        middle = (low + high + 1) // 2
        if one[middle - 1] == other[middle - 1]:
            low = middle
        else:
            high = middle - 1
    return low
