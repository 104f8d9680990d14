"""Count the blocks that admitted requests can occupy, so that vLLM never has to preempt one. This module does no I/O.

vLLM starts a request when its prompt fits, and preempts it if the output does not. The ledger therefore reserves each
request's worst case. A *page* is one block size of tokens in one layer group, and takes one or more blocks of the pool
that all groups share.

- Full attention needs a page for every position. A page that is known to be the prefix cache's copy is *shared*, and
  counts once however many requests use it. A page that a request has yet to compute or load counts for that request,
  even if another has the same tokens, because vLLM can end up with both copies.
- A sliding window needs its own length plus the steps in flight. A cached window that is pinned for a waiting request
  counts in addition, since the request may start from a later one. Windows move, so they are never shared.
- Recurrent state is a window of one page.
- With speculation, a sequence is longer by its draft tokens, and each job has some scratch blocks.

Loads fill pages that are already reserved. The engine calls `release` only when the host has confirmed that the
request's job, loads and pins are gone.

vLLM may evict a cached page just before its pin arrives. The ledger then counts too little until that request starts.
The host covers this case by delaying any job whose worst case does not fit.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from segue.controller.protocol import DeclineReason, Pages
from segue_worker.engines.base import AdmissionError
from segue_worker.engines.vllm.host.protocol import Ready

_STEPS_IN_FLIGHT = 2  # vLLM schedules a step while the previous one runs.


@dataclass(slots=True)
class _Account:
    pages: int
    other_blocks: int  # For windows, state and scratch.
    decode_steps: int = 0
    shared: list[bytes] = field(default_factory=list)


class BlockLedger:
    """Reservations of vLLM's blocks, by job id."""

    def __init__(self, ready: Ready) -> None:
        self._ready = ready
        self._needs = ready.needs
        groups = [(group, ready.needs.groups[group.name]) for group in ready.model.layout.groups]
        self._windows = [(self._num_pages(group.window), needs) for group, needs in groups if group.window]
        self._full_blocks = sum(needs.blocks_per_page for group, needs in groups if not group.window)
        self._accounts: dict[int, _Account] = {}
        self._sharers: Counter[bytes] = Counter()
        self._private_blocks = 0

    @property
    def available(self) -> int:
        """Blocks that no reservation covers."""
        return self._ready.total_blocks - self._private_blocks - len(self._sharers) * self._full_blocks

    def max_sequence_tokens(self) -> int:
        """Return the length of the longest sequence that always fits an empty ledger."""

        def too_long(pages: int) -> bool:
            windows = (
                min(pages, window + needs.prefill_pages) * needs.blocks_per_page for window, needs in self._windows
            )
            return pages * self._full_blocks + sum(windows) + self._needs.scratch_blocks > self._ready.total_blocks

        pages = bisect_left(range(1, self.pages(0).total + 1), True, key=too_long)
        return max(0, pages * self._ready.block_size - self._needs.lookahead_tokens)

    def reserve(self, job: int, tokens: int, cached: Sequence[bytes]) -> None:
        """Reserve a sequence of up to `tokens` tokens, whose first pages are cached under the keys `cached`.

        Raises:
            AdmissionError: If it does not fit. Nothing changes in that case.
        """
        pages = self._num_pages(tokens + self._needs.lookahead_tokens)
        account = _Account(pages, self._prefill_blocks(pages, len(cached)))
        blocks = pages * self._full_blocks + account.other_blocks
        needed = blocks - sum(map(self._sharers.__contains__, cached)) * self._full_blocks
        if needed > self.available:
            raise AdmissionError(
                DeclineReason.INSUFFICIENT_PAGES,
                f"the request needs {needed} KV cache blocks, and {max(0, self.available)} are available",
            )
        self._accounts[job] = account
        self._private_blocks += blocks
        self.share(job, cached)

    def start(self, job: int, cached: list[bytes]) -> None:
        """Record the cached pages from which a job has really started."""
        if self._accounts[job].shared != cached:
            self._unshare(self._accounts[job])
            self.share(job, cached)

    def share(self, job: int, keys: Collection[bytes]) -> None:
        """Record that more of a job's pages are the prefix cache's copies."""
        self._accounts[job].shared += keys
        self._sharers.update(keys)
        self._private_blocks -= len(keys) * self._full_blocks

    def decoded(self, job: int) -> None:
        """Record a step with output. Once no prefill step can be in flight, a job's windows need no room for one."""
        account = self._accounts[job]
        account.decode_steps += 1
        if account.decode_steps == _STEPS_IN_FLIGHT + 1:
            windows = (min(account.pages, needs.decode_pages) * needs.blocks_per_page for _, needs in self._windows)
            blocks = min(sum(windows) + self._needs.scratch_blocks, account.other_blocks)
            self._private_blocks += blocks - account.other_blocks
            account.other_blocks = blocks

    def release(self, job: int) -> None:
        """End a reservation that no longer occupies any block."""
        account = self._accounts.pop(job)
        self._unshare(account)
        self._private_blocks -= account.pages * self._full_blocks + account.other_blocks

    def pages(self, cached_pages: int) -> Pages:
        """Express the pool in full-attention pages, which routers convert to tokens, given how many are cached."""
        unit = self._full_blocks or sum(needs.blocks_per_page for _, needs in self._windows)
        total, available = self._ready.total_blocks // unit, max(0, self.available) // unit
        shared = min(len(self._sharers), total - available)
        evictable = min(available, max(0, cached_pages - shared))
        return Pages(
            total,
            free=available - evictable,
            reserved=total - available - shared,
            resident=shared + evictable,
            evictable=evictable,
        )

    def _unshare(self, account: _Account) -> None:
        for key in account.shared:
            if (count := self._sharers.pop(key)) > 1:
                self._sharers[key] = count - 1
        self._private_blocks += len(account.shared) * self._full_blocks
        account.shared.clear()

    def _prefill_blocks(self, pages: int, cached_pages: int) -> int:
        blocks = self._needs.scratch_blocks
        for window, needs in self._windows:
            pinned = min(cached_pages, window)
            blocks += (pinned + min(pages - cached_pages, needs.prefill_pages)) * needs.blocks_per_page
        return blocks

    def _num_pages(self, tokens: int) -> int:
        return -(-tokens // self._ready.block_size)
