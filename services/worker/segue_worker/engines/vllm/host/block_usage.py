"""Compute the most KV cache blocks that a job can occupy in vLLM. This module does no I/O.

The worker counts with these rules when it admits a job (`ledger`), and the host when it starts the job
(`internals.budget`). The host reads the numbers from vLLM at startup.

A step is in flight from when it is scheduled until its output is handled. With async scheduling, two can be.

- Full attention keeps a block for every position.
- A sliding window frees the blocks behind it, but vLLM allocates a whole prefill step at once. The job's own blocks
  cover the window and a small margin. Any further blocks are transient: they are free again when the step is done.
- Recurrent state takes one block for the last finished step, and one for each step in flight that enters a new block.
- A ring buffer is a fixed number of blocks that a job overwrites as it runs. vLLM does not prefix-cache it.
- With speculation, a sequence is longer by its draft tokens, and has a state for each of them.

A prefill step in a sliding-window layer, for a job with five own blocks:

    blocks   | freed | freed | own | own | own | own | own | transient | transient |
                             |<-window ->|<--------------- the step -------------->|

Each job reserves its own blocks. The steps in flight have a bounded number of tokens, however many jobs they serve, so
all jobs take their transient blocks from one common headroom.
"""

from __future__ import annotations

import math
import sys
from dataclasses import dataclass

_UNLIMITED = sys.maxsize


@dataclass(frozen=True, slots=True)
class GroupUsage:
    """The blocks that a job takes in each of `count` equal KV cache groups of vLLM.

    Attributes:
        name: The layer group that stores these cache groups, or an empty string for ring buffers, which are not stored.
        count: The number of cache groups.
        block_size: Tokens per block.
        decode_blocks: The most blocks that a decoding job occupies at once. Full attention has no such limit.
        prefill_blocks: The same during prefill, without transient blocks. `_usage_of` in `internals.budget` computes
            both. For a sliding window, this is one more than `decode_blocks`.
        kept_tokens: How many of the latest computed positions keep their blocks, or None for all.
        headroom_blocks: The most transient blocks of all jobs together.
        scratch_blocks: Further blocks whatever a job's length, for a ring buffer or the states after draft tokens.
    """

    name: str
    count: int
    block_size: int
    decode_blocks: int = _UNLIMITED
    prefill_blocks: int = _UNLIMITED
    kept_tokens: int | None = None
    headroom_blocks: int = 0
    scratch_blocks: int = 0

    def first_block(self, start: int) -> int:
        """Return the index of the first block that a job still occupies when it has computed `start` tokens."""
        return 0 if self.kept_tokens is None else max(0, start - self.kept_tokens) // self.block_size

    def peak(self, start: int, end: int, *, prefilling: bool, pinned: int = 0) -> tuple[int, int]:
        """Return the most own blocks and the most transient blocks of a job in one cache group.

        The caller multiplies both by `count`.

        Args:
            start: The first position that the job has yet to compute.
            end: The position at which its reservation ends.
            prefilling: Whether it has yet to finish its prefill.
            pinned: The blocks just before `start` that the worker protects from eviction while the job waits to start,
                because they hold its cached window. They count in addition to the job's other blocks: another job may
                extend the cached prefix meanwhile, and this job then starts from a later window.

        Take a window that keeps 32 tokens, in blocks of 16. A prefill has 5 own blocks: 2 for these tokens, 1 for the
        next token, and 2 because both the window's start and the step's end can lie within a block. A prompt of 192
        tokens touches 12 blocks, so the other 7 are transient:

        >>> window = GroupUsage("w32", count=1, block_size=16, prefill_blocks=5, kept_tokens=32, headroom_blocks=8)
        >>> window.peak(start=0, end=192, prefilling=True)
        (5, 7)

        After a cache hit of 64 tokens, the first 2 blocks lie behind the window, and the next 2 are pinned. Of the 10
        blocks that the job touches, 2 + 5 are its own:

        >>> window.peak(start=64, end=192, prefilling=True, pinned=2)
        (7, 3)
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
    """The rules of all KV cache groups.

    Attributes:
        groups: One entry for each set of equal cache groups.
        lookahead_tokens: How many positions beyond a job's reservation its draft tokens can occupy. Callers add this
            to the `end` that they pass to `GroupUsage.peak`. It is 0 without speculative decoding.
    """

    groups: tuple[GroupUsage, ...]
    lookahead_tokens: int = 0

    def headroom(self, transient: int) -> int:
        """Return the blocks to keep free for jobs whose peaks of transient blocks add up to `transient`.

        That sum covers all cache groups, so each peak in it is already multiplied by its group's `count`.
        """
        return min(transient, sum(group.count * group.headroom_blocks for group in self.groups))
