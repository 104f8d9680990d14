"""What prefixes are resident: found by chain hash, confirmed by comparing tokens, advertised as a numbered journal.

A route can be continued at every page boundary it still fully holds (each windowed group back to its window) and at
its *marks*: the exact ends of its generations, and these rounded down to a tail's length (16), which is what a router
can name. A page boundary is keyed by the hash of the chunk or tail that would end there, so it is specific to the model
and tenant. Marks are keyed by the hash of the last full chunk before them. A hash alone never decides: the tokens are
compared.

Chunk boundaries and marks are always advertised. Page boundaries inside a chunk are up to 15 times as many, so only the
`MAX_ADVERTISED_PAGES` most recently used are. `find` matches all of them, advertised or not.

The journal serves heartbeats: `since(version)` gives what came and went after a version that a router has seen, or None
when that is too long ago and a snapshot is due. A running assignment's computed boundaries are listed like any other.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import takewhile

from libs.continuation.chain import TAIL_TOKENS, chunks_after, node_hash
from libs.paging.route import Route
from libs.paging.sizing import GroupSpec, PageSizes

MAX_ADVERTISED_PAGES = 8_192
"""At about 140 bytes each, page boundaries add at most 1.2 MB to a snapshot, which must fit a 4 MiB frame."""

_RECENT = -1  # takes the place of a route id for boundaries that are advertised because they were used recently
_JOURNAL_LENGTH = 16_384
_MARKS_KEPT = 8


@dataclass(frozen=True, slots=True)
class Match:
    """The longest resident prefix: `boundary` tokens of `route`."""

    route: Route
    boundary: int


@dataclass(frozen=True, slots=True)
class Changes:
    """Prefixes as (hash → (end, fingerprint)) that are there now, and hashes that went, up to `version`.

    `snapshot`: `came` is everything, whatever was known before.
    """

    version: int
    came: dict[str, tuple[int, str]]
    went: tuple[str, ...]
    snapshot: bool = False


def chunk_hashes(root: str, tokens: Sequence[int]) -> list[str]:
    """Hash of every full chunk."""
    return [node.hash for node in chunks_after(root, tokens)]


class ResidencyIndex:
    """Not thread-safe: the pool's lock protects it."""

    def __init__(self, groups: Sequence[GroupSpec], sizes: PageSizes) -> None:
        self._groups = tuple(groups)
        self._sizes = sizes
        self._pages: dict[str, dict[int, Route]] = {}
        self._window_starts: dict[str, set[int]] = {}  # hash of the chunk before a route's first boundary -> route ids
        self._recent: OrderedDict[str, None] = OrderedDict()
        self._marks: dict[str, dict[tuple[int, int], Route]] = {}
        self._present: dict[str, dict[int, tuple[int, str]]] = {}
        self._journal: deque[tuple[int, str]] = deque()
        self.version = 0

    def usable(self, route: Route, boundary: int) -> bool:
        """Whether a continuation can begin at `boundary` of the route."""
        if not 0 < boundary <= route.sealed:
            return False
        return all(
            low == 0 or low <= self._sizes.first_needed(group.window, boundary) // self._sizes.page
            for group, low in zip(self._groups, route.low, strict=True)
        )

    def find(self, root: str, tokens: Sequence[int], hashes: Sequence[str], limit: int) -> Match | None:
        """The longest resident prefix of at most `limit` tokens. `hashes`: of the full chunks of `tokens`.

        At equal length a route nobody extends and that ends there wins (it needs no copy), then the oldest.
        """
        chunk = self._sizes.chunk
        for full in range(min(limit // chunk, len(hashes)), -1, -1):
            start, head = full * chunk, hashes[full - 1] if full else root
            marked = self._marks.get(head)
            found = (
                [Match(route, mark) for (_, mark), route in marked.items() if start < mark <= min(limit, start + chunk)]
                if marked
                else []
            )
            # Hashing every page of a long new prompt would be wasted. If a chunk's start is not resident, its pages
            # can only be matched where a sliding window has moved past that start.
            if not full or head in self._pages or head in self._window_starts:
                found += self._page_matches(head, tokens, start, min(limit, len(tokens), start + chunk - 1))
            # Of many routes that share a prefix the tokens of one are compared, as a rule.
            for match in sorted(found, key=_preference):
                if match.route.tokens[: match.boundary] == list(tokens[: match.boundary]):
                    return match
        return None

    def has(self, digest: str) -> bool:
        """Whether a continuation can begin at the page boundary with this hash."""
        return digest in self._pages

    def update(self, route: Route) -> None:
        """Lists exactly the boundaries at which the route can be continued now."""
        page, chunk = self._sizes.page, self._sizes.chunk
        count = route.sealed // page
        for index in range(len(route.page_hashes), count):
            start = index * page // chunk * chunk
            route.page_hashes.append(node_hash(self._head(route, start), route.tokens[start : (index + 1) * page]))
        first = bisect_left(range(count), True, key=lambda index: self.usable(route, (index + 1) * page))
        self._relist(route, range(first, count))
        self._update_marks(route)

    def touch(self, route: Route) -> None:
        """Mark the route's page boundaries as recently used, its earliest (the most often shared) last."""
        for index in reversed(route.listed):
            self._advertise(route, index)

    def remove(self, route: Route) -> None:
        """Forgets the route."""
        self._relist(route, range(0))
        for mark in list(route.marks):
            self._drop_mark(route, mark)
        route.marks = set()

    def add_mark(self, route: Route, end: int) -> None:
        """A generation ended at `end`."""
        for mark in {end, end // TAIL_TOKENS * TAIL_TOKENS}:
            if mark % self._sizes.chunk and mark not in route.marks and self.usable(route, mark):
                route.marks.add(mark)
                self._marks.setdefault(self._head(route, mark), {})[(route.id, mark)] = route
                if (digest := self._tail_hash(route, mark)) is not None:
                    self._list(route.id, digest, mark, route.of.fingerprint)
        for mark in sorted(route.marks)[: -_MARKS_KEPT * 2]:
            self._drop_mark(route, mark)

    def since(self, version: int) -> Changes | None:
        """What changed after `version`; None where the journal no longer reaches back so far."""
        if version > self.version or (self._journal and version < self._journal[0][0] - 1):
            return None
        touched = {digest for _, digest in takewhile(lambda entry: entry[0] > version, reversed(self._journal))}
        came = {digest: next(iter(self._present[digest].values())) for digest in touched if digest in self._present}
        return Changes(self.version, came, tuple(sorted(touched - came.keys())))

    def snapshot(self) -> Changes:
        """Everything that is there."""
        came = {digest: next(iter(routes.values())) for digest, routes in self._present.items()}
        return Changes(self.version, came, (), snapshot=True)

    def check(self, routes: Iterable[Route]) -> list[str]:
        """Contradictions between the index and the routes."""
        problems: list[str] = []
        expected: dict[str, set[int]] = {}
        for route in routes:
            for index in route.listed:
                digest, end = route.page_hashes[index], (index + 1) * self._sizes.page
                expected.setdefault(digest, set()).add(route.id)
                if not self.usable(route, end) or (end % self._sizes.chunk == 0 and self._head(route, end) != digest):
                    problems.append(f"route {route.id} is listed at {end} and cannot be continued there")
            for mark in route.marks:
                if not self.usable(route, mark):
                    problems.append(f"route {route.id} has a mark at {mark} and cannot be continued there")
                if (route.id, mark) not in self._marks.get(self._head(route, mark), {}):
                    problems.append(f"mark {mark} of route {route.id} is not in the index")
        if {digest: set(found) for digest, found in self._pages.items()} != expected:
            problems.append("index and routes list different pages")
        if not self._recent.keys() <= self._pages.keys():
            problems.append("a page is advertised but not resident")
        marks = sum(len(found) for found in self._marks.values())
        if marks != sum(len(route.marks) for route in routes):
            problems.append("index holds marks of no route")
        return problems

    def _update_marks(self, route: Route) -> None:
        for mark in [mark for mark in route.marks if not self.usable(route, mark)]:
            self._drop_mark(route, mark)

    def _drop_mark(self, route: Route, mark: int) -> None:
        head = self._head(route, mark)
        route.marks.discard(mark)
        found = self._marks[head]
        del found[(route.id, mark)]
        if not found:
            del self._marks[head]
        if (digest := self._tail_hash(route, mark)) is not None:
            self._unlist(route.id, digest)

    def _head(self, route: Route, mark: int) -> str:
        full = mark // self._sizes.chunk
        return route.hashes[full - 1] if full else route.of.root

    def _tail_hash(self, route: Route, mark: int) -> str | None:
        """What the mark is called in heartbeats; None for one that no tail can end at."""
        start = mark // self._sizes.chunk * self._sizes.chunk
        return None if mark % TAIL_TOKENS else node_hash(self._head(route, mark), route.tokens[start:mark])

    def _page_matches(self, head: str, tokens: Sequence[int], start: int, limit: int) -> list[Match]:
        """Routes that hold the last resident page boundary in [start, limit]; `head` is the hash at `start`."""
        for end in reversed(range(start, limit + 1, self._sizes.page)):
            if routes := self._pages.get(node_hash(head, tokens[start:end]) if end > start else head):
                return [Match(route, end) for route in routes.values()]
        return []

    def _relist(self, route: Route, listed: range) -> None:
        """Index exactly these logical pages of the route, in time proportional to the change."""
        before, page = route.listed, self._sizes.page
        if before and before.start:
            head = self._head(route, (before.start + 1) * page)
            self._window_starts[head].remove(route.id)
            if not self._window_starts[head]:
                del self._window_starts[head]
        if listed and listed.start:
            self._window_starts.setdefault(self._head(route, (listed.start + 1) * page), set()).add(route.id)
        for index in _difference(before, listed):
            self._forget(route, index)
        for index in _difference(listed, before):
            self._pages.setdefault(route.page_hashes[index], {})[route.id] = route
            self._advertise(route, index)
        route.listed = listed

    def _advertise(self, route: Route, index: int) -> None:
        digest, end = route.page_hashes[index], (index + 1) * self._sizes.page
        if end % self._sizes.chunk == 0:
            self._list(route.id, digest, end, route.of.fingerprint)
        elif digest in self._recent:
            self._recent.move_to_end(digest)
        elif index < MAX_ADVERTISED_PAGES:  # a longer route would push out its own pages on every use
            self._recent[digest] = None
            self._list(_RECENT, digest, end, route.of.fingerprint)
            if len(self._recent) > MAX_ADVERTISED_PAGES:
                self._unlist(_RECENT, self._recent.popitem(last=False)[0])

    def _forget(self, route: Route, index: int) -> None:
        digest = route.page_hashes[index]
        found = self._pages[digest]
        del found[route.id]
        if not found:
            del self._pages[digest]
        if (index + 1) * self._sizes.page % self._sizes.chunk == 0:
            self._unlist(route.id, digest)
        elif not found and digest in self._recent:
            del self._recent[digest]
            self._unlist(_RECENT, digest)

    def _list(self, route_id: int, digest: str, end: int, fingerprint: str) -> None:
        present = self._present.setdefault(digest, {})
        if not present:
            self._log(digest)
        present[route_id] = (end, fingerprint)

    def _unlist(self, route_id: int, digest: str) -> None:
        present = self._present[digest]
        del present[route_id]
        if not present:
            del self._present[digest]
            self._log(digest)

    def _log(self, digest: str) -> None:
        self.version += 1
        self._journal.append((self.version, digest))
        if len(self._journal) > _JOURNAL_LENGTH:
            self._journal.popleft()


def _difference(one: range, other: range) -> list[int]:
    return [*range(one.start, min(one.stop, other.start)), *range(max(one.start, other.stop), one.stop)]


def _preference(match: Match) -> tuple[int, bool, int]:
    route = match.route
    return (-match.boundary, route.holder is not None or route.end != match.boundary, route.id)
