"""Convert a conversation to prompt token ids, reusing the ids of earlier turns.

Retokenizing a reply can give other ids than the model generated, which would miss the workers' prefix cache.
`cache_turn` therefore stores each turn's ids, and `build_chat_prompt` splices them into the next prompt.

Turns are looked up by their *key text*: the conversation rendered with tool arguments in a canonical form. A hit
therefore restores a tool call as the model wrote it, however the client or the template would serialize it.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import islice

from segue.token_ids import TokenIds
from segue_ingress.errors import ApiError
from segue_ingress.limits import PromptMeter
from segue_ingress.text.control_tokens import MARK
from segue_ingress.text.detokenizer import Detokenizer
from segue_ingress.text.jinja import TemplateRenderError
from segue_ingress.text.messages import Conversation, Message, TurnTokens
from segue_ingress.text.template_input import canonical_arguments
from segue_ingress.text.token_cache import CacheEntry, CacheHit, CacheScope, TokenCache, text_digest
from segue_ingress.text.tokenizer import LocalTokenizer, ModelTokenizer

# Larger conversations are rendered as a large step, one at a time.
_SMALL_MESSAGES = 128
_SMALL_CHARACTERS = 1 << 14
_TEMPLATE_CHARACTERS = 1 << 16
_MAX_KEY_CHARACTERS = 1 << 21  # A longer text is its own key, since rendering it twice would take too much memory.
_NEXT_MESSAGE = "SEGUE_NEXT_MESSAGE"


class NoChatTemplateError(ValueError):
    """The model has no chat template."""


@dataclass(frozen=True)
class ChatPrompt:
    """A conversation, its text after the chat template, and its token ids."""

    conversation: Conversation
    text: str
    """The rendered text. It may contain `control_tokens.MARK`, so it must not be sent to a client as it is."""
    key_text: str
    ids: TokenIds
    cache_entry: CacheEntry | None
    """The cached turn that supplied the leading ids, if any."""
    spliced_tokens: int
    """The number of ids that came from `cache_entry` or from the conversation's `previous_turn`."""


async def build_chat_prompt(
    tokenizer: ModelTokenizer,
    cache: TokenCache,
    scope: CacheScope,
    conversation: Conversation,
    meter: PromptMeter | None = None,
) -> ChatPrompt:
    """Render the conversation and tokenize the part that follows its longest known prefix.

    Raises:
        NoChatTemplateError: If the model has no chat template.
        TemplateRenderError: If the template rejects the conversation.
        ApiError: If the prompt exceeds the limits of `meter` or cannot be tokenized.
    """
    small = _is_small(conversation)
    text, key_text = await tokenizer.run(_render, replace(conversation, previous_turn=None), small=small)
    if meter is not None and (_has_json(conversation) or MARK in text or (small and len(text) > _TEMPLATE_CHARACTERS)):
        # The body's reservation does not cover indented JSON, a second text, marks or a wordy template.
        meter.memory.add(sys.getsizeof(text) + (0 if key_text is text else sys.getsizeof(key_text)))
    hit = cache.longest_prefix(scope, key_text, tokenizer.split_pattern)
    hit = _prefer_stored_turn(tokenizer, key_text, conversation.previous_turn, hit)
    start = None if hit is None else _position_in_text(tokenizer, text, key_text, hit.length)
    if hit is None or start is None:
        return ChatPrompt(conversation, text, key_text, TokenIds(await tokenizer.encode(text, meter)), None, 0)
    if meter is not None:
        meter.add(len(hit.ids))
    ids = hit.ids + await tokenizer.encode(text[start:], meter)
    return ChatPrompt(conversation, text, key_text, TokenIds(ids), hit.entry, len(hit.ids))


async def cache_turn(
    tokenizer: ModelTokenizer,
    cache: TokenCache,
    scope: CacheScope,
    prompt: ChatPrompt,
    reply: Message,
    generated: Sequence[int],
) -> TurnTokens | None:
    """Cache the ids of a prompt and its reply. Await this before the response ends, or the next turn may miss.

    `reply` is the message sent to the client, and `generated` holds the model's ids including any stop token.

    Returns:
        The ids for use as `Conversation.previous_turn`, or None if the next prompt cannot start with them.
    """
    conversation = prompt.conversation
    if conversation.continue_final_message or not conversation.add_generation_prompt:
        return None
    # Many templates render the last turn differently, so the reply is followed by a placeholder for the next one.
    results = [Message("tool", _NEXT_MESSAGE, tool_call_id=call.id) for call in reply.tool_calls]
    following = results or [Message("user", _NEXT_MESSAGE)]
    history = replace(conversation, messages=[*conversation.messages, reply, *following], previous_turn=None)
    try:
        match = await tokenizer.run(_match_reply, prompt.key_text, history, reply, generated, small=_is_small(history))
    except ApiError:  # The answer is complete, and a miss only costs the next turn some prefill.
        return None
    if match is None:
        return None
    token_count, reply_text = match
    key_text, ids = prompt.key_text + reply_text, [*prompt.ids, *generated[:token_count]]
    cache.put(scope, key_text, ids, prompt.cache_entry)
    return TurnTokens(text_digest(key_text, tokenizer.digest), len(key_text), ids)


def _has_json(conversation: Conversation) -> bool:
    switches_only = all(isinstance(value, bool) for value in conversation.template_kwargs.values())
    return bool(conversation.tools) or not switches_only or any(m.tool_calls for m in conversation.messages)


def _is_small(conversation: Conversation) -> bool:
    if len(conversation.messages) + len(conversation.template_kwargs) > _SMALL_MESSAGES or _has_json(conversation):
        return False
    texts = (text for m in conversation.messages for text in (m.content, m.reasoning, m.name, m.tool_call_id))
    return sum(len(text) for text in texts if text) <= _SMALL_CHARACTERS


def _render(tokenizer: LocalTokenizer, conversation: Conversation) -> tuple[str, str]:
    """Return the prompt's text and its key text."""
    if tokenizer.template is None:
        raise NoChatTemplateError(
            "the model has no chat template: use /v1/completions, "
            "or give its workers a Jinja file with the setting `chat_template` (--chat-template)"
        )
    text = tokenizer.template.render(conversation)  # This comes first because it limits the size of the arguments.
    if len(text) > _MAX_KEY_CHARACTERS:
        return text, text
    canonical = _canonical(conversation)
    unchanged = canonical.messages == list(conversation.messages)
    return text, text if unchanged else tokenizer.template.render(canonical)


def _canonical(conversation: Conversation) -> Conversation:
    messages = []
    for message in conversation.messages:
        calls = tuple(replace(call, arguments=canonical_arguments(call.arguments)) for call in message.tool_calls)
        messages.append(replace(message, content=message.content.strip(), tool_calls=calls) if calls else message)
    return replace(conversation, messages=messages)


def _prefer_stored_turn(
    tokenizer: ModelTokenizer, key_text: str, turn: TurnTokens | None, hit: CacheHit | None
) -> CacheHit | None:
    """Return the stored turn if the prompt starts with it and the cache has nothing better, and otherwise `hit`."""
    if turn is None or (hit is not None and (hit.length > turn.text_length or hit.ids == list(turn.ids))):
        return hit
    at_split_point = tokenizer.split_pattern is not None and tokenizer.split_pattern.match(key_text, turn.text_length)
    if at_split_point and text_digest(key_text[: turn.text_length], tokenizer.digest) == turn.digest:
        return CacheHit(None, turn.text_length, list(turn.ids))
    return hit


def _position_in_text(tokenizer: ModelTokenizer, text: str, key_text: str, position: int) -> int | None:
    """Translate the end of a turn from the key text to the text. The same number of split points precedes it."""
    if text == key_text:
        return position
    pattern = tokenizer.split_pattern
    assert pattern is not None
    if pattern.findall(text) != pattern.findall(key_text):
        return None
    return next(islice(pattern.finditer(text), len(pattern.findall(key_text, 0, position)), None)).start()


def _match_reply(
    tokenizer: LocalTokenizer, key_text: str, history: Conversation, reply: Message, generated: Sequence[int]
) -> tuple[int, str] | None:
    """Return the number of generated ids that can be reused and the key text for which they stand, if any."""
    if tokenizer.template is None or tokenizer.split_pattern is None:
        return None
    if tokenizer.template.splits_calls and len(reply.tool_calls) > 1:
        return None
    try:
        rendered = tokenizer.template.render(_canonical(history))
    except (TemplateRenderError, ApiError):
        return None
    if not rendered.startswith(key_text):
        return None  # This template renders past turns differently from the current one.
    rendered = rendered[len(key_text) :].partition(_NEXT_MESSAGE)[0]
    parsed = bool(reply.tool_calls or reply.reasoning)
    for end in tokenizer.split_pattern.finditer(rendered):
        turn = rendered[: end.start()]
        if not parsed:
            count = _count_text_ids(tokenizer, generated, turn)
            return None if count is None else (count, turn)
        if tokenizer.control_tokens.ids.get(end[0]) in tokenizer.chat_stop_ids and _reaches_calls(reply, turn):
            return (len(generated) - 1, turn) if _is_same_turn(tokenizer, generated, reply, turn) else None
    return None


def _count_text_ids(tokenizer: LocalTokenizer, generated: Sequence[int], turn: str) -> int | None:
    """Return how many leading ids spell exactly `turn`. A stop string or the template may have cut the reply."""
    if tokenizer.control_tokens.pattern.search(turn):
        return None
    text = turn.replace(MARK, "")
    detokenizer, position = Detokenizer(tokenizer.token_bytes), 0
    for count, token in enumerate(generated):
        if position == len(text) and detokenizer.at_character_boundary:
            return count
        piece = detokenizer.feed(token)
        if token in tokenizer.control_tokens or not tokenizer.token_bytes[token]:
            return None
        if not text.startswith(piece, position):
            return None
        position += len(piece)
    return len(generated) if position == len(text) and detokenizer.at_character_boundary else None


def _reaches_calls(reply: Message, turn: str) -> bool:
    """Return whether `turn` includes the reply's calls. Some templates give the text before them a turn of its own."""
    rest = turn.replace(MARK, "").replace((reply.reasoning or "").strip(), "", 1).replace(reply.content.strip(), "", 1)
    return all(call.name in rest for call in reply.tool_calls)


def _is_same_turn(tokenizer: LocalTokenizer, generated: Sequence[int], reply: Message, turn: str) -> bool:
    """Return whether the ids from which `reply` was parsed may stand for `turn`, the template's rendering of it."""
    if [i for i, token in enumerate(generated) if token in tokenizer.chat_stop_ids] != [len(generated) - 1]:
        return False  # The output was cut short, or it ran past the end of the turn.
    plain = turn.replace(MARK, "")
    if reply.content.strip() not in plain or (reply.reasoning or "").strip() not in plain:
        return False  # The template drops this part from the history, so the model must not see it again.
    # A control token that the model wrote inside its text comes back from the client as plain text. One in the
    # arguments stays, since the call encloses it and a long file would otherwise be computed again.
    control = tokenizer.control_tokens
    real = Counter(control.pattern.findall(turn))
    spelt = set(control.pattern.findall(f"{reply.content} {reply.reasoning or ''}"))
    written = Counter(generated[:-1])
    return all(written[control.ids[text]] <= real[text] for text in spelt)
