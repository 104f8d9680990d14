"""Decide when a choice has used up its thinking budget, and which tokens then close its reasoning.

The router client appends those tokens as if the model had generated them, so routers, workers and the readers of a
background response need not know about budgets (docs/api/tools.md, "Thinking budgets"). This module does no I/O.
"""

from __future__ import annotations

import codecs
from dataclasses import dataclass

from segue_ingress.conversation.formats import find_markers
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.tokenizing.detokenizer import TokenBytes
from segue_ingress.tokenizing.tokenizer import ModelTokenizer

_ANSWER_DIVISOR = 8  # An eighth of the output limit is kept for the answer.
_MAX_OVERRUN_TOKENS = 32  # to finish a character or a marker
_TAIL_BYTES = 64  # longer than any marker


@dataclass(frozen=True)
class ThinkingBudget:
    """The limits of a request's reasoning.

    Attributes:
        tokens: The most tokens of all its thoughts together.
        last_position: The length of the output from which on the rest is kept for the answer.
        closing: The tokens that end a thought.
        final_closing: Replaces `closing` if the model reasons again. It also begins the content, if the format can.
    """

    tokens: int
    last_position: int
    closing: tuple[int, ...]
    final_closing: tuple[int, ...]


async def plan_budget(tokenizer: ModelTokenizer, plan: OutputPlan, tokens: int, output_limit: int) -> ThinkingBudget:
    """Return the budget of a plan that has reasoning. Raises as `ModelTokenizer.encode` does."""
    assert plan.reasoning is not None

    async def encode(text: str) -> tuple[int, ...]:
        return (plan.marker_ids[text],) if text in plan.marker_ids else tuple(await tokenizer.encode(text))

    end = plan.reasoning.end
    opening = "" if plan.forced else plan.call_format.content_opening
    closing = await encode(end)
    last_position = output_limit - output_limit // _ANSWER_DIVISOR - len(closing)
    return ThinkingBudget(tokens, last_position, closing, await encode(end + opening) if opening else closing)


class ThinkingMeter:
    """One choice's use of its budget. It depends only on the tokens so far, so replaying them restores it."""

    def __init__(self, budget: ThinkingBudget, plan: OutputPlan, token_bytes: TokenBytes) -> None:
        assert plan.reasoning is not None
        self.budget = budget
        self._token_bytes = token_bytes
        self._in_reasoning = plan.reasoning_open
        self._position = self._spent = self._overrun = 0
        self._was_closed = False
        self._tail = b""
        self._cut_markers = (*_prefixes(plan.reasoning.start, plan), *_prefixes(plan.reasoning.end, plan))

    def count(self, token: int, *, in_reasoning: bool) -> None:
        """Record the next token, and whether the output is inside its reasoning after it."""
        self._overrun = self._overrun + 1 if self._is_over else 0
        self._was_closed |= self._is_over and not in_reasoning
        self._in_reasoning = in_reasoning
        self._position += 1
        self._spent += in_reasoning
        self._tail = (self._tail + self._token_bytes.spelling(token))[-_TAIL_BYTES:]

    @property
    def tokens_left(self) -> int:
        """The tokens after which the current or first thought will be over the budget, or 0 if there is no such end."""
        return max(0, self._remaining) if self._in_reasoning or not self._position else 0

    @property
    def closing(self) -> tuple[int, ...]:
        """The tokens that must come next, if any. They wait for the end of a character or marker, as grammars do."""
        if not self._is_over:
            return ()
        is_cut = self._tail.endswith(self._cut_markers) or codecs.utf_8_decode(self._tail, "ignore")[1] < len(
            self._tail
        )
        if is_cut and self._overrun < _MAX_OVERRUN_TOKENS:
            return ()
        return self.budget.final_closing if self._was_closed else self.budget.closing

    @property
    def _remaining(self) -> int:
        return min(self.budget.tokens - self._spent, self.budget.last_position - self._position)

    @property
    def _is_over(self) -> bool:
        return self._in_reasoning and self._remaining <= 0


def _prefixes(marker: str, plan: OutputPlan) -> list[bytes]:
    """Return the texts with which an output can end in the middle of a marker."""
    first = find_markers(marker)[0]
    return [marker[:end].encode() for end in range(len(first) if first in plan.marker_ids else 1, len(marker))]
