"""Convert a conversation to prompt token ids: render it once, and tokenize only the text that is new.

An agent sends its whole history with every request. `build_chat_prompt` splits the rendered text into segments at
special tokens, and takes the ids of known segments from the tenant's token cache (`segments`).

Only the model's own ids for an answer match the workers' KV cache (`answers`). They are therefore carried from one
request to the next, and spliced into its prompt:

    request 1   | system | user | assistant: |  <- the model generates "Hi", and `cache_turn` stores those ids
    request 2   | system | user | assistant: Hi | user | assistant: |
                  cached   cached the stored ids  new    cached

A turn is a prompt together with its answer. Its ids pass through three stages:

1. Open. The prompt is known, and the model is still generating (`OpenTurn`).
2. Closed. `close_turn` has stored the ids as `TurnTokens`. The text that they stand for is not known yet, because the
   template's rendering of an answer depends on the messages after it.
3. Placed. The next prompt has repeated the turn, and `_place_turn` has found the segments that the ids replace.

A closed turn comes from this ingress's token cache, or from `Conversation.previous_turn` if the request continues a
stored response. Above, the cache has these entries for the first turn:

    stage    key                                                              ids
    closed   digest of `system user`, followed by the `reply_digest` of "Hi"  those of `assistant: Hi`
    placed   digest of `system user assistant: Hi`                            the same, as far as the text repeats them
"""

from __future__ import annotations

import sys
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import NamedTuple

from segue.token_ids import TokenIds
from segue_ingress.conversation.messages import Conversation, Message, TurnTokens
from segue_ingress.limits import PromptMeter, measure_objects, offload
from segue_ingress.templates.control_tokens import MARK
from segue_ingress.templates.images import REFERENCE, REFERENCE_START, images_of
from segue_ingress.tokenizing.answers import match_reply, reply_digest
from segue_ingress.tokenizing.inline_reasoning import extract_reasoning, may_have_inline_reasoning
from segue_ingress.tokenizing.pieces import Piece, next_excerpts
from segue_ingress.tokenizing.segments import Segments, chain_digest, encode_segments, text_digest
from segue_ingress.tokenizing.token_cache import CacheScope, ScopeTable, TokenCache
from segue_ingress.tokenizing.tokenizer import SMALL_ENCODING_CHARACTERS, LocalTokenizer, ModelTokenizer

# Work within these limits takes a few milliseconds. `ModelTokenizer.run` is told that it is `small`, and sends it to a
# child process in which it does not queue behind long prompts.
_SMALL_MESSAGES = 128
_SMALL_CHARACTERS = 1 << 14
_SMALL_RENDERED_CHARACTERS = 1 << 16
_SMALL_ANSWER_TOKENS = 2_048

_MAX_ANSWER_CHARACTERS = 1 << 20
_BYTES_PER_SEGMENT = 256  # An estimate for its position and its digests.
_RECENT_REPLIES = 3  # A client may add assistant messages of its own after the model's.

# The cache entry which records that a message has ended a prompt. The suffix sets its key apart from a segment's.
_SEEN = Piece(TokenIds(), length=0)
_SEEN_KEY_SUFFIX = b"?"


class NoChatTemplateError(ValueError):
    """The model has no chat template."""


@dataclass(frozen=True)
class OpenTurn:
    """The parts of a `ChatPrompt` that `close_turn` needs. A background response stores them in place of the text.

    Attributes:
        digest: Covers the tokenizer and the prompt's text.
        text_length: The number of characters in that text.
        last_segment: The digest of all text before the prompt's last segment, and the index of that segment's first id.
    """

    digest: bytes
    text_length: int
    last_segment: tuple[bytes, int]


@dataclass
class ChatPrompt:
    """A conversation, its text after the chat template, and its token ids."""

    conversation: Conversation
    text: str
    """The rendered text. It may contain lone surrogates for escapes and images, so clients get `plain_text`."""
    text_length: int
    """The number of its characters, which outlasts `drop_text`."""
    ids: TokenIds
    spliced_tokens: int
    """The number of ids up to the end of the last answer for which the model's own ids were found."""
    digest: bytes
    """Covers the tokenizer and the text."""
    last_segment: tuple[bytes, int]
    """The digest of all text before the last segment, and the index of its first id. The answer continues it."""

    def drop_text(self) -> None:
        """Free the rendered text, which generating does not need."""
        self.text = ""

    def plain_text(self, tokenizer: ModelTokenizer) -> str:
        """Return the text as valid Unicode, with the template's marker for each image."""
        text = self.text.replace(MARK, "")
        rule = tokenizer.image_rule
        return REFERENCE.sub(lambda _: rule.marker, text) if rule else text

    def open_turn(self, tokenizer: ModelTokenizer) -> OpenTurn | None:
        """Return the data with which to cache the answer's ids, or None if no later prompt can start with them."""
        conversation = self.conversation
        begins_new_turn = conversation.add_generation_prompt and not conversation.continue_final_message
        if not begins_new_turn or not tokenizer.split_pattern:
            return None
        return OpenTurn(self.digest, self.text_length, self.last_segment)


class _Rendered(NamedTuple):
    """A rendered conversation.

    Attributes:
        segments: Its text.
        replies: The index of each recent assistant message, by its `reply_digest`.
        new_segments: The ids of the new message's segment by its index, if it was tokenized in the same step.
    """

    segments: Segments
    replies: dict[bytes, int]
    new_segments: dict[int, Piece]


class _ClosedTurn(NamedTuple):
    """A closed turn, whose ids begin at the character `text_start` of its prompt.

    A stored response has the ids of the whole prompt. The token cache has them only from the last segment on.
    """

    tokens: TurnTokens
    text_start: int


class _PlacedTurn(NamedTuple):
    """The ids of a turn, which replace the `piece.length` characters that end at `Segments.bounds[end_bound]`."""

    end_bound: int
    piece: Piece


async def build_chat_prompt(
    tokenizer: ModelTokenizer,
    cache: TokenCache,
    scope: CacheScope,
    conversation: Conversation,
    meter: PromptMeter | None = None,
) -> ChatPrompt:
    """Render the conversation and tokenize the segments that are not cached.

    Args:
        tokenizer: The model's tokenizer, whose `run` calls a function in a child process.
        scope: The tenant's partition of the cache.
        conversation: The messages and tools.
        meter: Limits the prompt's tokens. Its `memory` is the share of the ingress's memory that the request holds.

    Raises:
        NoChatTemplateError: If the model has no chat template.
        TemplateRenderError: If the template rejects the conversation.
        ApiError: If the prompt exceeds the limits of `meter` or cannot be tokenized.
    """
    # Reasoning is extracted in this process: on the event loop if the request holds little memory, or else on a thread.
    if may_have_inline_reasoning(conversation, tokenizer):
        holds_little_memory = meter is None or meter.memory.is_small
        extract = partial(_extract_reasoning_and_measure, conversation, tokenizer)
        conversation, copied_bytes = await offload(extract, inline=holds_little_memory)
        if meter is not None:
            meter.memory.add(copied_bytes)

    is_quick = _is_quick_to_render(conversation)
    new_content = _take_new_content(cache, scope, conversation.messages)
    # The stored ids are not needed for rendering, and would be slow to send to the child process.
    rendered = await tokenizer.run(_render, replace(conversation, previous_turn=None), new_content, small=is_quick)
    segments = rendered.segments
    if meter is not None:
        meter.memory.add(sys.getsizeof(segments.text) + len(segments.prefix_digests) * _BYTES_PER_SEGMENT)

    # Place the closed turns. A turn from the cache is put back as a placed one, so later requests need not do this.
    answers: dict[int, Piece] = {}  # By the index in `segments.bounds` at which each ends.
    cached_turn = _find_cached_turn(cache.table(scope), rendered)
    if cached_turn is not None:
        placed = await _place_turn(tokenizer, conversation.messages, rendered, cached_turn)
        if placed is not None:
            answers[placed.end_bound] = placed.piece
            cache.put(scope, segments.prefix_digests[placed.end_bound], placed.piece)
    if conversation.previous_turn is not None:
        previous_turn = _ClosedTurn(conversation.previous_turn, text_start=0)
        placed = await _place_turn(tokenizer, conversation.messages, rendered, previous_turn)
        if placed is not None:
            answers[placed.end_bound] = placed.piece

    joined = await encode_segments(tokenizer, cache, scope, segments, answers, meter, rendered.new_segments)
    digest_before_last_segment = segments.prefix_digests[-2]  # The final digest covers the whole text.
    return ChatPrompt(
        conversation=conversation,
        text=segments.text,
        text_length=len(segments.text),
        ids=joined.ids,
        spliced_tokens=joined.spliced_tokens,
        digest=segments.prefix_digests[-1],
        last_segment=(digest_before_last_segment, joined.last_segment_start),
    )


def cache_turn(
    tokenizer: ModelTokenizer,
    cache: TokenCache,
    scope: CacheScope,
    prompt: ChatPrompt,
    reply: Message,
    generated: Sequence[int],
) -> TurnTokens | None:
    """Cache the ids of an answer. Call this before the response ends, or the next turn may miss.

    `reply` is the message sent to the client, and `generated` holds the model's ids including any stop token.

    Returns:
        The ids for use as `Conversation.previous_turn`, or None if no later prompt can start with them.
    """
    turn = prompt.open_turn(tokenizer)
    if turn is None:
        return None
    return close_turn(tokenizer, cache, scope, turn, prompt.conversation.messages, prompt.ids, reply, generated)


def close_turn(
    tokenizer: ModelTokenizer,
    cache: TokenCache,
    scope: CacheScope,
    turn: OpenTurn,
    messages: Sequence[Message],
    prompt_ids: TokenIds,
    reply: Message,
    generated: Sequence[int],
) -> TurnTokens:
    """Like `cache_turn`, for a prompt whose text is no longer in memory, as in a background response."""
    digest = reply_digest(reply, messages, tokenizer.call_format)
    tokens = TurnTokens(
        digest=chain_digest(turn.digest, digest),
        text_length=turn.text_length,
        ids=prompt_ids + generated,
        answer_tokens=len(generated),
    )

    # The cache already has the earlier segments, so it gets only the last one and the answer.
    prefix_digest, first_id = turn.last_segment
    cache.put(scope, prefix_digest + digest, replace(tokens, ids=tokens.ids[first_id:]))
    return tokens


def _extract_reasoning_and_measure(conversation: Conversation, tokenizer: ModelTokenizer) -> tuple[Conversation, int]:
    """Return the result of `extract_reasoning`, and the bytes of the messages that it has copied."""
    extracted = extract_reasoning(conversation, tokenizer)
    copies = [new for new, old in zip(extracted.messages, conversation.messages, strict=True) if new is not old]
    return extracted, measure_objects(*copies)


def _has_json(conversation: Conversation) -> bool:
    """Return whether the template receives nested values, whose rendered size is hard to predict."""
    if conversation.tools or conversation.output_schema:
        return True
    if not all(isinstance(value, bool) for value in conversation.template_kwargs.values()):
        return True
    return any(message.tool_calls for message in conversation.messages)


def _is_quick_to_render(conversation: Conversation) -> bool:
    if len(conversation.messages) + len(conversation.template_kwargs) > _SMALL_MESSAGES or _has_json(conversation):
        return False
    texts = (text for m in conversation.messages for text in (m.content, m.reasoning, m.name, m.tool_call_id))
    return sum(len(text) for text in texts if text) <= _SMALL_CHARACTERS


def _take_new_content(cache: TokenCache, scope: CacheScope, messages: Sequence[Message]) -> str:
    """Return the last message's text if it is short and the cache has not seen it, and record that it now has.

    That message is often the only new text. The step that renders then tokenizes it too, which saves a second step.
    """
    if not messages or len(messages[-1].content) > SMALL_ENCODING_CHARACTERS:
        return ""
    key = text_digest(messages[-1].content) + _SEEN_KEY_SUFFIX
    if cache.table(scope).get(key, Piece) is not None:
        return ""
    cache.put(scope, key, _SEEN)
    return messages[-1].content.strip()  # Many templates trim it.


def _encode_segment_with(tokenizer: LocalTokenizer, segments: Segments, content: str) -> dict[int, Piece]:
    """Return the ids of the last segment that has `content`, by its index, unless it is long or there is none."""
    position = segments.text.rfind(content, -2 * SMALL_ENCODING_CHARACTERS) if content else -1
    if position < 0:
        return {}
    index = bisect_right(segments.bounds, position) - 1
    span = segments.span(index)
    if span.end - span.start > SMALL_ENCODING_CHARACTERS or segments.digests[index] in segments.images:
        return {}
    (piece,) = tokenizer.encode_pieces(next_excerpts(segments.text, [span]), max_tokens=None)
    return {index: piece}


def _render(tokenizer: LocalTokenizer, conversation: Conversation, new_content: str) -> _Rendered:
    """Apply the chat template, split the text into segments, and tokenize the segment that has `new_content`.

    This runs in the tokenizer's child process.
    """
    if tokenizer.template is None:
        raise NoChatTemplateError(
            "the model has no chat template: use /v1/completions, "
            "or give its workers a Jinja file with the setting `chat_template` (--chat-template)"
        )
    # Rendering refuses calls with huge arguments, so it must come before `reply_digest`, which parses them.
    text = tokenizer.template.render(conversation)
    segments = Segments.split(text, tokenizer.split_pattern, tokenizer.digest, images_of(conversation))

    messages = conversation.messages
    newest_first = (i for i in reversed(range(len(messages))) if messages[i].role == "assistant")
    replies = {
        reply_digest(messages[index], messages[:index], tokenizer.call_format): index
        for index in islice(newest_first, _RECENT_REPLIES)
    }
    return _Rendered(segments, replies, _encode_segment_with(tokenizer, segments, new_content))


def _find_cached_turn(table: ScopeTable, rendered: _Rendered) -> _ClosedTurn | None:
    """Return the conversation's latest turn in the cache if it is closed, and None if it is placed or there is none.

    Any segment may have been the last one of an earlier prompt, so each is tried, from the end of the text backwards.
    """
    segments, replies, _ = rendered
    for prefix_digest, start in zip(reversed(segments.prefix_digests), reversed(segments.bounds), strict=True):
        for digest in replies:
            if prefix_digest + digest in table:  # This test is cheaper than `get`, and nearly all keys miss.
                tokens = table.get(prefix_digest + digest, TurnTokens)  # It marks the entry as recently used.
                return None if tokens is None else _ClosedTurn(tokens, text_start=start)
        if prefix_digest in table:  # An earlier request has placed an answer that ends here.
            break
    return None


async def _place_turn(
    tokenizer: ModelTokenizer, messages: Sequence[Message], rendered: _Rendered, closed: _ClosedTurn
) -> _PlacedTurn | None:
    """Find the segments that the ids of an earlier turn replace. Return None if the prompt does not repeat the turn."""
    segments, replies, _ = rendered
    turn = closed.tokens

    # The prompt must begin with the earlier prompt's text, and have the same reply.
    if turn.text_length >= len(segments.text):
        return None
    prompt_digest = segments.digest_as_prompt(turn.text_length)
    matching = (index for digest, index in replies.items() if chain_digest(prompt_digest, digest) == turn.digest)
    index = next(matching, None)
    if index is None:
        return None

    # Compare the generated ids with the template's rendering of that reply. `match` counts the leading generated ids
    # that can be used, and the characters that they replace in `new_text`, which follows the earlier prompt.
    new_text = segments.text[turn.text_length : turn.text_length + _MAX_ANSWER_CHARACTERS]
    new_text = new_text.partition(REFERENCE_START)[0]  # The model's ids never stand for an image.
    next_role = messages[index + 1].role if index + 1 < len(messages) else None
    prompt_tokens = len(turn.ids) - turn.answer_tokens
    small = turn.answer_tokens <= _SMALL_ANSWER_TOKENS and len(new_text) <= _SMALL_RENDERED_CHARACTERS
    answer_ids = turn.ids[prompt_tokens:]
    match = await tokenizer.run(match_reply, new_text, messages[index], next_role, answer_ids, small=small)
    if match is None:
        return None

    # Only whole segments can be replaced.
    end = turn.text_length + match.characters
    end_bound = bisect_left(segments.bounds, end)
    if segments.bounds[end_bound] != end:
        return None
    return _PlacedTurn(end_bound, Piece(turn.ids[: prompt_tokens + match.tokens], length=end - closed.text_start))
