"""Turn the parts of an answer into the deltas that the client gets, leaving out the calls that it must not get.

The request's `OutputPlan` decides what becomes of a call:

- A call to an unknown tool is dropped if the plan is `exclusive` or has no tools.
- A second call ends the answer if the plan is not `parallel`, or if the call before it has invalid JSON.
- Under a grammar that forbids prose (`fully_constrained`), a small model may repeat its calls instead of ending its
  turn. A call is then held back for as long as it equals the beginning of an earlier one. It is sent as soon as it
  differs. If it is completed without differing, it ends the answer.
"""

from __future__ import annotations

import hashlib
from typing import NamedTuple

from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.parsing.arguments import is_json
from segue_ingress.parsing.deltas import Delta, ReasoningDelta, TextDelta, ToolCallArguments, ToolCallStart
from segue_ingress.parsing.retraction import retraction
from segue_ingress.parsing.sentinels import Sentinels


class SurplusCallError(Exception):
    """The model made a call that must not be returned, such as a second one without `parallel_tool_calls`."""


class _FinishedCall(NamedTuple):
    name: str
    arguments: str


class DeltaBuilder:
    """Collects the deltas of one choice.

    It is a `calls.CallListener`, so it receives `start_call`, `arguments` and `end_call` for each call. The first and
    the last of these raise `SurplusCallError` to end the answer.

    Args:
        plan: The expected shape of the answer.
        sentinels: Converts the characters that stand for control tokens back to text.
        id_seed: A text that is unique to the choice, from which the ids of its calls are derived.

    Attributes:
        call_incomplete: Whether the last call's JSON was left open.
    """

    def __init__(self, plan: OutputPlan, sentinels: Sentinels, id_seed: str) -> None:
        self.call_incomplete = False
        self._sentinels = sentinels
        self._id_seed = id_seed
        self._plan = plan
        self._deltas: list[Delta] = []
        self._unjoined_text: list[str] = []  # More text of the last delta. Joining each piece would be slow.
        self._calls: list[_FinishedCall] = []

        # The current call. Its name is None between calls, and during a call that is left out.
        self._name: str | None = None
        self._arguments: list[str] = []
        # The arguments of the earlier calls that it has equalled so far. While there are any, it is held back.
        self._possible_originals: list[str] = []
        self._compared_length = 0  # The number of characters of its arguments that have been compared with those.

    def pop_deltas(self) -> list[Delta]:
        """Return the deltas since the last time."""
        if self._unjoined_text:
            self._join_text()
        deltas = self._deltas
        self._deltas = []
        return deltas

    def reasoning(self, text: str) -> None:
        self._add(ReasoningDelta(self._sentinels.decode_markers(text)))

    def text(self, text: str) -> None:
        self._add(TextDelta(self._sentinels.decode_markers(text)))

    def start_call(self, name: str) -> None:
        plan = self._plan
        forwards_unknown_tools = bool(plan.tools) and not plan.exclusive
        if name not in plan.tools and not forwards_unknown_tools:
            return
        if self._calls:
            if not plan.parallel:
                raise SurplusCallError
            # After invalid JSON, this apparent call may be the rest of a string with an unescaped quote.
            if not is_json(self._calls[-1].arguments):
                raise SurplusCallError

        self._name = name
        self._arguments = []
        self._compared_length = 0
        self._possible_originals = []
        if plan.fully_constrained:
            self._possible_originals = [call.arguments for call in self._calls if call.name == name]
        if not self._possible_originals:
            self._send_call_so_far()

    def arguments(self, text: str) -> None:
        if self._name is None:
            return
        self._arguments.append(text)
        if not self._possible_originals:
            self._add(ToolCallArguments(len(self._calls), text))
            return

        offset = self._compared_length
        self._possible_originals = [earlier for earlier in self._possible_originals if earlier.startswith(text, offset)]
        self._compared_length += len(text)
        if not self._possible_originals:
            self._send_call_so_far()

    def end_call(self, *, complete: bool) -> None:
        if self._name is None:
            return
        if self._possible_originals:
            if complete:
                raise SurplusCallError
            self._send_call_so_far()  # It was truncated, and might still have differed.
            self._possible_originals = []
        if not complete:
            tool = self._plan.tools.get(self._name)
            self.arguments(retraction("".join(self._arguments), tool.schema if tool else {}))
        self._calls.append(_FinishedCall(self._name, "".join(self._arguments)))
        self._name = None
        self.call_incomplete = not complete

    def _send_call_so_far(self) -> None:
        assert self._name is not None
        index = len(self._calls)
        digest = hashlib.blake2b(f"{self._id_seed}/{index}".encode(), digest_size=12).hexdigest()
        self._join_text()
        self._deltas.append(ToolCallStart(index, f"call_{digest}", self._name))
        self._add(ToolCallArguments(index, "".join(self._arguments)))

    def _add(self, delta: TextDelta | ReasoningDelta | ToolCallArguments) -> None:
        """Append a delta, or merge it into the last one if they have the same type."""
        if self._deltas:
            if isinstance(self._deltas[-1], type(delta)):
                self._unjoined_text.append(delta.text)
                return
            self._join_text()
        if delta.text:
            self._deltas.append(delta)

    def _join_text(self) -> None:
        if not self._unjoined_text:
            return
        last = self._deltas[-1]
        assert not isinstance(last, ToolCallStart)  # `_add` collects pieces only for a delta with text.
        last.text += "".join(self._unjoined_text)
        self._unjoined_text.clear()
