"""Turn the tokens of one choice into events, and sum those up into the assistant's message. This does no I/O.

    token ids -> Detokenizer -> text -> OutputParser -> deltas -> StrictCalls -> StopMatcher -> the client's deltas

`generation` feeds each batch of tokens as it arrives, and a background response replays its stored tokens in the same
way.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from segue.contracts.v1.common_pb2 import PromptLogprobs, TokenLogprobs
from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.conversation.messages import Message, ToolCall, TurnTokens
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.grammars.validation import violated_keyword
from segue_ingress.inference.events import (
    Delta,
    Finished,
    FinishReason,
    Json,
    Logprob,
    ReasoningDelta,
    TextDelta,
    ToolCallArguments,
    ToolCallStart,
)
from segue_ingress.inference.request import InferenceRequest
from segue_ingress.inference.strict_calls import StrictCalls
from segue_ingress.inference.thinking import ThinkingBudget, ThinkingMeter
from segue_ingress.parsing.parser import OutputParser
from segue_ingress.parsing.stop_strings import StopMatcher
from segue_ingress.tokenizing.detokenizer import Detokenizer, TokenBytes

_MIN_LOGPROB = -9_999.0  # OpenAI's stand-in for minus infinity, which JSON lacks.


class ChoiceOutput:
    """The output of one choice so far. Call `feed` for each batch of tokens, then `finish` and `summarize`.

    Tokens are processed one at a time, so neither the events nor the token count depend on how they were batched.

    Args:
        request: Its stop strings and output options apply.
        plan: The formats of reasoning and tool calls that the parser expects.
        token_bytes: The model's vocabulary.
        stop_ids: The tokens that end the output.
        id_seed: The ids of tool calls are derived from this, so it must be unique to the choice.
        budget: The limit on reasoning, if there is one.

    Attributes:
        ids: The generated ids, up to and including the token that triggered a stop.
        logprobs: One entry for each of them, if requested.
        reasoning_tokens: The number of tokens up to the end of the reasoning.
        ended_by_text: Whether a stop string or a refused call has ended the output. Workers notice neither, so the
            caller must cancel the request.
        thinking: Counts the reasoning's tokens against the budget, if there is one.
    """

    def __init__(
        self,
        request: InferenceRequest,
        plan: OutputPlan,
        token_bytes: TokenBytes,
        stop_ids: Collection[int],
        id_seed: str = "",
        budget: ThinkingBudget | None = None,
    ) -> None:
        self.ids: list[int] = []
        self.logprobs: list[Logprob] = []
        self.reasoning_tokens = 0
        self.ended_by_text = False
        self.thinking = ThinkingMeter(budget, plan, token_bytes) if budget else None
        self._request = request
        self._skips_special_tokens = request.skip_special_tokens is not False
        self._token_bytes = token_bytes
        self._stop_ids = frozenset(stop_ids)
        self._marker_texts = {token: marker for marker, token in plan.marker_ids.items()}
        self._detokenizer = Detokenizer(token_bytes)
        self._parser = OutputParser(plan, id_seed)
        self._strict_calls = StrictCalls(plan.tools)
        self._has_strict_tools = any(tool.strict for tool in plan.tools.values())
        self._constraint = plan.constraint
        self._keyword_violated_by_content: str | None = None
        self._stop_strings = StopMatcher(request.stop, include_stop=request.include_stop_str_in_output)
        self._ended_by_token = False
        self._content: list[str] = []
        self._reasoning: list[str] = []
        self._calls: list[tuple[ToolCallStart, list[str]]] = []  # Each with the pieces of its arguments.
        # For `turn_ids`: {1: 30, 2: 55} says that the first call's markup ended after 30 tokens, the second's after 55.
        self._call_ends: dict[int, int] = {}

    def feed(self, tokens: Sequence[int], logprobs: Sequence[TokenLogprobs] = ()) -> Iterator[Delta]:
        """Yield the deltas of each token in order, up to a stop. If requested, `logprobs` has an entry for each."""
        request = self._request
        parser = self._parser
        for position, token in enumerate(tokens):
            # A worker generates at least one token, which is dropped if the client asked for none.
            if self._ended_by_token or self.ended_by_text or request.max_tokens == 0:
                return

            self.ids.append(token)
            if position < len(logprobs):
                item = logprobs[position]
                self.logprobs.append(_logprob(self._token_bytes, token, item.logprob, item.top_ids, item.top_logprobs))
            self._ended_by_token = token in self._stop_ids

            # A token that the thinking budget has inserted must end the reasoning, even inside a code fence.
            if self.thinking and self.thinking.closing:
                parser.expect_reasoning_end()
            deltas = [] if self._ended_by_token else self._parse(token)
            if self.thinking:
                self.thinking.count(token, in_reasoning=parser.in_reasoning)
            if self._has_strict_tools:
                deltas = self._strict_calls.check(deltas)
            if request.stop:
                deltas = self._apply_stop_strings(deltas)

            self._record(deltas)
            if parser.after_block and not self._strict_calls.retracted:
                self._call_ends.setdefault(len(self._calls), len(self.ids))
            self.ended_by_text = (
                parser.stopped or self._strict_calls.retracted or self._stop_strings.matched is not None
            )
            yield from deltas

    def finish(self) -> list[Delta]:
        """Return the deltas of the text that is still buffered when generation ends."""
        if self._stop_strings.matched is not None or self._strict_calls.retracted:
            return []
        request = self._request
        parser = self._parser
        stop_token = self.ids[-1] if self._ended_by_token else None
        is_special = stop_token in self._token_bytes.special_ids
        # The model has finished its answer only if it wrote a stop token of its own, and not one of the client's.
        may_end_turn = is_special and stop_token not in self._marker_texts
        stopped_by_client = stop_token in request.stop_token_ids and not may_end_turn
        cut_short = stop_token is None or stopped_by_client
        rest = self._strict_calls.check(parser.feed(self._detokenizer.finish()) + parser.finish(cut_short=cut_short))

        # The parser has not seen the stop token. Append its text if the client asked for that.
        is_skipped = is_special and self._skips_special_tokens
        is_shown = request.include_stop_str_in_output and not is_skipped
        if stop_token is not None and is_shown and not self._call_incomplete:
            rest += _as_deltas(self._token_bytes.spelling(stop_token).decode(errors="replace"))

        deltas = self._apply_stop_strings(rest) + _as_deltas(self._stop_strings.finish())
        self._record(deltas)
        if isinstance(self._constraint, JsonSchema) and self._constraint.strict:
            self._keyword_violated_by_content = violated_keyword("".join(self._content), self._constraint.schema)
        return deltas

    def abort(self) -> list[Delta]:
        """Return the deltas that must precede an error, which retract an open tool call. This replaces `finish`."""
        return [] if self.ended_by_text else self._parser.abort()

    def summarize(
        self,
        prompt_tokens: int,
        cached_tokens: int,
        details: Json,
        prompt_logprobs: Sequence[Logprob] = (),
        turn_tokens: TurnTokens | None = None,
    ) -> Finished:
        """Return the choice's last event, after `finish`. The arguments are attributes of that event."""
        return Finished(
            message=self.message,
            finish_reason=self.finish_reason,
            retracted=self._call_incomplete and self._stop_strings.matched is None,
            doubtful=self._strict_calls.retracted or (self._parser.stopped and self._parser.call_incomplete),
            violated_keyword=self._strict_calls.violated_keyword or self._keyword_violated_by_content,
            stop_reason=self.stop_reason,
            token_ids=self.ids,
            logprobs=self.logprobs,
            prompt_tokens=prompt_tokens,
            cached_tokens=cached_tokens,
            reasoning_tokens=self.reasoning_tokens,
            details=details,
            prompt_logprobs=prompt_logprobs,
            turn_tokens=turn_tokens,
        )

    def turn_ids(self, stop_ids: Sequence[int]) -> list[int]:
        """Return the ids that stand for `message` in the chat's later prompts. Normally these are all generated ids.

        If the parser stopped at a surplus tool call, `ids` ends with the beginning of a call that the client never
        sees. In a message without content, the first of `stop_ids` then takes the place of that beginning:

            ids       <tool_call> ... </tool_call> <tool_call> ...
            result    <tool_call> ... </tool_call> <|im_end|>
        """
        last_call_end = self._call_ends.get(len(self._calls))
        if self._parser.stopped and last_call_end and not self._content:
            return [*self.ids[:last_call_end], *stop_ids[:1]]
        return self.ids

    @property
    def message(self) -> Message:
        """The sum of the events so far."""
        calls = tuple(ToolCall(start.id, start.name, "".join(arguments)) for start, arguments in self._calls)
        return Message("assistant", "".join(self._content), calls, reasoning="".join(self._reasoning) or None)

    @property
    def finish_reason(self) -> FinishReason:
        """OpenAI's `finish_reason`, valid after `finish`. An incomplete call or invalid content gives "length"."""
        if self._stop_strings.matched is not None:
            return "stop"
        reached_limit = not self._ended_by_token and not self._parser.stopped
        if reached_limit or self._call_incomplete or self._keyword_violated_by_content:
            return "length"
        return "tool_calls" if self._calls else "stop"

    @property
    def stop_reason(self) -> str | int | None:
        """The client's stop string or stop token that ended the output, if any."""
        if self._ended_by_token and self.ids[-1] in self._request.stop_token_ids:
            return self.ids[-1]
        return self._stop_strings.matched

    @property
    def _call_incomplete(self) -> bool:
        return self._parser.call_incomplete or self._strict_calls.retracted

    def _parse(self, token: int) -> list[Delta]:
        """Pass a token to the parser: as a control token if it is a marker such as `<think>`, and otherwise as text."""
        parser = self._parser
        detokenizer = self._detokenizer
        token_bytes = self._token_bytes
        marker = self._marker_texts.get(token)
        if marker:  # The detokenizer may hold the bytes of an unfinished character, which precede the marker.
            return parser.feed(detokenizer.finish()) + parser.feed_control_token(marker)
        if token in token_bytes.special_ids and self._skips_special_tokens:
            # The parser drops such a token, except within a call's arguments.
            return parser.feed_control_token(token_bytes.spelling(token).decode())
        return parser.feed(detokenizer.feed(token, spell_special=True))

    def _apply_stop_strings(self, deltas: list[Delta]) -> list[Delta]:
        """Return the deltas up to a stop string, which only content can contain."""
        passed: list[Delta] = []
        for delta in deltas:
            if self._stop_strings.matched is not None:
                break
            if isinstance(delta, TextDelta):
                may_stop = len(self.ids) > self._request.min_tokens
                passed += _as_deltas(self._stop_strings.feed(delta.text, may_stop=may_stop))
            else:  # The content is interrupted, so the text that the matcher has held back can begin no stop string.
                passed += [*_as_deltas(self._stop_strings.finish()), delta]
        return passed

    def _record(self, deltas: list[Delta]) -> None:
        """Add deltas to the message."""
        for delta in deltas:
            if isinstance(delta, TextDelta):
                self._content.append(delta.text)
            elif isinstance(delta, ReasoningDelta):
                self._reasoning.append(delta.text)
                self.reasoning_tokens = len(self.ids)
            elif isinstance(delta, ToolCallArguments):
                _, arguments = self._calls[delta.index]
                arguments.append(delta.text)
            else:
                self._calls.append((delta, []))


def _as_deltas(text: str) -> list[Delta]:
    return [TextDelta(text)] if text else []


def decode_prompt_logprobs(token_bytes: TokenBytes, prompt: Sequence[int], packed: PromptLogprobs) -> list[Logprob]:
    """Return an entry for each token of the prompt but the first.

    `packed` must not be empty. Its `top_ids` and `top_logprobs` are row-major, of shape [tokens, alternatives].
    """
    width = len(packed.top_ids) // len(packed.logprobs)
    entries = []
    for row, (token, logprob) in enumerate(zip(prompt[1:], packed.logprobs, strict=False)):
        top = slice(row * width, (row + 1) * width)
        entries.append(_logprob(token_bytes, token, logprob, packed.top_ids[top], packed.top_logprobs[top]))
    return entries


def _logprob(
    token_bytes: TokenBytes, token: int, logprob: float, top_ids: Sequence[int] = (), top_logprobs: Sequence[float] = ()
) -> Logprob:
    top: tuple[Logprob, ...] = ()
    if top_ids:
        alternatives = zip(top_ids, top_logprobs, strict=False)
        top = tuple(_logprob(token_bytes, top_id, top_logprob) for top_id, top_logprob in alternatives)
    return Logprob(token, token_bytes.spelling(token), max(_MIN_LOGPROB, logprob), top)
