"""Name responses and their items, and keep them in the catalog's response store.

A `Record` is a stored response with the whole conversation, and not only the last turn. Continuing it therefore needs
one read, and does not depend on the earlier responses. The repeated text is small beside the KV cache of the same
tokens. The stored form has three parts:

    the response object, as one line of JSON      A poll reads only this line, which the catalog calls the head.
    the conversation, as one line of JSON
    the token ids, as little-endian uint32

The conversation has the input items, and the fields of `TurnTokens` other than the ids. Here the prompt's text had 310
characters, and the last 12 ids are the answer. `turn` is null if no ids are stored.

    {"input": [...], "turn": {"digest": "9f2c...", "text_length": 310, "answer": 12}}

Records outlive releases, so keys may be added but not changed.

A record may be only as large as its number of tokens justifies. Rate limits count tokens, so without that bound a
request with a tiny prompt could cheaply store megabytes of text that never reach the model.
"""

from __future__ import annotations

import json
import re
import secrets
from dataclasses import dataclass
from typing import Any

from pydantic_core import from_json, to_json

from segue.continuation import tenancy
from segue.contracts.v1.background_pb2 import BackgroundJob
from segue.contracts.v1.responses_pb2 import GetResponseResponse, PutResponseRequest
from segue.token_ids import TokenIds
from segue_ingress.conversation.messages import TurnTokens
from segue_ingress.errors import ApiError, abbreviate
from segue_ingress.http.json_limits import measure_json
from segue_ingress.inference.context import ApiContext
from segue_ingress.inference.events import Json
from segue_ingress.limits import MemoryReservation, offload
from segue_ingress.responses.items import ID_PREFIXES, output_text
from segue_ingress.tenants import Tenant
from segue_ingress.upstream.response_store import ResponseStoreClient

TOO_LARGE = (
    "The conversation is too large to store, or most of it is not part of the prompt: "
    "shorten it, or send it whole with each request."
)

_RESPONSE_ID = re.compile(r"resp_[0-9a-f]{32}")
_ITEM_ID = re.compile(r"[a-z]+_([0-9a-f]{32})[0-9a-f]+")
_MAX_RECORD_BYTES = 8 << 20  # The limit of Catalog.PutResponse.
# A record's JSON may take a base amount plus an amount for each token. Ordinary text needs about 5 bytes per token.
_BASE_BYTES = 512 << 10
_BYTES_PER_USED_TOKEN = 32


def new_item_id(item_type: str, response_id: str) -> str:
    """Return an id that contains the response's, so that an `item_reference` can be resolved without an index.

    A message in `resp_<32 hex digits>` gets the id `msg_<the same 32 digits><16 random ones>`.
    """
    return f"{ID_PREFIXES[item_type]}_{response_id.removeprefix('resp_')}{secrets.token_hex(8)}"


def output_item_id(item_type: str, response_id: str, index: int) -> str:
    """Like `new_item_id`, but with an output item's index in place of the random digits.

    All readers of a background response thus derive the same id.
    """
    return f"{ID_PREFIXES[item_type]}_{response_id.removeprefix('resp_')}{index:016x}"


def response_id_of(item_id: str) -> str | None:
    """Return the response in which an item first appeared, or None if the id was not made here."""
    match = _ITEM_ID.fullmatch(item_id)
    return f"resp_{match[1]}" if match else None


def is_running(response: Json) -> bool:
    """Return whether a stored response object is that of a background response whose result is not stored yet."""
    # The stored object changes only when the response ends, so it says "queued" even while it is being generated.
    return bool(response["status"] == "queued")


@dataclass(frozen=True)
class Record:
    """A stored response.

    Attributes:
        response: The response object that the client received.
        input: All items before the response's output, including those of earlier turns.
        turn: The token ids of the prompt and the output, with which the next turn's prompt begins. It is None if the
            ids cannot be reused, or are not known yet.
        job: For a background response, everything that an ingress needs to generate it or to stream it again. It is
            stored beside the three parts.
    """

    response: Json
    input: list[Json]
    turn: TurnTokens | None
    job: BackgroundJob | None = None

    @property
    def items(self) -> list[Json]:
        """The conversation up to the end of this response."""
        return [*self.input, *self.response["output"]]


@dataclass(frozen=True)
class TenantRecords:
    """Access to one tenant's responses, which may take `quota_bytes` in all.

    Encoding and decoding go through `offload`, which runs them on a thread unless the request `is_small`.

    Attributes:
        owner: The tenant's owner id, under which they are stored.
        memory: Counts the bytes of the ingress's RAM that the request holds. Records that are read or written are added
            to it, which raises `ApiError` (413 or 429) at a limit. It is None if the caller has already counted them.
    """

    store: ResponseStoreClient
    owner: str
    quota_bytes: int
    memory: MemoryReservation | None

    @classmethod
    def of(
        cls, api: ApiContext, tenant: Tenant, memory: MemoryReservation | None = None, owner: str = ""
    ) -> TenantRecords:
        """Return the tenant's records. `owner` defaults to the one that follows from its present salt."""
        return cls(api.response_store, owner or tenancy.owner(tenant.salt), quota_bytes(api, tenant), memory)

    @property
    def is_small(self) -> bool:
        """Whether the request is known to be so small that encoding and decoding need not leave the event loop."""
        return self.memory is not None and self.memory.is_small

    def put_request(self, response_id: str, body: bytes, job: bytes = b"") -> PutResponseRequest:
        """Build, but do not send, the catalog request that stores `body`, a result of `encode_record`."""
        request = PutResponseRequest(owner=self.owner, id=response_id, body=body, job=job, quota_bytes=self.quota_bytes)
        request.head_bytes = body.find(b"\n") + 1
        return request

    async def check_quota(self) -> None:
        """Raise `ApiError` (429) if the tenant has no space for another response."""
        await self.store.check_quota(self.owner, self.quota_bytes)

    async def try_save(self, record: Record) -> str | None:
        """Store a record, and return None. If it cannot be stored, return the reason for the client instead."""
        try:
            tokens = record.response["usage"]["total_tokens"]
            data = await offload(lambda: encode_record(record, tokens), inline=self.is_small)
            if data is None:
                return TOO_LARGE
            if self.memory:
                self.memory.add(2 * len(data))  # gRPC keeps a copy.
            if not await self.store.put(self.put_request(record.response["id"], data)):
                return "This server stores no responses: send the whole conversation with each request."
        except ApiError as error:
            return error.message
        return None

    async def load(self, response_id: str, param: str | None = None) -> Record:
        """Read a record. `param` is the request field that named it.

        Raises:
            ApiError: `not_found` without such a response, 413 or 429 for lack of memory, 503 during an outage.
        """
        stored = await self._get(response_id, param)
        if self.memory:
            self.memory.add(2 * stored.ByteSize())  # gRPC keeps a copy.
            self.memory.add(await offload(lambda: parsed_bytes(stored.body), inline=self.is_small))
        return await offload(lambda: _decode(stored.body, stored.job), inline=self.is_small)

    async def load_response(self, response_id: str) -> Json:
        """Read only the response object, even if the ingress's memory is full, or raise `ApiError` as `load` does."""
        head = (await self._get(response_id, None, head_only=True)).body
        if self.memory:
            # `overdraw` lets a poll exceed the tenant's share, which its running responses may have filled.
            self.memory.add(2 * len(head), overdraw=True)  # gRPC keeps a copy.
            parsed_head_bytes = await offload(lambda: measure_json(head).kept(), inline=self.is_small)
            self.memory.add(parsed_head_bytes, overdraw=True)
        response: Json = await offload(lambda: _parse_line(head), inline=self.is_small)
        return response

    async def load_job(self, response_id: str) -> BackgroundJob:
        """Read only the job of a background response, or raise `ApiError` as `load` does."""
        return BackgroundJob.FromString((await self._get(response_id, None)).job)

    async def delete(self, response_id: str) -> None:
        """Delete a record, or raise `ApiError` as `load` does."""
        if not _RESPONSE_ID.fullmatch(response_id):
            raise not_found(response_id)
        # A deletion that is repeated after the loss of a catalog may find nothing, so a read decides about the 404.
        existed = await self.store.get(self.owner, response_id, head_only=True) is not None
        await self.store.delete(self.owner, response_id)  # This also frees the bytes of an expired or corrupt one.
        if not existed:
            raise not_found(response_id)

    async def _get(self, response_id: str, param: str | None, *, head_only: bool = False) -> GetResponseResponse:
        is_valid = _RESPONSE_ID.fullmatch(response_id)
        stored = await self.store.get(self.owner, response_id, head_only=head_only) if is_valid else None
        if stored is None:
            raise not_found(response_id, param)
        return stored


def quota_bytes(api: ApiContext, tenant: Tenant) -> int:
    """Return how much a tenant's stored responses and their images may take."""
    return api.tenants.limits(tenant).stored_response_bytes or api.settings.stored_response_bytes


def not_found(response_id: str, param: str | None = None) -> ApiError:
    message = f"Response with id '{abbreviate(response_id)}' not found: it was not stored, was deleted or has expired."
    if param == "previous_response_id":  # OpenAI answers 400 here, on which clients send the whole history instead.
        return ApiError(400, message, param=param, code="previous_response_not_found")
    return ApiError(404, message, param=param, code="not_found")


def encode_record(record: Record, tokens: int) -> bytes | None:
    """Serialize a record without its job.

    Args:
        tokens: The tokens of the record's prompt and output, which determine how large it may be.

    Returns:
        The stored form, or None if that is too large for `tokens`, for the catalog or to be read back.
    """
    max_json_bytes = _BASE_BYTES + _BYTES_PER_USED_TOKEN * tokens
    turn = record.turn
    response = record.response | {"output": [_without_logprobs(item) for item in record.response["output"]]}
    turn_fields = None
    if turn:
        turn_fields = {"digest": turn.digest.hex(), "text_length": turn.text_length, "answer": turn.answer_tokens}
    conversation = {"input": _without_old_reasoning(record.input, max_json_bytes // 2), "turn": turn_fields}
    json_lines = to_json(response) + b"\n" + to_json(conversation)
    if len(json_lines) > max_json_bytes:
        return None
    try:
        measure_json(json_lines)  # It raises for JSON that `TenantRecords.load` would refuse to parse.
    except ApiError:
        return None

    data = json_lines + b"\n" + (turn.ids.data if turn else b"")
    return data if len(data) <= _MAX_RECORD_BYTES else None


def parsed_bytes(body: bytes) -> int:
    """Return the memory that the JSON of an encoded record needs once it is parsed."""
    first_line_end = body.index(b"\n")
    second_line_end = body.index(b"\n", first_line_end + 1)
    return measure_json(body[:second_line_end]).kept()


def _decode(body: bytes, job: bytes) -> Record:
    head, conversation, packed_ids = body.split(b"\n", 2)
    response = _parse_line(head)
    fields = _parse_line(conversation)
    turn_fields = fields["turn"]
    turn = None
    if turn_fields:
        turn = TurnTokens(
            digest=bytes.fromhex(turn_fields["digest"]),
            text_length=turn_fields["text_length"],
            ids=TokenIds.from_bytes(packed_ids),
            answer_tokens=turn_fields["answer"],
        )
    return Record(response, fields["input"], turn, BackgroundJob.FromString(job) if job else None)


def _parse_line(line: bytes) -> Any:
    try:
        return from_json(line, cache_strings=False)
    except ValueError:
        # The fast parser limits the nesting depth, and a request's schema at that limit is one level deeper here.
        return json.loads(line)


def _without_logprobs(item: Json) -> Json:
    """Drop a message's log probabilities. They are hundreds of times its size, and every later turn would copy them."""
    if item["type"] != "message":
        return item
    return item | {"content": [output_text(part["text"]) for part in item["content"]]}


def _without_old_reasoning(items: list[Json], max_bytes: int) -> list[Json]:
    """Keep the newest reasoning that fits into `max_bytes`, and empty the other reasoning items.

    The limit is far more than the prompt can hold, so this affects only reasoning that the chat template leaves out.
    """
    newest_first: list[Json] = []
    bytes_left = max_bytes
    for item in reversed(items):
        if item["type"] == "reasoning":
            item = {key: value for key, value in item.items() if key != "encrypted_content"}  # It repeats `content`.
            size = len(to_json([item["content"], item["summary"]]))
            if size > bytes_left:
                newest_first.append(item | {"content": [], "summary": []})
                continue
            bytes_left -= size
        newest_first.append(item)
    return newest_first[::-1]
