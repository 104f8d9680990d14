"""Pin, load and capture pages in vLLM's prefix cache, and track the changes to report. This module does no I/O.

The worker's commands name pages, and vLLM manages blocks. A page can take several blocks, whose hashes all begin with
the page's key (`internals.pool`). Take a page of 32 tokens with the key K:

    layer group   vLLM's cache group   tokens per block   the page's `BlockName`s
    full          0                    32                 (0, K + 31)
    window        1                    16                 (1, K + 15), (1, K + 31)
    window        2                    16                 (2, K + 15), (2, K + 31)

Commands list page keys by layer group (`PageKeys`), so {"full": [K], "window": [K]} stands for these five blocks.

After each step, `server` calls `discard` for the windows that `retention` does not keep. A block can be protected in
three ways:

    state          set by            effect                                             ends
    pinned         `pin`, or a copy  it has a reference, so vLLM cannot reuse it        with `release`, or the copy
    kept           `pin`, `keep`     `discard` skips it, but vLLM may evict it          when it is evicted
    evicted last   `defer_eviction`  vLLM reuses it only if no other block is free      with the next call, or `release`

vLLM enters a block into its prefix cache when it schedules the step that will fill it:

    allocated ── its step is scheduled ──▶ cached, unfilled ── its step is done ──▶ cached, filled ──▶ evicted
                                           can be pinned                            can also be captured and reported

Later steps may rely on an unfilled block, but a copy runs beside the steps, and would read it too early. With
speculative decoding, vLLM caches a block that holds draft tokens only after the model has accepted those tokens.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Protocol, cast

from segue_worker.engines.vllm.host.protocol import KEY_BYTES, Capture, Copied, Load, PageKeys, Pin

# This keeps the ranks busy, and their sockets never fill. Further copies wait without holding blocks.
_MAX_STARTED_COPIES = 16

BlockName = bytes
"""A block's hash and its cache group, as vLLM packs them. It begins with the key of the block's page."""


class BlockPool(Protocol):
    """vLLM's reference-counted blocks, by id.

    A block without a reference is free. It stays in the prefix cache until vLLM reuses it, which vLLM does in the order
    in which the blocks became free. The pool calls `PageCache.on_cached` and `PageCache.on_evicting` for every change
    of the prefix cache, also from within `allocate`, `insert`, `evict` and `evict_unused`.
    """

    def names(self, cache_groups: Sequence[int], keys: Sequence[bytes]) -> list[BlockName]:
        """Return the names of these pages' blocks, page by page, except blocks before a page's window."""

    def in_groups(self, cache_groups: Sequence[int], names: Iterable[BlockName]) -> list[BlockName]:
        """Return the names that belong to these cache groups."""

    def find(self, names: Iterable[BlockName]) -> list[int | None]:
        """Return for each name the block that a new request would reuse, or None."""

    def names_of(self, blocks: Iterable[int]) -> list[BlockName | None]:
        """Return the name under which each block is cached, or None."""

    def allocate(self, count: int) -> list[int]:
        """Take and pin the least recently used free blocks."""

    def insert(self, name: BlockName, block: int) -> None:
        """Enter an allocated block into the prefix cache."""

    def pin(self, blocks: Sequence[int]) -> None:
        """Add a reference to each block."""

    def unpin(self, blocks: Sequence[int]) -> None:
        """Drop a reference to each block. Those that become free will be evicted in reverse order of `blocks`."""

    def count_unused(self, blocks: Iterable[int]) -> int:
        """Return how many of the blocks have no reference."""

    def evict(self, blocks: Iterable[int]) -> None:
        """Remove blocks from the prefix cache. Their users keep them."""

    def evict_unused(self, blocks: Iterable[int]) -> None:
        """Like `evict`, but skip the blocks that have a reference."""


@dataclass(frozen=True)  # It is pickled, like the messages of `protocol`.
class Copy:
    """A copy for every rank to make.

    Attributes:
        to_device: True for a load, and False for a capture.
        offsets: The byte at which each layer group's pages begin in the RAM tier, which the ranks have mapped.
        blocks: Block ids in token order, by layer group name and then by vLLM's cache group.
    """

    to_device: bool
    offsets: Mapping[str, int]
    blocks: Mapping[str, Mapping[int, list[int]]]


@dataclass(frozen=True, slots=True)
class _StartedCopy:
    """A copy that the ranks are making. Its blocks are pinned, and arranged as in `Copy`."""

    command: Load | Capture
    blocks: Mapping[str, Mapping[int, list[int]]]

    def block_ids(self) -> list[int]:
        return list(chain.from_iterable(ids for group in self.blocks.values() for ids in group.values()))


class PageCache:
    """Owns every block reference that is not vLLM's own. Use it under the scheduler's lock.

    Args:
        pool: vLLM's blocks.
        cache_groups: The indices of vLLM's cache groups, by layer group name.

    Attributes:
        evicted_last: The blocks that vLLM should evict after all others, each with the job that has asked for that.
            The pool reads this dictionary whenever it allocates.
    """

    def __init__(self, pool: BlockPool, cache_groups: Mapping[str, tuple[int, ...]]) -> None:
        self._pool = pool
        self._cache_groups = cache_groups

        self._pinned: defaultdict[int, list[int]] = defaultdict(list)  # Blocks, by job.
        self._jobs_with_unverified_pins: set[int] = set()  # Their pinned blocks may not add up to a cache hit.

        self._kept: set[int] = set()  # Cached blocks from which some request has started, or is likely to.
        self.evicted_last: dict[int, int] = {}
        self._deferred_windows: dict[int, list[int]] = {}  # The blocks of each job's latest `defer_eviction`.

        self._waiting_copies: deque[Load | Capture] = deque()  # They hold no blocks yet.
        self._started_copies: deque[_StartedCopy] = deque()  # Oldest first.

        self._filled: set[int] = set()  # Cached blocks whose KV cache has been written.
        self._unfilled: dict[int, BlockName] = {}  # Cached blocks that `take_unfilled` has not returned yet.
        self._changed: dict[BlockName, None] = {}  # An ordered set of the blocks to report.

    # --- Pins ---

    def pin(self, command: Pin) -> None:
        """Pin the command's pages for its job, as far as they are still cached, and mark them as kept."""
        found = self._find(command.pages)
        blocks = [block for block in found if block is not None]
        if len(blocks) < len(found):
            self._jobs_with_unverified_pins.add(command.job)
        self._kept.update(blocks)
        self.pin_blocks(command.job, blocks)

    def pin_blocks(self, job: int, blocks: Sequence[int]) -> None:
        """Pin blocks by id until the job's `release`. Unlike `pin`, this does not mark them as kept."""
        self._pool.pin(blocks)
        self._pinned[job] += blocks

    def release(self, job: int) -> None:
        """Unpin all of a job's blocks, and end its `defer_eviction`. The blocks stay in the prefix cache."""
        self._jobs_with_unverified_pins.discard(job)
        # The worker has yet to capture the job's last window, so vLLM should evict it after the job's other blocks. The
        # window may be free already. It is pinned only so that `unpin` can give it a new place in the eviction order.
        window = self._stop_deferring_eviction(job)
        self._pool.pin(window)
        self._pool.unpin(window + self._pinned.pop(job, []))

    def unpin_unreusable(self, job: int, find_reusable: Callable[[], Container[int]]) -> None:
        """Unpin the blocks that a job must compute again, because they are not part of its cache hit.

        A cache hit needs every full-attention page from the first one on, and the window or recurrent state at its
        end. So pinned blocks can be useless if `pin` has found a page missing, or if a restore has failed before it
        loaded the window. Only in these jobs is the costly `find_reusable` called, which returns the blocks of the hit.
        """
        if job not in self._jobs_with_unverified_pins:
            return
        reusable = find_reusable()
        pinned = self._pinned[job]
        self._pool.unpin([block for block in pinned if block not in reusable])
        self._pinned[job] = [block for block in pinned if block in reusable]

    # --- Sliding windows and recurrent state ---

    def keep(self, pages: PageKeys) -> None:
        """Protect these pages from `discard`, though not from eviction. Pages that are not cached are skipped."""
        self._kept.update(block for block in self._find(pages) if block is not None)

    def discard(self, pages: PageKeys) -> None:
        """Remove pages from the prefix cache, so that vLLM reuses their blocks first, unless they were ever kept."""
        blocks = [block for block in self._find(pages) if block is not None and block not in self._kept]
        # Pin and unpin only to reorder. When vLLM frees a block that is not cached, it puts it first in line for reuse.
        self._pool.pin(blocks)
        self._pool.evict(blocks)
        self._pool.unpin(blocks)

    def defer_eviction(self, job: int, pages: PageKeys) -> None:
        """Have vLLM evict a job's latest window last, in place of its previous one, until the job is released."""
        self._stop_deferring_eviction(job)
        self._deferred_windows[job] = [block for block in self._find(pages) if block is not None]
        self.evicted_last.update(dict.fromkeys(self._deferred_windows[job], job))

    def _stop_deferring_eviction(self, job: int) -> list[int]:
        """Undo a job's `defer_eviction`, and return its blocks, except any that another job has asked for since."""
        blocks = [block for block in self._deferred_windows.pop(job, ()) if self.evicted_last.get(block) == job]
        for block in blocks:
            del self.evicted_last[block]
        return blocks

    # --- Jobs with NaN logits ---

    def pin_failed_job(self, job: int, blocks: Sequence[int]) -> None:
        """Pin a failed job's blocks, and remove from the prefix cache any that no earlier step has filled."""
        self.pin_blocks(job, blocks)
        self._pool.evict(block for block in blocks if block not in self._filled)

    def release_failed_job(self, job: int) -> list[int]:
        """Release a failed job's blocks after its last step. Evict and return the blocks that have no other user.

        The NaN may have come from the job's cached prefix, in which case a retry must not find that prefix.
        """
        blocks = dict.fromkeys(self._pinned[job])
        self.release(job)
        unused = [block for block in blocks if self._pool.count_unused([block])]
        self._pool.evict(unused)
        return unused

    # --- Copies, which finish in the order in which they began ---

    def queue_copy(self, command: Load | Capture) -> None:
        self._waiting_copies.append(command)

    def begin_copies(self, count_unreserved_blocks: Callable[[], int]) -> Iterator[Copy | Copied]:
        """Begin the waiting copies, in order, until one has to go on waiting.

        Admission reserves no blocks for captures, so copies may pin only the blocks that no running job needs, which
        `count_unreserved_blocks` counts. A copy that needs more waits until the earlier copies have finished. If it
        then still needs more, a capture goes ahead and briefly delays the jobs, and a load ends with nothing copied.

        Yields:
            A `Copy` to send to the ranks, or the worker's answer `Copied` if a command ends without copying anything.
        """
        while self._waiting_copies and len(self._started_copies) < _MAX_STARTED_COPIES:
            command = self._waiting_copies[0]
            if isinstance(command, Load):
                outcome = self._begin_load(command, count_unreserved_blocks())
            else:
                outcome = self._begin_capture(command, count_unreserved_blocks)
            if outcome is None:  # The command must wait for blocks.
                return
            self._waiting_copies.popleft()
            yield outcome

    def finish_copy(self, error: str = "") -> Copied:
        """End the oldest copy, and return the answer for the worker. `error` is empty unless a rank has failed.

        The pages of a successful load enter the prefix cache, and stay pinned for the load's job.
        """
        copy = self._started_copies.popleft()
        if not error and isinstance(copy.command, Load):
            for group, keys in copy.command.pages.items():
                for cache_group, blocks in copy.blocks[group].items():
                    self._insert_filled(self._pool.names([cache_group], keys), blocks)
            # These pages are useless if the restore fails before it has loaded the window that follows them.
            self._jobs_with_unverified_pins.add(copy.command.job)
            self.pin(Pin(copy.command.job, copy.command.pages))

        self._pool.unpin(copy.block_ids())
        return Copied(copy.command.id, groups=() if error else tuple(copy.blocks), error=error)

    def is_copying(self) -> bool:
        return bool(self._started_copies)

    def is_loading(self, job: int) -> bool:
        commands = (*self._waiting_copies, *(copy.command for copy in self._started_copies))
        return any(isinstance(command, Load) and command.job == job for command in commands)

    def _insert_filled(self, names: Sequence[BlockName], blocks: Sequence[int]) -> None:
        """Enter loaded blocks into the prefix cache as filled, because no step will fill them."""
        for name, block, cached in zip(names, blocks, self._pool.find(names), strict=True):
            if cached is None:  # Otherwise use the block that another load or job has filled.
                self._pool.insert(name, block)  # The pool calls `on_cached`, which records the block as unfilled.
                self._filled.add(block)
                del self._unfilled[block]
        self._changed.update(dict.fromkeys(names))

    def _begin_load(self, command: Load, unreserved_blocks: int) -> Copy | Copied | None:
        """Return a `Copy` if the load begins, an empty `Copied` if it is given up, or None if it must wait."""
        counts = {
            group: {index: len(self._pool.names([index], keys)) for index in self._cache_groups[group]}
            for group, keys in command.pages.items()
        }
        if sum(sum(by_index.values()) for by_index in counts.values()) > unreserved_blocks:
            if self._started_copies:
                return None  # The earlier copies may free blocks.
            return Copied(command.id, groups=())
        blocks = {
            group: {index: self._pool.allocate(count) for index, count in by_index.items()}
            for group, by_index in counts.items()
        }
        return self._begin(_StartedCopy(command, blocks))

    def _begin_capture(self, command: Capture, count_unreserved_blocks: Callable[[], int]) -> Copy | Copied | None:
        """Return a `Copy` if the capture begins, an empty `Copied` if its pages are gone, or None if it must wait."""
        blocks = {}
        for group, keys in command.pages.items():
            found = self._find_filled(group, keys)
            if found:
                blocks[group] = found
        if not blocks:
            return Copied(command.id, groups=())

        copy = _StartedCopy(command, blocks)
        block_ids = copy.block_ids()
        if self._started_copies:
            # Pinning a block that a job is using takes nothing from the pool. That is the usual case, and needs no
            # count of the unreserved blocks, which visits every running job.
            taken_from_pool = self._pool.count_unused(block_ids)
            if taken_from_pool and taken_from_pool > count_unreserved_blocks():
                return None
        self._pool.pin(block_ids)
        return self._begin(copy)

    def _begin(self, copy: _StartedCopy) -> Copy:
        """Record that a copy has started, and return the instruction for the ranks."""
        self._started_copies.append(copy)
        return Copy(to_device=isinstance(copy.command, Load), offsets=copy.command.offsets, blocks=copy.blocks)

    # --- Tracking which pages are cached, for the worker ---

    def on_cached(self, block: int, name: BlockName) -> None:
        """Record that a block has entered the prefix cache."""
        if block not in self._filled:
            self._unfilled[block] = name

    def take_unfilled(self) -> dict[int, BlockName]:
        """Return the blocks that vLLM has cached since the last call, for `on_filled` once their step is done."""
        blocks = self._unfilled
        self._unfilled = {}
        return blocks

    def on_filled(self, blocks: Mapping[int, BlockName]) -> None:
        """Record that a finished step has filled these blocks."""
        if not blocks:
            return
        duplicates = []
        current_names = self._pool.names_of(blocks)
        found = self._pool.find(blocks.values())
        for (block, name), current_name, oldest in zip(blocks.items(), current_names, found, strict=True):
            if current_name != name:
                continue  # It was evicted meanwhile.
            self._filled.add(block)
            self._changed[name] = None
            if oldest != block:
                duplicates.append(block)

        # Two blocks can have one name, and a cache hit gets the older. The worker's admission assumes that later jobs
        # share the block that is in use, so evict the older block if it is free.
        for block in duplicates:
            (oldest,) = self._pool.find([blocks[block]])  # An earlier eviction in this loop can change it.
            if oldest is not None and oldest != block:
                if oldest in self._kept:
                    self._kept.add(block)
                self._pool.evict_unused([oldest])

    def on_evicting(self, block: int, name: BlockName | None) -> None:
        """Record that vLLM is about to discard a block's contents. `name` is None if it is not cached."""
        self._filled.discard(block)
        self._kept.discard(block)
        if block in self.evicted_last:  # The rest of that window is useless now, so evict it before other windows.
            self._stop_deferring_eviction(self.evicted_last[block])
        if name is not None:
            self._changed[name] = None

    def take_changes(self) -> tuple[PageKeys, PageKeys]:
        """Return the pages that were cached and the pages that were evicted since the last call.

        A page counts as cached only if all its blocks are cached and filled.
        """
        cached: dict[str, list[bytes]] = {}
        evicted: dict[str, list[bytes]] = {}
        if not self._changed:
            return cached, evicted
        for group, cache_groups in self._cache_groups.items():
            keys = list({name[:KEY_BYTES]: None for name in self._pool.in_groups(cache_groups, self._changed)})
            blocks = self._pool.find(self._pool.names(cache_groups, keys))
            incomplete = {
                keys[index * len(keys) // len(blocks)]  # All pages have the same number of blocks.
                for index, block in enumerate(blocks)
                if block not in self._filled
            }
            if len(incomplete) < len(keys):
                cached[group] = [key for key in keys if key not in incomplete]
            if incomplete:
                evicted[group] = [key for key in keys if key in incomplete]
        self._changed.clear()
        return cached, evicted

    def _find(self, pages: PageKeys) -> list[int | None]:
        """Return all blocks of these pages, with None for each block that is not cached."""
        blocks = []
        for group, keys in pages.items():
            blocks += self._pool.find(self._pool.names(self._cache_groups[group], keys))
        return blocks

    def _find_filled(self, group: str, keys: Sequence[bytes]) -> dict[int, list[int]]:
        """Return the blocks of these pages by cache group, or nothing if any is missing or unfilled."""
        by_cache_group = {}
        for index in self._cache_groups[group]:
            blocks = self._pool.find(self._pool.names([index], keys))
            if not blocks or not self._filled.issuperset(blocks):
                return {}
            by_cache_group[index] = cast("list[int]", blocks)
        return by_cache_group
