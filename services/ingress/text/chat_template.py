"""Render a model's Jinja chat template like transformers' `apply_chat_template`, without importing transformers.

The Jinja options, filters and globals match those of transformers, so a conversation becomes the text that the model
was trained on. Templates are third-party code, so they run in a sandbox and receive only plain data.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

import jinja2
import jinja2.ext
from jinja2.sandbox import ImmutableSandboxedEnvironment

TemplateMessage = Mapping[str, str]
"""A chat message with the keys `role` and `content`."""


class TemplateRenderError(ValueError):
    """The template failed on a conversation, for example because its roles do not alternate."""


class InvalidTemplateError(ValueError):
    """The template has a syntax error."""


class ChatTemplate:
    """A compiled chat template.

    Args:
        source: The Jinja source.
        special_tokens: Template variables such as `bos_token`, and their text.

    Raises:
        InvalidTemplateError: If the source does not compile.
    """

    def __init__(self, source: str, special_tokens: Mapping[str, str]) -> None:
        self.source = source
        self._special_tokens = dict(special_tokens)
        try:
            self._template = _ENVIRONMENT.from_string(source)
        except jinja2.TemplateSyntaxError as error:
            raise InvalidTemplateError(f"line {error.lineno}: {error.message}") from error

    def render(self, messages: Sequence[TemplateMessage], *, add_generation_prompt: bool) -> str:
        """Return the conversation as text. `add_generation_prompt` appends the start of an assistant turn.

        Raises:
            TemplateRenderError: If the template rejects the conversation.
        """
        try:
            return self._template.render(
                messages=[dict(message) for message in messages],
                tools=None,
                documents=None,
                add_generation_prompt=add_generation_prompt,
                **self._special_tokens,
            )
        except (jinja2.TemplateError, TypeError, KeyError, ValueError, AttributeError, ArithmeticError) as error:
            raise TemplateRenderError(str(error) or type(error).__name__) from error


class _GenerationBlock(jinja2.ext.Extension):
    """Accept `{% generation %}` blocks, which only matter in training, and render their content unchanged."""

    tags = {"generation"}  # noqa: RUF012  (the base class declares it as an instance variable)

    def parse(self, parser: jinja2.parser.Parser) -> list[jinja2.nodes.Node]:
        next(parser.stream)
        return parser.parse_statements(("name:endgeneration",), drop_needle=True)


def _raise_exception(message: str) -> None:
    raise jinja2.TemplateError(message)


def _strftime_now(pattern: str) -> str:
    return datetime.now().strftime(pattern)  # transformers also uses local time.


def _tojson(
    value: Any,
    ensure_ascii: bool = False,
    indent: int | None = None,
    separators: tuple[str, str] | None = None,
    sort_keys: bool = False,
) -> str:
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys)


def _environment() -> ImmutableSandboxedEnvironment:
    environment = ImmutableSandboxedEnvironment(
        trim_blocks=True, lstrip_blocks=True, extensions=[_GenerationBlock, jinja2.ext.loopcontrols]
    )
    environment.filters["tojson"] = _tojson
    environment.globals["raise_exception"] = _raise_exception
    environment.globals["strftime_now"] = _strftime_now
    return environment


_ENVIRONMENT = _environment()
