"""Convert a conversation to prompt token ids: render it once, and tokenize only the text that is new.

`segments` supplies the ids of known text. The model's own ids for its `answers` take precedence: `cache_turn` keeps
them, and `build_chat_prompt` splices them into the prompts that repeat the answer.
"""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice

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

# Larger conversations are rendered as a large step, one at a time.
_SMALL_MESSAGES = 128
_SMALL_CHARACTERS = 1 << 14
_TEMPLATE_CHARACTERS = 1 << 16
_SMALL_ANSWER_TOKENS = 2_048
_MAX_ANSWER_CHARACTERS = 1 << 20
_BYTES_PER_SEGMENT = 256
_RECENT_REPLIES = 3  # A client may add assistant messages of its own after the model's.


class NoChatTemplateError(ValueError):
    """The model has no chat template."""


@dataclass(frozen=True)
class OpenTurn:
    """The facts about a prompt's text that `close_turn` needs, as in `ChatPrompt`."""

    digest: bytes
    text_length: int
    last_segment: tuple[bytes, int]


@dataclass(frozen=True)
class ChatPrompt:
    """A conversation, its text after the chat template, and its token ids."""

    conversation: Conversation
    text: str
    """The rendered text. It may contain marks and references to images, so clients get `plain_text` instead."""
    ids: TokenIds
    spliced_tokens: int
    """The number of ids up to the end of the last answer for which the model's own ids were found."""
    digest: bytes
    """Covers the tokenizer and the text."""
    last_segment: tuple[bytes, int]
    """The digest of the text before the segment that an answer continues, and the position of its first id."""

    def plain_text(self, tokenizer: ModelTokenizer) -> str:
        """Return the text as valid Unicode, with the template's marker for each image."""
        text = self.text.replace(MARK, "")
        rule = tokenizer.image_rule
        return REFERENCE.sub(lambda _: rule.marker, text) if rule else text

    def open_turn(self, tokenizer: ModelTokenizer) -> OpenTurn | None:
        """Return what is needed to cache the answer's ids, or None if no later prompt can start with them."""
        conversation = self.conversation
        if conversation.continue_final_message or not conversation.add_generation_prompt or not tokenizer.split_pattern:
            return None
        return OpenTurn(self.digest, len(self.text), self.last_segment)


async def build_chat_prompt(
    tokenizer: ModelTokenizer,
    cache: TokenCache,
    scope: CacheScope,
    conversation: Conversation,
    meter: PromptMeter | None = None,
) -> ChatPrompt:
    """Render the conversation and tokenize the segments that are not cached.

    Raises:
        NoChatTemplateError: If the model has no chat template.
        TemplateRenderError: If the template rejects the conversation.
        ApiError: If the prompt exceeds the limits of `meter` or cannot be tokenized.
    """
    is_small_request = meter is None or meter.memory.is_small
    conversation = await offload(partial(extract_reasoning, conversation, tokenizer), inline=is_small_request)
    small = _is_small(conversation)
    segments, replies = await tokenizer.run(_render, replace(conversation, previous_turn=None), small=small)
    text = segments.text
    prefixes = segments.prefixes
    is_wide = MARK in text or bool(segments.images)
    if meter is not None and (_has_json(conversation) or is_wide or (small and len(text) > _TEMPLATE_CHARACTERS)):
        # The body's reservation does not cover indented JSON, surrogates or a wordy template.
        meter.memory.add(sys.getsizeof(text) + len(prefixes) * _BYTES_PER_SEGMENT)
    answers: dict[int, Piece] = {}
    cached_turn, start = _find_cached_turn(cache.table(scope), segments, replies)
    found = await _place_turn(tokenizer, conversation.messages, segments, replies, cached_turn, start)
    if found:
        answers[found[0]] = found[1]
        cache.put(scope, prefixes[found[0]], found[1])
    found = await _place_turn(tokenizer, conversation.messages, segments, replies, conversation.previous_turn, 0)
    if found:
        answers[found[0]] = found[1]
    joined = await encode_segments(tokenizer, cache, scope, segments, answers, meter)
    last_segment = prefixes[-2], joined.last_start
    return ChatPrompt(conversation, text, joined.ids, joined.answer_end, prefixes[-1], last_segment)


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
    """Do what `cache_turn` does, for a prompt whose text is no longer at hand."""
    digest = reply_digest(reply, messages, tokenizer.call_format)
    tokens = TurnTokens(link(turn.digest, digest), turn.text_length, prompt_ids + generated, len(generated))
    prefix, start = turn.last_segment
    cache.put(scope, prefix + digest, replace(tokens, ids=tokens.ids[start:]))
    return tokens


def _has_json(conversation: Conversation) -> bool:
    switches_only = all(isinstance(value, bool) for value in conversation.template_kwargs.values())
    has_schemas = bool(conversation.tools or conversation.output_schema)
    return has_schemas or not switches_only or any(m.tool_calls for m in conversation.messages)


def _is_small(conversation: Conversation) -> bool:
    if len(conversation.messages) + len(conversation.template_kwargs) > _SMALL_MESSAGES or _has_json(conversation):
        return False
    texts = (text for m in conversation.messages for text in (m.content, m.reasoning, m.name, m.tool_call_id))
    return sum(len(text) for text in texts if text) <= _SMALL_CHARACTERS


def _render(tokenizer: LocalTokenizer, conversation: Conversation) -> tuple[Segments, dict[bytes, int]]:
    """Return the prompt's text, and the indexes of the last assistant messages by their digests."""
    if tokenizer.template is None:
        raise NoChatTemplateError(
            "the model has no chat template: use /v1/completions, "
            "or give its workers a Jinja file with the setting `chat_template` (--chat-template)"
        )
    text = tokenizer.template.render(conversation)  # This comes first because it limits the size of the arguments.
    messages = conversation.messages
    recent = islice((i for i in reversed(range(len(messages))) if messages[i].role == "assistant"), _RECENT_REPLIES)
    replies = {reply_digest(messages[index], messages[:index], tokenizer.call_format): index for index in recent}
    return Segments.split(text, tokenizer.split_pattern, tokenizer.digest, images_of(conversation)), replies


def _find_cached_turn(
    table: ScopeTable, segments: Segments, replies: Mapping[bytes, int]
) -> tuple[TurnTokens | None, int]:
    """Return the last cached answer that no prompt has repeated yet, and the position in the text of its first id."""
    for prefix, start in zip(reversed(segments.prefixes), reversed(segments.bounds), strict=True):
        for digest in replies:
            if prefix + digest in table.entries:
                return table.get(prefix + digest, TurnTokens), start
        if prefix in table.entries:
            break
    return None, 0


async def _place_turn(
    tokenizer: ModelTokenizer,
    messages: Sequence[Message],
    segments: Segments,
    replies: Mapping[bytes, int],
    turn: TurnTokens | None,
    start: int,
) -> tuple[int, Piece] | None:
    """Return the index of the bound at which a turn ends, and its ids from the position `start` on, if they apply."""
    if turn is None or turn.text_length >= len(segments.text):
        return None
    prompt_digest = segments.prefix_digest(turn.text_length)
    index = next((index for digest, index in replies.items() if link(prompt_digest, digest) == turn.digest), None)
    if index is None:
        return None
    rest = segments.text[turn.text_length : turn.text_length + _MAX_ANSWER_CHARACTERS]
    rest = rest.partition(REFERENCE_START)[0]  # The model's ids never stand for an image.
    next_role = messages[index + 1].role if index + 1 < len(messages) else None
    prompt_tokens = len(turn.ids) - turn.answer_tokens
    small = turn.answer_tokens <= _SMALL_ANSWER_TOKENS and len(rest) <= _TEMPLATE_CHARACTERS
    match = await tokenizer.run(match_reply, rest, messages[index], next_role, turn.ids[prompt_tokens:], small=small)
    if match is None:
        return None
    tokens = prompt_tokens + match[0]
    end = turn.text_length + match[1]
    bound = bisect_left(segments.bounds, end)
    return (bound, Piece(turn.ids[:tokens], end - start)) if segments.bounds[bound] == end else None
