"""Store and query the routers' routing decisions for `segue decisions`.

Each batch is an immutable object with a zlib-compressed `AppendDecisionsRequest`. Its key has the day since 1970, the
Unix time in ms of its last record, and a content hash. Keys thus sort by time, and a retry writes the same object:

    decisions/00020254/01750000000000-9f2c...

After the object, a `BatchSummary` is written under the same key to the index in etcd. Queries use the summaries to skip
the batches that cannot match.

Both the index in etcd and the batches in the bucket have a limit on their bytes. An append first frees space by
deleting the oldest batches, so the limits hold without garbage collection.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import AsyncIterator, Callable, Sequence

from blake3 import blake3

from segue.contracts.v1 import decisions_pb2
from segue.request_ids import ids_that_find
from segue.s3.async_client import AsyncS3Client
from segue.s3.errors import StoreError
from segue.service.logs import get_logger
from segue_catalog.errors import InvalidRequestError, UnknownDecisionError
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import GetRange, KeyValue, prefix_end
from segue_catalog.facts.decision_index import BatchSummary, DecisionIndex, Size
from segue_catalog.facts.schema import Keys, day_of, encode_proto
from segue_catalog.facts.validation import check_at_most
from segue_catalog.parallel import gather

log = get_logger(__name__)

DECISIONS_PREFIX = "decisions/"
MAX_RECORDS = 1_000  # In one batch.
DEFAULT_PAGE_SIZE = 100
_MAX_PAGE_SIZE = 250  # The event loop copies and serializes a page in one step.
_BATCHES_PER_PAGE = 32  # The most batches that one ListDecisions call reads from the bucket.
_SUMMARIES_PER_READ = 1_000
_TIMESTAMP_DIGITS = 14
_MAX_INDEX_BYTES = 16 << 20  # GetDecision reads the whole index.
_ETCD_QUOTA_SHARE = 1 / 64  # The index also takes at most this fraction of etcd's quota.
# An eviction frees space down to this fraction of the limits, so that not every append has to delete a batch.
_SHARE_AFTER_EVICTION = 0.99


class DecisionLog:
    """Implements AppendDecisions, ListDecisions and GetDecision.

    Args:
        etcd_quota_bytes: etcd's quota, of which the index takes a small part.
        max_object_bytes: The limit of all batches in the bucket.
        now_ms: Returns the Unix time in milliseconds.
    """

    def __init__(
        self,
        etcd: EtcdClient,
        keys: Keys,
        store: AsyncS3Client,
        *,
        etcd_quota_bytes: int,
        max_object_bytes: int,
        now_ms: Callable[[], int],
    ) -> None:
        self._etcd = etcd
        self._keys = keys
        self._store = store
        self._now_ms = now_ms
        self._index = DecisionIndex(etcd, keys)
        max_index_bytes = min(_MAX_INDEX_BYTES, int(etcd_quota_bytes * _ETCD_QUOTA_SHARE))
        self._limit = Size(index_bytes=max_index_bytes, object_bytes=max_object_bytes)
        self._index_lock = asyncio.Lock()  # Concurrent changes of the index would only conflict.
        # Batches are encoded and decoded in a thread, one at a time. More threads would make the event loop wait longer
        # for the GIL.
        self._codec_lock = asyncio.Lock()

    async def append(self, records: Sequence[decisions_pb2.DecisionRecord]) -> decisions_pb2.AppendDecisionsResponse:
        """Store the records as one batch. Concurrent appends can exceed the limits by their own batches."""
        if not records:
            raise InvalidRequestError("records", 0, "expected at least one record")
        check_at_most("records", len(records), MAX_RECORDS)
        async with self._codec_lock:
            body, summary = await asyncio.to_thread(encode_batch, records)
        # Retention goes by this day, so it is limited to yesterday or today in case the router's clock is wrong.
        today = day_of(self._now_ms())
        day = min(today, max(day_of(summary.last_ms), today - 1))
        index_key = self._batch_key(day, summary.last_ms, _content_hash(body))

        async with self._index_lock:
            await self._free_space(summary.size)
        await self._store.put(batch_object_key(self._keys, index_key), body)
        async with self._index_lock:
            await self._index.add(index_key, summary)
        return decisions_pb2.AppendDecisionsResponse()

    def _batch_key(self, day: int, last_ms: int, content_hash: str) -> bytes:
        return self._keys.decision(sortable_day(day), f"{last_ms:0{_TIMESTAMP_DIGITS}d}-{content_hash}")

    async def _free_space(self, needed: Size) -> None:
        """Delete the oldest batches until `needed` fits. Objects go first, so that a crash leaves none uncounted."""
        while True:
            total = (await self._index.total()).plus(needed)
            if not total.exceeds(self._limit):
                return

            evicted = []
            for entry in await self._index.oldest(end=prefix_end(self._keys.decisions)):
                if total.exceeds(self._limit, share=_SHARE_AFTER_EVICTION):
                    total = total.minus(BatchSummary.decode(entry.value).size)
                    evicted.append(entry)
            if not evicted:
                return

            try:
                await self._store.remove_many([batch_object_key(self._keys, entry.key) for entry in evicted])
            except StoreError as error:
                if not _is_isolated_refusal(error, requested=len(evicted)):
                    raise
                log.warning("leaving batches of decisions to garbage collection", error=str(error))
            await self._index.remove(evicted)

    async def list_page(self, query: decisions_pb2.ListDecisionsRequest) -> decisions_pb2.ListDecisionsResponse:
        """Return one page of matching records, newest first.

        A page token has the form `<batch name>:<n>` and continues in that batch after its `n` newest matches. A page
        ends in one of four ways:

        1. It is full. The token points after its last record.
        2. `_BATCHES_PER_PAGE` batches have been searched, and more may match. The token points after the last of them.
        3. The index entries that were read are used up, but etcd may have more. The token skips the last entry read.
        4. No entries are left. The token is empty.
        """
        page_size = min(query.page_size or DEFAULT_PAGE_SIZE, _MAX_PAGE_SIZE)
        resume_batch, resume_offset = _split_page_token(query.page_token)
        entries, may_have_more = await self._read_index(query, newest_batch=resume_batch)
        to_search = [entry for entry in entries if batch_may_match(BatchSummary.decode(entry.value), query)]

        response = decisions_pb2.ListDecisionsResponse()
        async for entry, records in self._search_lazily(to_search[:_BATCHES_PER_PAGE], query, page_size):
            batch = self._batch_name(entry)
            offset = int(resume_offset) if batch == resume_batch else 0
            newest_first = records[::-1]
            wanted = page_size - len(response.records)
            taken = newest_first[offset : offset + wanted]
            response.records.extend(taken)
            response.next_page_token = f"{batch}:{offset + len(taken)}"
            if len(response.records) == page_size:  # Case 1.
                return response

        if len(to_search) > _BATCHES_PER_PAGE:  # Case 2, for which the loop has set the token.
            return response
        if may_have_more:  # Case 3. No batch has more than `MAX_RECORDS`, so this offset skips it.
            response.next_page_token = f"{self._batch_name(entries[-1])}:{MAX_RECORDS}"
        else:  # Case 4.
            response.next_page_token = ""
        return response

    async def _read_index(
        self, query: decisions_pb2.ListDecisionsRequest, newest_batch: str
    ) -> tuple[Sequence[KeyValue], bool]:
        """Return index entries from `newest_batch` backwards, and whether etcd may have older ones for the query.

        If `newest_batch` is empty, the entries begin with the newest of all.
        """
        prefix = self._keys.decisions
        # The end is exclusive, so it is the next possible key after `newest_batch`.
        end = prefix + newest_batch.encode() + b"\0" if newest_batch else prefix_end(prefix)
        # etcd loads the whole range in order to reverse it, so the range leaves out the batches that are too old.
        # `append` files no batch under a later day than today, even if its records claim to be from the future.
        first_day = min(day_of(query.from_ms), day_of(self._now_ms()))
        start = self._batch_key(first_day, query.from_ms, content_hash="")

        may_skip_batches = bool(query.until_ms or _query_terms(query))
        limit = _SUMMARIES_PER_READ if may_skip_batches else _BATCHES_PER_PAGE
        (entries,) = (await self._etcd.read([GetRange(start, end, limit, descending=True)])).reads
        return entries, len(entries) == limit

    def _batch_name(self, entry: KeyValue) -> str:
        """Return the part of an index entry's key that follows `decisions/`."""
        return entry.key.removeprefix(self._keys.decisions).decode()

    async def get(self, request_id: str) -> decisions_pb2.GetDecisionResponse:
        """Return all decisions of one request, oldest first.

        Raises:
            UnknownDecisionError: If there are none.
        """
        if not request_id:
            raise InvalidRequestError("request_id", request_id, "expected a request id")
        query = decisions_pb2.ListDecisionsRequest(request_id=request_id)
        (term,) = _query_terms(query)
        tag = _tag(term)
        records: list[decisions_pb2.DecisionRecord] = []
        async for entries in self._etcd.scan(self._keys.decisions, page_size=_SUMMARIES_PER_READ):
            for entry in entries:
                if tag in entry.value:  # The encoded summary includes the tags, so it need not be decoded.
                    records += await self._search_batch(entry, query)
        if not records:
            raise UnknownDecisionError(request_id)
        records.sort(key=lambda record: (record.decided_ms, record.plan_id))
        return decisions_pb2.GetDecisionResponse(records=records)

    async def _search_lazily(
        self, entries: Sequence[KeyValue], query: decisions_pb2.ListDecisionsRequest, page_size: int
    ) -> AsyncIterator[tuple[KeyValue, list[decisions_pb2.DecisionRecord]]]:
        """Yield each batch with its matches. Batches are read concurrently, about a page of records at a time."""
        unread: list[KeyValue] = []
        unread_records = 0
        for entry in entries:
            unread.append(entry)
            unread_records += BatchSummary.decode(entry.value).records
            if unread_records >= page_size or entry is entries[-1]:
                matches = await gather(self._search_batch(batch, query) for batch in unread)
                for batch, records in zip(unread, matches, strict=True):
                    yield batch, records
                unread = []
                unread_records = 0

    async def _search_batch(
        self, entry: KeyValue, query: decisions_pb2.ListDecisionsRequest
    ) -> list[decisions_pb2.DecisionRecord]:
        """Return a batch's matching records, oldest first. An unreadable batch is logged and skipped."""
        object_key = batch_object_key(self._keys, entry.key)
        body = await self._store.read(object_key)
        if body is None or not object_key.endswith(_content_hash(body)):
            log.warning("decision batch is missing or corrupt", key=object_key)
            return []
        async with self._codec_lock:
            return await asyncio.to_thread(_decode_matches, body, query)


def _split_page_token(token: str) -> tuple[str, str]:
    """Return a page token's batch name and the digits of its offset. Both are empty for the first page."""
    batch, _, offset = token.partition(":")
    if token and not offset.isdecimal():
        raise InvalidRequestError("page_token", token, "expected next_page_token of a call with the same filters")
    return batch, offset


def encode_batch(records: Sequence[decisions_pb2.DecisionRecord]) -> tuple[bytes, BatchSummary]:
    """Check a batch, and return its object and its summary. Neither depends on the order of the records."""
    ordered = sorted(records, key=lambda record: (record.decided_ms, record.request_id, record.plan_id))
    terms: set[str] = set()
    parts = []
    for record in ordered:
        _check_record(record)
        terms |= _record_terms(record)
        # Concatenated messages parse as one, and serializing the batch in one call would hold the GIL throughout.
        parts.append(encode_proto(decisions_pb2.AppendDecisionsRequest(records=[record])))
    body = zlib.compress(b"".join(parts), level=1)
    tags = b"".join(sorted(map(_tag, terms)))
    summary = BatchSummary(
        first_ms=ordered[0].decided_ms,
        last_ms=ordered[-1].decided_ms,
        records=len(ordered),
        object_bytes=len(body),
        tags=tags,
    )
    return body, summary


def _decode_matches(body: bytes, query: decisions_pb2.ListDecisionsRequest) -> list[decisions_pb2.DecisionRecord]:
    batch = decisions_pb2.AppendDecisionsRequest.FromString(zlib.decompress(body))
    return [record for record in batch.records if record_matches(record, query)]


def batch_may_match(summary: BatchSummary, query: decisions_pb2.ListDecisionsRequest) -> bool:
    """Return `False` only if no record in the batch can match the query."""
    if summary.last_ms < query.from_ms:
        return False
    if query.until_ms and summary.first_ms >= query.until_ms:
        return False
    # `tags` is one byte string. A match that straddles two tags only costs a needless read.
    return all(_tag(term) in summary.tags for term in _query_terms(query))


def record_matches(record: decisions_pb2.DecisionRecord, query: decisions_pb2.ListDecisionsRequest) -> bool:
    """Return whether the record passes every filter that is set."""
    if record.decided_ms < query.from_ms:
        return False
    if query.until_ms and record.decided_ms >= query.until_ms:
        return False
    terms = _query_terms(query)
    return not terms or terms.issubset(_record_terms(record))


def batch_object_key(keys: Keys, index_key: bytes) -> str:
    """Map a batch's key in etcd to its key in the bucket."""
    return DECISIONS_PREFIX + index_key.removeprefix(keys.decisions).decode()


def sortable_day(day: int) -> str:
    """Pad a day number with zeros, so that keys sort by day."""
    return f"{day:08d}"


def _is_isolated_refusal(error: StoreError, requested: int) -> bool:
    """Return whether a failed deletion of `requested` batches is specific to some objects, so that an append can go on.

    If the store deletes nothing at all, appends must fail, or the batches would grow without limit.
    """
    refused = len(error.undeleted_keys)
    if refused == 1:  # Even if it was the only object in the request, one refusal says little about other batches.
        return True
    return 0 < refused < requested


def _check_record(record: decisions_pb2.DecisionRecord) -> None:
    candidates = len(record.ranked)
    if not record.request_id:
        raise InvalidRequestError("request_id", record.request_id, "expected a request id in every record")
    if not 0 < record.decided_ms < 10**_TIMESTAMP_DIGITS:
        raise InvalidRequestError("decided_ms", record.decided_ms, "expected a Unix time in milliseconds")
    for attempt in record.attempts:
        if attempt.choice >= candidates:
            raise InvalidRequestError("choice", attempt.choice, f"expected an index into {candidates} candidates")


def _record_terms(record: decisions_pb2.DecisionRecord) -> set[str]:
    """Return each filter that selects the record, as `field=value`."""
    terms = {f"request_id={request_id}" for request_id in ids_that_find(record.request_id)}
    terms |= {f"model={record.model}", f"worker={record.worker}", f"shed={bool(record.shed_reason)}"}
    if record.failovers:
        terms.add("failover=True")
    for attempt in record.attempts:
        worker = record.ranked[attempt.choice].worker
        terms |= {f"worker={worker}", f"outcome={attempt.outcome}", f"decline={attempt.decline}"}
    return terms


def _query_terms(query: decisions_pb2.ListDecisionsRequest) -> set[str]:
    """Return each filter that the query sets, as `field=value`."""
    fields = ("request_id", "model", "worker", "outcome", "decline", "failover")
    terms = {f"{field}={getattr(query, field)}" for field in fields if getattr(query, field)}
    if query.HasField("shed"):
        terms.add(f"shed={query.shed}")
    return terms


def _tag(term: str) -> bytes:
    """Return the 4 bytes that stand for a filter in `BatchSummary.tags`. A collision only costs a needless read."""
    return zlib.crc32(term.encode()).to_bytes(4)


def _content_hash(body: bytes) -> str:
    return blake3(body).hexdigest(16)
