"""Turn the tokens of one choice into events, and sum those up into the assistant's message. This does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from segue.contracts.v1.common_pb2 import TokenLogprobs
from segue_ingress.inference.events import (
    Delta,
    FinishReason,
    Logprob,
    ReasoningDelta,
    TextDelta,
    Tokens,
    ToolCallArguments,
    ToolCallStart,
)
from segue_ingress.inference.request import InferenceRequest
from segue_ingress.text.detokenizer import TokenBytes
from segue_ingress.text.messages import Message, ToolCall
from segue_ingress.text.output import OutputText
from segue_ingress.tools.parser import OutputParser
from segue_ingress.tools.plan import OutputPlan

_MIN_LOGPROB = -9_999.0  # OpenAI's stand-in for minus infinity, which JSON lacks.


class ChoiceOutput:
    """The output of one choice so far."""

    def __init__(
        self, request: InferenceRequest, plan: OutputPlan, token_bytes: TokenBytes, stop_ids: Collection[int]
    ) -> None:
        self.text = OutputText(
            token_bytes,
            () if plan.forced else request.stop,  # They could match a call's markup, which the client never sees.
            stop_ids,
            min_tokens=request.min_tokens,
            include_stop=request.include_stop_str_in_output,
            visible_special_ids=plan.marker_ids.values() if request.skip_special_tokens else token_bytes.special_ids,
        )
        self.parser = OutputParser(plan)
        self.logprobs: list[Logprob] = []
        self.reasoning_tokens = 0
        self._request = request
        self._token_bytes = token_bytes
        self._content: list[str] = []
        self._reasoning: list[str] = []
        self._calls: list[tuple[ToolCallStart, list[str]]] = []
        self._tokens_by_call_count: dict[int, int] = {}

    def feed(self, tokens: Sequence[int], logprobs: Sequence[TokenLogprobs]) -> list[Tokens | Delta]:
        """Return the events of new tokens, one token at a time so that they do not depend on batching."""
        events: list[Tokens | Delta] = []
        for position, token in enumerate(tokens):
            if self.text.stopped or self.parser.stopped or self._request.max_tokens == 0:
                break
            decoded = decode_logprobs(self._token_bytes, [token], logprobs[position : position + 1]) if logprobs else []
            self.logprobs += decoded
            events += [Tokens([token], decoded), *self._record(self.parser.feed(self.text.feed([token])))]
            if self.parser.after_block and not self._request.stop:  # Stop strings make the text lag behind the ids.
                self._tokens_by_call_count.setdefault(len(self._calls), len(self.text.ids))
        return events

    def turn_ids(self, stop_ids: Sequence[int]) -> list[int]:
        """Return the ids that stand for `message` in later prompts. A stop token replaces a surplus tool call."""
        end = self._tokens_by_call_count.get(len(self._calls))
        if self.parser.stopped and end and not self._content:
            return [*self.text.ids[:end], *stop_ids[:1]]
        return self.text.ids

    def finish(self) -> list[Delta]:
        """Return the events of the text that is still buffered when generation ends."""
        return self._record(self.parser.feed(self.text.finish()) + self.parser.finish())

    @property
    def message(self) -> Message:
        """The sum of the events so far."""
        calls = tuple(ToolCall(start.id, start.name, "".join(arguments)) for start, arguments in self._calls)
        return Message("assistant", "".join(self._content), calls, reasoning="".join(self._reasoning) or None)

    @property
    def finish_reason(self) -> FinishReason:
        ended_by_model = self.parser.stopped or (self.text.stopped and self.text.stop_string is None)
        return "tool_calls" if self._calls and ended_by_model else self.text.finish_reason

    @property
    def stop_reason(self) -> str | int | None:
        """The client's stop string or stop token that ended the output, if any."""
        if self.text.stopped and self.text.ids[-1] in self._request.stop_token_ids:
            return self.text.ids[-1]
        return self.text.stop_string

    def _record(self, deltas: list[Delta]) -> list[Delta]:
        for delta in deltas:
            match delta:
                case TextDelta():
                    self._content.append(delta.text)
                case ReasoningDelta():
                    self._reasoning.append(delta.text)
                    self.reasoning_tokens = len(self.text.ids)
                case ToolCallStart():
                    self._calls.append((delta, []))
                case ToolCallArguments():
                    self._calls[delta.index][1].append(delta.text)
        return deltas


def decode_logprobs(token_bytes: TokenBytes, ids: Sequence[int], reported: Sequence[TokenLogprobs]) -> list[Logprob]:
    """Pair tokens with their bytes and the worker's log probabilities. Without any of those, the result is empty."""

    def entry(token: int, logprob: float, top: Sequence[Logprob] = ()) -> Logprob:
        return Logprob(token, token_bytes.spelling(token), max(_MIN_LOGPROB, logprob), top)

    return [
        entry(token, item.logprob, tuple(map(entry, item.top_ids, item.top_logprobs)))
        for token, item in zip(ids, reported, strict=False)
    ]
