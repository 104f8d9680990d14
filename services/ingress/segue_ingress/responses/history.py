"""Assemble a request's conversation from its previous response, its item references and its own input."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, groupby, pairwise, takewhile

from segue.images import ImageRule
from segue_ingress.conversation.messages import TurnTokens
from segue_ingress.errors import ApiError, abbreviate, bad_request
from segue_ingress.inference.events import Json
from segue_ingress.limits import offload
from segue_ingress.responses.items import InputItem, ItemReference, image_entries, image_of, role_of, text_of
from segue_ingress.responses.records import TenantRecords, is_running, new_item_id, response_id_of

_MAX_REFERENCED_RESPONSES = 32
_CUTS_PER_CONTEXT = 3
_MARKUP_TOKENS = 12  # About what a chat template adds to an item.


@dataclass(frozen=True)
class History:
    """The items that a response answers, each with a unique id, and the stored token ids of their beginning."""

    items: list[Json]
    turn: TurnTokens | None

    @property
    def ends_in_mid_answer(self) -> bool:
        """Whether the last item is an unfinished assistant message, which is continued as in vLLM."""
        return any(item.get("role") == "assistant" and item["status"] != "completed" for item in self.items[-1:])

    def leading_system_bytes(self) -> int:
        """Return the size of the text of the leading system items, which no cut drops."""
        leading = takewhile(lambda item: role_of(item) == "system", self.items)
        return sum(len(text_of(item).encode()) for item in leading)

    def cut_at(self, index: int) -> History:
        """Drop the items before `index`, except leading system items, tools and the user's turn before a tool loop."""
        roles = [role_of(item) for item in self.items]
        lead = next((i for i, role in enumerate(roles) if role != "system"), index)
        task: list[int] = []
        if next((role for role in roles[index:] if role != "system"), "user") != "user":
            runs = (list(run) for _, run in groupby(range(index), lambda i: roles[i] in ("user", "system")))
            task = next((run for run in reversed(list(runs)) if any(roles[i] == "user" for i in run)), [])
        tools = (i for i in range(index) if self.items[i]["type"] == "additional_tools")
        stay = sorted({*range(min(lead, index)), *task, *tools})
        return History([self.items[i] for i in stay] + self.items[index:], self.turn)

    def cuts(self, room_bytes: float, bytes_per_token: float, image_rule: ImageRule | None = None) -> list[int]:
        """Return the indexes at which `truncation: auto` may cut, in order and beginning with 0.

        Each new cut costs a full prefill. The cuts therefore lie on a grid that is measured from the history's start,
        so the first one that fits stays the same while the history grows. A turn that is longer than the grid's spacing
        has a cut on both sides, and the last turn has one as a last resort.
        """

        def size(item: Json) -> float:
            images = map(image_of, image_entries(item))
            tokens = sum(image_rule.tokens(image.width, image.height) for image in images) if image_rule else 0
            return len(text_of(item).encode()) + (_MARKUP_TOKENS + tokens) * bytes_per_token

        # Templates, clients and the response store all drop old reasoning, so it must not shift the grid.
        sizes = (0 if item["type"] == "reasoning" else size(item) for item in self.items)
        offsets = [0, *accumulate(sizes)]
        spoken = [(i, role) for i, item in enumerate(self.items) if (role := role_of(item)) != "system"]
        # System items go with the turn that follows them.
        starts = [i + 1 for (i, a), (_, b) in pairwise(spoken) if b == "user" or (a, b) == ("tool", "assistant")]
        spacing = max(1, (room_bytes - offsets[spoken[0][0] if spoken else 0]) / _CUTS_PER_CONTEXT)
        marks = [offsets[i] / spacing for i in (0, *starts, -1)]
        turns = zip(starts, marks, marks[1:], marks[2:], strict=False)
        return sorted({0, *(i for i, last, at, end in turns if int(last) < int(at) or end - at >= 1), *starts[-1:]})


async def load_history(
    records: TenantRecords, previous_id: str | None, inputs: Sequence[InputItem], response_id: str
) -> History:
    """Return the items of the response `previous_id`, followed by `inputs`.

    Raises:
        ApiError: 400 or 404 for a bad item reference or an unusable parent, and otherwise as `TenantRecords.load`.
    """
    parent = await records.load(previous_id, "previous_response_id") if previous_id else None
    if parent and is_running(parent.response):
        message = (
            f"Invalid 'previous_response_id': {previous_id} is still running, or was lost; wait for its end, cancel "
            "it, or send the whole conversation as input."
        )
        raise bad_request(message, "previous_response_id", "invalid_value")
    if parent and (reason := parent.response.get("segue", {}).get("not_stored")):
        raise bad_request(f"Invalid 'previous_response_id': {reason}", "previous_response_id", "invalid_value")
    earlier = parent.items if parent else []
    referenced, turn = await _resolve(records, [item.id for item in inputs if isinstance(item, ItemReference)])
    items = await offload(lambda: _extend(earlier, inputs, referenced, response_id), inline=records.is_small)
    return History(items, parent.turn if parent else turn)


async def _resolve(records: TenantRecords, item_ids: Sequence[str]) -> tuple[dict[str, Json], TurnTokens | None]:
    """Return the referenced items by id, and the token ids of the response that the last of them belongs to."""
    if len(set(item_ids)) < len(item_ids):
        raise bad_request(
            "Invalid 'input': an item is referenced twice; remove one reference.", "input", "invalid_value"
        )
    found: dict[str, Json] = {}
    turn = None
    reads = 0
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
