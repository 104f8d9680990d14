"""Check the page pool's invariants by recounting its state from scratch. Tests and the fault simulator use this."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from segue_worker.paging.accounting import PageAccounting
from segue_worker.paging.allocator import PageState
from segue_worker.paging.sequence import UNMAPPED, CachedSequence


def find_inconsistencies(accounting: PageAccounting) -> Iterator[str]:
    """Describe each disagreement between the allocators, page tables, reservations and prefix cache."""
    yield from accounting.prefix_cache.find_inconsistencies(accounting.sequences.values())
    for group_id, allocator in enumerate(accounting.allocators):
        yield from allocator.find_inconsistencies()
        yield from _check_pages(accounting, group_id)
    for sequence in accounting.sequences.values():
        yield from (f"sequence {sequence.id} {problem}" for problem in _check_sequence(accounting, sequence))


def _check_pages(accounting: PageAccounting, group_id: int) -> Iterator[str]:
    """Compare each page's counts and state with its actual users."""
    allocator, sequences = accounting.allocators[group_id], accounting.sequences.values()
    refs = Counter(page for sequence in sequences for page in sequence.mapped_pages(group_id))
    protected_refs = Counter(
        page for sequence in sequences if sequence.protected for page in sequence.mapped_pages(group_id)
    )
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
    reservation, length = sequence.reservation, accounting.sizes.num_pages(sequence.end)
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
