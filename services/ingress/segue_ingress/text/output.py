"""Turn a stream of generated token ids into response text, applying stop tokens and stop strings."""

from __future__ import annotations

from collections.abc import Collection, Container, Sequence
from typing import Literal

from segue_ingress.text.detokenizer import Detokenizer, TokenBytes
from segue_ingress.text.stop_strings import StopMatcher

FinishReason = Literal["stop", "length"]


class OutputText:
    """The output of one choice.

    Tokens are processed one at a time, so the text and the token count do not depend on how they were batched.

    Args:
        token_bytes: The model's vocabulary.
        stop_strings: Texts that end the output.
        stop_ids: Tokens that end the output.
        min_tokens: A stop string that ends within this many tokens is ordinary text.
        include_stop: Whether the text includes the stop string or stop token.
        visible_special_ids: The special tokens that are spelt out.

    Attributes:
        ids: The generated ids, up to and including the one that triggered a stop.
        stopped: Whether a stop token or stop string was seen.
    """

    def __init__(
        self,
        token_bytes: TokenBytes,
        stop_strings: Sequence[str],
        stop_ids: Collection[int],
        *,
        min_tokens: int = 0,
        include_stop: bool = False,
        visible_special_ids: Container[int] = (),
    ) -> None:
        self._detokenizer = Detokenizer(token_bytes, visible_special_ids)
        self._matcher = StopMatcher(stop_strings, include_stop=include_stop)
        self._min_tokens = min_tokens
        self._include_stop = include_stop
        self._stop_ids = frozenset(stop_ids)
        self._pieces: list[str] = []
        self.ids: list[int] = []
        self.stopped = False

    def feed(self, tokens: Sequence[int]) -> str:
        """Consume tokens and return the new text that is safe to send. Tokens after a stop are ignored."""
        visible = []
        for token in tokens:
            if self.stopped:
                break
            self.ids.append(token)
            is_stop_token = token in self._stop_ids
            if self._include_stop or not is_stop_token:
                visible.append(self._apply_stop_strings(self._detokenizer.feed(token)))
            self.stopped = self.stopped or is_stop_token
        return self._append("".join(visible))

    def finish(self) -> str:
        """Return the text that is still buffered when generation ends."""
        tail = self._matcher.feed(self._detokenizer.finish())
        self.stopped = self.stopped or self._matcher.matched is not None
        return self._append(tail + self._matcher.finish())

    @property
    def text(self) -> str:
        """All text returned by `feed` and `finish` so far."""
        return "".join(self._pieces)

    @property
    def stop_string(self) -> str | None:
        """The stop string that matched, if any."""
        return self._matcher.matched

    @property
    def finish_reason(self) -> FinishReason:
        """OpenAI's `finish_reason`, valid after `finish`."""
        return "stop" if self.stopped else "length"

    def _apply_stop_strings(self, text: str) -> str:
        visible = self._matcher.feed(text, may_stop=len(self.ids) > self._min_tokens) if text else ""
        self.stopped = self._matcher.matched is not None
        return visible

    def _append(self, text: str) -> str:
        if text:
            self._pieces.append(text)
        return text
