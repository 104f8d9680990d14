r"""Decide when a choice has used up its thinking budget, and which tokens then close its reasoning.

With a budget of four tokens:

    the model generates    <think> Let me see
    the ingress inserts                       \n</think>
    the model continues                                  The answer is ...

`ChoiceOutput` counts each token in a `ThinkingMeter`. Once the meter's `closing` is not empty, the router client ends
the slice and appends those tokens as if the model had generated them. Routers and workers thus need not know about
budgets (docs/api/tools.md, "Thinking budgets"). This module does no I/O.
"""

from __future__ import annotations

import codecs
from dataclasses import dataclass

from segue_ingress.conversation.formats import find_markers
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.tokenizing.detokenizer import TokenBytes
from segue_ingress.tokenizing.tokenizer import ModelTokenizer

_ANSWER_DIVISOR = 8  # An eighth of the output limit is kept for the answer.
_MAX_OVERRUN_TOKENS = 32  # The reasoning may exceed its budget by this much, to finish a character or a marker.
_RECENT_BYTES = 64  # This is longer than any marker, such as `</think>`.


@dataclass(frozen=True)
class ThinkingBudget:
    """The limits of a request's reasoning. Background responses store this, so its fields keep their names.

    Attributes:
        tokens: The most tokens of all blocks of reasoning together.
        last_position: The length of the output at which reasoning must end, to leave tokens for the answer.
        closing: The tokens that end a block of reasoning.
        final_closing: Replaces `closing` if the model reasons again after its reasoning was closed. If the model's
            format has a text that opens the content, that text follows, so that the model cannot reason a third time.
        line_break: The tokens that precede either, unless the reasoning ends with a line break already. It is empty if
            the model writes none there.
    """

    tokens: int
    last_position: int
    closing: tuple[int, ...]
    final_closing: tuple[int, ...]
    line_break: tuple[int, ...]


async def plan_budget(tokenizer: ModelTokenizer, plan: OutputPlan, tokens: int, output_limit: int) -> ThinkingBudget:
    """Return a request's thinking budget. Raises as `ModelTokenizer.encode` does.

    With an output limit of 800, and two tokens for a line break and `</think>`, the reasoning must end at position
    800 - 100 - 2 = 698.

    Args:
        plan: The answer's format. Its `reasoning` has the markers around reasoning and must be set, and its
            `marker_ids` has the ids of the markers that are single tokens.
        tokens: The client's limit on reasoning.
        output_limit: The most tokens of the whole output.
    """
    assert plan.reasoning is not None

    async def encode(text: str) -> tuple[int, ...]:
        return (plan.marker_ids[text],) if text in plan.marker_ids else tuple(await tokenizer.encode(text))

    end = plan.reasoning.end
    opening = "" if plan.forced else plan.call_format.content_opening  # A forced answer has only tool calls.
    closing = await encode(end)
    line_break = await encode("\n") if tokenizer.line_break_ends_reasoning else ()
    last_position = output_limit - output_limit // _ANSWER_DIVISOR - len(line_break) - len(closing)
    final_closing = await encode(end + opening) if opening else closing
    return ThinkingBudget(tokens, last_position, closing, final_closing, line_break)


class ThinkingMeter:
    """One choice's use of its budget. It depends only on the tokens so far, so replaying them restores it."""

    def __init__(self, budget: ThinkingBudget, plan: OutputPlan, token_bytes: TokenBytes) -> None:
        assert plan.reasoning is not None
        self.budget = budget
        self._token_bytes = token_bytes
        self._partial_markers = (*_prefixes(plan.reasoning.start, plan), *_prefixes(plan.reasoning.end, plan))
        self._in_reasoning = plan.reasoning_open
        self._position = 0  # The length of the output.
        self._reasoning_tokens = 0
        self._overrun = 0  # The tokens since the current reasoning went over the budget.
        self._was_closed = False  # Whether earlier reasoning has ended over the budget.
        self._recent_bytes = b""  # The end of the output's text.
        # The tokens of a closing that has begun and are still to come. A background response may be taken over here.
        self._rest_of_closing: tuple[int, ...] = ()

    def count(self, token: int, *, in_reasoning: bool) -> None:
        """Record the next token, and whether the output is inside its reasoning after it."""
        closing = self.closing
        self._rest_of_closing = closing[1:] if closing[:1] == (token,) else ()

        if self._is_over_budget:
            self._overrun += 1
            if not in_reasoning:
                self._was_closed = True
        else:
            self._overrun = 0

        self._in_reasoning = in_reasoning
        self._position += 1
        if in_reasoning:
            self._reasoning_tokens += 1
        self._recent_bytes = (self._recent_bytes + self._token_bytes.spelling(token))[-_RECENT_BYTES:]

    @property
    def tokens_left(self) -> int:
        """The tokens after which the reasoning will be over the budget, or 0 if no reasoning is expected now."""
        expects_reasoning = self._in_reasoning or self._position == 0
        return max(0, self._remaining) if expects_reasoning else 0

    @property
    def closing(self) -> tuple[int, ...]:
        """The tokens that must come next, if any."""
        if self._rest_of_closing:
            return self._rest_of_closing
        if not self._is_over_budget:
            return ()
        # A grammar would reject the closing tokens in the middle of a character or a marker.
        if self._is_inside_character_or_marker() and self._overrun < _MAX_OVERRUN_TOKENS:
            return ()
        line_break = () if self._recent_bytes.endswith(b"\n") else self.budget.line_break
        return line_break + (self.budget.final_closing if self._was_closed else self.budget.closing)

    @property
    def _remaining(self) -> int:
        return min(self.budget.tokens - self._reasoning_tokens, self.budget.last_position - self._position)

    @property
    def _is_over_budget(self) -> bool:
        return self._in_reasoning and self._remaining <= 0

    def _is_inside_character_or_marker(self) -> bool:
        if self._recent_bytes.endswith(self._partial_markers):
            return True
        _, decoded_bytes = codecs.utf_8_decode(self._recent_bytes, "ignore")  # It stops at an unfinished character.
        return decoded_bytes < len(self._recent_bytes)


def _prefixes(marker: str, plan: OutputPlan) -> list[bytes]:
    """Return the texts with which an output can end in the middle of a marker.

    For `</think>`, these are `<`, `</` and so on up to `</think`. If the marker is a single token, there are none.
    """
    first = find_markers(marker)[0]  # A marker may consist of several tags, of which this is the first.
    shortest = len(first) if first in plan.marker_ids else 1  # An output cannot end inside a single token.
    return [marker[:end].encode() for end in range(shortest, len(marker))]
