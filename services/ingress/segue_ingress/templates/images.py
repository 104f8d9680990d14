"""Carry a conversation's images through its chat template and into the prompt's text (docs/api/prompts.md).

1. `with_slots` writes each image into its message's text as one character, a *slot*. Rewrites of messages treat it
   like any other text.
2. `render_parts` gives the template real parts again, and puts the slots where the template wrote its markers.
3. `with_references` replaces each slot by a *reference*, which names the image in any conversation. Digests of the
   text therefore tell images apart, and `segments` turns a reference into the image's run.

Slots and references are made of lone surrogates, which no client's string contains (`json_text`).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain

from segue.images import Image
from segue_ingress.conversation.messages import Conversation
from segue_ingress.templates.jinja import TemplateRenderError
from segue_ingress.templates.template_input import TemplateData

SLOT = re.compile("([\ud800-\udbff])")
REFERENCE_START = "\udffd"
REFERENCE = re.compile(rf"{REFERENCE_START}[0-9a-f]+:\d+:\d+;")
_FIRST_SLOT = 0xD800


def images_of(conversation: Conversation) -> list[Image]:
    """Return the distinct images. There are slots for 1,024."""
    return list({part: None for m in conversation.messages for part in m.parts if isinstance(part, Image)})


def reference(image: Image) -> str:
    return f"{REFERENCE_START}{image.digest}:{image.width}:{image.height};"


def with_slots(conversation: Conversation, images: Sequence[Image]) -> Conversation:
    """Write the parts of each message that has any into its `content`."""
    slots = {image: chr(_FIRST_SLOT + index) for index, image in enumerate(images)}
    messages = [
        replace(m, content="".join(p if isinstance(p, str) else slots[p] for p in m.parts)) if m.parts else m
        for m in conversation.messages
    ]
    return replace(conversation, messages=messages)


def render_parts(
    render: Callable[[list[TemplateData]], str], messages: list[TemplateData], roles: Collection[str], marker: str
) -> str:
    """Render messages, with the images of `roles` as parts, and return a text with slots in place of markers.

    Markers do not say which image they stand for. If the template drops, repeats or refuses one, it receives all slots
    as text instead, so that it cannot confuse them.
    """
    given = []
    slots = []
    for message in messages:
        content = message["content"]
        if message["role"] in roles and isinstance(content, str) and (found := SLOT.findall(content)):
            texts = filter(None, SLOT.split(content))
            parts = [{"type": "image"} if text in found else {"type": "text", "text": text} for text in texts]
            message = message | {"content": parts}
            slots += found
        given.append(message)
    with suppress(TemplateRenderError):
        first, *rest = render(given).split(marker)
        if len(rest) == len(slots):
            return "".join(chain([first], *zip(slots, rest, strict=True)))
    return render(messages)


def with_references(text: str, images: Sequence[Image]) -> str:
    """Replace the slots in a rendered text."""
    return SLOT.sub(lambda slot: reference(images[ord(slot[0]) - _FIRST_SLOT]), text)
