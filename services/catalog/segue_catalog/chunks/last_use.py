"""Record when each stored prefix was last used, so that eviction and idle expiry keep the prefixes that are in use.

Workers report the prompts that they admit, whichever tier had the KV cache. A report lists the short hash (the first
8 bytes) of each chunk of a prompt. The stored chunks are a prefix of that list, so a binary search finds the last one.
Only that chunk gets a new `used_ms`, because a chunk is kept for as long as any of its descendants.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from segue.contracts.v1 import chunks_pb2
from segue.protocol.catalog_facts import SHORT_HASH_DIGITS
from segue_catalog.chunks.records import ChunkRecords, Record
from segue_catalog.errors import InvalidRequestError
from segue_catalog.facts.schema import Keys
from segue_catalog.facts.validation import check_at_most, check_owner

MAX_USES_PER_CALL = 100
_SHORT_HASH_BYTES = SHORT_HASH_DIGITS // 2
_STEP_GROWTH = 8


@dataclass(slots=True)
class _Search:
    """A binary search for the number of a prompt's chunks that are stored.

    Usually only the last few chunks are missing, such as a tail, so the search first goes back from the end in growing
    steps. If 95 of 100 chunks are stored, it reads 100 and 99 (missing), 91 and 95 (stored), then 97 and 96.

    Attributes:
        use: The reported prompt.
        low: At least this many chunks are stored. It is the result once it equals `high`.
        high: At most this many chunks are stored.
        probe: The chunk to read next, counted from 1.
        step: How far to go back if that chunk is missing, unless the middle of `low` and `high` is nearer.
    """

    use: chunks_pb2.Use
    low: int
    high: int
    probe: int
    step: int = 1

    def key(self, keys: Keys, number: int) -> bytes:
        """Return the beginning of the etcd key of the prompt's chunk `number`, counted from 1."""
        end = number * _SHORT_HASH_BYTES
        return keys.chunk(self.use.owner, self.use.short_hashes[end - _SHORT_HASH_BYTES : end].hex())

    def narrow(self, is_stored: bool) -> None:
        """Apply the result of reading the chunk `probe`."""
        if is_stored:
            self.low = self.probe
        else:
            self.high = self.probe - 1
        middle = (self.low + self.high + 1) // 2
        self.probe = max(middle, self.high + 1 - self.step)
        self.step *= _STEP_GROWTH


class LastUseRecorder:
    """Implements RecordUse. `now_ms` returns the Unix time in milliseconds."""

    def __init__(self, records: ChunkRecords, *, now_ms: Callable[[], int]) -> None:
        self._records = records
        self._now_ms = now_ms

    async def record(self, request: chunks_pb2.RecordUseRequest) -> chunks_pb2.RecordUseResponse:
        """Mark the last stored chunk of each reported prompt as used now."""
        check_at_most("uses", len(request.uses), MAX_USES_PER_CALL)
        keys = self._records.keys
        searches = [_first_search(use) for use in request.uses]

        # The searches advance together, so that each step takes one round trip to etcd.
        while active := [search for search in searches if search.low < search.high]:
            probes = [search.key(keys, search.probe) for search in active]
            for search, record in zip(active, await self._records.read(probes), strict=True):
                search.narrow(record.published)

        last_stored = {search.key(keys, search.low) for search in searches if search.low}
        await self._records.update(sorted(last_stored), self._mark_used)

        prompt_ends = {
            search.key(keys, search.use.prompt_chunks)
            for search in searches
            if 0 < search.use.prompt_chunks <= search.low
        }
        if prompt_ends:
            await self._records.update(sorted(prompt_ends), _mark_prompt_end)
        return chunks_pb2.RecordUseResponse()

    def _mark_used(self, record: Record) -> Literal[True] | None:
        """Set a chunk's time of last use in memory. Return True to write the record, or None to skip it."""
        if not record.published:
            return None
        record.chunk.used_ms = max(record.chunk.used_ms, self._now_ms())
        return True


def _mark_prompt_end(record: Record) -> Literal[True] | None:
    """Flag the chunk at which a client's prompt ends, so that eviction keeps its sliding windows (`gc/ranking.py`).

    Returns:
        True to write the record, or None to skip it.
    """
    if not record.published or record.chunk.ends_prompt:
        return None
    record.chunk.ends_prompt = True
    return True


def _first_search(use: chunks_pb2.Use) -> _Search:
    check_owner(use.owner)
    count, remainder = divmod(len(use.short_hashes), _SHORT_HASH_BYTES)
    if remainder:
        raise InvalidRequestError("short_hashes", len(use.short_hashes), f"expected {_SHORT_HASH_BYTES} bytes each")
    return _Search(use, low=0, high=count, probe=count)
