"""The three formats of log probabilities: those of chats and of completions, and vLLM's `prompt_logprobs`.

With `as_ids`, a token is written as `token_id:123`, because all tokens that are only a part of a character have the
same text, U+FFFD.
"""

from __future__ import annotations

import codecs
from collections.abc import Sequence

from segue_ingress.inference.events import Json, Logprob


def chat_logprobs(tokens: Sequence[Logprob], as_ids: bool) -> Json:
    """Return the `logprobs` of a chat's choice or chunk."""

    def entry(token: Logprob) -> Json:
        return {"token": _label(token, as_ids), "logprob": token.logprob, "bytes": list(token.data)}

    content = [entry(token) | {"top_logprobs": [entry(other) for other in token.top]} for token in tokens]
    return {"content": content, "refusal": None}


class CompletionLogprobs:
    """Format the tokens of one completion, keeping track of their offsets in its text."""

    def __init__(self, as_ids: bool) -> None:
        self._as_ids = as_ids
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._offset = 0

    def format(self, tokens: Sequence[Logprob]) -> Json:
        """Return the `logprobs` of the next tokens."""
        return {
            "tokens": [_label(token, self._as_ids) for token in tokens],
            "token_logprobs": [token.logprob for token in tokens],
            "top_logprobs": [self._top(token) for token in tokens],
            "text_offset": [self._advance(token) for token in tokens],
        }

    def format_echo(self, first: Logprob, rest: Sequence[Logprob], *, first_is_shown: bool) -> Json:
        """Like `format`, from the start of a prompt, whose first token has no probability and may be hidden."""
        if first_is_shown:
            self._advance(first)
        # The first token's entry in each list. It is None in the two lists of probabilities.
        head = {"tokens": _label(first, self._as_ids), "text_offset": 0}
        return {name: [head.get(name), *values] for name, values in self.format(rest).items()}

    def _top(self, token: Logprob) -> dict[str, float]:
        top: dict[str, float] = {}
        for other in (*token.top, token):
            top.setdefault(_label(other, self._as_ids), other.logprob)  # Of equal labels, the likeliest stays.
        return top

    def _advance(self, token: Logprob) -> int:
        """Return the offset in characters at which a token begins, and move past the token."""
        start = self._offset
        self._offset += len(self._decoder.decode(token.data))
        return start


def prompt_logprobs(tokens: Sequence[Logprob]) -> list[Json | None]:
    """Return vLLM's `prompt_logprobs`. A prompt token that is not among the most likely has no `rank`."""

    def position(token: Logprob) -> Json:
        # If the token is among the most likely, its ranked entry replaces the first one.
        ranked: list[tuple[int | None, Logprob]] = [(None, token), *enumerate(token.top, 1)]
        return {
            str(item.id): {"logprob": item.logprob, "rank": rank, "decoded_token": item.text} for rank, item in ranked
        }

    return [None, *map(position, tokens)]


def _label(token: Logprob, as_ids: bool) -> str:
    return f"token_id:{token.id}" if as_ids else token.text
