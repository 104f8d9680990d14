"""Recognize an answer of the model when it comes back in a prompt, so that the prompt can repeat its ids.

A model may generate `[th, e]` where the tokenizer would produce `[the]`, and clients and templates reformat the
arguments of calls. Tokenizing such an answer again would miss the workers' prefix cache from there on.

How a template renders an answer depends on the messages after it, so the text that the ids stand for is not known until
the next request. `chat_prompt` therefore uses this module twice:

1. When an answer ends, it stores the ids under a `reply_digest`.
2. When a prompt repeats the earlier prompt's text and a reply with that digest, `match_reply` decides which part of the
   new text the ids may replace. That runs in the tokenizer's child process.

An answer is the ids that the model generated, and a reply is the assistant's message that was parsed from them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import islice
from typing import NamedTuple

from segue_ingress.conversation.messages import Message, Role
from segue_ingress.templates.control_tokens import MARK
from segue_ingress.templates.template_input import canonical_arguments
from segue_ingress.tokenizing.detokenizer import Detokenizer
from segue_ingress.tokenizing.segments import text_digest
from segue_ingress.tokenizing.tokenizer import LocalTokenizer


class ReplyMatch(NamedTuple):
    """The first `tokens` generated ids can replace the first `characters` of the text after the earlier prompt."""

    tokens: int
    characters: int


def reply_digest(reply: Message, earlier: Sequence[Message], call_format: str) -> bytes:
    """Hash a reply and its position after the `earlier` messages, leaving out the details that clients change.

    Stored responses contain this digest, so it must not change between releases.
    """
    # Templates merge or drop messages, so a count would not identify the position. Each message gives the initial of
    # its role instead, in upper case if the message is empty: "suA" is system, user and an empty assistant message.
    place = "".join([m.role[0] if m.content or m.tool_calls else m.role[0].upper() for m in earlier])
    has_ids = call_format.startswith("mistral")  # Only these prompts pair calls and results by the client's ids.
    calls = [(has_ids and call.id, call.name, canonical_arguments(call.arguments)) for call in reply.tool_calls]
    return text_digest(repr((place, reply.content.strip(), (reply.reasoning or "").strip(), calls)))


def match_reply(
    tokenizer: LocalTokenizer, text: str, reply: Message, next_role: Role | None, generated: Sequence[int]
) -> ReplyMatch | None:
    """Return the part of `text` that the generated ids can replace, or None if they cannot be reused.

    Args:
        text: The part of a prompt that follows the earlier prompt.
        reply: The message with which that part should begin.
        next_role: The role of the message after it, if there is one.
        generated: The ids from which the reply was parsed, including any stop token.
    """
    assert tokenizer.template is not None and tokenizer.split_pattern is not None
    special_tokens = tokenizer.split_pattern.finditer(text)

    # A plain reply runs up to the next special token, and the ids must decode to exactly that text.
    if not (reply.tool_calls or reply.reasoning):
        end = next(special_tokens, None)
        if end is None:
            return None
        count = _count_text_ids(tokenizer, generated, text[: end.start()])
        return None if count is None else ReplyMatch(tokens=count, characters=end.start())

    # The template may format calls and reasoning differently from the model, so the texts cannot be compared exactly.
    # The ids instead replace all text up to a stop token. That is safe only if the template writes such a token before
    # the next message (`roles_after_stop`), and does not give each call a turn of its own (`splits_calls`).
    expected_role = "tool" if reply.tool_calls else "user"
    if next_role != expected_role or next_role not in tokenizer.roles_after_stop:
        return None
    if tokenizer.template.splits_calls and len(reply.tool_calls) > 1:
        return None

    # The turn ends at the first stop token, or at the second if the template writes one between the text and the calls.
    token_ids = tokenizer.control_tokens.ids
    stops = (token.start() for token in special_tokens if token_ids.get(token[0]) in tokenizer.chat_stop_ids)
    has_stop_after_text = tokenizer.stops_before_calls and reply.content.strip()
    for stop in islice(stops, 2 if has_stop_after_text else 1):
        rendering = text[:stop]
        if not _reaches_calls(reply, rendering):
            continue
        if not _is_same_reply(tokenizer, generated, reply, rendering):
            return None
        return ReplyMatch(tokens=len(generated) - 1, characters=stop)  # The stop token is left to the template.
    return None


def _count_text_ids(tokenizer: LocalTokenizer, generated: Sequence[int], rendering: str) -> int | None:
    """Return how many leading ids decode to exactly `rendering`, or None if none do or they have a control token.

    Ids may be left over, because a stop string or the template may have cut the reply.
    """
    if tokenizer.control_tokens.pattern.search(rendering):
        return None
    text = rendering.replace(MARK, "")
    detokenizer = Detokenizer(tokenizer.token_bytes)
    position = 0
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


def _reaches_calls(reply: Message, rendering: str) -> bool:
    """Return whether `rendering` includes the calls. Some templates give the text before them its own turn."""
    rest = rendering.replace(MARK, "")
    rest = rest.replace((reply.reasoning or "").strip(), "", 1)
    rest = rest.replace(reply.content.strip(), "", 1)
    return all(call.name in rest for call in reply.tool_calls)


def _is_same_reply(tokenizer: LocalTokenizer, generated: Sequence[int], reply: Message, rendering: str) -> bool:
    """Return whether the ids from which `reply` was parsed may stand for the template's `rendering` of it."""
    stop_positions = [i for i, token in enumerate(generated) if token in tokenizer.chat_stop_ids]
    if stop_positions != [len(generated) - 1]:
        return False  # The output was cut short, or it ran past the end of the turn.

    plain = rendering.replace(MARK, "")
    if reply.content.strip() not in plain or (reply.reasoning or "").strip() not in plain:
        return False  # The template drops this part from the history, so the model must not see it again.

    # If the model wrote a control token inside its text, the client sends it back as plain text, and the ids must not
    # make it a real token again. The ids may therefore have such a token only as often as the template itself wrote it.
    #
    # The arguments of calls are not checked. A token there is enclosed by its call, and refusing the ids would mean
    # prefilling the arguments again, which may be a long file.
    control = tokenizer.control_tokens
    in_text = set(control.pattern.findall(f"{reply.content} {reply.reasoning or ''}"))
    template_counts = Counter(control.pattern.findall(rendering))
    generated_counts = Counter(generated[:-1])
    return all(generated_counts[control.ids[token]] <= template_counts[token] for token in in_text)
