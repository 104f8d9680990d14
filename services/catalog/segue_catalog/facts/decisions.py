"""Store and query the routers' routing decisions for `segue decisions`.

Each batch is an immutable object, `decisions/<day>/<batch>.jsonl`, with one JSON `DecisionRecord` per line. The batch
name consists of its first timestamp and a content hash, so names sort by time and a retry writes the same object.

After the object, a `BatchSummary` is written to etcd. Queries use the summaries to skip batches that cannot match.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Sequence
from typing import TypedDict

from blake3 import blake3
from google.protobuf.json_format import MessageToDict, Parse

from segue.contracts.v1 import decisions_pb2
from segue.s3.async_client import AsyncS3Client
from segue.service.logs import get_logger
from segue_catalog.errors import InvalidRequestError, UnknownDecisionError
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import GetRange, KeyValue, Put, prefix_end
from segue_catalog.facts.schema import Keys, day_of, encode_json
from segue_catalog.facts.validation import check_at_most
from segue_catalog.parallel import gather

log = get_logger(__name__)

DECISIONS_PREFIX = "decisions/"
DECISIONS_SUFFIX = ".jsonl"
MAX_RECORDS = 1_000
DEFAULT_PAGE_SIZE = 100
_BATCHES_PER_PAGE = 32
_TIMESTAMP_DIGITS = 14
_REQUEST_HASH_DIGITS = 8


class BatchSummary(TypedDict):
    """The index entry of one batch, stored as JSON. Each list holds the distinct values that occur in the batch."""

    blake3: str  # Hex hash of the object.
    size: int  # Size of the object in bytes.
    count: int
    first_ms: int
    last_ms: int
    models: list[str]
    workers: list[str]
    outcomes: list[int]
    declines: list[int]
    requests: str  # Concatenated short hashes of the request ids.


class DecisionLog:
    """Implements AppendDecisions, ListDecisions and GetDecision. `now_ms` returns the Unix time in milliseconds."""

    def __init__(self, etcd: EtcdClient, keys: Keys, store: AsyncS3Client, *, now_ms: Callable[[], int]) -> None:
        self._etcd = etcd
        self._keys = keys
        self._store = store
        self._now_ms = now_ms

    async def append(self, records: Sequence[decisions_pb2.DecisionRecord]) -> decisions_pb2.AppendDecisionsResponse:
        """Store the records as one batch."""
        if not records:
            raise InvalidRequestError("records", 0, "expected at least one record")
        check_at_most("records", len(records), MAX_RECORDS)
        for record in records:
            _check_record(record)
        body, summary = encode_batch(records)
        # Retention goes by this day, so it is limited to yesterday or today in case the router's clock is wrong.
        today = day_of(self._now_ms())
        day = sortable_day(min(today, max(day_of(summary["first_ms"]), today - 1)))
        batch = f"{summary['first_ms']:0{_TIMESTAMP_DIGITS}d}-{summary['blake3'][:32]}"
        index_key = self._keys.decision(day, batch)
        object_key = batch_object_key(self._keys, index_key)
        await self._store.put(object_key, body)
        await self._etcd.transact(success=[Put(index_key, encode_json(summary))])
        return decisions_pb2.AppendDecisionsResponse()

    async def list_page(self, query: decisions_pb2.ListDecisionsRequest) -> decisions_pb2.ListDecisionsResponse:
        """Return one page of matching records, newest first.

        A page token has the form `<day>/<batch>:<n>` and continues in that batch after its first `n` matches.
        """
        check_at_most("page_size", query.page_size, MAX_RECORDS)
        page_size = query.page_size or DEFAULT_PAGE_SIZE
        resume_batch, _, resume_offset = query.page_token.partition(":")
        if query.page_token and not resume_offset.isdecimal():
            raise InvalidRequestError(
                "page_token", query.page_token, "expected next_page_token of a call with the same filters"
            )
        prefix = self._keys.decisions
        end = prefix + resume_batch.encode() + b"\0" if resume_batch else prefix_end(prefix)
        result = await self._etcd.read([GetRange(prefix, end, _BATCHES_PER_PAGE, descending=True)])
        (entries,) = result.reads

        response = decisions_pb2.ListDecisionsResponse()
        async for entry, records in self._search_lazily(entries, query, page_size):
            batch = entry.key.removeprefix(prefix).decode()
            offset = int(resume_offset) if batch == resume_batch else 0
            taken = records[::-1][offset : offset + page_size - len(response.records)]
            response.records.extend(taken)
            response.next_page_token = f"{batch}:{offset + len(taken)}"
            if len(response.records) == page_size:
                return response
        if len(entries) < _BATCHES_PER_PAGE:
            response.next_page_token = ""
        return response

    async def get(self, request_id: str) -> decisions_pb2.GetDecisionResponse:
        """Return all decisions of one request, oldest first.

        Raises:
            UnknownDecisionError: If there are none.
        """
        if not request_id:
            raise InvalidRequestError("request_id", request_id, "expected a request id")
        query = decisions_pb2.ListDecisionsRequest(request_id=request_id)
        records: list[decisions_pb2.DecisionRecord] = []
        async for entries in self._etcd.scan(self._keys.decisions):
            for matches in await gather(self._search_batch(entry, query) for entry in entries):
                records += matches
        if not records:
            raise UnknownDecisionError(request_id)
        records.sort(key=lambda record: (record.decided_ms, record.plan_id))
        return decisions_pb2.GetDecisionResponse(records=records)

    async def _search_lazily(
        self, entries: Sequence[KeyValue], query: decisions_pb2.ListDecisionsRequest, page_size: int
    ) -> AsyncIterator[tuple[KeyValue, list[decisions_pb2.DecisionRecord]]]:
        """Yield each batch with its matches. Parsing is slow, so only about a page of records is read ahead."""
        group: list[KeyValue] = []
        group_records = 0
        for entry in entries:
            group.append(entry)
            group_records += json.loads(entry.value)["count"]
            if group_records >= page_size or entry is entries[-1]:
                matches = await gather(self._search_batch(member, query) for member in group)
                for found in zip(group, matches, strict=True):
                    yield found
                group, group_records = [], 0

    async def _search_batch(
        self, entry: KeyValue, query: decisions_pb2.ListDecisionsRequest
    ) -> list[decisions_pb2.DecisionRecord]:
        """Return a batch's matching records, oldest first. An unreadable batch is logged and skipped."""
        summary: BatchSummary = json.loads(entry.value)
        if not batch_may_match(summary, query):
            return []
        object_key = batch_object_key(self._keys, entry.key)
        body = await self._store.read(object_key)
        if body is None or blake3(body).hexdigest() != summary["blake3"]:
            log.error("decision batch is missing or corrupt", key=object_key)
            return []
        # The batch may have been written by a release with other fields.
        records = (
            Parse(line, decisions_pb2.DecisionRecord(), ignore_unknown_fields=True) for line in body.splitlines()
        )
        return [record for record in records if record_matches(record, query)]


def encode_batch(records: Sequence[decisions_pb2.DecisionRecord]) -> tuple[bytes, BatchSummary]:
    """Return the object and the summary for a batch. Neither depends on the order of the records."""
    ordered = sorted(records, key=lambda record: (record.decided_ms, record.request_id, record.plan_id))
    body = b"".join(encode_json(MessageToDict(record, preserving_proto_field_name=True)) + b"\n" for record in ordered)
    attempts = [attempt for record in ordered for attempt in record.attempts]
    return body, BatchSummary(
        blake3=blake3(body).hexdigest(),
        size=len(body),
        count=len(ordered),
        first_ms=ordered[0].decided_ms,
        last_ms=ordered[-1].decided_ms,
        models=sorted({record.model for record in ordered}),
        workers=sorted({worker for record in ordered for worker in _attempted_workers(record)}),
        outcomes=sorted({attempt.outcome for attempt in attempts}),
        declines=sorted({attempt.decline for attempt in attempts if attempt.decline}),
        requests="".join(sorted({_request_hash(record.request_id) for record in ordered})),
    )


def batch_may_match(summary: BatchSummary, query: decisions_pb2.ListDecisionsRequest) -> bool:
    """Return `False` only if no record in the batch can match the query."""
    return (
        (not query.request_id or _request_hash(query.request_id) in summary["requests"])
        and summary["last_ms"] >= query.from_ms
        and (not query.until_ms or summary["first_ms"] < query.until_ms)
        and (not query.model or query.model in summary["models"])
        and (not query.worker or query.worker in summary["workers"])
        and (not query.outcome or query.outcome in summary["outcomes"])
        and (not query.decline or query.decline in summary["declines"])
    )


def record_matches(record: decisions_pb2.DecisionRecord, query: decisions_pb2.ListDecisionsRequest) -> bool:
    """Return whether the record passes every filter that is set."""
    return (
        (not query.request_id or record.request_id == query.request_id)
        and record.decided_ms >= query.from_ms
        and (not query.until_ms or record.decided_ms < query.until_ms)
        and (not query.model or record.model == query.model)
        and (not query.worker or query.worker in _attempted_workers(record))
        and (not query.outcome or any(attempt.outcome == query.outcome for attempt in record.attempts))
        and (not query.decline or any(attempt.decline == query.decline for attempt in record.attempts))
    )


def batch_object_key(keys: Keys, index_key: bytes) -> str:
    """Map a batch's key in etcd to its key in the bucket."""
    return DECISIONS_PREFIX + index_key.removeprefix(keys.decisions).decode() + DECISIONS_SUFFIX


def batch_index_key(keys: Keys, object_key: str) -> bytes:
    """Map a batch's key in the bucket to its key in etcd."""
    return keys.decisions + object_key.removeprefix(DECISIONS_PREFIX).removesuffix(DECISIONS_SUFFIX).encode()


def sortable_day(day: int) -> str:
    """Pad a day number with zeros, so that keys sort by day."""
    return f"{day:08d}"


def _check_record(record: decisions_pb2.DecisionRecord) -> None:
    candidates = len(record.ranked)
    if not record.request_id:
        raise InvalidRequestError("request_id", record.request_id, "expected a request id in every record")
    if not 0 < record.decided_ms < 10**_TIMESTAMP_DIGITS:
        raise InvalidRequestError("decided_ms", record.decided_ms, "expected a Unix time in milliseconds")
    for attempt in record.attempts:
        if attempt.choice >= candidates:
            raise InvalidRequestError("choice", attempt.choice, f"expected an index into {candidates} candidates")


def _attempted_workers(record: decisions_pb2.DecisionRecord) -> set[str]:
    workers = {record.ranked[attempt.choice].worker for attempt in record.attempts}
    if record.worker:
        workers.add(record.worker)
    return workers


def _request_hash(request_id: str) -> str:
    return blake3(request_id.encode()).hexdigest()[:_REQUEST_HASH_DIGITS]
