"""The page pool: the thread-safe entry point to KV cache allocation and prefix caching.

The native and echo engines keep their page bookkeeping here. The pool hands out page ids, and never touches tensors.

Each layer group has its own pages. A `CachedSequence` is a list of tokens with one page table per layer group. An
assignment holds a `Reservation`, with which it extends one sequence. Afterwards the sequence stays cached until it is
evicted. Sequences with a common prefix share its full pages. With 16 tokens per page:

    positions      0-15    16-31   32-47   48-63   64-79
    sequence A   |   0   |   1   |   2   |                    idle, with 40 tokens
    sequence B   |   0   |   1   |   3   |   4   |   5   |    running: 32 tokens shared with A, 64 computed

    pages 0, 1     resident, and shared
    page 2         resident, and evictable because only an idle sequence uses it
    pages 3, 4     resident
    page 5         reserved for B's next tokens
    pages 6, ...   free

One assignment makes these calls:

    reserve                                     sets aside pages for the prompt and the beginning of the output
    plan_restore, mark_loaded, finish_restore   only if stored chunks extend the cached prefix
    follow_leader                               asks whether to wait for another request that computes the same prefix
    begin                                       when the scheduler starts the request
    prepare, computed, append_tokens            before and after each step
    grow                                        sets aside pages for more output
    release                                     frees the unused pages, and keeps the computed ones cached

`append_tokens` and `release` announce each chunk that has become ready to store, by returning a `CheckpointRange`. The
range is pending until the checkpointer calls `settle_checkpoint`. Meanwhile the checkpointer may copy its pages,
between `begin_capture` and `end_capture`. The pages are pinned for that time: even if evicted, they are not reused.

The event loop, the step loop and the checkpointer call the pool from different threads. Every method takes the same
lock and does no I/O. Times are seconds on any monotonic clock.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Container, Mapping, Sequence
from dataclasses import dataclass

from segue.continuation.chain import chunk_hashes, node_hash
from segue.continuation.chunking import TAIL_TOKENS
from segue.protocol.catalog_facts import ChunkEntry
from segue.protocol.common import AssignmentId
from segue.protocol.worker_messages import Pages
from segue.token_ids import TokenIds
from segue_worker.paging.accounting import PageAccounting
from segue_worker.paging.admission import Admission, Allocation, AllocationRequest
from segue_worker.paging.advertised import ResidencyUpdate
from segue_worker.paging.allocator import PageState
from segue_worker.paging.errors import PageStateError, UnknownReservationError
from segue_worker.paging.eviction import EvictionReason, ReloadCostFunction, default_reload_cost
from segue_worker.paging.leaders import PendingPrefix, find_pending_prefix
from segue_worker.paging.ranges import CheckpointRange
from segue_worker.paging.restore import RestoreTracker
from segue_worker.paging.sequence import CachedSequence, Capture, Reservation
from segue_worker.paging.sizing import GroupSpec, PageSizes
from segue_worker.paging.tables import ChunkPages, GroupPages, JobStart


@dataclass(frozen=True, slots=True)
class InflightPrefix:
    """A prefix of `end` tokens that will be cached once an admitted request has computed `remaining` more tokens."""

    hash: str
    end: int
    fingerprint: str
    remaining: int


class PagePool:
    """Manages the KV cache pages of one device.

    Unless documented otherwise, methods raise `UnknownReservationError` for an assignment without a reservation.
    """

    def __init__(
        self, groups: Sequence[GroupSpec], sizes: PageSizes, reload_cost: ReloadCostFunction = default_reload_cost
    ) -> None:
        self.groups = tuple(groups)
        self.sizes = sizes
        self._lock = threading.RLock()
        self._accounting = PageAccounting(groups, sizes)
        self._prefix_cache = self._accounting.prefix_cache
        self._admission = Admission(self._accounting, reload_cost)
        self._restores = RestoreTracker(self._accounting)

    # --- Reservations ---

    def reserve(self, assignment: AssignmentId, request: AllocationRequest, now_s: float) -> Allocation:
        """Reserve pages for a prompt and its output, evicting idle sequences if necessary. A failure changes nothing.

        Raises:
            InsufficientPagesError: If eviction cannot free enough pages.
            PrefixGoneError: If fewer than `request.min_cached_tokens` are cached or being computed.
        """
        root = request.namespace.root
        with self._lock:
            hashes = self._prefix_cache.hash_chunks(root, request.tokens)
        # A new prompt can be long, and the step loop must not wait while it is hashed.
        hashes += chunk_hashes(hashes[-1] if hashes else root, request.tokens[len(hashes) * self.sizes.chunk :])
        with self._lock:
            return self._admission.admit(assignment, request, hashes, now_s)

    def grow(self, assignment: AssignmentId, output_tokens: int, now_s: float) -> None:
        """Extend a reservation to `output_tokens` new tokens in all, evicting idle sequences if necessary.

        Raises:
            InsufficientPagesError: If eviction cannot free enough pages. Nothing changes in that case.
        """
        with self._lock:
            self._admission.grow(self._reservation(assignment), output_tokens, now_s)

    def release(self, assignment: AssignmentId, now_s: float) -> tuple[CheckpointRange, ...]:
        """Free a reservation's unused pages and keep its computed ones cached. No step or load may still use them.

        Returns:
            The ranges to checkpoint that were not announced before, including a final partial chunk.
        """
        with self._lock:
            accounting = self._accounting
            reservation = self._reservation(assignment)
            sequence = reservation.sequence
            is_unused_new_sequence = not reservation.in_place and sequence.end == reservation.cached_tokens

            accounting.finish_copies(reservation)  # Unpins the source of a copy-on-write that was never made.
            del accounting.reservations[assignment]
            accounting.index_new_tokens(sequence)

            # Cut the sequence back to its computed tokens, and free the pages beyond them.
            sequence.end = sequence.known_end
            del sequence.tokens[sequence.end :]
            del sequence.chunk_hashes[sequence.end // self.sizes.chunk :]
            sequence.reservation = None
            sequence.last_used_s = now_s
            for group_id in range(len(self.groups)):
                accounting.truncate(sequence, group_id, self.sizes.num_pages(sequence.end))
                accounting.free_spare_pages(reservation, group_id)

            if sequence.purged:
                accounting.evict(sequence, EvictionReason.PURGE)
                return ()
            if is_unused_new_sequence or sequence.end == 0:
                accounting.evict(sequence, EvictionReason.UNUSED)
                return ()

            # Keep it cached for the conversation's next turn.
            ranges = (*self._announce_chunks(sequence, assignment), *self._announce_tail(sequence, assignment))
            self._prefix_cache.add_turn_end(sequence)  # Lets a prompt match up to this end, even inside a page.
            accounting.trim_idle_sequence(sequence)  # Frees the pages that have left a sliding window.
            accounting.update_index_and_protection(sequence)
            return ranges

    def discard(self, assignment: AssignmentId, now_s: float) -> None:
        """End a reservation like `release`, but checkpoint nothing more, and evict its sequence if that is idle."""
        with self._lock:
            sequence = self._reservation(assignment).sequence
            for token_range in self.release(assignment, now_s):
                self.settle_checkpoint(token_range, durable=False)
            if sequence.id in self._accounting.sequences and not sequence.in_use:
                self._accounting.evict(sequence, EvictionReason.UNUSED)

    def purge(self, owner: str) -> list[AssignmentId]:
        """Evict the sequences of the tenant with this owner hash.

        Returns:
            The tenant's assignments that have a reservation. Their sequences are only hidden, until `release`.
        """
        with self._lock:
            sequences = [item for item in self._accounting.sequences.values() if item.namespace.owner == owner]
            for sequence in sequences:
                self._accounting.purge(sequence)
            return [sequence.reservation.assignment for sequence in sequences if sequence.reservation]

    def _reservation(self, assignment: AssignmentId) -> Reservation:
        reservation = self._accounting.reservations.get(assignment)
        if reservation is None:
            raise UnknownReservationError(f"{assignment} has no reservation")
        return reservation

    # --- Restore ---

    def plan_restore(self, assignment: AssignmentId, chunks: Sequence[ChunkEntry]) -> tuple[ChunkPages, ...]:
        """Return the pages to fill so that prefill can start after the last chunk.

        If a chunk is unavailable, call this again with fewer chunks. The new plan omits pages that are loaded.
        """
        with self._lock:
            return self._restores.plan(self._reservation(assignment), chunks)

    def mark_loaded(self, assignment: AssignmentId, chunk: ChunkPages) -> bool:
        """Record that a chunk's pages are filled. Return False if its restore or reservation had already ended."""
        with self._lock:
            return self._restores.mark_loaded(self._accounting.reservations.get(assignment), chunk)

    def finish_restore(self, assignment: AssignmentId, end: int) -> int:
        """End a restore. Return `end` if every layer group is loaded up to there, or else the earlier prefix length."""
        with self._lock:
            reservation = self._reservation(assignment)
            self._restores.finish(reservation, end)
            return reservation.sequence.end

    # --- Prefill coalescing ---

    def follow_leader(self, assignment: AssignmentId, ignore: Collection[AssignmentId] = ()) -> PendingPrefix | None:
        """Return the longest prefix that the request could reuse by delaying `begin`, if there is one.

        The request that is about to compute the prefix is the leader. A leader must have been admitted earlier, so that
        waits form no cycle, and must not be in `ignore`. A request cannot switch to another prefix, and so does not
        wait, if it is restoring, has computed tokens, extends a sequence in place, or must recompute its whole prompt.

        The call also registers this request as a follower of the leader. A leader keeps the pages that leave its
        sliding windows for its followers, unless it needs them for its own next tokens.
        """
        with self._lock:
            reservation = self._reservation(assignment)
            if not reservation.can_switch_prefix:
                return None
            prefix = find_pending_prefix(self._accounting, reservation, ignore)
            if prefix is not None:
                self._accounting.reservations[prefix.leader].followers.add(assignment)
            return prefix

    def followers_to_recheck(self, followers: Mapping[AssignmentId, PendingPrefix]) -> list[AssignmentId]:
        """Return the waiting requests whose prefix is now cached, or whose leader has passed it, ended or was purged.

        A leader can pass a prefix without leaving it cached, if it has to recycle the pages of its sliding window.
        """
        with self._lock:
            self._accounting.index_running_sequences()
            return [assignment for assignment, prefix in followers.items() if not self._is_still_pending(prefix)]

    def _is_still_pending(self, prefix: PendingPrefix) -> bool:
        leader = self._accounting.reservations.get(prefix.leader)
        if leader is None or leader.sequence.purged:
            return False
        return leader.sequence.end < prefix.end and prefix.hash not in self._prefix_cache

    def is_cached(self, prefix_hash: str) -> bool:
        """Return whether prefill can start at the page boundary with this hash."""
        with self._lock:
            return prefix_hash in self._prefix_cache

    # --- Prefill and decode ---

    def job_pages(self, assignment: AssignmentId) -> ReservedPages:
        """Return the step loop's handle to a reservation."""
        with self._lock:
            reservation = self._reservation(assignment)
            tables = zip(self.groups, reservation.sequence.tables, strict=True)
            return ReservedPages(self, reservation, {group.name: table for group, table in tables})

    def begin(self, assignment: AssignmentId) -> JobStart:
        """Return where prefill starts. A longer prefix that was cached since `reserve` is used if possible."""
        with self._lock:
            reservation = self._reservation(assignment)
            if reservation.can_switch_prefix:
                self._admission.switch_to_longer_prefix(reservation)
            return JobStart(reservation.sequence.end, tuple(reservation.copies))

    def prepare(self, assignment: AssignmentId, end: int) -> Sequence[str]:
        """Map the pages for a step that computes up to position `end`.

        Returns:
            The names of the layer groups whose page tables have gained pages. Only sliding windows do.

        Raises:
            PageStateError: If `end` is beyond the reservation.
        """
        with self._lock:
            reservation = self._reservation(assignment)
            if end > reservation.max_end:
                raise PageStateError(f"{assignment} needs {end} tokens but reserved {reservation.max_end}")

            first_mapped = list(reservation.sequence.first_mapped)
            changed = []
            for group_id in self._accounting.window_group_ids:
                if self._accounting.extend_window(reservation, group_id, end):
                    changed.append(self.groups[group_id].name)
                self._accounting.free_unneeded_window_pages(reservation, group_id)

            # Prefill can no longer start at the positions whose windows were unmapped.
            if reservation.sequence.first_mapped != first_mapped:
                self._prefix_cache.update(reservation.sequence)
            return changed

    def computed(self, assignment: AssignmentId, end: int) -> None:
        """Mark the positions below `end` as computed. A call after `release` is ignored.

        The next `append_tokens` or lookup indexes the new pages, so that the step loop does not have to hash them.
        """
        with self._lock:
            reservation = self._accounting.reservations.get(assignment)
            if reservation is None:
                return
            sequence = reservation.sequence
            self._accounting.finish_copies(reservation)  # The engine makes any copy-on-write before the first step.
            for allocator, table in zip(self._accounting.allocators, sequence.tables, strict=True):
                for page in table[sequence.end // self.sizes.page : self.sizes.num_pages(end)]:
                    if allocator.states[page] is PageState.RESERVED:
                        allocator.set_state(page, PageState.RESIDENT)
            sequence.end = end

    def append_tokens(self, assignment: AssignmentId, tokens: Sequence[int] = ()) -> tuple[CheckpointRange, ...]:
        """Record a step's sampled tokens, if any, and return the chunks that have become ready to checkpoint."""
        with self._lock:
            sequence = self._reservation(assignment).sequence
            sequence.tokens.extend(tokens)
            self._accounting.index_new_tokens(sequence)
            return self._announce_chunks(sequence, assignment)

    # --- Checkpoints ---

    def begin_capture(self, token_range: CheckpointRange) -> Capture | None:
        """Pin the pages of a pending range until `end_capture`. Return None if it is no longer pending.

        That happens if it was evicted or settled, or if a longer range with the same start has replaced it.

        Raises:
            PageStateError: If the model has a sliding window and the sequence is already being captured. A reservation
                includes pages for only one pinned range outside the window.
        """
        with self._lock:
            sequence = self._sequence_of_pending(token_range)
            start = token_range.start
            end = token_range.end
            if sequence is None or sequence.end < end:
                return None
            captures = self._accounting.captures
            if self._accounting.window_group_ids and any(other.sequence_id == sequence.id for other in captures):
                raise PageStateError(f"sequence {sequence.id} is already being captured; end that capture first")

            # A layer group whose window has left the range is omitted.
            first = start // self.sizes.page
            stop = self.sizes.num_pages(end)
            groups = tuple(
                GroupPages(group.name, start, end, tuple(table[first:stop]))
                for group, table, first_mapped in zip(self.groups, sequence.tables, sequence.first_mapped, strict=True)
                if first_mapped <= first
            )

            for part in groups:
                for page in part.pages:
                    self._accounting.pin(part.group, page)
            capture = Capture(sequence.id, groups)
            captures.add(capture)
            return capture

    def end_capture(self, capture: Capture) -> None:
        """Unpin a capture's pages. A second call does nothing."""
        with self._lock:
            if capture not in self._accounting.captures:
                return
            self._accounting.captures.remove(capture)
            for part in capture.groups:
                for page in part.pages:
                    self._accounting.unpin(part.group, page)

    def settle_checkpoint(self, token_range: CheckpointRange, *, durable: bool) -> None:
        """Record that a pending range was stored (`durable`) or dropped. Other ranges are ignored."""
        with self._lock:
            sequence = self._sequence_of_pending(token_range)
            if sequence is None:
                return
            del sequence.checkpoints.pending[token_range.start]
            if durable:
                sequence.checkpoints.durable_end = max(sequence.checkpoints.durable_end, token_range.end)
            if sequence.reservation is None:
                self._accounting.trim_idle_sequence(sequence)
            self._accounting.update_index_and_protection(sequence)

    def backfill(self, last: CheckpointRange, skip: Container[str]) -> list[CheckpointRange]:
        """Announce a sequence's ranges up to `last` again, after the checkpointer found a parent of it missing.

        Args:
            last: The range that cannot be stored without its parent.
            skip: The hashes of chunks that need not be stored again. Pending ranges are skipped too.
        """
        with self._lock:
            sequence = self._accounting.sequences.get(last.sequence_id)
            if sequence is None or sequence.purged:
                return []
            is_replaced = sequence.checkpoints.pending.get(last.start, last) != last
            if is_replaced:
                return []

            sequence.checkpoints.durable_end = 0  # It is unknown which of the earlier chunks are missing.
            chunk = self.sizes.chunk
            # If `last` is [512, 560), these are the hashes of [0, 256), [256, 512) and [512, 560).
            hashes = (*sequence.chunk_hashes[: last.start // chunk], last.hash)
            return [
                self._announce(sequence, last.assignment, start, min(start + chunk, last.end))
                for start, range_hash in zip(range(0, last.end, chunk), hashes, strict=True)
                if start not in sequence.checkpoints.pending and range_hash not in skip
            ]

    def _sequence_of_pending(self, token_range: CheckpointRange) -> CachedSequence | None:
        """Return the range's sequence if the range is still pending, or else None."""
        sequence = self._accounting.sequences.get(token_range.sequence_id)
        return sequence if sequence and sequence.checkpoints.pending.get(token_range.start) == token_range else None

    def _announce_chunks(self, sequence: CachedSequence, assignment: AssignmentId) -> tuple[CheckpointRange, ...]:
        """Announce the full chunks that have been computed since the last call."""
        progress = sequence.checkpoints
        ranges = []
        while not sequence.purged and progress.announced_end + self.sizes.chunk <= sequence.known_end:
            end = progress.announced_end + self.sizes.chunk
            ranges.append(self._announce(sequence, assignment, progress.announced_end, end))
            progress.announced_end = end
        return tuple(ranges)

    def _announce_tail(self, sequence: CachedSequence, assignment: AssignmentId) -> tuple[CheckpointRange, ...]:
        """Announce the sequence's final partial chunk, unless it is too short or was announced before."""
        start = self.sizes.chunk_start(sequence.end)
        end = sequence.end // TAIL_TOKENS * TAIL_TOKENS
        has_new_tokens = end > max(start, sequence.checkpoints.announced_tail_end)
        follows_announced_chunks = start == sequence.checkpoints.announced_end
        if not (has_new_tokens and follows_announced_chunks):
            return ()
        sequence.checkpoints.announced_tail_end = end
        return (self._announce(sequence, assignment, start, end),)

    def _announce(self, sequence: CachedSequence, assignment: AssignmentId, start: int, end: int) -> CheckpointRange:
        """Describe positions [start, end) of a sequence, and record them as a pending checkpoint."""
        index = start // self.sizes.chunk
        is_tail = end - start < self.sizes.chunk
        parent = sequence.parent_hash(index)
        tokens = TokenIds(sequence.tokens[start:end])
        sequence.checkpoints.pending[start] = CheckpointRange(
            sequence_id=sequence.id,
            assignment=assignment,
            fingerprint=sequence.namespace.fingerprint,
            owner=sequence.namespace.owner,
            parent=parent,
            hash=node_hash(parent, tokens) if is_tail else sequence.chunk_hashes[index],
            start=start,
            end=end,
            tail=is_tail,
            tokens=tokens,
            sequence_tokens=len(sequence.tokens),
            memory_only=sequence.namespace.memory_only,
        )
        return sequence.checkpoints.pending[start]

    # --- Observation ---

    def pages(self) -> dict[str, Pages]:
        """Return the current page counts, by layer group name."""
        with self._lock:
            return {allocator.group: allocator.counts() for allocator in self._accounting.allocators}

    def evicted_pages(self) -> dict[str, int]:
        """Return the number of pages evicted so far, by `EvictionReason` value."""
        with self._lock:
            return {reason.value: count for reason, count in self._accounting.evicted_pages.items() if count}

    def changes_since(self, version: int | None) -> ResidencyUpdate:
        """Return the changes after `version` to the cached prefixes that heartbeats report to routers.

        The result lists all of those prefixes instead if `version` is None or too old.
        """
        with self._lock:
            self._accounting.index_running_sequences()
            return self._prefix_cache.advertised.changes_since(version)

    def inflight_prefixes(self) -> list[InflightPrefix]:
        """Return the prefixes, in whole chunks, that admitted requests will compute and that are not cached yet.

        If several requests share a prefix, the one with the fewest tokens left to compute counts.
        """
        prefixes: dict[str, InflightPrefix] = {}
        with self._lock:
            self._accounting.index_running_sequences()
            for reservation in self._accounting.reservations.values():
                sequence = reservation.sequence
                if sequence.purged:
                    continue
                for index in range(sequence.end // self.sizes.chunk, len(sequence.chunk_hashes)):
                    prefix_hash = sequence.chunk_hashes[index]
                    end = (index + 1) * self.sizes.chunk
                    remaining = end - sequence.end
                    closest = prefixes.get(prefix_hash)
                    if prefix_hash not in self._prefix_cache and (closest is None or remaining < closest.remaining):
                        prefixes[prefix_hash] = InflightPrefix(
                            prefix_hash, end, sequence.namespace.fingerprint, remaining
                        )
        return list(prefixes.values())


class ReservedPages:
    """The pool's step methods bound to one assignment, so that a step loop need not know the pool.

    Attributes:
        tables: The live page tables, by layer group name. `begin`, `prepare` and `PagePool.grow` change them in place.
    """

    def __init__(self, pool: PagePool, reservation: Reservation, tables: Mapping[str, Sequence[int]]) -> None:
        self._pool = pool
        self._reservation = reservation
        self._assignment = reservation.assignment
        self.tables = tables

    @property
    def max_end(self) -> int:
        """The position up to which the reservation lets the request compute."""
        return self._reservation.max_end

    def begin(self) -> JobStart:
        return self._pool.begin(self._assignment)

    def prepare(self, end: int) -> Sequence[str]:
        return self._pool.prepare(self._assignment, end)

    def computed(self, end: int) -> None:
        self._pool.computed(self._assignment, end)
