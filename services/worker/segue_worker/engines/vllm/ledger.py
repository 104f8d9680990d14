"""Count the blocks that admitted requests can occupy, so that vLLM never has to preempt one. This module does no I/O.

vLLM starts a request when its prompt fits, and preempts it if the output does not. The ledger therefore reserves each
job's peak up to its last reserved token, by the rules of `host.needs`, and the host holds the job at that token. A
*page* is one block size of tokens in one layer group, and takes one or more blocks of the pool that all groups share.

- A full-attention page that is known to be the prefix cache's copy is *shared*, and counts once however many jobs use
  it. A page that a job has yet to compute or load counts for that job, even if another has the same tokens, because
  vLLM can end up with both copies.
- Windows and recurrent state move, so they are never shared. Those that are pinned for a waiting job count in
  addition, since the job may start from later ones.

The engine calls `release` only when the host has confirmed that the job, its loads and its pins are gone.

vLLM may evict a cached page just before its pin arrives. The ledger then counts too little until that job starts.
The host covers this case by delaying any start or growth that does not fit.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from segue.protocol.messages import DeclineReason, Pages
from segue_worker.engines.base import AdmissionError
from segue_worker.engines.vllm.host.needs import GroupNeeds
from segue_worker.engines.vllm.host.protocol import Ready, stored_blocks


@dataclass(frozen=True, slots=True)
class _Extent:
    """The positions [start, end) that a job has yet to compute.

    `loaded` has the number of restored pages by layer group, or is None once the job has started and has no pins.
    """

    start: int
    end: int
    prefilling: bool = True
    loaded: Mapping[str, int] | None = field(default_factory=dict)


@dataclass(slots=True)
class _Account:
    extent: _Extent
    own: int = 0  # Including the blocks of shared pages.
    borrowed: int = 0
    shared: list[bytes] = field(default_factory=list)


class BlockLedger:
    """Reservations of vLLM's blocks, by job id. A method that raises `AdmissionError` has changed nothing."""

    def __init__(self, ready: Ready) -> None:
        self._ready = ready
        self._needs = ready.needs
        self._windows = {group.name: group.window for group in ready.model.layout.groups if group.window}
        stored = [group for group in ready.needs.groups if group.name]
        self._full_blocks = self._blocks_per_page([group for group in stored if group.name not in self._windows])
        self._page_blocks = self._full_blocks or self._blocks_per_page(stored)
        layout = ready.model.layout
        passed = {name: min(self._windows[name], layout.chunking.chunk_tokens) for name in layout.sparse_groups}
        self._spared_blocks = sum(group.count * -(-passed.get(group.name, 0) // group.block_size) for group in stored)
        self._accounts: dict[int, _Account] = {}
        self._sharers: Counter[bytes] = Counter()
        self._private_blocks = self._borrowed_blocks = 0

    @property
    def available(self) -> int:
        """Blocks that no reservation covers."""
        shared = len(self._sharers) * self._full_blocks
        return self._ready.total_blocks - self._private_blocks - shared - self._needs.headroom(self._borrowed_blocks)

    @property
    def crowds_out_windows(self) -> bool:
        """Whether the available blocks may be too few for the windows that `host.retention` spares."""
        return max(0, self.available) < len(self._accounts) * self._spared_blocks

    def max_sequence_tokens(self) -> int:
        """Return the length of the longest sequence that always fits an empty ledger."""
        size = self._ready.block_size
        lookahead = self._needs.lookahead_tokens

        def too_long(pages: int) -> bool:
            end = pages * size
            peaks = (
                group.count * sum(group.peak(0, end, prefilling=True, pinned=self._pinned(group, _Extent(end, end))))
                for group in self._needs.groups
            )
            return sum(peaks) > self._ready.total_blocks

        return max(0, bisect_left(range(1, self.pages(0).total + 1), True, key=too_long) * size - lookahead)

    def reserve(self, job: int, tokens: int, cached: Sequence[bytes]) -> None:
        """Reserve a sequence of `tokens` tokens, whose first pages are cached under the keys `cached`.

        Raises:
            AdmissionError: If it does not fit.
        """
        account = _Account(_Extent(len(cached) * self._ready.block_size, tokens))
        self._claim(account, account.extent, sum(map(self._sharers.__contains__, cached)) * self._full_blocks)
        self._accounts[job] = account
        self.share(job, cached)

    def grow(self, job: int, tokens: int) -> None:
        """Extend a job's sequence to `tokens` tokens, or raise `AdmissionError`."""
        account = self._accounts[job]
        self._claim(account, replace(account.extent, end=tokens))

    def load(self, job: int, pages: Mapping[str, int]) -> None:
        """Cover a waiting job's restored pages, counted by layer group, or raise `AdmissionError`.

        One window is already reserved. A restore that is shortened also leaves those of its abandoned plans pinned.
        """
        account = self._accounts[job]
        self._claim(account, replace(account.extent, loaded=pages))

    def start(self, job: int, cached: list[bytes]) -> None:
        """Record the cached pages from which a job has really started."""
        if self._accounts[job].shared != cached:
            self._unshare(self._accounts[job])
            self.share(job, cached)
        self.advance(job, len(cached) * self._ready.block_size, prefilling=True)

    def advance(self, job: int, computed: int, *, prefilling: bool) -> None:
        """Record that a job has computed this many tokens, and has freed the windows and states before them."""
        account = self._accounts[job]
        extent = _Extent(computed, account.extent.end, prefilling, None)
        self._charge(account, extent, *self._peak(extent))

    def share(self, job: int, keys: Collection[bytes]) -> None:
        """Record that more of a job's pages are the prefix cache's copies."""
        self._accounts[job].shared += keys
        self._sharers.update(keys)
        self._private_blocks -= len(keys) * self._full_blocks

    def release(self, job: int) -> None:
        """End a reservation that no longer occupies any block."""
        account = self._accounts.pop(job)
        self._unshare(account)
        self._charge(account, account.extent, 0, 0)

    def pages(self, cached_pages: int) -> Pages:
        """Express the pool in full-attention pages, which routers convert to tokens, given how many are cached."""
        total = self._ready.total_blocks // self._page_blocks
        available = max(0, self.available) // self._page_blocks
        shared = min(len(self._sharers), total - available)
        evictable = min(available, max(0, cached_pages - shared))
        return Pages(
            total,
            free=available - evictable,
            reserved=total - available - shared,
            resident=shared + evictable,
            evictable=evictable,
        )

    def _claim(self, account: _Account, extent: _Extent, shared_blocks: int = 0) -> None:
        """Charge an account for `extent` if that fits. Other jobs already pay for `shared_blocks` of it."""
        own, borrowed = self._peak(extent)
        headroom = self._needs.headroom(self._borrowed_blocks + borrowed - account.borrowed)
        needed = own - account.own - shared_blocks + headroom - self._needs.headroom(self._borrowed_blocks)
        if needed > (available := max(0, self.available)):
            raise AdmissionError(
                DeclineReason.INSUFFICIENT_PAGES,
                f"the request needs {needed} KV cache blocks, and {available} are available",
            )
        self._charge(account, extent, own, borrowed)

    def _charge(self, account: _Account, extent: _Extent, own: int, borrowed: int) -> None:
        self._private_blocks += own - account.own
        self._borrowed_blocks += borrowed - account.borrowed
        account.extent = extent
        account.own = own
        account.borrowed = borrowed

    def _unshare(self, account: _Account) -> None:
        for key in account.shared:
            count = self._sharers.pop(key)
            if count > 1:
                self._sharers[key] = count - 1
        self._private_blocks += len(account.shared) * self._full_blocks
        account.shared.clear()

    def _peak(self, extent: _Extent) -> tuple[int, int]:
        """Return a job's own and borrowed blocks in all cache groups."""
        end = extent.end + self._needs.lookahead_tokens
        all_own = 0
        all_borrowed = 0
        for group in self._needs.groups:
            pinned = self._pinned(group, extent)
            own, borrowed = group.peak(extent.start, end, prefilling=extent.prefilling, pinned=pinned)
            all_own = all_own + group.count * own
            all_borrowed = all_borrowed + group.count * borrowed
        return all_own, all_borrowed

    def _pinned(self, group: GroupNeeds, extent: _Extent) -> int:
        """Return the blocks of a waiting job's cached window, and those of restored windows beyond its reservation."""
        window = self._windows.get(group.name)
        size = self._ready.block_size
        if window is None or extent.loaded is None:
            return 0
        per_page = stored_blocks(window, size, group.block_size)
        surplus = extent.loaded.get(group.name, 0) * per_page - group.prefill_blocks
        return -(-min(extent.start, window) // size) * per_page + max(0, surplus)

    def _blocks_per_page(self, groups: Sequence[GroupNeeds]) -> int:
        return sum(group.count * self._ready.block_size // group.block_size for group in groups)
