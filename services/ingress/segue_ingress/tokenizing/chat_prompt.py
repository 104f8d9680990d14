"""Convert a conversation to prompt token ids: render it once, and tokenize only the text that is new.

An agent sends its whole history with every request. `build_chat_prompt` splits the rendered text into segments at
special tokens, and takes the ids of known segments from the tenant's token cache (`segments`).

The model's own ids for an answer may differ from the tokenizer's, and only they match the workers' KV cache. They are
therefore carried from one request to the next (`answers`):

    request 1   | system | user | assistant: |  <- the model generates "Hi", and `cache_turn` stores those ids
    request 2   | system | user | assistant: Hi | user | assistant: |
                  cached   cached the stored ids  new    cached

A turn is a prompt together with the model's answer. Its ids pass through three stages:

1. Open. The prompt is known, and the model is still generating (`OpenTurn`).
2. Closed. `close_turn` has stored the ids as `TurnTokens`. The text that they stand for is not known yet, because the
   template's rendering of an answer depends on the messages after it.
3. Placed. The next prompt has repeated the turn, and `_place_turn` has found the segments that the ids replace.

A closed turn comes from this ingress's token cache, or from `Conversation.previous_turn` if the request continues a
stored response. In `Segments`, `bounds[i]` is the character at which segment `i` starts, and `prefixes[i]` is a digest
of all text before that character. The cache's keys are made from those digests:

    a closed turn   the prefix before its prompt's last segment + the `reply_digest` of the answer's message
    a placed turn   the prefix at which the answer ends
"""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import NamedTuple

from segue.token_ids import TokenIds
from segue_ingress.conversation.messages import Conversation, Message, TurnTokens
from segue_ingress.limits import PromptMeter, offload
from segue_ingress.templates.control_tokens import MARK
from segue_ingress.templates.images import REFERENCE, REFERENCE_START, images_of
from segue_ingress.tokenizing.answers import match_reply, reply_digest
from segue_ingress.tokenizing.inline_reasoning import extract_reasoning
from segue_ingress.tokenizing.segments import Segments, encode_segments, link
from segue_ingress.tokenizing.token_cache import CacheScope, ScopeTable, TokenCache
from segue_ingress.tokenizing.tokenizer import LocalTokenizer, ModelTokenizer, Piece

# Work within these limits takes a few milliseconds, and need not queue behind long prompts (`ModelTokenizer.run`).
_SMALL_MESSAGES = 128
_SMALL_CHARACTERS = 1 << 14
_SMALL_RENDERED_CHARACTERS = 1 << 16
_SMALL_ANSWER_TOKENS = 2_048

_MAX_ANSWER_CHARACTERS = 1 << 20
_BYTES_PER_SEGMENT = 256  # An estimate for its position and its digests.
_RECENT_REPLIES = 3  # A client may add assistant messages of its own after the model's.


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


@dataclass(frozen=True)
class ChatPrompt:
    """A conversation, its text after the chat template, and its token ids."""

    conversation: Conversation
    text: str
    """The rendered text. It may contain lone surrogates for escapes and images, so clients get `plain_text`."""
    ids: TokenIds
    spliced_tokens: int
    """The number of ids up to the end of the last answer for which the model's own ids were found."""
    digest: bytes
    """Covers the tokenizer and the text."""
    last_segment: tuple[bytes, int]
    """The digest of all text before the last segment, and the index of its first id. The answer continues it."""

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
        return OpenTurn(self.digest, len(self.text), self.last_segment)


class _Rendered(NamedTuple):
    """A rendered conversation. `replies` has the index of each recent assistant message, by its `reply_digest`."""

    segments: Segments
    replies: dict[bytes, int]


class _StoredTurn(NamedTuple):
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
        cache: The token cache.
        scope: The tenant's partition of the cache.
        conversation: The messages and tools.
        meter: Limits the prompt's tokens. Its `memory` is the share of the ingress's memory that the request holds.

    Raises:
        NoChatTemplateError: If the model has no chat template.
        TemplateRenderError: If the template rejects the conversation.
        ApiError: If the prompt exceeds the limits of `meter` or cannot be tokenized.
    """
    # Reasoning is extracted in this process: on the event loop if the request holds little memory, or else on a thread.
    is_small_request = meter is None or meter.memory.is_small
    conversation = await offload(partial(extract_reasoning, conversation, tokenizer), inline=is_small_request)

    small = _is_quick_to_render(conversation)
    # The stored ids are not needed for rendering, and would be slow to send to the child process.
    rendered = await tokenizer.run(_render, replace(conversation, previous_turn=None), small=small)
    segments = rendered.segments
    if meter is not None and _may_exceed_reservation(conversation, segments, small=small):
        meter.memory.add(sys.getsizeof(segments.text) + len(segments.prefixes) * _BYTES_PER_SEGMENT)

    # Place the closed turns. A turn from the cache is put back as a placed one, so later requests need not do this.
    answers: dict[int, Piece] = {}
    cached_turn = _find_cached_turn(cache.table(scope), rendered)
    if cached_turn is not None:
        placed = await _place_turn(tokenizer, conversation.messages, rendered, cached_turn)
        if placed is not None:
            answers[placed.end_bound] = placed.piece
            cache.put(scope, segments.prefixes[placed.end_bound], placed.piece)
    if conversation.previous_turn is not None:
        previous_turn = _StoredTurn(conversation.previous_turn, text_start=0)
        placed = await _place_turn(tokenizer, conversation.messages, rendered, previous_turn)
        if placed is not None:
            answers[placed.end_bound] = placed.piece

    joined = await encode_segments(tokenizer, cache, scope, segments, answers, meter)
    return ChatPrompt(
        conversation=conversation,
        text=segments.text,
        ids=joined.ids,
        spliced_tokens=joined.answer_end,
        digest=segments.prefixes[-1],
        last_segment=(segments.prefixes[-2], joined.last_start),  # The final prefix includes the last segment.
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
        digest=link(turn.digest, digest),
        text_length=turn.text_length,
        ids=prompt_ids + generated,
        answer_tokens=len(generated),
    )

    # The cache already has the earlier segments, so it gets only the last one and the answer.
    prefix_digest, first_id = turn.last_segment
    cache.put(scope, prefix_digest + digest, replace(tokens, ids=tokens.ids[first_id:]))
    return tokens


def _may_exceed_reservation(conversation: Conversation, segments: Segments, *, small: bool) -> bool:
    """Return whether the rendered text may take more memory than the ingress set aside for the request's body."""
    if _has_json(conversation):  # Templates may indent it.
        return True
    if MARK in segments.text or segments.images:  # One surrogate doubles the size of an ASCII string.
        return True
    return small and len(segments.text) > _SMALL_RENDERED_CHARACTERS  # The template adds much text of its own.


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


def _render(tokenizer: LocalTokenizer, conversation: Conversation) -> _Rendered:
    """Apply the chat template, and split the text into segments. This runs in the tokenizer's child process."""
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
    return _Rendered(segments, replies)


def _find_cached_turn(table: ScopeTable, rendered: _Rendered) -> _StoredTurn | None:
    """Return the conversation's latest turn in the cache if it is closed, and None if it is placed or there is none.

    Any segment may have been the last one of an earlier prompt, so each is tried, from the end of the text backwards.
    """
    segments, replies = rendered
    for prefix, start in zip(reversed(segments.prefixes), reversed(segments.bounds), strict=True):
        for digest in replies:
            if prefix + digest in table.entries:
                tokens = table.get(prefix + digest, TurnTokens)
                return None if tokens is None else _StoredTurn(tokens, text_start=start)
        if prefix in table.entries:  # An earlier request has placed an answer that ends here.
            break
    return None


async def _place_turn(
    tokenizer: ModelTokenizer, messages: Sequence[Message], rendered: _Rendered, stored: _StoredTurn
) -> _PlacedTurn | None:
    """Find the segments that the ids of an earlier turn replace. Return None if the prompt does not repeat the turn."""
    segments, replies = rendered
    turn = stored.tokens

    # The prompt must begin with the earlier prompt's text, and have the same reply.
    if turn.text_length >= len(segments.text):
        return None
    prompt_digest = segments.prefix_digest(turn.text_length)
    index = next((index for digest, index in replies.items() if link(prompt_digest, digest) == turn.digest), None)
    if index is None:
        return None

    # Compare the generated ids with the template's rendering of that reply. `match` counts the leading generated ids
    # that can be used, and the characters of `rest` that they replace.
    rest = segments.text[turn.text_length : turn.text_length + _MAX_ANSWER_CHARACTERS]
    rest = rest.partition(REFERENCE_START)[0]  # The model's ids never stand for an image.
    next_role = messages[index + 1].role if index + 1 < len(messages) else None
    prompt_tokens = len(turn.ids) - turn.answer_tokens
    small = turn.answer_tokens <= _SMALL_ANSWER_TOKENS and len(rest) <= _SMALL_RENDERED_CHARACTERS
    match = await tokenizer.run(match_reply, rest, messages[index], next_role, turn.ids[prompt_tokens:], small=small)
    if match is None:
        return None

    # Only whole segments can be replaced.
    end = turn.text_length + match.characters
    end_bound = bisect_left(segments.bounds, end)
    if segments.bounds[end_bound] != end:
        return None
    return _PlacedTurn(end_bound, Piece(turn.ids[: prompt_tokens + match.tokens], length=end - stored.text_start))
