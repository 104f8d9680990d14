"""Compute the most KV cache blocks that a job (an admitted request) can occupy in vLLM. This module does no I/O.

Two processes count with these rules: the worker when it admits a request (`ledger`), and the host, which runs vLLM's
scheduler, when it starts the request (`internals.budget`). The host reads the numbers from vLLM at startup.

- Full attention keeps a block for every position.
- A sliding window frees the blocks behind it, but vLLM allocates a whole prefill step at once. The blocks beyond the
  size of the window are transient: they are free again when the step is done.
- Recurrent state takes one block for the last finished step, and one for each step in flight that enters a new block.
- With speculation, a sequence is longer by its draft tokens, and has a state for each of them.

A prefill step in a sliding-window layer:

    blocks   | freed | freed | own | own | own | transient | transient | transient |
                             |<-- window -->|<------------- the step ------------->|

Each job reserves its own blocks. The steps in flight have a bounded number of tokens, however many jobs they serve, so
all jobs take their transient blocks from one common headroom.
"""

from __future__ import annotations

import math
import sys
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class GroupUsage:
    """The blocks that a job takes in each of `count` equal KV cache groups of vLLM.

    Attributes:
        name: The layer group that stores these cache groups, or an empty string for ring buffers, which are not stored.
        count: The number of cache groups.
        block_size: Tokens per block.
        decode_blocks: The most blocks that a decoding job occupies at once.
        prefill_blocks: The same during prefill, without transient blocks.
        kept_tokens: How many of the latest computed positions keep their blocks, or None for all.
        headroom_blocks: The most transient blocks of all jobs together.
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
        """Return the most own blocks and the most transient blocks of a job in one cache group.

        Args:
            start: The first position that the job has yet to compute.
            end: The position at which its reservation ends.
            prefilling: Whether it has yet to finish its prefill.
            pinned: Blocks before `start` that stay occupied even if the job starts from a later position.

        A prefill of 160 tokens touches 10 blocks, of which a window of 32 tokens needs only 5 at a time:

        >>> window = GroupUsage("w32", count=1, block_size=16, prefill_blocks=5, kept_tokens=32, headroom_blocks=8)
        >>> window.peak(start=0, end=160, prefilling=True)
        (5, 5)
        """
        first_pinned = max(0, start // self.block_size - pinned)
        first = min(self.first_block(start), first_pinned)
        blocks_touched = math.ceil(end / self.block_size) - first

        limit = self.prefill_blocks if prefilling else self.decode_blocks
        own = min(blocks_touched, pinned + limit)
        transient = min(blocks_touched - own, self.headroom_blocks) if prefilling else 0
        return own + self.scratch_blocks, transient


@dataclass(frozen=True, slots=True)
class BlockUsage:
    """The rules of all KV cache groups. Draft tokens can reach `lookahead_tokens` beyond a job's reservation."""

    groups: tuple[GroupUsage, ...]
    lookahead_tokens: int = 0

    def headroom(self, transient: int) -> int:
        """Return the blocks to keep free for jobs whose peaks of transient blocks add up to `transient`."""
        return min(transient, sum(group.count * group.headroom_blocks for group in self.groups))
