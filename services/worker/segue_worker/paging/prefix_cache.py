"""Find the longest prefix of a prompt that is cached on the device.

A request can start from a sequence at two kinds of position, provided that every sliding window before that position is
still mapped:

- A page boundary. Its key is the hash that a stored chunk ending there would have, which covers the model and tenant.
- The end of a turn, where an earlier request on the sequence ended, so that the conversation's next turn recomputes
  nothing. It can lie inside a page, and its key is the hash of the last full chunk before it.

For example, with pages of 16 tokens, after a request has left a sequence of 300 tokens:

    a prompt that shares   matches   at
    300 tokens             300       the end of the turn
    299                    288       a page boundary
    10                     nothing

A hash only finds possible matches. Their tokens are always compared with the prompt's.

To keep the index small, a sequence is entered once per chunk instead of once per page. Such an entry is a span: the
sequence's consecutive indexed pages within one chunk. Sequences with a common prefix have equal spans there, and share
the entries that lead from page hashes to those spans. With 16 pages per chunk, the sequence above has two spans:

    table indices   page boundaries
    0-15            16, 32, ... 256
    16-17           272, 288

A lookup goes from a boundary's hash to the spans that contain it, and from those to their sequences.

Heartbeats report only some of these positions to routers (see `advertised`).
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from segue.continuation.chain import node_hash
from segue.continuation.chunking import TAIL_TOKENS, Chunking
from segue.token_ids import TokenIds
from segue_worker.paging.advertised import AdvertisedPrefixes, page_boundaries
from segue_worker.paging.sequence import CachedSequence
from segue_worker.paging.sizing import GroupSpec, PageSizes, window_start

_MAX_TURN_ENDS = 16  # Per sequence. The earliest are dropped.

_SpanKey = tuple[range, str]
"""A span's page table indices, and the hash of its last page."""


@dataclass(frozen=True, slots=True)
class Match:
    """A cached prefix: the first `end` tokens of `sequence`."""

    sequence: CachedSequence
    end: int

    @property
    def extends_in_place(self) -> bool:
        """Whether a request can append to the sequence itself instead of branching from it."""
        return self.sequence.reservation is None and self.sequence.end == self.end


class PrefixCache:
    """An index from prefix hashes to the sequences that hold them. The caller holds the page pool's lock."""

    def __init__(self, groups: Sequence[GroupSpec], sizes: PageSizes) -> None:
        self._groups = tuple(groups)
        self._sizes = sizes
        self._chunking = Chunking(sizes.chunk, sizes.page)
        self.advertised = AdvertisedPrefixes(sizes.chunk)

        # The page boundaries. Each span's sequences are keyed by their id.
        self._spans_by_hash: dict[str, set[_SpanKey]] = {}
        self._sequences_by_span: dict[_SpanKey, dict[int, CachedSequence]] = {}
        # The ids of the sequences whose indexed pages do not begin at index 0, by the hash of the last chunk that ends
        # at or before their first indexed boundary. If that boundary is 560, the key is the hash at position 512.
        self._window_starts: dict[str, set[int]] = {}

        # The ends of turns, by the hash of the last full chunk before them, and then by (sequence id, position).
        self._turn_ends_by_parent: dict[str, dict[tuple[int, int], CachedSequence]] = {}
        # The number of sequences that have each advertised end of a turn, by its own hash.
        self._advertised_turn_ends: Counter[str] = Counter()

    # --- Lookup ---

    def __contains__(self, prefix_hash: str) -> bool:
        """Return whether prefill can start at the page boundary with this hash."""
        return prefix_hash in self._spans_by_hash

    def hash_chunks(self, root: str, tokens: TokenIds) -> list[str]:
        """Return the hashes of a prompt's full chunks, but only as far as the prompt is cached, plus one chunk.

        Comparing tokens is many times quicker than hashing them. So this hashes one chunk, takes the following hashes
        from a sequence that has the chunk for as long as their tokens agree, and repeats that where they part.
        """
        chunk = self._sizes.chunk
        hashes: list[str] = []
        while (len(hashes) + 1) * chunk <= len(tokens):
            start = len(hashes) * chunk
            hashes.append(node_hash(hashes[-1] if hashes else root, tokens[start : start + chunk]))
            spans = self._spans_by_hash.get(hashes[-1])
            if not spans:
                break
            # Among a conversation's branches, the newest is likely to agree for longest.
            sequence = next(reversed(self._sequences_by_span[next(iter(spans))].values()))
            hashes += sequence.chunk_hashes[len(hashes) : self._common_chunks(sequence, tokens, len(hashes))]
        return hashes

    def _common_chunks(self, sequence: CachedSequence, tokens: TokenIds, known: int) -> int:
        """Count the leading chunks that a prompt shares with a sequence. The first `known` are not compared."""
        chunk = self._sizes.chunk
        offset = known * chunk * sequence.tokens.itemsize
        with memoryview(sequence.tokens) as cached:

            def differs(index: int) -> bool:
                return not tokens.data.startswith(cached[known * chunk : (index + 1) * chunk], offset)

            return bisect_left(range(len(sequence.chunk_hashes)), True, lo=known, key=differs)

    def find(self, root: str, tokens: Sequence[int], chunk_hashes: Sequence[str], max_tokens: int) -> Match | None:
        """Return the longest cached prefix of `tokens` that has at most `max_tokens` tokens.

        Among equally long matches, a sequence that can be extended in place wins, and then the oldest sequence.

        Args:
            root: The root hash of the namespace.
            tokens: The prompt.
            chunk_hashes: The hash of each full chunk of the prompt.
            max_tokens: Upper limit for the length of the match.
        """
        chunk = self._sizes.chunk
        prompt_bytes = TokenIds(tokens).data

        # Search backwards, chunk by chunk, for the last chunk in which a cached prefix ends.
        for index in range(min(max_tokens // chunk, len(chunk_hashes)), -1, -1):
            start = index * chunk
            parent = chunk_hashes[index - 1] if index else root
            # All turns that end in the first chunk have the same parent. One token rules out most of them cheaply.
            max_end = min(max_tokens, len(tokens), start + chunk)
            matches = [
                Match(sequence, end)
                for (_, end), sequence in self._turn_ends_by_parent.get(parent, {}).items()
                if start < end <= max_end and sequence.tokens[end - 1] == tokens[end - 1]
            ]

            # Avoid hashing every page of a long new prompt. If a chunk's start is not cached, its pages can only be
            # cached where a sliding window has moved past that start.
            if index == 0 or parent in self._spans_by_hash or parent in self._window_starts:
                # The boundary at the chunk's end was tried in the previous iteration, as the start of the next chunk.
                limit = min(max_tokens, len(tokens), start + chunk - 1)
                matches += self._match_pages(parent, tokens, start, limit)

            for match in sorted(matches, key=_best_match_first):
                if prompt_bytes.startswith(match.sequence.tokens[: match.end]):
                    return match
        return None

    def _match_pages(self, parent: str, tokens: Sequence[int], start: int, limit: int) -> list[Match]:
        """Return the sequences that hold the last cached page boundary in [start, limit]. `parent` ends at `start`."""
        for end in reversed(range(start, limit + 1, self._sizes.page)):
            prefix_hash = node_hash(parent, tokens[start:end]) if end > start else parent
            spans = self._spans_by_hash.get(prefix_hash)
            if spans:
                return [Match(sequence, end) for span in spans for sequence in self._sequences_by_span[span].values()]
        return []

    def _can_start_at(self, sequence: CachedSequence, position: int) -> bool:
        """Return whether the sequence is computed up to `position`, and every window before it is still mapped."""
        return 0 < position <= sequence.known_end and all(
            first_mapped <= window_start(group.window, position) // self._sizes.page
            for group, first_mapped in zip(self._groups, sequence.first_mapped, strict=True)
        )

    # --- Updates ---

    def update(self, sequence: CachedSequence) -> None:
        """Reindex a sequence after it has grown or its sliding windows have moved."""
        if sequence.purged:
            return
        page = self._sizes.page
        full_pages = sequence.known_end // page
        for index in range(len(sequence.indexed.page_hashes), full_pages):
            sequence.indexed.page_hashes.append(self._prefix_hash(sequence, (index + 1) * page))

        # Prefill can start at every boundary from the first one whose windows are mapped, so binary search finds that.
        has_unmapped_pages = any(sequence.first_mapped)
        first_usable = 0
        if has_unmapped_pages:
            first_usable = bisect_left(
                range(full_pages), True, key=lambda index: self._can_start_at(sequence, (index + 1) * page)
            )
        old = sequence.indexed.pages
        new = range(first_usable, full_pages)
        self._set_indexed_pages(sequence, new)

        # The pages of the old range were advertised before. If the range now starts earlier, all are advertised again.
        first_to_advertise = new.start if new.start < old.start else max(new.start, old.stop)
        self._advertise(sequence, first_to_advertise)

        if has_unmapped_pages:
            unusable_turn_ends = [end for end in sequence.indexed.turn_ends if not self._can_start_at(sequence, end)]
            for end in unusable_turn_ends:
                self._remove_turn_end(sequence, end)

    def remove(self, sequence: CachedSequence) -> None:
        """Remove all of a sequence's positions from the index."""
        self._set_indexed_pages(sequence, range(0))
        for end in list(sequence.indexed.turn_ends):
            self._remove_turn_end(sequence, end)

    def add_turn_end(self, sequence: CachedSequence) -> None:
        """Index the sequence's current end, and that end rounded down to a multiple of `TAIL_TOKENS` (16).

        For 300 tokens, those are 300 and 288. Only the rounded position has a hash of its own and is advertised.
        """
        for end in {sequence.end, sequence.end // TAIL_TOKENS * TAIL_TOKENS}:
            # A chunk's end is indexed as a page boundary.
            is_indexed = end % self._sizes.chunk == 0 or end in sequence.indexed.turn_ends
            if is_indexed or not self._can_start_at(sequence, end):
                continue
            sequence.indexed.turn_ends.add(end)
            self._turn_ends_by_parent.setdefault(self._last_chunk_hash(sequence, end), {})[sequence.id, end] = sequence
            if end % TAIL_TOKENS == 0:
                prefix_hash = self._prefix_hash(sequence, end)
                self._advertised_turn_ends[prefix_hash] += 1
                self.advertised.add(prefix_hash, end, sequence.namespace.fingerprint)

        beyond_limit = sorted(sequence.indexed.turn_ends)[:-_MAX_TURN_ENDS]
        for end in beyond_limit:
            self._remove_turn_end(sequence, end)

    def _remove_turn_end(self, sequence: CachedSequence, end: int) -> None:
        parent = self._last_chunk_hash(sequence, end)
        sequence.indexed.turn_ends.remove(end)
        del self._turn_ends_by_parent[parent][sequence.id, end]
        if not self._turn_ends_by_parent[parent]:
            del self._turn_ends_by_parent[parent]
        if end % TAIL_TOKENS == 0:
            prefix_hash = self._prefix_hash(sequence, end)
            self._advertised_turn_ends[prefix_hash] -= 1
            if not self._advertised_turn_ends[prefix_hash]:
                del self._advertised_turn_ends[prefix_hash]
            self._withdraw_if_gone(prefix_hash)

    def _set_indexed_pages(self, sequence: CachedSequence, new: range) -> None:
        """Index exactly these page table indices of the sequence, in time proportional to the change."""
        old = sequence.indexed.pages
        self._move_window_start(sequence, old, new)

        pages_per_chunk = self._sizes.chunk // self._sizes.page
        for chunk_start in _changed_chunks(old, new, pages_per_chunk):
            chunk_stop = chunk_start + pages_per_chunk
            # The chunk's span is the part of the indexed pages that lies in it, which may be empty.
            new_span = range(max(chunk_start, new.start), min(chunk_stop, new.stop))
            old_span = range(max(chunk_start, old.start), min(chunk_stop, old.stop))
            # Adding comes first, so that the pages that are in both spans stay advertised.
            if new_span:
                self._add_span(sequence, new_span)
            if old_span:
                self._remove_span(sequence, old_span)
        sequence.indexed.pages = new

    def _move_window_start(self, sequence: CachedSequence, old: range, new: range) -> None:
        """Update `_window_starts` for a change of the sequence's indexed pages. A range from index 0 has no entry."""
        page = self._sizes.page
        if old and old.start:
            parent = self._last_chunk_hash(sequence, (old.start + 1) * page)
            self._window_starts[parent].remove(sequence.id)
            if not self._window_starts[parent]:
                del self._window_starts[parent]
        if new and new.start:
            parent = self._last_chunk_hash(sequence, (new.start + 1) * page)
            self._window_starts.setdefault(parent, set()).add(sequence.id)

    def _add_span(self, sequence: CachedSequence, span: range) -> None:
        key = _span_key(sequence, span)
        if key not in self._sequences_by_span:
            self._sequences_by_span[key] = {}
            for index in span:
                self._spans_by_hash.setdefault(sequence.indexed.page_hashes[index], set()).add(key)
        self._sequences_by_span[key][sequence.id] = sequence

    def _remove_span(self, sequence: CachedSequence, span: range) -> None:
        key = _span_key(sequence, span)
        del self._sequences_by_span[key][sequence.id]
        if self._sequences_by_span[key]:  # Another sequence has the same span.
            return

        del self._sequences_by_span[key]
        for index in span:
            prefix_hash = sequence.indexed.page_hashes[index]
            self._spans_by_hash[prefix_hash].remove(key)
            if not self._spans_by_hash[prefix_hash]:
                del self._spans_by_hash[prefix_hash]
                self._withdraw_if_gone(prefix_hash)

    def _advertise(self, sequence: CachedSequence, first_page: int) -> None:
        """Advertise the chunks that end in the indexed pages from `first_page` on.

        If a request is extending the sequence, also advertise the few boundaries that `page_boundaries` picks for it.
        """
        pages = sequence.indexed.pages
        page = self._sizes.page
        chunk = self._sizes.chunk
        first_chunk_end = self._sizes.chunk_start(first_page * page) + chunk
        ends = list(range(first_chunk_end, pages.stop * page + 1, chunk))
        if sequence.reservation is not None:
            ends += page_boundaries(self._chunking, sequence.reservation.cached_tokens, sequence.prompt_end)
        for end in ends:
            index = end // page - 1
            if index in pages:
                self.advertised.add(sequence.indexed.page_hashes[index], end, sequence.namespace.fingerprint)

    def _withdraw_if_gone(self, prefix_hash: str) -> None:
        """Stop advertising a prefix, unless a sequence still has it as a page boundary or as the end of a turn."""
        if prefix_hash not in self._spans_by_hash and prefix_hash not in self._advertised_turn_ends:
            self.advertised.discard(prefix_hash)

    def _last_chunk_hash(self, sequence: CachedSequence, position: int) -> str:
        """Return the hash of the last full chunk that ends at or before `position`, or the root hash."""
        return sequence.parent_hash(position // self._sizes.chunk)

    def _prefix_hash(self, sequence: CachedSequence, end: int) -> str:
        """Return the hash that a stored chunk ending at position `end` would have."""
        start = self._sizes.chunk_start(end - 1)
        return node_hash(self._last_chunk_hash(sequence, start), sequence.tokens[start:end])


def _best_match_first(match: Match) -> tuple[int, ...]:
    """Sort by descending length, then extending in place before branching, then by the age of the sequence."""
    return -match.end, not match.extends_in_place, match.sequence.id


def _span_key(sequence: CachedSequence, span: range) -> _SpanKey:
    return span, sequence.indexed.page_hashes[span[-1]]


def _changed_chunks(old: range, new: range, pages_per_chunk: int) -> list[int]:
    """Return the first page index of each chunk in which two ranges of page indices differ, in order.

    These ranges differ at the indices 0-3 and 40-49, which lie in the chunks 0-15, 32-47 and 48-63:

    >>> _changed_chunks(range(0, 40), range(4, 50), pages_per_chunk=16)
    [0, 32, 48]
    """
    chunk_starts: set[int] = set()
    # Collect the indices that are only in `old`, and then those that are only in `new`.
    for left, right in ((old, new), (new, old)):
        before_right = range(left.start, min(left.stop, right.start))
        after_right = range(max(left.start, right.stop), left.stop)
        for part in (before_right, after_right):
            if part:
                chunk_starts.update(range(part.start // pages_per_chunk * pages_per_chunk, part.stop, pages_per_chunk))
    return sorted(chunk_starts)
