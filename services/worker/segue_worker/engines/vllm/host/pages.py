"""vLLM's prefix cache seen as pages: pins, copies in progress, and the changes to report. It does no I/O.

vLLM enters a block into its prefix cache when it schedules the step that will write it, or if that depends on draft
tokens, when they have been accepted. Later steps may rely on such a block, so it can be pinned. Copies run beside the
steps, so a block is captured or reported only once it is *written*.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from segue_worker.engines.vllm.host.protocol import KEY_BYTES, Capture, Copied, Load, PageKeys, Pin

# This keeps the ranks busy, and their sockets never fill. Further copies wait without holding blocks.
_MAX_STARTED_COPIES = 16

BlockName = tuple[int, bytes]
"""A vLLM cache group and a block hash, which begins with the key of the block's page."""


class BlockPool(Protocol):
    """vLLM's reference-counted blocks, by id."""

    def names(self, cache_group: int, key: bytes) -> list[BlockName]:
        """Return the names of a page's stored blocks in one cache group, in token order."""

    def find(self, name: BlockName) -> int | None:
        """Return the block that a new request would reuse."""

    def find_pages(self, cache_groups: Sequence[int], keys: Sequence[bytes]) -> list[int | None]:
        """Return what `find` would for all `names` of these pages, page by page, at a fraction of the cost."""

    def name_of(self, block: int) -> BlockName | None:
        """Return the name under which a block is cached."""

    def allocate(self, count: int) -> list[int]:
        """Take and pin the least recently used free blocks."""

    def insert(self, name: BlockName, block: int) -> None:
        """Enter an allocated block into the prefix cache."""

    def pin(self, blocks: Sequence[int]) -> None:
        """Add a reference to each block."""

    def unpin(self, blocks: Sequence[int]) -> None:
        """Drop a reference to each block. The last block will be evicted first."""

    def count_unused(self, blocks: Iterable[int]) -> int:
        """Return how many of the blocks have no reference."""

    def evict(self, blocks: Iterable[int]) -> None:
        """Remove blocks from the prefix cache. Their users keep them."""

    def evict_unused(self, blocks: Iterable[int]) -> None:
        """Remove those of the blocks that have no reference from the prefix cache."""


@dataclass(frozen=True, slots=True)
class Copy:
    """A copy for every rank to make. `blocks` has block ids in token order, by layer group and vLLM cache group."""

    to_device: bool
    offsets: Mapping[str, int]
    blocks: Mapping[str, Mapping[int, list[int]]]


@dataclass(frozen=True, slots=True)
class _PendingCopy:
    command: Load | Capture
    groups: tuple[str, ...]
    blocks: Mapping[BlockName, int]


class PageCache:
    """Owns every block reference that is not vLLM's own. `spared` has the holder of each block to evict last."""

    def __init__(self, pool: BlockPool, cache_groups: Mapping[str, tuple[int, ...]]) -> None:
        self.spared: dict[int, int] = {}
        self._windows: dict[int, list[int]] = {}  # The blocks that each holder has last asked to spare.
        self._pool = pool
        self._cache_groups = cache_groups
        self._written: set[int] = set()
        self._unwritten: dict[int, BlockName] = {}  # Cached blocks that `take_unwritten` has not returned yet.
        self._kept: set[int] = set()  # Cached blocks from which some request has started, or is likely to.
        self._held: defaultdict[int, list[int]] = defaultdict(list)
        self._doubtful: set[int] = set()  # Holders whose pins may not add up to a usable prefix.
        self._waiting: deque[Load | Capture] = deque()
        self._copies: deque[_PendingCopy] = deque()
        self._changed: dict[BlockName, None] = {}  # An ordered set.

    # --- Pins ---

    def pin(self, command: Pin) -> None:
        found = self._find(command.pages)
        blocks = [block for block in found if block is not None]
        if len(blocks) < len(found):
            self._doubtful.add(command.holder)
        self._kept.update(blocks)
        self.hold(command.holder, blocks)

    def hold(self, holder: int, blocks: Sequence[int]) -> None:
        self._pool.pin(blocks)
        self._held[holder] += blocks

    def release(self, holder: int) -> None:
        self._doubtful.discard(holder)
        self._pool.pin(window := self._stop_sparing(holder))  # Its checkpoint is yet to come, so it outlasts the rest.
        self._pool.unpin(window + self._held.pop(holder, []))

    def release_unusable(self, holder: int, reusable: Callable[[], Container[int]]) -> None:
        """Unpin those of a holder's blocks that its job must compute again, because they are not `reusable`.

        Such blocks exist only if a pin found a gap, or after a restore, which can fail before its window or state.
        Other holders skip the lookup.
        """
        if holder not in self._doubtful:
            return
        needed = reusable()
        held = self._held[holder]
        self._pool.unpin([block for block in held if block not in needed])
        self._held[holder] = [block for block in held if block in needed]

    # --- Retention ---

    def keep(self, pages: PageKeys) -> None:
        """Protect those of the pages that are cached from `discard`, though not from eviction."""
        self._kept.update(block for block in self._find(pages) if block is not None)

    def discard(self, pages: PageKeys) -> None:
        """Remove pages from the prefix cache, so that vLLM reuses their blocks first, unless they were ever kept."""
        blocks = [block for block in self._find(pages) if block is not None and block not in self._kept]
        self._pool.pin(blocks)  # A free block gets a new place in the order of eviction only when it is freed again.
        self._pool.evict(blocks)
        self._pool.unpin(blocks)

    def spare(self, holder: int, pages: PageKeys) -> None:
        """Have a job's window evicted last, in place of its previous one, until the holder is released."""
        self._stop_sparing(holder)
        self._windows[holder] = [block for block in self._find(pages) if block is not None]
        self.spared.update(dict.fromkeys(self._windows[holder], holder))

    def _stop_sparing(self, holder: int) -> list[int]:
        blocks = [block for block in self._windows.pop(holder, ()) if self.spared.get(block) == holder]
        for block in blocks:
            del self.spared[block]
        return blocks

    # --- Jobs with NaN logits ---

    def quarantine(self, holder: int, blocks: Sequence[int]) -> None:
        """Pin a failed job's blocks, and remove from the prefix cache those that no sound step has written."""
        self.hold(holder, blocks)
        self._pool.evict(block for block in blocks if block not in self._written)

    def end_quarantine(self, holder: int) -> list[int]:
        """Release a failed job's blocks after its last step. Evict and return those that have no other user.

        The NaN may have come from the job's cached prefix, in which case a retry must not find that prefix.
        """
        blocks = dict.fromkeys(self._held[holder])
        self.release(holder)
        unused = [block for block in blocks if self._pool.count_unused([block])]
        self._pool.evict(unused)
        return unused

    # --- Copies, which finish in the order in which they began ---

    def queue_copy(self, command: Load | Capture) -> None:
        self._waiting.append(command)

    def begin_copies(self, spare_blocks: Callable[[], int]) -> Iterator[Copy | Copied]:
        """Yield each waiting copy that can begin now, or its answer if it has nothing to copy.

        Admission reserves no blocks for captures, so a copy that needs more than `spare_blocks()` waits for those that
        are under way. Only a capture that runs alone may then take more, and only a load that runs alone can fail.
        """
        while self._waiting and len(self._copies) < _MAX_STARTED_COPIES:
            command = self._waiting[0]
            if isinstance(command, Load):
                begun = self._begin_load(command, spare_blocks())
            else:
                begun = self._begin_capture(command, spare_blocks())
            if begun is None:
                return
            self._waiting.popleft()
            yield begun

    def finish_copy(self, error: str = "") -> Copied:
        """End the oldest copy. The blocks of a load that has failed with `error` stay out of the prefix cache."""
        copy = self._copies.popleft()
        if not error and isinstance(copy.command, Load):
            for name, block in copy.blocks.items():
                if self._pool.find(name) is None:  # Otherwise share the block that another load or job has filled.
                    self._pool.insert(name, block)
                    self._written.add(block)
                    del self._unwritten[block]
                self._changed[name] = None
            self._doubtful.add(copy.command.holder)
            self.pin(Pin(copy.command.holder, copy.command.pages))
        self._pool.unpin(list(copy.blocks.values()))
        return Copied(copy.command.id, () if error else copy.groups, error)

    def is_copying(self) -> bool:
        return bool(self._copies)

    def is_loading(self, holder: int) -> bool:
        commands = (*self._waiting, *(copy.command for copy in self._copies))
        return any(isinstance(command, Load) and command.holder == holder for command in commands)

    def _begin_load(self, command: Load, spare_blocks: int) -> Copy | Copied | None:
        names = self._names(command.pages)
        if len(names) > spare_blocks:
            return None if self._copies else Copied(command.id, ())
        blocks = dict(zip(names, self._pool.allocate(len(names)), strict=True))
        return self._begin(_PendingCopy(command, tuple(command.pages), blocks))

    def _begin_capture(self, command: Capture, spare_blocks: int) -> Copy | Copied | None:
        found = {group: blocks for group, keys in command.pages.items() if (blocks := self._find_written(group, keys))}
        if not found:
            return Copied(command.id, ())
        blocks = {name: block for of_group in found.values() for name, block in of_group.items()}
        if self._copies and self._pool.count_unused(blocks.values()) > max(0, spare_blocks):
            return None
        self._pool.pin(list(blocks.values()))
        return self._begin(_PendingCopy(command, tuple(found), blocks))

    def _begin(self, copy: _PendingCopy) -> Copy:
        self._copies.append(copy)
        ids = defaultdict(list)
        for (cache_group, _), block in copy.blocks.items():
            ids[cache_group].append(block)
        blocks = {group: {index: ids[index] for index in self._cache_groups[group]} for group in copy.groups}
        return Copy(isinstance(copy.command, Load), copy.command.offsets, blocks)

    # --- Residency ---

    def on_cached(self, block: int) -> None:
        """Record that a block has entered the prefix cache."""
        if block not in self._written and (name := self._pool.name_of(block)) is not None:
            self._unwritten[block] = name

    def take_unwritten(self) -> dict[int, BlockName]:
        """Return the blocks that vLLM has cached since the last call, for `on_written` once their step is done."""
        blocks = self._unwritten
        self._unwritten = {}
        return blocks

    def on_written(self, blocks: Mapping[int, BlockName]) -> None:
        """Record that a finished step has filled these blocks."""
        for block, name in blocks.items():
            if self._pool.name_of(block) != name:
                continue
            self._written.add(block)
            self._changed[name] = None
            # vLLM reuses the oldest of equal blocks, but the worker expects later jobs to share the one that is in use.
            oldest = self._pool.find(name)
            if oldest is not None and oldest != block:
                if oldest in self._kept:
                    self._kept.add(block)
                self._pool.evict_unused([oldest])

    def on_evicting(self, block: int) -> None:
        """Record that vLLM is about to discard a block's contents."""
        self._written.discard(block)
        self._kept.discard(block)
        if block in self.spared:  # The rest of that window is useless, so it goes before a part of any other.
            self._stop_sparing(self.spared[block])
        name = self._pool.name_of(block)
        if name is not None:
            self._changed[name] = None

    def take_changes(self) -> tuple[PageKeys, PageKeys]:
        """Return the pages that were cached and the pages that were evicted since the last call."""
        cached: dict[str, list[bytes]] = {}
        evicted: dict[str, list[bytes]] = {}
        for group, indices in self._cache_groups.items():
            for key in dict.fromkeys(digest[:KEY_BYTES] for index, digest in self._changed if index in indices):
                (cached if self._find_written(group, [key]) else evicted).setdefault(group, []).append(key)
        self._changed.clear()
        return cached, evicted

    def _find(self, pages: PageKeys) -> list[int | None]:
        return [block for group in pages for block in self._pool.find_pages(self._cache_groups[group], pages[group])]

    def _find_written(self, group: str, keys: Sequence[bytes]) -> dict[BlockName, int]:
        """Return all blocks of these pages, or none if any is missing."""
        blocks = {}
        for name in self._names({group: keys}):
            block = self._pool.find(name)
            if block is None or block not in self._written:
                return {}
            blocks[name] = block
        return blocks

    def _names(self, pages: PageKeys) -> list[BlockName]:
        return [
            name
            for group, keys in pages.items()
            for key in keys
            for index in self._cache_groups[group]
            for name in self._pool.names(index, key)
        ]
