"""How many of vLLM's blocks a job can occupy. The worker's ledger and the host's budget both count with these rules.

- Full attention keeps a block for every position.
- A sliding window frees the blocks that it has left, but keeps those of a prefill step until that step is done. All
  steps in flight hold a bounded number of tokens, so prefills *borrow* such blocks from one headroom for the pool.
- Recurrent state takes one block for the last finished step, and one for each step in flight that enters a new block.
- With speculation, a sequence is longer by its draft tokens, and has a state for each of them.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class GroupNeeds:
    """What a job takes from vLLM's pool in each of `count` equal cache groups.

    Attributes:
        name: The layer group that stores these cache groups, or an empty string for ring buffers.
        count: The number of cache groups.
        block_size: Tokens per block.
        decode_blocks: The most blocks that a decoding job occupies at once.
        prefill_blocks: The same during prefill, without borrowed blocks.
        kept_tokens: How many finished positions stay occupied, or None for all.
        headroom_blocks: The most blocks that all jobs together borrow.
        scratch_blocks: Further blocks whatever a job's length, for a ring buffer or the states after draft tokens.
    """

    name: str
    count: int
    block_size: int
    decode_blocks: int = sys.maxsize
    prefill_blocks: int = sys.maxsize
    kept_tokens: int | None = None
    headroom_blocks: int = 0
    scratch_blocks: int = 0

    def first_block(self, start: int) -> int:
        """Return the index of the first block that a job still occupies when it has computed `start` tokens."""
        return 0 if self.kept_tokens is None else max(0, start - self.kept_tokens) // self.block_size

    def peak(self, start: int, end: int, *, prefilling: bool, pinned: int = 0) -> tuple[int, int]:
        """Return the most own and borrowed blocks in one cache group while a job computes the positions [start, end).

        `pinned` blocks before `start` stay occupied even if the job starts from a later position.
        """
        first = min(self.first_block(start), max(0, start // self.block_size - pinned))
        span = -(-end // self.block_size) - first
        own = min(span, pinned + (self.prefill_blocks if prefilling else self.decode_blocks))
        return own + self.scratch_blocks, min(span - own, self.headroom_blocks) if prefilling else 0


@dataclass(frozen=True, slots=True)
class BlockNeeds:
    """What jobs take from vLLM's pool. Draft tokens can reach `lookahead_tokens` beyond a job's last reserved token."""

    groups: tuple[GroupNeeds, ...]
    lookahead_tokens: int = 0

    def headroom(self, borrowed: int) -> int:
        """Return the blocks to keep free for jobs whose peaks of borrowed blocks add up to `borrowed`."""
        return min(borrowed, sum(group.count * group.headroom_blocks for group in self.groups))
