"""A stock vLLM server at a GPU's speed: its scheduler, its prefix cache and its offloading to RAM.

As in vLLM, a step first serves the running sequences, and then starts waiting ones in order of arrival until one does
not fit. A sequence that cannot grow preempts the latest one. Unused blocks stay cached, and the least recently used is
evicted first. With offloading, they also go to an LRU cache in RAM, from which they load while other sequences run.

To save CPU time, a block has 256 tokens instead of 16, and decode steps are merged for up to `_MAX_MERGED_S`.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter, OrderedDict, deque
from collections.abc import AsyncGenerator, Iterator
from dataclasses import dataclass, field
from itertools import takewhile

from benchmarks.support.gpu_speed.hardware import HOST_TO_DEVICE_BYTES_PER_S, Shape
from benchmarks.support.gpu_speed.network import Link
from segue.supervision import wait_until_set
from segue.token_ids import TokenIds

_BLOCK_TOKENS = 256
_STEP_TOKENS = 8_192
_MAX_MERGED_S = 0.25


@dataclass(eq=False)
class Sequence:
    """One request.

    Attributes:
        tokens: The prompt, followed by the whole answer that it will get.
        length: The prompt and the output so far.
        computed: The tokens that have their KV cache.
        cached_tokens: Its hits on the device and in RAM when it first started, or None before that.
        hashed_blocks: How many of its first blocks are in the prefix cache, where other sequences may share them.
        private_blocks: Its other blocks.
        loaded_at_s: When its blocks from RAM have arrived.
    """

    tokens: TokenIds
    length: int
    salt: str
    computed: int = 0
    cached_tokens: int | None = None
    hashed_blocks: int = 0
    private_blocks: int = 0
    loaded_at_s: float = 0.0
    outputs: asyncio.Queue[TokenIds] = field(default_factory=asyncio.Queue)
    hashes: list[int] = field(init=False)

    def __post_init__(self) -> None:
        self.hashes = list(self._hash_blocks())

    def _hash_blocks(self) -> Iterator[int]:
        block_hash = hash(self.salt)
        for end in range(_BLOCK_TOKENS, len(self.tokens), _BLOCK_TOKENS):
            block_hash = hash((block_hash, bytes(self.tokens[end - _BLOCK_TOKENS : end].data)))
            yield block_hash


class VllmServer:
    """One data-parallel rank, which generates while `run` runs.

    Args:
        shape: The model.
        offload_bytes: The size of the cache in RAM, or 0 for a server without offloading.
    """

    def __init__(self, shape: Shape, offload_bytes: int) -> None:
        self._shape = shape
        self._total_blocks = shape.capacity_tokens // _BLOCK_TOKENS
        self._ram_blocks = offload_bytes // (shape.token_bytes * _BLOCK_TOKENS)
        self._users: Counter[int] = Counter()  # For each hashed block in use, the number of its sequences.
        self._private_blocks = 0
        self._evictable: OrderedDict[int, None] = OrderedDict()  # Least recently used first, as is `_in_ram`.
        self._in_ram: OrderedDict[int, None] = OrderedDict()
        self._to_device = Link(HOST_TO_DEVICE_BYTES_PER_S)
        self._waiting: deque[Sequence] = deque()
        self._running: list[Sequence] = []
        self._arrived = asyncio.Event()

    @property
    def kv_cache_usage(self) -> float:
        """The share of the blocks that running sequences hold."""
        return 1 - self._available_blocks / self._total_blocks

    def metrics(self) -> str:
        """Return the lines of `/metrics` that a worker reads, as they are after its probes."""
        return (
            f'vllm:cache_config_info{{kv_cache_size_tokens="{self._shape.capacity_tokens}"}} 1.0\n'
            f'vllm:external_prefix_cache_queries_total{{engine="0"}} {8.0 if self._ram_blocks else 0.0}\n'
        )

    async def generate(self, sequence: Sequence) -> AsyncGenerator[TokenIds]:
        """Yield a sequence's output. Closing the generator aborts it."""
        self._waiting.append(sequence)
        self._arrived.set()
        try:
            while sequence.length < len(sequence.tokens) or not sequence.outputs.empty():
                yield await sequence.outputs.get()
        finally:
            if sequence in self._running:
                self._free(sequence)
            elif sequence in self._waiting:
                self._waiting.remove(sequence)

    async def run(self) -> None:
        while True:
            self._arrived.clear()
            batch = self._schedule()
            if batch:
                await self._step(batch)
            else:
                loaded_at_s = min((sequence.loaded_at_s for sequence in self._running), default=None)
                await wait_until_set(self._arrived, loaded_at_s and loaded_at_s - time.monotonic())

    @property
    def _available_blocks(self) -> int:
        return self._total_blocks - len(self._users) - self._private_blocks

    def _schedule(self) -> dict[Sequence, int]:
        """Return the number of tokens that each sequence computes in the next step."""
        has_preempted = False
        for sequence in list(self._running):
            while sequence in self._running and not self._grow(sequence):
                latest = self._running[-1]
                self._free(latest)
                self._waiting.appendleft(latest)
                has_preempted = True

        now_s = time.monotonic()
        batch = {}
        budget = _STEP_TOKENS
        index = 0
        while budget and (index < len(self._running) or (not has_preempted and self._start_next())):
            sequence = self._running[index]
            index += 1
            if sequence.loaded_at_s <= now_s:
                batch[sequence] = min(budget, sequence.length - sequence.computed)
                budget -= batch[sequence]
        return batch

    def _start_next(self) -> bool:
        """Start the first waiting sequence, if its whole prompt fits."""
        if not self._waiting:
            return False
        sequence = self._waiting[0]
        hashes = sequence.hashes[: (sequence.length - 1) // _BLOCK_TOKENS]
        hits = list(takewhile(lambda block: block in self._users or block in self._evictable, hashes))
        shared_blocks = sum(block in self._users for block in hits)
        if math.ceil(sequence.length / _BLOCK_TOKENS) - shared_blocks > self._available_blocks:
            return False

        self._running.append(self._waiting.popleft())
        for block in hits:
            self._use(block)
        sequence.hashed_blocks = len(hits)
        self._grow(sequence)

        loaded_blocks = len(list(takewhile(self._in_ram.__contains__, hashes[len(hits) :])))
        if loaded_blocks:
            load_s = self._to_device.reserve_s(loaded_blocks * _BLOCK_TOKENS * self._shape.token_bytes)
            sequence.loaded_at_s = time.monotonic() + load_s
        sequence.computed = (len(hits) + loaded_blocks) * _BLOCK_TOKENS
        if sequence.cached_tokens is None:
            sequence.cached_tokens = sequence.computed
        return True

    def _grow(self, sequence: Sequence) -> bool:
        """Allocate the blocks that a sequence lacks, and return whether there were enough."""
        missing = math.ceil(sequence.length / _BLOCK_TOKENS) - sequence.hashed_blocks - sequence.private_blocks
        if missing > self._available_blocks:
            return False
        sequence.private_blocks += missing
        self._private_blocks += missing
        while len(self._evictable) > self._available_blocks:
            self._evictable.popitem(last=False)
        return True

    async def _step(self, batch: dict[Sequence, int]) -> None:
        prefills = [range(each.computed, each.computed + tokens) for each, tokens in batch.items() if tokens > 1]
        step_s = self._shape.decode_s(sum(each.computed for each, tokens in batch.items() if tokens == 1))
        steps = 1
        if not prefills:
            steps = min(math.ceil(_MAX_MERGED_S / step_s), *(len(each.tokens) - each.length for each in batch))
        await asyncio.sleep(steps * step_s + sum(map(self._shape.prefill_s, prefills)))

        for sequence, tokens in batch.items():
            if sequence not in self._running:  # It was aborted during the step.
                continue
            sequence.computed += steps * tokens
            self._cache_computed_blocks(sequence)
            if sequence.computed >= sequence.length:
                sequence.outputs.put_nowait(sequence.tokens[sequence.length : sequence.computed + 1])
                sequence.length = sequence.computed + 1
            if sequence.length == len(sequence.tokens):
                self._free(sequence)

    def _cache_computed_blocks(self, sequence: Sequence) -> None:
        computed = sequence.hashes[sequence.hashed_blocks : sequence.computed // _BLOCK_TOKENS]
        for block in computed:
            self._use(block)
        sequence.hashed_blocks += len(computed)
        sequence.private_blocks -= len(computed)
        self._private_blocks -= len(computed)

    def _use(self, block: int) -> None:
        self._evictable.pop(block, None)
        self._users[block] += 1

    def _free(self, sequence: Sequence) -> None:
        """Stop a running sequence. Its last blocks will be evicted first, from the device and from RAM."""
        self._running.remove(sequence)
        for block in reversed(sequence.hashes[: sequence.hashed_blocks]):
            self._users[block] -= 1
            if not self._users[block]:
                del self._users[block]
                self._evictable[block] = None
            self._in_ram[block] = None
            self._in_ram.move_to_end(block)
        while len(self._in_ram) > self._ram_blocks:
            self._in_ram.popitem(last=False)
        self._private_blocks -= sequence.private_blocks
        sequence.hashed_blocks = 0
        sequence.private_blocks = 0
