"""Recognize an answer of the model when it comes back in a prompt, so that the prompt can repeat its ids.

A model may generate `[th, e]` where the tokenizer would produce `[the]`, and clients and templates respell the
arguments of calls. Tokenizing such an answer again would miss the workers' prefix cache from there on.

How a template writes an answer depends on the messages after it. An answer therefore waits as `TurnTokens`, in the
token cache or in a stored response, until a prompt repeats both the earlier prompt's text and the reply. `match_reply`
then decides for which part of that prompt the ids may stand.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import islice

from segue_ingress.conversation.messages import Message, Role
from segue_ingress.templates.control_tokens import MARK
from segue_ingress.templates.template_input import canonical_arguments
from segue_ingress.tokenizing.detokenizer import Detokenizer
from segue_ingress.tokenizing.segments import text_digest
from segue_ingress.tokenizing.tokenizer import LocalTokenizer


def reply_digest(reply: Message, earlier: Sequence[Message], call_format: str) -> bytes:
    """Hash a reply and its place after the `earlier` messages, leaving out the details that clients change.

    Messages may be merged or dropped, so their number does not tell which of them follows the earlier prompt's text.
    """
    place = "".join([m.role[0] if m.content or m.tool_calls else m.role[0].upper() for m in earlier])
    has_ids = call_format.startswith("mistral")  # Only these prompts pair calls and results by the client's ids.
    calls = [(has_ids and call.id, call.name, canonical_arguments(call.arguments)) for call in reply.tool_calls]
    return text_digest(repr((place, reply.content.strip(), (reply.reasoning or "").strip(), calls)))


def match_reply(
    tokenizer: LocalTokenizer, text: str, reply: Message, next_role: Role | None, generated: Sequence[int]
) -> tuple[int, int] | None:
    """Return how many generated ids can be reused, and for how many leading characters of `text` they stand.

    Args:
        tokenizer: The model's tokenizer.
        text: The part of a prompt that follows the earlier prompt.
        reply: The message with which that part should begin.
        next_role: The role of the message after it, if there is one.
        generated: The ids from which the reply was parsed, including any stop token.
    """
    assert tokenizer.template is not None and tokenizer.split_pattern is not None
    ends = tokenizer.split_pattern.finditer(text)
    if not (reply.tool_calls or reply.reasoning):
        end = next(ends, None)
        count = end and _count_text_ids(tokenizer, generated, text[: end.start()])
        return None if end is None or count is None else (count, end.start())
    # The ids replace all text up to a stop token, which must therefore come before the next message.
    if next_role != ("tool" if reply.tool_calls else "user") or next_role not in tokenizer.roles_after_stop:
        return None
    if tokenizer.template.splits_calls and len(reply.tool_calls) > 1:
        return None
    stops = (end.start() for end in ends if tokenizer.control_tokens.ids.get(end[0]) in tokenizer.chat_stop_ids)
    for stop in islice(stops, 2 if tokenizer.stops_before_calls and reply.content.strip() else 1):
        if _reaches_calls(reply, text[:stop]):
            return (len(generated) - 1, stop) if _is_same_turn(tokenizer, generated, reply, text[:stop]) else None
    return None


def _count_text_ids(tokenizer: LocalTokenizer, generated: Sequence[int], turn: str) -> int | None:
    """Return how many leading ids spell exactly `turn`. A stop string or the template may have cut the reply."""
    if tokenizer.control_tokens.pattern.search(turn):
        return None
    text = turn.replace(MARK, "")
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
