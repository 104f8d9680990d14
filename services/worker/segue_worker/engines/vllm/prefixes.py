"""A mirror of vLLM's prefix cache, for admission, heartbeats and checkpoints. This module does no I/O.

The host reports single pages by key, whereas routers and storage name whole prefixes by chunk hash. A tree of the pages
that jobs have computed or restored connects the two. A prefix is *usable* if the full-attention groups have all of its
pages and each sliding-window group has its last window. Recurrent state is a window of one page. Routers are told
those usable prefixes that `segue_worker.paging.advertised` selects.

Sparse layer groups are checkpointed only at the boundaries that `host.retention` lists. A window can span several
chunks, so a boundary announces each of them again, unless an earlier boundary has announced its window.

Evicting a full-attention page removes its whole subtree, so the tree is no larger than the cache. If a model has only
sliding windows, a page stays until neither it nor a descendant is cached.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import takewhile

from segue.continuation.chain import node_hash
from segue.protocol.messages import AssignmentId
from segue.token_ids import TokenIds
from segue_worker.engines.base import CheckpointRange, EngineInfo, ResidencyUpdate
from segue_worker.engines.vllm.host.protocol import PageKeys
from segue_worker.engines.vllm.job import Job
from segue_worker.paging.advertised import AdvertisedPrefixes, page_boundaries

_BACKFILL_ID = 0  # No job has this id. A failed range's own may mark it as restored, and so as impossible to capture.


@dataclass(slots=True, eq=False, repr=False)
class _Page:
    """One page of tokens, and the chunk or tail that ends with it.

    Attributes:
        tokens: Its packed token ids.
        previous_chunk: The hash of the preceding full chunk, or the root hash.
        ends_chunk: Whether a full chunk ends here.
        hash: The hash of that chunk or tail. A tail's is empty until it is advertised or announced.
        chunk_keys: The keys of a full chunk's pages, which spare a later request from hashing them.
        announced: Whether the chunk or tail was enqueued for checkpointing, or came from storage.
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
        while (parent := pages[-1].parent) and not parent.ends_chunk:
            pages.append(parent)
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
        evicted_pages: Pages that vLLM has evicted, over all layer groups that are not sparse.
    """

    def __init__(self, info: EngineInfo) -> None:
        self.evicted_pages = 0
        self._fingerprint = info.model.fingerprint
        self._page_size = info.page_size
        self._chunking = info.layout.chunking
        self._spans = info.layout.sparse_groups
        # The last page keys of the chunks whose windows were announced or restored, until they are evicted or dropped.
        self._announced_windows: dict[str, set[bytes]] = {name: set() for name in self._spans}
        # The window of each layer group in pages, or 0 for full attention.
        self._windows = {group.name: -(-(group.window or 0) // info.page_size) for group in info.layout.groups}
        self._cached: dict[str, set[bytes]] = {name: set() for name in self._windows}
        self._full_groups = [name for name, window in self._windows.items() if not window]
        self._by_key: dict[bytes, _Page] = {}
        self._by_hash: dict[str, _Page] = {}
        self._root_owners: dict[bytes, str] = {}  # By the key of each page without a parent.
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
        """Return the length of the longest usable prefix of the sequence with these page keys."""
        counts = range(self._first_gap(keys, 0, len(keys)), 0, -1)
        return next((count for count in counts if self._has_windows(keys, count)), 0) * self._page_size

    def has_chunk(self, chunk_hash: str) -> bool:
        return chunk_hash in self._advertised

    def changes_since(self, version: int | None) -> ResidencyUpdate:
        return self._advertised.changes_since(version)

    def _first_gap(self, keys: Sequence[bytes], first: int, stop: int) -> int:
        """Return the first page index in [first, stop) that a full-attention group lacks, or else `stop`."""
        for name in self._full_groups:
            stop = first + len(list(takewhile(self._cached[name].__contains__, keys[first:stop])))
        return stop

    def _has_windows(self, keys: Sequence[bytes], count: int) -> bool:
        """Return whether each sliding-window group has the last window of the first `count` pages."""
        for name, window in self._windows.items():
            if window and not all(map(self._cached[name].__contains__, keys[max(0, count - window) : count])):
                return False
        return True

    # --- Updates ---

    def apply(self, cached: PageKeys, evicted: PageKeys) -> set[bytes]:
        """Apply the host's report, and return the keys of the pages that are new in every full-attention group."""
        new = [set(cached.get(name, ())) - self._cached[name] for name in self._full_groups]
        for name, keys in cached.items():
            self._cached[name].update(keys)
        for name, keys in evicted.items():
            gone = [key for key in keys if key in self._cached[name]]
            self._cached[name].difference_update(gone)
            for key in gone:
                self._evict(name, key)
        return set.intersection(*new) if new else set()

    def extend(self, job: Job, *, restored: bool = False) -> list[CheckpointRange]:
        """Index the pages that a job has gained, and return the full chunks among them that need a checkpoint."""
        first = job.indexed_pages
        stop = job.computed // self._page_size
        if first >= stop or job.purged:
            return []
        known = bisect_left(job.keys, True, hi=stop, key=lambda key: key not in self._by_key)
        first = min(first, known)
        stop = self._first_gap(job.keys, first, stop)
        ranges: list[CheckpointRange] = []
        boundaries = page_boundaries(self._chunking, job.start, job.request.output_start)
        for index in self._pages_to_visit(range(first, stop), known, boundaries):
            page = self._by_key.get(job.keys[index]) or self._add(job, index)
            job.indexed_pages = index + 1
            if (page.ends_chunk or page.end in boundaries) and self._has_windows(job.keys, index + 1):
                self._advertise(page)
            if restored:
                page.announced |= page.ends_chunk or page.end == job.computed
                if page.end == job.computed:
                    self._mark_windows(page, restored=True)
            elif page.ends_chunk:
                ranges += self._announce_once(page, job, is_boundary=job.leaves_window(page.end))
        return ranges

    def purge(self, owner: str) -> None:
        """Remove all pages of a tenant."""
        for key in [key for key, root_owner in self._root_owners.items() if root_owner == owner]:
            self._remove(self._by_key[key])

    def _pages_to_visit(self, pages: range, known: int, boundaries: set[int]) -> list[int]:
        """Omit from `pages` those of the first `known` that are not the last and end no chunk or boundary."""
        size = self._page_size
        per_chunk = self._chunking.chunk_tokens // self._page_size
        stop = max(pages.start, min(known, pages.stop - 1))
        chunk_ends = range(pages.start // per_chunk * per_chunk + per_chunk - 1, stop, per_chunk)
        inside = (end // size - 1 for end in boundaries if pages.start < end // size <= stop)
        return sorted([*chunk_ends, *inside, *range(stop, pages.stop)])

    def _add(self, job: Job, index: int) -> _Page:
        start = index * self._page_size
        end = (index + 1) * self._page_size
        parent = None
        previous_chunk = job.root_hash
        if index:
            parent = self._by_key[job.keys[index - 1]]
            previous_chunk = parent.hash if parent.ends_chunk else parent.previous_chunk
        page = _Page(
            job.keys[index],
            parent,
            job.tokens[start:end].tobytes(),
            end,
            previous_chunk,
            end % self._chunking.chunk_tokens == 0,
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
        self.evicted_pages += group not in self._spans  # Most of the others are discarded on purpose.
        self._announced_windows.get(group, set()).discard(key)
        page = self._by_key.get(key)
        window = self._windows[group]
        if page is None:
            return
        if not window:
            self._remove(page)
            return
        # The next missing page has a window of its own to withdraw, which reaches further.
        for dependent in page.subtree(self._cached[group], page.end + (window - 1) * self._page_size):
            self._withdraw(dependent)
        while page and not page.children and not any(page.key in keys for keys in self._cached.values()):
            self._remove(page)
            page = page.parent

    def _remove(self, top: _Page) -> None:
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

    # --- Checkpoints: see `KVConnector` ---

    def announce_end(self, job: Job) -> list[CheckpointRange]:
        """Advertise where a job's turn ends, or may end, and return what has no checkpoint there: a tail or windows."""
        step = self._chunking.tail_tokens // self._page_size
        pages = job.indexed_pages // step * step
        page = self._by_key.get(job.keys[pages - 1]) if pages else None
        if page is None:
            return []
        if self._has_windows(job.keys, pages):
            self._advertise(page)
        return self._announce_once(page, job, is_boundary=True)

    def keys_of(self, token_range: CheckpointRange) -> list[bytes]:
        """Return a range's page keys, or none if it was evicted. It follows only links that never change."""
        page = self._by_hash.get(token_range.hash)
        return [part.key for part in page.chunk_pages()] if page else []

    def settle(self, token_range: CheckpointRange, *, durable: bool) -> None:
        page = self._by_hash.get(token_range.hash)
        if page and token_range.with_window and not durable:
            for announced in self._announced_windows.values():
                announced.discard(page.key)

    def backfill(self, failed: CheckpointRange, skip: Container[str]) -> list[CheckpointRange]:
        ranges = []
        page = self._by_hash.get(failed.hash)
        while page:
            if page.hash not in skip:
                ranges.append(self._announce(page, _BACKFILL_ID, failed.assignment, failed.owner))
            page = self._by_hash.get(page.previous_chunk)
        return ranges[::-1]

    def _announce_once(self, page: _Page, job: Job, *, is_boundary: bool) -> list[CheckpointRange]:
        is_usable = is_boundary and self._has_windows(job.keys, page.end // self._page_size)
        pages = self._mark_windows(page) if is_usable else []
        if not page.announced and page not in pages:
            pages.append(page)
        return [self._announce(page, job.id, job.assignment, job.owner) for page in pages]

    def _mark_windows(self, boundary: _Page, *, restored: bool = False) -> list[_Page]:
        """Record that the windows at a boundary are stored or announced, and return the chunks that gain one."""
        gained: set[_Page] = set()
        for name, span in self._spans.items():
            page: _Page | None = boundary
            while page and page.end > boundary.end - span * self._chunking.chunk_tokens:
                # A restore loads only the part of an object that lies inside the window.
                keys = page.chunk_keys[-1 if restored else -self._windows[name] :]
                if page.key not in self._announced_windows[name] and self._cached[name].issuperset(keys):
                    self._announced_windows[name].add(page.key)
                    gained.add(page)
                page = self._by_hash.get(page.previous_chunk)
        return sorted(gained, key=lambda page: page.end)

    def _announce(self, page: _Page, sequence_id: int, assignment: AssignmentId, tenant: str) -> CheckpointRange:
        self._ensure_hash(page)
        tokens = page.chunk_tokens()
        page.announced = True
        return CheckpointRange(
            sequence_id=sequence_id,
            assignment=assignment,
            fingerprint=self._fingerprint,
            owner=tenant,
            parent=page.previous_chunk,
            hash=page.hash,
            start=page.end - len(tokens),
            end=page.end,
            tail=not page.ends_chunk,
            tokens=tokens,
            with_window=any(page.key in announced for announced in self._announced_windows.values()),
        )
