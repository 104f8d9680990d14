"""Convert a conversation to prompt token ids, reusing the ids of earlier turns.

Retokenizing a reply can give other ids than the model generated, which would miss the workers' prefix cache.
`cache_turn` therefore stores each turn's ids, and `build_chat_prompt` splices them into the next prompt.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from services.ingress.limits import PromptMeter, offload
from services.ingress.text.chat_template import TemplateMessage, TemplateRenderError
from services.ingress.text.detokenizer import Detokenizer
from services.ingress.text.token_cache import CacheEntry, CacheScope, TokenCache
from services.ingress.text.tokenizer import ModelTokenizer

# Larger conversations are rendered off the event loop.
_INLINE_MESSAGES = 128
_INLINE_CHARACTERS = 1 << 18


class NoChatTemplateError(ValueError):
    """The model has no chat template."""


@dataclass(frozen=True)
class ChatPrompt:
    """A conversation, its text after the chat template, and the token ids of that text."""

    messages: tuple[TemplateMessage, ...]
    text: str
    ids: list[int]
    cache_entry: CacheEntry | None
    """The cached turn that supplied the leading ids, if any."""
    spliced_tokens: int
    """The number of ids that came from `cache_entry`."""


async def build_chat_prompt(
    tokenizer: ModelTokenizer,
    cache: TokenCache,
    scope: CacheScope,
    messages: Sequence[TemplateMessage],
    meter: PromptMeter | None = None,
) -> ChatPrompt:
    """Render the conversation and tokenize the part that follows its longest cached prefix.

    Raises:
        NoChatTemplateError: If the model has no chat template.
        TemplateRenderError: If the template rejects the conversation.
        ApiError: If the prompt exceeds the limits of `meter` or cannot be tokenized.
    """
    if tokenizer.template is None:
        raise NoChatTemplateError(f"model {tokenizer.name} has no chat template: use /v1/completions, or configure one")
    characters = sum(len(message["content"]) for message in messages)
    small = len(messages) <= _INLINE_MESSAGES and characters <= _INLINE_CHARACTERS
    text = await offload(partial(tokenizer.template.render, messages, add_generation_prompt=True), inline=small)
    hit = cache.longest_prefix(scope, text, tokenizer.split_pattern)
    if hit is None:
        return ChatPrompt(tuple(messages), text, await tokenizer.encode(text, meter), None, 0)
    if meter is not None:
        meter.add(len(hit.ids))
    ids = hit.ids + await tokenizer.encode(text[hit.length :], meter)
    return ChatPrompt(tuple(messages), text, ids, hit.entry, len(hit.ids))


def cache_turn(
    tokenizer: ModelTokenizer,
    cache: TokenCache,
    scope: CacheScope,
    prompt: ChatPrompt,
    reply: str,
    generated: Sequence[int],
) -> bool:
    """Cache the ids of a prompt and its reply, and return whether they were cacheable.

    `reply` is the text sent to the client and `generated` holds the model's ids. They may differ, because a stop string
    cuts the reply and the template may trim it. Only ids that decode to exactly the rendered text are cached.
    """
    if tokenizer.template is None or tokenizer.split_pattern is None:
        return False
    try:
        rendered = tokenizer.template.render(
            [*prompt.messages, {"role": "assistant", "content": reply}], add_generation_prompt=False
        )
    except TemplateRenderError:
        return False
    if not rendered.startswith(prompt.text):
        return False  # This template renders past turns differently from the current one.
    token_count, text = _match_rendered_reply(tokenizer, generated, rendered[len(prompt.text) :])
    if token_count is None:
        return False
    cache.put(scope, prompt.text + text, [*prompt.ids, *generated[:token_count]], prompt.cache_entry)
    return True


def _match_rendered_reply(tokenizer: ModelTokenizer, generated: Sequence[int], rendered: str) -> tuple[int | None, str]:
    """Find the longest prefix of `generated` that decodes to the start of `rendered` and ends at a split point.

    Returns:
        The number of ids and their text, or `(None, "")` if there is no such prefix.
    """
    assert tokenizer.split_pattern is not None
    detokenizer, position = Detokenizer(tokenizer.token_bytes), 0
    best: tuple[int | None, str] = (None, "")
    for count in range(len(generated) + 1):
        if count:
            token = generated[count - 1]
            if not tokenizer.token_bytes[token]:
                break  # Special tokens are not part of the reply's text; the template adds its own.
            piece = detokenizer.feed(token)
            if not rendered.startswith(piece, position):
                break
            position += len(piece)
        if detokenizer.at_character_boundary and tokenizer.split_pattern.match(rendered, position):
            best = (count, rendered[:position])
    return best
