"""Assemble a request's conversation from its previous response, its item references and its own input."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from pydantic_core import to_json

from segue_ingress.errors import ApiError, abbreviate, bad_request
from segue_ingress.inference.events import Json
from segue_ingress.limits import offload
from segue_ingress.responses.items import InputItem, ItemReference, role_of
from segue_ingress.responses.records import TenantRecords, new_item_id, response_id_of
from segue_ingress.text.messages import TurnTokens

_MAX_REFERENCED_RESPONSES = 32


@dataclass(frozen=True)
class History:
    """The items that a response answers, each with a unique id, and the stored token ids of their beginning."""

    items: list[Json]
    turn: TurnTokens | None

    @property
    def ends_in_mid_answer(self) -> bool:
        """Whether the last item is an unfinished assistant message, which is continued as in vLLM."""
        return any(item.get("role") == "assistant" and item["status"] != "completed" for item in self.items[-1:])

    def cut_at(self, index: int) -> History:
        """Drop the items before `index`, except system items and, inside a tool loop, the user's message before it."""
        roles = [role_of(item) for item in self.items[: index + 1]]
        start = max((i for i, role in enumerate(roles) if role == "user"), default=0)
        while 0 < start < index and roles[start - 1] == "user":
            start -= 1
        stay = (i for i in range(index) if roles[i] == "system" or (roles[i] == "user" and i >= start))
        return History([self.items[i] for i in stay] + self.items[index:], self.turn)


class CutSearch:
    """A binary search for the place at which `truncation: auto` cuts a history, beginning with no cut at all.

    Each new cut costs a full prefill, so a client that resends a growing history must keep getting the same one. The
    search therefore does not halve its interval, which depends on the history's length. It tries the cut at the
    roundest offset from the start: the one that passes a multiple of the highest power of two. It ends as soon as it
    keeps at least half of what could fit. A cut then lasts for a quarter to a half of the context.

    Attributes:
        index: The first item after the cut that is to be tried next.
    """

    def __init__(self, items: Sequence[Json]) -> None:
        self.index = 0
        self._cuts, self._offsets = [0], [0]  # The last offset is the history's end.
        offset, previous = 0, None
        for index, item in enumerate(items):
            if (role := role_of(item)) == "system":
                continue
            if previous and (role == "user" or (previous, role) == ("tool", "assistant")):
                self._cuts.append(index)
                self._offsets.append(offset)
            previous = role
            if item["type"] != "reasoning":  # Templates, clients and the response store all drop old reasoning.
                offset += len(to_json([item.get(key) for key in ("content", "output", "arguments", "input")]))
        self._offsets.append(offset)
        self._too_long, self._tried, self._fitting = -1, 0, len(self._cuts)

    @property
    def is_at_last_cut(self) -> bool:
        """Whether nothing more can be dropped, so that the request fails if this cut does."""
        return self.index == self._cuts[-1]

    def advance(self, *, fits: bool) -> bool:
        """Take the result for `index`, and return whether there is another cut to try."""
        self._too_long, self._fitting = (self._too_long, self._tried) if fits else (self._tried, self._fitting)
        offsets, untried = self._offsets, range(self._too_long + 1, self._fitting)
        kept = offsets[-1] - offsets[self._fitting]
        if not untried or 0 < offsets[-1] - offsets[untried.start] <= 2 * kept:
            return False
        self._tried = max(untried, key=lambda cut: offsets[cut - 1] ^ offsets[cut])
        self.index = self._cuts[self._tried]
        return True


async def load_history(
    records: TenantRecords, previous_id: str | None, inputs: Sequence[InputItem], response_id: str
) -> History:
    """Return the items of the response `previous_id`, followed by `inputs`.

    Raises:
        ApiError: 400 or 404 for a bad item reference or an unusable parent, and otherwise as `TenantRecords.load`.
    """
    parent = await records.load(previous_id, "previous_response_id") if previous_id else None
    if parent and parent.is_running:
        message = (
            f"Invalid 'previous_response_id': {previous_id} is still running, or was lost; wait for its end, cancel "
            "it, or send the whole conversation as input."
        )
        raise bad_request(message, "previous_response_id", "invalid_value")
    if parent and (reason := parent.response.get("segue", {}).get("not_stored")):
        raise bad_request(f"Invalid 'previous_response_id': {reason}", "previous_response_id", "invalid_value")
    earlier = parent.items if parent else []
    referenced, turn = await _resolve(records, [item.id for item in inputs if isinstance(item, ItemReference)])
    items = await offload(lambda: _extend(earlier, inputs, referenced, response_id), inline=records.memory.is_small)
    return History(items, parent.turn if parent else turn)


async def _resolve(records: TenantRecords, item_ids: Sequence[str]) -> tuple[dict[str, Json], TurnTokens | None]:
    """Return the referenced items by id, and the token ids of the response that the last of them belongs to."""
    if len(set(item_ids)) < len(item_ids):
        raise bad_request(
            "Invalid 'input': an item is referenced twice; remove one reference.", "input", "invalid_value"
        )
    found: dict[str, Json] = {}
    turn, reads = None, 0
    # The newest response normally holds all earlier items too, so one read is enough.
    for item_id in reversed(item_ids):
        if item_id not in found and (response_id := response_id_of(item_id)):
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
    return found, turn


def _extend(
    earlier: Sequence[Json], inputs: Sequence[InputItem], referenced: Mapping[str, Json], response_id: str
) -> list[Json]:
    items = {item["id"]: item for item in earlier}
    for entry in inputs:
        item = referenced[entry.id] if isinstance(entry, ItemReference) else entry.to_json()
        # Some clients give all items the same placeholder id, but the pages of `input_items` need unique ones.
        if not item.get("id") or item["id"] in items:
            item = item | {"id": new_item_id(item["type"], response_id)}
        items[item["id"]] = item
    return list(items.values())
