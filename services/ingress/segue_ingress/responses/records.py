"""Name responses and their items, and keep them in the catalog's response store.

A record holds the whole conversation and not only the last turn. A continuation therefore needs one read, and does not
depend on the earlier responses. The repeated text is small beside the KV cache of the same tokens.
Rate limits count tokens, so a record's size is bounded by its tokens. Otherwise a tiny request could copy megabytes
that never reach the prompt.

The stored form is one line of JSON, followed by the token ids as little-endian uint32. Records outlive releases, so
its keys may be added to but not changed.
"""

from __future__ import annotations

import json
import re
import secrets
from dataclasses import dataclass

from pydantic_core import to_json

from segue.token_ids import TokenIds
from segue_ingress.errors import ApiError, abbreviate
from segue_ingress.http.json_limits import measure_json
from segue_ingress.inference.events import Json
from segue_ingress.limits import Reservation, offload
from segue_ingress.responses.items import ID_PREFIXES, output_text
from segue_ingress.text.messages import TurnTokens
from segue_ingress.upstream.response_store import ResponseStoreClient

_RESPONSE_ID = re.compile(r"resp_[0-9a-f]{32}")
_ITEM_ID = re.compile(r"[a-z]+_([0-9a-f]{32})[0-9a-f]+")
_MAX_RECORD_BYTES = 8 << 20  # The limit of Catalog.PutResponse.
# A record's JSON may take this much. Ordinary text needs about 5 bytes per token.
_BASE_BYTES, _BYTES_PER_USED_TOKEN = 512 << 10, 32


def new_response_id() -> str:
    return f"resp_{secrets.token_hex(16)}"


def new_item_id(item_type: str, response_id: str) -> str:
    """Return an id that contains the response's, so that an `item_reference` can be resolved without an index."""
    return f"{ID_PREFIXES[item_type]}_{response_id.removeprefix('resp_')}{secrets.token_hex(8)}"


def response_id_of(item_id: str) -> str | None:
    """Return the response in which an item first appeared, or None if the id was not made here."""
    match = _ITEM_ID.fullmatch(item_id)
    return f"resp_{match[1]}" if match else None


@dataclass(frozen=True)
class Record:
    """A stored response.

    Attributes:
        response: The response object that the client received.
        input: All items before the response's output, including those of earlier turns.
        turn: The token ids of the input and the output.
    """

    response: Json
    input: list[Json]
    turn: TurnTokens | None

    @property
    def items(self) -> list[Json]:
        """The conversation up to the end of this response."""
        return [*self.input, *self.response["output"]]


@dataclass(frozen=True)
class TenantRecords:
    """One request's access to the responses of the tenant with this salt, which may take `quota_bytes` in all."""

    store: ResponseStoreClient
    salt: str
    quota_bytes: int
    memory: Reservation

    async def check_quota(self) -> None:
        """Raise `ApiError` (429) if the tenant has no room for another response."""
        await self.store.check_quota(self.salt, self.quota_bytes)

    async def save(self, record: Record) -> str | None:
        """Store a record. Return None on success, and otherwise the reason for the client."""
        try:
            data = await offload(lambda: _encode(record), inline=self.memory.is_small)
            if data is None:
                return (
                    "The conversation is too large to store, or most of it is not part of the prompt: "
                    "shorten it, or send it whole with each request."
                )
            self.memory.add(2 * len(data))  # gRPC keeps a copy.
            if not await self.store.put(self.salt, record.response["id"], data, self.quota_bytes):
                return "This server stores no responses: send the whole conversation with each request."
        except ApiError as error:
            return error.message
        return None

    async def load(self, response_id: str, param: str | None = None) -> Record:
        """Read a record. `param` is the request field that named it.

        Raises:
            ApiError: 404 if the tenant has no such response, 413 or 429 for lack of memory, 503 during an outage.
        """
        data = await self.store.get(self.salt, response_id) if _RESPONSE_ID.fullmatch(response_id) else None
        if data is None:
            raise _not_found(response_id, param)
        header, _, ids = data.partition(b"\n")
        self.memory.add(2 * len(data))
        self.memory.add(await offload(lambda: measure_json(header).kept(), inline=self.memory.is_small))
        return await offload(lambda: _decode(header, ids), inline=self.memory.is_small)

    async def delete(self, response_id: str) -> None:
        """Delete a record, or raise `ApiError` as `load` does."""
        if not (_RESPONSE_ID.fullmatch(response_id) and await self.store.delete(self.salt, response_id)):
            raise _not_found(response_id, None)


def _not_found(response_id: str, param: str | None) -> ApiError:
    return ApiError(
        404,
        f"Response with id '{abbreviate(response_id)}' not found: it was not stored, was deleted or has expired.",
        param=param,
        code="previous_response_not_found" if param == "previous_response_id" else "not_found",
    )


def _encode(record: Record) -> bytes | None:
    """Serialize a record, or return None if it would be too large to read back or out of proportion to its tokens."""
    max_header_bytes = _BASE_BYTES + _BYTES_PER_USED_TOKEN * record.response["usage"]["total_tokens"]
    turn = record.turn
    header = to_json(
        {
            "response": record.response | {"output": [_without_logprobs(item) for item in record.response["output"]]},
            "input": _without_old_reasoning(record.input, max_header_bytes // 2),
            "turn": turn
            and {"digest": turn.digest.hex(), "text_length": turn.text_length, "answer": turn.answer_tokens},
        }
    )
    if len(header) > max_header_bytes:
        return None
    data = header + b"\n" + (turn.ids.data if turn else b"")
    try:
        measure_json(header)
    except ApiError:
        return None
    return data if len(data) <= _MAX_RECORD_BYTES else None


def _decode(header: bytes, packed_ids: bytes) -> Record:
    fields = json.loads(header)  # A schema at the nesting limit of the request parser is one level deeper here.
    if turn := fields["turn"]:
        ids = TokenIds.from_bytes(packed_ids)
        turn = TurnTokens(bytes.fromhex(turn["digest"]), turn["text_length"], ids, turn.get("answer", 0))
    return Record(fields["response"], fields["input"], turn)


def _without_logprobs(item: Json) -> Json:
    """Log probabilities are hundreds of times larger than their text, and every later turn would copy them."""
    if item["type"] != "message":
        return item
    return item | {"content": [output_text(part["text"]) for part in item["content"]]}


def _without_old_reasoning(items: list[Json], max_bytes: int) -> list[Json]:
    """Keep the newest reasoning that fits into `max_bytes`, and empty the other reasoning items.

    The limit is far more than the prompt can hold, so this affects only reasoning that the chat template leaves out.
    """
    kept = []
    for item in reversed(items):
        if item["type"] == "reasoning":
            item = {key: value for key, value in item.items() if key != "encrypted_content"}  # It repeats `content`.
            size = len(to_json([item["content"], item["summary"]]))
            if size > max_bytes:
                kept.append(item | {"content": [], "summary": []})
                continue
            max_bytes -= size
        kept.append(item)
    return kept[::-1]
