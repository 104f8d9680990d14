"""Check a page pool's invariants by recounting its private state from scratch. This visits every page.

The pool (`segue_worker.paging`) keeps running totals, reference counts and an index of cached prefixes. This module
derives each of them again from the sequences, reservations and captures. The simulator and the worker's tests call it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from itertools import islice

from segue_worker.paging.accounting import PageAccounting
from segue_worker.paging.allocator import PageAllocator, PageState
from segue_worker.paging.pool import PagePool
from segue_worker.paging.prefix_cache import PrefixCache
from segue_worker.paging.sequence import UNMAPPED, CachedSequence

_MAX_REPORTED_PROBLEMS = 20


class IntegrityError(AssertionError):
    """A page pool's state is inconsistent."""


def check_integrity(pool: PagePool) -> None:
    """Raise `IntegrityError` if the allocators, page tables, reservations and prefix cache disagree."""
    with pool._lock:
        problems = list(islice(_find_problems(pool._accounting), _MAX_REPORTED_PROBLEMS))
    if problems:
        raise IntegrityError("; ".join(problems))


def find_allocator_problems(allocator: PageAllocator) -> list[str]:
    """Recount the pages and describe each difference from the running totals and the free list."""
    states = allocator.states
    recorded = allocator._count_by_state
    by_state = [states.count(state) for state in PageState]
    evictable = sum(allocator._is_evictable(page) for page, state in enumerate(states) if state is PageState.RESIDENT)
    free = [page for page, state in enumerate(states) if state is PageState.FREE]
    problems = []
    if recorded != by_state:
        problems.append(f"the state counts are {recorded}, expected {by_state}")
    if allocator.num_evictable != evictable:
        problems.append(f"the evictable count is {allocator.num_evictable}, expected {evictable}")
    if sorted(allocator._free) != free:
        problems.append("the free list differs from the free pages")
    if any(allocator.refs[page] or allocator.pins[page] for page in free):
        problems.append("a free page is referenced or pinned")
    return [f"{allocator.group}: {problem}" for problem in problems]


def _find_problems(accounting: PageAccounting) -> Iterator[str]:
    yield from _check_prefix_cache(accounting.prefix_cache, accounting.sequences.values())
    for group_id, allocator in enumerate(accounting.allocators):
        yield from find_allocator_problems(allocator)
        yield from _check_pages(accounting, group_id)
    for sequence in accounting.sequences.values():
        yield from (f"sequence {sequence.id} {problem}" for problem in _check_sequence(accounting, sequence))


def _check_prefix_cache(cache: PrefixCache, sequences: Collection[CachedSequence]) -> Iterator[str]:
    """Describe each difference between the index and the sequences."""
    # Rebuild the index, which lists the positions at which a request can continue a cached sequence.
    expected_pages: dict[str, dict[int, CachedSequence]] = {}
    expected_turn_ends: dict[str, dict[tuple[int, int], CachedSequence]] = {}
    for sequence in sequences:
        for index in sequence.indexed.pages:
            prefix_hash = sequence.indexed.page_hashes[index]
            end = (index + 1) * cache._sizes.page
            expected_pages.setdefault(prefix_hash, {})[sequence.id] = sequence
            wrong_hash = end % cache._sizes.chunk == 0 and cache._last_chunk_hash(sequence, end) != prefix_hash
            if wrong_hash or not cache._can_start_at(sequence, end):
                yield f"sequence {sequence.id} is indexed at {end} but cannot be continued there"
        for end in sequence.indexed.turn_ends:
            expected_turn_ends.setdefault(cache._last_chunk_hash(sequence, end), {})[sequence.id, end] = sequence
            if not cache._can_start_at(sequence, end):
                yield f"sequence {sequence.id} has a turn end at {end} but cannot be continued there"

    # The cache maps a hash to spans of pages, and a span to its sequences. Flatten that before comparing.
    pages = {
        prefix_hash: {
            number: sequence for span in spans for number, sequence in cache._sequences_by_span.get(span, {}).items()
        }
        for prefix_hash, spans in cache._spans_by_hash.items()
    }
    if pages != expected_pages or cache._turn_ends_by_parent != expected_turn_ends:
        yield "the prefix cache and the sequences list different positions"

    spans_with_pages = {span for spans in cache._spans_by_hash.values() for span in spans}
    if cache._sequences_by_span.keys() != spans_with_pages or not all(cache._sequences_by_span.values()):
        yield "the prefix cache has a span without pages or sequences"
    for prefix in cache.advertised.changes_since(None).added:
        if prefix.hash not in cache._spans_by_hash and prefix.hash not in cache._advertised_turn_ends:
            yield f"a prefix of {prefix.end} tokens is advertised but not cached"


def _check_pages(accounting: PageAccounting, group_id: int) -> Iterator[str]:
    """Compare each page's counts and state with its actual users."""
    allocator = accounting.allocators[group_id]
    refs: Counter[int] = Counter()
    protected_refs: Counter[int] = Counter()
    for sequence in accounting.sequences.values():
        mapped = [page for page in sequence.tables[group_id] if page != UNMAPPED]
        refs.update(mapped)
        if sequence.protected:
            protected_refs.update(mapped)
    captured = [part for capture in accounting.captures for part in capture.groups if part.group == allocator.group]
    pins = Counter(page for part in captured for page in part.pages)
    spares: Counter[int] = Counter()
    for reservation in accounting.reservations.values():
        spares.update(reservation.spare[group_id])
        pins.update(copy.source for copy in reservation.copies if copy.group == allocator.group)

    for page, state in enumerate(allocator.states):
        recorded = (allocator.refs[page], allocator.protected_refs[page], allocator.pins[page])
        actual = (refs.get(page, 0), protected_refs.get(page, 0), pins.get(page, 0))
        if recorded != actual:
            yield f"page {page} of {allocator.group} records (refs, protected refs, pins) {recorded}, expected {actual}"
        users = (refs.get(page, 0), spares.get(page, 0), pins.get(page, 0))
        if not _state_allows(state, *users):
            yield f"page {page} of {allocator.group} is {state.name} with (refs, spares, pins) {users}"


def _state_allows(state: PageState, refs: int, spares: int, pins: int) -> bool:
    if state is PageState.FREE:
        return not (refs or spares or pins)
    if state is PageState.RESERVED:
        return refs + spares == 1
    if state is PageState.EVICTING:
        return pins > 0 and not (refs or spares)
    return refs > 0 and not spares


def _check_sequence(accounting: PageAccounting, sequence: CachedSequence) -> Iterator[str]:
    """Check that a cached sequence has valid pages for its computed tokens, and no stray ones."""
    reservation = sequence.reservation
    length = accounting.sizes.num_pages(sequence.end)
    if sequence.protected != sequence.in_use:
        yield f"has protected={sequence.protected} but in_use={sequence.in_use}"
    if reservation and (
        accounting.reservations.get(reservation.assignment) is not reservation or reservation.sequence is not sequence
    ):
        yield "has a stale reservation"
    copy_targets = {(copy.group, copy.target) for copy in reservation.copies} if reservation else set()
    for allocator, table, first_mapped in zip(
        accounting.allocators, sequence.tables, sequence.first_mapped, strict=True
    ):
        group = allocator.group
        if len(table) < length or (reservation is None and len(table) > length):
            yield f"has {len(table)} pages of {group} for {sequence.end} tokens"
        if any(page != UNMAPPED for page in table[:first_mapped]):
            yield f"maps pages of {group} below index {first_mapped}"
        for page in table[first_mapped:length]:
            resident = page != UNMAPPED and allocator.states[page] is PageState.RESIDENT
            if not resident and (group, page) not in copy_targets:
                yield f"counts page {page} of {group} as computed, but it is not resident"
