"""Assemble a request's conversation from its previous response, its item references and its own input."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from segue_ingress.conversation.messages import TurnTokens
from segue_ingress.errors import ApiError, abbreviate, bad_request
from segue_ingress.inference.events import Json
from segue_ingress.limits import offload
from segue_ingress.responses.items import InputItem, ItemReference
from segue_ingress.responses.records import Record, TenantRecords, is_running, new_item_id, response_id_of

_MAX_REFERENCED_RESPONSES = 32


@dataclass(frozen=True)
class History:
    """The conversation that a response answers.

    Attributes:
        items: Its items, each with a unique id.
        turn: The token ids of an earlier response's prompt and answer, if they were stored. The new prompt begins with
            these ids, because tokenizing the same text again could give other ids and miss the prefix cache.
    """

    items: list[Json]
    turn: TurnTokens | None

    @property
    def ends_in_mid_answer(self) -> bool:
        """Whether the last item is an unfinished assistant message, which is continued as in vLLM."""
        if not self.items:
            return False
        last = self.items[-1]
        return bool(last.get("role") == "assistant" and last["status"] != "completed")


async def load_history(
    records: TenantRecords, previous_id: str | None, inputs: Sequence[InputItem], response_id: str
) -> History:
    """Return the items of the response `previous_id`, followed by `inputs`.

    Raises:
        ApiError: 400 or 404 for a bad item reference or an unusable parent, and otherwise as `TenantRecords.load`.
    """
    parent = await _load_parent(records, previous_id) if previous_id else None
    earlier = parent.items if parent else []
    referenced = await _load_referenced(records, [item.id for item in inputs if isinstance(item, ItemReference)])
    items = await offload(lambda: _extend(earlier, inputs, referenced.items, response_id), inline=records.is_small)
    return History(items, parent.turn if parent else referenced.turn)


async def _load_parent(records: TenantRecords, previous_id: str) -> Record:
    parent = await records.load(previous_id, "previous_response_id")
    if is_running(parent.response):
        message = (
            f"Invalid 'previous_response_id': {previous_id} is still running, or was lost; wait for its end, cancel "
            "it, or send the whole conversation as input."
        )
        raise bad_request(message, "previous_response_id", "invalid_value")

    # A background response that was too large is stored without its input.
    reason = parent.response.get("segue", {}).get("not_stored")
    if reason:
        raise bad_request(f"Invalid 'previous_response_id': {reason}", "previous_response_id", "invalid_value")
    return parent


class _Referenced(NamedTuple):
    """The stored items by id, and the token ids of the response that the last reference belongs to."""

    items: dict[str, Json]
    turn: TurnTokens | None


async def _load_referenced(records: TenantRecords, item_ids: Sequence[str]) -> _Referenced:
    """Read the responses that hold these items. An item's id contains the id of its response."""
    if len(set(item_ids)) < len(item_ids):
        raise bad_request(
            "Invalid 'input': an item is referenced twice; remove one reference.", "input", "invalid_value"
        )

    found: dict[str, Json] = {}
    turn = None
    reads = 0
    # The references are resolved from the newest to the oldest. The newest response normally holds all earlier items
    # too, so one read is enough. The items and the token ids that were found first take precedence.
    for item_id in reversed(item_ids):
        if item_id in found:
            continue
        response_id = response_id_of(item_id)
        if response_id:
            reads += 1
            if reads > _MAX_REFERENCED_RESPONSES:
                message = f"Invalid 'input': it refers to over {_MAX_REFERENCED_RESPONSES} responses; send the items."
                raise bad_request(message, "input", "invalid_value")
            record = await records.load(response_id, "input")
            found = {item["id"]: item for item in record.items} | found
            turn = turn or record.turn
        if item_id not in found:
            message = f"Item with id '{abbreviate(item_id)}' not found: send the item instead of a reference."
            raise ApiError(404, message, param="input", code="not_found")
    return _Referenced(found, turn)


def _extend(
    earlier: Sequence[Json], inputs: Sequence[InputItem], referenced: Mapping[str, Json], response_id: str
) -> list[Json]:
    """Return the earlier items followed by the inputs, with references resolved and with a unique id for each."""
    items = {item["id"]: item for item in earlier}
    for entry in inputs:
        item = referenced[entry.id] if isinstance(entry, ItemReference) else entry.to_json()
        # Some clients give all items the same placeholder id, but GET .../input_items paginates by id.
        if not item.get("id") or item["id"] in items:
            item = item | {"id": new_item_id(item["type"], response_id)}
        items[item["id"]] = item
    return list(items.values())
