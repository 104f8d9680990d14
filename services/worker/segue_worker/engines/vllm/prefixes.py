"""A mirror of vLLM's prefix cache, for admission, heartbeats and checkpoints. This module does no I/O.

The host reports single pages as cached or evicted, by their keys. Routers and storage instead name whole prefixes, by
chunk hash. A tree of the pages that jobs have computed or restored connects the two. With two pages to a chunk, and two
prompts that differ after the first chunk:

    page 0 ── page 1 ──┬── page 2 ── page 3     The last page of each chunk has the chunk's hash.
              chunk A  │             chunk B
                       └── page 2'              A page inside a chunk gets a hash if a tail ends with it.

vLLM can reuse a prefix if the full-attention groups have all of its pages, and every other layer group has the pages of
its last window.

The tree has two outputs:

- To advertise a prefix is to list it in heartbeats as reusable, until it is withdrawn. That happens at the end of each
  chunk, and at a few likely ends of a shared prefix inside chunks, such as the prompt's end (`page_boundaries`).
- To announce a chunk or tail is to return a `CheckpointRange` for it, which the checkpointer then stores.

Each chunk is announced once for its full attention. Sparse layer groups are stored only at some boundaries
(`Job.stores_window_at`). There, the chunks that the window spans are announced `with_window`, unless an earlier
boundary has covered them. With a window of two chunks, and a boundary at the end of chunk C:

    the job completes   A   B   C                                D
    announced           A   B   B with_window, C with_window     D

Evicting a full-attention page removes its whole subtree, so the tree is no larger than the cache. If a model has only
sliding windows, a page stays until neither it nor a descendant is cached.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import takewhile

from segue.continuation.chain import node_hash
from segue.protocol.common import AssignmentId
from segue.token_ids import TokenIds
from segue_worker.engines.base import CheckpointRange, EngineInfo, ResidencyUpdate
from segue_worker.engines.vllm.host.protocol import PageKeys
from segue_worker.engines.vllm.job import Job
from segue_worker.paging.advertised import AdvertisedPrefixes, page_boundaries

# A range's sequence id is normally its job's id. Ranges that `PrefixTree.backfill` announces again get this one, which
# no job has. Under the job's id, they could be mistaken for ones that it has restored, and would not be captured.
_BACKFILL_ID = 0


@dataclass(slots=True, eq=False, repr=False)
class _Page:
    """One page of tokens, and the chunk or tail that ends with it.

    Attributes:
        key: Its name in vLLM's prefix cache, from `protocol.page_keys`.
        tokens: Its packed token ids.
        end: The position after its last token.
        previous_chunk: The hash of the preceding full chunk, or the root hash.
        ends_chunk: Whether a full chunk ends here.
        hash: The hash of that chunk or tail. A tail's is empty until it is advertised or announced.
        chunk_keys: The keys of a full chunk's pages, so that a later request need not hash them. Empty for a tail.
        children: The pages that follow it, by key.
        announced: Whether the chunk or tail was passed to the checkpointer, or came from storage.
    """

    key: bytes
    parent: _Page | None
    tokens: bytes
    end: int
    previous_chunk: str
    ends_chunk: bool
    hash: str = ""
    chunk_keys: Sequence[bytes] = ()
    children: dict[bytes, _Page] = field(default_factory=dict)
    announced: bool = False

    def chunk_pages(self) -> list[_Page]:
        """Return the pages of the chunk or tail that ends here, in order."""
        pages = [self]
        parent = self.parent
        while parent and not parent.ends_chunk:
            pages.append(parent)
            parent = parent.parent
        return pages[::-1]

    def chunk_tokens(self) -> TokenIds:
        return TokenIds.from_bytes(b"".join(page.tokens for page in self.chunk_pages()))

    def subtree(self, within: Container[bytes], max_end: float = float("inf")) -> Iterator[_Page]:
        """Yield this page and its descendants up to `max_end`, following only the keys that are `within` a set."""
        stack = [self]
        while stack:
            page = stack.pop()
            yield page
            if page.end < max_end:
                stack += (child for key, child in page.children.items() if key in within)


class PrefixTree:
    """The cached prefixes of one engine. Only `keys_of` may be called off the event loop.

    Attributes:
        evicted_pages: The number of pages that vLLM has evicted, over all layer groups that are not sparse.
    """

    def __init__(self, info: EngineInfo) -> None:
        self.evicted_pages = 0
        self._fingerprint = info.model.fingerprint
        self._page_size = info.page_size
        self._chunking = info.layout.chunking

        # The following are all by layer group name. A window's length is in pages, and is 0 for full attention.
        self._window_pages = {
            group.name: math.ceil(group.window / info.page_size) if group.window else 0 for group in info.layout.groups
        }
        self._full_groups = [name for name, window in self._window_pages.items() if not window]
        # The sparse groups, each with the number of chunks that its window spans. Without full attention there are
        # none, because such a model stores its windows with every chunk.
        self._sparse_groups = info.layout.sparse_groups
        self._cached: dict[str, set[bytes]] = {name: set() for name in self._window_pages}  # As the host has reported.
        # The last page keys of the chunks whose windows were announced or restored. A key is removed if its page is
        # evicted or its checkpoint fails, so that the window can be announced again.
        self._announced_windows: dict[str, set[bytes]] = {name: set() for name in self._sparse_groups}

        self._by_key: dict[bytes, _Page] = {}
        self._by_hash: dict[str, _Page] = {}
        self._root_owners: dict[bytes, str] = {}  # The tenant of each page without a parent, by its key.
        self._advertised = AdvertisedPrefixes(self._chunking.chunk_tokens)

    def __len__(self) -> int:
        return len(self._by_key)

    # --- Lookup ---

    def known_keys(self, chunk_hashes: Sequence[str]) -> list[bytes]:
        """Return the page keys of the leading chunks that are in the tree."""
        keys: list[bytes] = []
        for digest in takewhile(self._by_hash.__contains__, chunk_hashes):
            keys += self._by_hash[digest].chunk_keys
        return keys

    def cached_tokens(self, keys: Sequence[bytes]) -> int:
        """Return the length of the longest prefix that vLLM could reuse, of the sequence with these page keys."""
        full_attention_pages = self._first_gap(keys, 0, len(keys))
        for count in range(full_attention_pages, 0, -1):
            if self._has_windows(keys, count):
                return count * self._page_size
        return 0

    def has_chunk(self, chunk_hash: str) -> bool:
        """Return whether the prefix that ends with this chunk or tail is advertised."""
        return chunk_hash in self._advertised

    def changes_since(self, version: int | None) -> ResidencyUpdate:
        """Return the changes of the advertised prefixes since `version`, or all of the prefixes for None."""
        return self._advertised.changes_since(version)

    def _first_gap(self, keys: Sequence[bytes], first: int, stop: int) -> int:
        """Return the first page index in [first, stop) that a full-attention group lacks, or else `stop`."""
        for name in self._full_groups:
            leading_cached = list(takewhile(self._cached[name].__contains__, keys[first:stop]))
            stop = first + len(leading_cached)
        return stop

    def _has_windows(self, keys: Sequence[bytes], count: int) -> bool:
        """Return whether each sliding-window group has the last window of the first `count` pages."""
        for name, window in self._window_pages.items():
            if window and not self._cached[name].issuperset(keys[max(0, count - window) : count]):
                return False
        return True

    # --- Updates ---

    def apply(self, cached: PageKeys, evicted: PageKeys) -> set[bytes]:
        """Apply the host's report, and return the keys of the pages that are new in every full-attention group."""
        new_by_group = [set(cached.get(name, ())) - self._cached[name] for name in self._full_groups]
        for name, keys in cached.items():
            self._cached[name].update(keys)
        for name, keys in evicted.items():
            gone = [key for key in keys if key in self._cached[name]]
            self._cached[name].difference_update(gone)
            for key in gone:
                self._evict(name, key)
        return set.intersection(*new_by_group) if new_by_group else set()

    def extend(self, job: Job, *, restored: bool = False) -> list[CheckpointRange]:
        """Add the pages that a job has gained, and return the full chunks among them that need a checkpoint.

        This advances `job.indexed_pages`. If the pages were `restored`, they are already in storage, so no chunk is
        returned.
        """
        computed_pages = job.computed // self._page_size
        if job.indexed_pages >= computed_pages or job.purged:
            return []

        # An eviction may have removed pages that the job has added before, and the new pages need them as ancestors.
        # The tree always has a prefix of the job's pages, so a binary search finds the first missing one.
        pages_in_tree = bisect_left(job.keys, True, hi=computed_pages, key=lambda key: key not in self._by_key)
        first = min(job.indexed_pages, pages_in_tree)
        stop = self._first_gap(job.keys, first, computed_pages)  # Only pages that the host has reported can be added.

        ranges: list[CheckpointRange] = []
        advertised_ends = page_boundaries(self._chunking, job.start, job.request.output_start)
        for index in self._pages_to_visit(range(first, stop), pages_in_tree, advertised_ends):
            page = self._by_key.get(job.keys[index]) or self._add(job, index)
            job.indexed_pages = index + 1

            is_worth_advertising = page.ends_chunk or page.end in advertised_ends
            if is_worth_advertising and self._has_windows(job.keys, index + 1):
                self._advertise(page)

            if restored:
                ends_restore = page.end == job.computed
                if page.ends_chunk or ends_restore:
                    page.announced = True
                if ends_restore:
                    self._add_to_announced_windows(page, restored=True)
            elif page.ends_chunk:
                ranges += self._announce_once(page, job, with_windows=job.stores_window_at(page.end))
        return ranges

    def purge(self, owner: str) -> None:
        """Remove all pages of a tenant."""
        for key in [key for key, root_owner in self._root_owners.items() if root_owner == owner]:
            self._remove(self._by_key[key])

    def _pages_to_visit(self, pages: range, pages_in_tree: int, advertised_ends: set[int]) -> list[int]:
        """Return the indices among `pages` for which `extend` has work, so that a long cache hit costs little.

        These are the pages that are not in the tree, the last page, and any that ends a chunk or is to be advertised.
        Take pages 0 to 11, of which 0 to 9 are in the tree, and 4 pages to a chunk. Pages 3 and 7 end a chunk, and
        pages 10 and 11 are new, so these four are visited.
        """
        size = self._page_size
        pages_per_chunk = self._chunking.chunk_tokens // size
        visit_all_from = max(pages.start, min(pages_in_tree, pages.stop - 1))

        # Before that index, visit only these. The page that ends at token position `end` is `end // size - 1`.
        last_page_of_first_chunk = (pages.start // pages_per_chunk + 1) * pages_per_chunk - 1
        chunk_ends = range(last_page_of_first_chunk, visit_all_from, pages_per_chunk)
        advertised = (end // size - 1 for end in advertised_ends if pages.start < end // size <= visit_all_from)
        return sorted([*chunk_ends, *advertised, *range(visit_all_from, pages.stop)])

    def _add(self, job: Job, index: int) -> _Page:
        start = index * self._page_size
        end = (index + 1) * self._page_size
        parent = None
        previous_chunk = job.root_hash
        if index:
            parent = self._by_key[job.keys[index - 1]]
            previous_chunk = parent.hash if parent.ends_chunk else parent.previous_chunk
        page = _Page(
            key=job.keys[index],
            parent=parent,
            tokens=job.tokens[start:end].tobytes(),
            end=end,
            previous_chunk=previous_chunk,
            ends_chunk=end % self._chunking.chunk_tokens == 0,
        )
        self._by_key[page.key] = page
        if parent:
            parent.children[page.key] = page
        else:
            self._root_owners[page.key] = job.owner
        if page.ends_chunk:
            page.chunk_keys = job.keys_between(end - self._chunking.chunk_tokens, end)
            self._ensure_hash(page)
        return page

    def _ensure_hash(self, page: _Page) -> None:
        if not page.hash:
            page.hash = node_hash(page.previous_chunk, page.chunk_tokens(), self._chunking)
            self._by_hash[page.hash] = page

    def _evict(self, group: str, key: bytes) -> None:
        """Handle the eviction of one layer group's page."""
        if group in self._sparse_groups:
            self._announced_windows[group].discard(key)
        else:
            self.evicted_pages += 1  # The host discards most pages of a sparse group on purpose, so they do not count.

        page = self._by_key.get(key)
        if page is None:
            return
        window = self._window_pages[group]
        if not window:  # Without this full-attention page, no longer prefix is reusable either.
            self._remove(page)
            return

        # No prefix whose window includes this page is reusable any more. The walk can stop at another evicted page,
        # because that page's eviction withdraws the prefixes after it.
        last_dependent_end = page.end + (window - 1) * self._page_size
        for dependent in page.subtree(self._cached[group], last_dependent_end):
            self._withdraw(dependent)

        # Prune the leaves that no layer group has cached.
        while page and not page.children and not self._is_cached_in_any_group(page):
            self._remove(page)
            page = page.parent

    def _is_cached_in_any_group(self, page: _Page) -> bool:
        return any(page.key in keys for keys in self._cached.values())

    def _remove(self, top: _Page) -> None:
        """Remove a page and all its descendants."""
        if top.parent:
            del top.parent.children[top.key]
        else:
            del self._root_owners[top.key]
        for page in list(top.subtree(self._by_key)):
            del self._by_key[page.key]
            self._by_hash.pop(page.hash, None)
            page.children.clear()
            self._withdraw(page)

    def _advertise(self, page: _Page) -> None:
        self._ensure_hash(page)
        self._advertised.add(page.hash, page.end, self._fingerprint)

    def _withdraw(self, page: _Page) -> None:
        self._advertised.discard(page.hash)

    # --- Checkpoints ---

    def announce_end(self, job: Job) -> list[CheckpointRange]:
        """Advertise the prefix that a job has reached, and return the tail or the windows that it still has to store.

        Call this when the job has ended, or earlier if its windows could be evicted by then.
        """
        # Round down to a length at which a tail may end. In a model without tails, that is the end of a chunk.
        shortest_tail_pages = self._chunking.tail_tokens // self._page_size
        page_count = job.indexed_pages - job.indexed_pages % shortest_tail_pages
        page = self._by_key.get(job.keys[page_count - 1]) if page_count else None
        if page is None:
            return []
        if self._has_windows(job.keys, page_count):
            self._advertise(page)
        return self._announce_once(page, job, with_windows=True)

    def keys_of(self, token_range: CheckpointRange) -> list[bytes]:
        """Return a range's page keys, or none if it was evicted. Any thread may call this: parents never change."""
        page = self._by_hash.get(token_range.hash)
        return [part.key for part in page.chunk_pages()] if page else []

    def settle(self, token_range: CheckpointRange, *, durable: bool) -> None:
        """Record the result of a checkpoint. A window that was not stored may be announced again."""
        page = self._by_hash.get(token_range.hash)
        if page and token_range.with_window and not durable:
            for announced in self._announced_windows.values():
                announced.discard(page.key)

    def backfill(self, last: CheckpointRange, skip: Container[str]) -> list[CheckpointRange]:
        """Announce `last` and the chunks before it again, in order, except those whose hashes are in `skip`.

        A chunk can be published only after its ancestors, so this repairs a chain of which storage lacks a part.
        """
        ranges = []  # From the last chunk to the first.
        page = self._by_hash.get(last.hash)
        while page:
            if page.hash not in skip:
                ranges.append(
                    self._announce(page, _BACKFILL_ID, last.assignment, last.owner, memory_only=last.memory_only)
                )
            page = self._by_hash.get(page.previous_chunk)
        return ranges[::-1]

    def _announce_once(self, page: _Page, job: Job, *, with_windows: bool) -> list[CheckpointRange]:
        """Announce the chunk or tail that ends with `page`, and optionally its windows, unless that was done before."""
        last_pages = []  # One for each chunk or tail to announce.
        if with_windows and self._has_windows(job.keys, page.end // self._page_size):
            last_pages = self._add_to_announced_windows(page)
        if not page.announced and page not in last_pages:
            last_pages.append(page)
        memory_only = job.request.memory_only
        return [
            self._announce(last_page, job.id, job.assignment, job.owner, len(job.tokens), memory_only=memory_only)
            for last_page in last_pages
        ]

    def _add_to_announced_windows(self, boundary: _Page, *, restored: bool = False) -> list[_Page]:
        """Record that the windows which end with the page `boundary` are announced, or were `restored`.

        Returns:
            The last page of each chunk that these windows span, in order, except those that were recorded before.
        """
        added: set[_Page] = set()
        for name, window_chunks in self._sparse_groups.items():
            announced = self._announced_windows[name]
            first_chunk_start = boundary.end - window_chunks * self._chunking.chunk_tokens
            # A chunk is added only if its last `needed_pages` are cached. To be captured, it needs every page that a
            # window can include. After a restore, its whole object is in storage, even if only one page was loaded.
            needed_pages = 1 if restored else self._window_pages[name]

            page: _Page | None = boundary
            while page and page.end > first_chunk_start:
                if page.key not in announced and self._cached[name].issuperset(page.chunk_keys[-needed_pages:]):
                    announced.add(page.key)
                    added.add(page)
                page = self._by_hash.get(page.previous_chunk)
        return sorted(added, key=lambda page: page.end)

    def _announce(
        self,
        page: _Page,
        sequence_id: int,
        assignment: AssignmentId,
        owner: str,
        sequence_tokens: int = 0,
        *,
        memory_only: bool,
    ) -> CheckpointRange:
        """Mark the chunk or tail that ends with `page` as announced, and return its range.

        The range is `with_window` if the page is in `_announced_windows`, so add it there first.
        """
        self._ensure_hash(page)
        tokens = page.chunk_tokens()
        page.announced = True
        return CheckpointRange(
            sequence_id=sequence_id,
            assignment=assignment,
            fingerprint=self._fingerprint,
            owner=owner,
            parent=page.previous_chunk,
            hash=page.hash,
            start=page.end - len(tokens),
            end=page.end,
            tail=not page.ends_chunk,
            tokens=tokens,
            with_window=any(page.key in announced for announced in self._announced_windows.values()),
            sequence_tokens=sequence_tokens,
            memory_only=memory_only,
        )
