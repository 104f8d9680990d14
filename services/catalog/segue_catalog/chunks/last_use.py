"""Record which stored prefixes are in use, wherever the workers have found their KV cache.

Only the last stored chunk of a prompt is marked, because a chunk is kept for as long as any of its descendants.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from segue.contracts.v1 import chunks_pb2
from segue.protocol.catalog_facts import SHORT_HASH_DIGITS
from segue_catalog.chunks.records import ChunkRecords, Record
from segue_catalog.errors import InvalidRequestError
from segue_catalog.facts.validation import check_at_most, check_owner

MAX_USES_PER_CALL = 100
_SHORT_HASH_BYTES = SHORT_HASH_DIGITS // 2


@dataclass(slots=True)
class _Search:
    """A binary search for the end of a prompt's stored prefix, which has between `low` and `high` chunks."""

    use: chunks_pb2.Use
    low: int
    high: int
    probe: int

    def short_hash(self, count: int) -> str:
        return self.use.short_hashes[(count - 1) * _SHORT_HASH_BYTES : count * _SHORT_HASH_BYTES].hex()

    def narrow(self, is_stored: bool) -> None:
        self.low, self.high = (self.probe, self.high) if is_stored else (self.low, self.probe - 1)
        self.probe = (self.low + self.high + 1) // 2


class LastUseRecorder:
    """Implements RecordUse. `now_ms` returns the Unix time in milliseconds."""

    def __init__(self, records: ChunkRecords, *, now_ms: Callable[[], int]) -> None:
        self._records = records
        self._now_ms = now_ms

    async def record(self, request: chunks_pb2.RecordUseRequest) -> chunks_pb2.RecordUseResponse:
        check_at_most("uses", len(request.uses), MAX_USES_PER_CALL)
        chunk_key = self._records.keys.chunk
        searches = [_first_search(use) for use in request.uses]
        while active := [search for search in searches if search.low < search.high]:
            probes = [chunk_key(search.use.owner, search.short_hash(search.probe)) for search in active]
            for search, record in zip(active, await self._records.read(probes), strict=True):
                search.narrow(record.published)
        ends = {chunk_key(search.use.owner, search.short_hash(search.low)) for search in searches if search.low}
        await self._records.update(sorted(ends), self._mark_used)
        prompt_ends = {
            chunk_key(search.use.owner, search.short_hash(search.use.prompt_chunks))
            for search in searches
            if 0 < search.use.prompt_chunks <= search.low
        }
        if prompt_ends:
            await self._records.update(sorted(prompt_ends), _mark_prompt_end)
        return chunks_pb2.RecordUseResponse()

    def _mark_used(self, record: Record) -> bool | None:
        if not record.published:
            return None
        record.chunk.used_ms = max(record.chunk.used_ms, self._now_ms())
        return True


def _mark_prompt_end(record: Record) -> bool | None:
    """Tell the window after a prompt from those that a long answer leaves (`gc/ranking.py`)."""
    if not record.published or record.chunk.ends_prompt:
        return None
    record.chunk.ends_prompt = True
    return True


def _first_search(use: chunks_pb2.Use) -> _Search:
    check_owner(use.owner)
    count, remainder = divmod(len(use.short_hashes), _SHORT_HASH_BYTES)
    if remainder:
        raise InvalidRequestError("short_hashes", len(use.short_hashes), f"expected {_SHORT_HASH_BYTES} bytes each")
    return _Search(use, low=0, high=count, probe=count)  # By the time of its report, most of a prompt is stored.
