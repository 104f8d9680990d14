"""Render a model's Jinja chat template like transformers' `apply_chat_template`, without importing transformers.

The Jinja options, filters and globals match those of transformers, so a conversation becomes the text that the model
was trained on. Templates are third-party code, so they run in a sandbox and receive only plain data. The sandbox
limits neither time nor memory, so the ingress renders only in a child process (`tokenizing.tokenizer_process`).

A client's strings arrive with the marks of `control_tokens`, which must survive rendering.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from datetime import date, datetime
from types import BuiltinMethodType
from typing import Any

import jinja2
import jinja2.ext
from jinja2.runtime import Context, LoopContext, Macro
from jinja2.sandbox import ImmutableSandboxedEnvironment
from jinja2.utils import Namespace

from segue_ingress.errors import abbreviate, bad_request
from segue_ingress.templates.control_tokens import MARK, MarkedText, restore_marks
from segue_ingress.templates.jinja_compiler import DICT_ATTRIBUTES, TemplateCompiler

_MAX_CHARACTERS = 10 << 20
_ENCODER = json.JSONEncoder(ensure_ascii=False)  # `json.dumps` would build one for each value.

# `_Sandbox` returns these types and attributes without Jinja's checks.
_DATA_TYPES = frozenset({bool, int, str, MarkedText, list, dict})
_TEXT_METHODS = frozenset({"endswith", "lstrip", "replace", "rstrip", "split", "startswith", "strip"})
_SAFE_ATTRIBUTES: dict[type, frozenset[str]] = {
    dict: frozenset({"get", "items", "keys", "values"}),
    str: _TEXT_METHODS,
    MarkedText: _TEXT_METHODS,
    LoopContext: frozenset({"first", "index", "index0", "last", "nextitem", "previtem"}),
}


class TemplateRenderError(ValueError):
    """The template failed on a conversation, for example because its roles do not alternate."""


class InvalidTemplateError(ValueError):
    """The template has a syntax error, or shows no user message."""


class JinjaTemplate:
    """A compiled chat template.

    Args:
        special_tokens: Template variables such as `bos_token`, and their text.
        today: The date that `strftime_now` formats, or None for the current time.

    Attributes:
        needs_parts: Whether to pass each message's content as `[{"type": "text", "text": ...}]` instead of a string.
            `ChatTemplate` sets it after probing the template.
        needs_reasoning: Whether to give an empty `reasoning_content` to each assistant message that has none. It is
            set in the same way.

    Raises:
        InvalidTemplateError: If the source does not compile.
    """

    def __init__(self, source: str, special_tokens: Mapping[str, str], today: date | None = None) -> None:
        self._today = today
        self.source = source
        self.needs_parts = False
        self.needs_reasoning = False
        self._special_tokens = dict(special_tokens)
        try:
            self._template = _ENVIRONMENT.from_string(source)
        except jinja2.TemplateSyntaxError as error:
            raise InvalidTemplateError(f"line {error.lineno}: {error.message}") from error

    def render(
        self,
        messages: Sequence[Mapping[str, Any]],
        *,
        add_generation_prompt: bool,
        tools: Sequence[Mapping[str, Any]] | None = None,
        variables: Mapping[str, Any] | None = None,
    ) -> str:
        """Return the conversation as text. `add_generation_prompt` appends the start of an assistant turn.

        Raises:
            TemplateRenderError: If the template rejects the conversation.
            ApiError: 400 if one of the client's `variables` would replace one that the server sets.
        """
        variables = variables or {}
        if self.needs_parts:
            messages = [text_as_part(message) for message in messages]
        if self.needs_reasoning:
            messages = [with_reasoning_field(message) for message in messages]

        server_variables = {
            "messages": messages,
            "tools": tools,
            "add_generation_prompt": add_generation_prompt,
            "strftime_now": self._strftime_now,
            **self._special_tokens,
        }
        reserved = variables.keys() & {*server_variables, *_ENVIRONMENT.globals}
        if reserved:
            message = f"The template variable {min(reserved)!r} is set by the server: remove it."
            raise bad_request(message, param="chat_template_kwargs", code="invalid_value")

        try:
            # transformers always defines `documents`. Unlike the server's variables, a client may replace it.
            context = self._template.new_context({"documents": None, **variables, **server_variables})
            return _join_bounded(self._template.root_render_func(context))
        except Exception as error:  # A template can raise anything when it meets data of an unexpected shape.
            # The message may quote escaped text, whose lone surrogates a response cannot carry.
            reason = abbreviate(str(error), 1_000).replace(MARK, "").encode(errors="replace").decode()
            raise TemplateRenderError(reason or type(error).__name__) from error

    def _strftime_now(self, pattern: str) -> str:
        return (self._today or datetime.now()).strftime(pattern)  # transformers also uses local time.


def text_as_part(message: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a message whose text has become a list of one part."""
    content = message["content"]
    return {**message, "content": [{"type": "text", "text": content}] if isinstance(content, str) else content}


def with_reasoning_field(message: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a message that has a `reasoning_content`, which may be empty, if it is an assistant's."""
    return {"reasoning_content": "", **message} if message["role"] == "assistant" else dict(message)


def _join_bounded(pieces: Iterable[str]) -> str:
    """Join a template's output, which can far exceed its input if it repeats a variable for each message."""
    kept = []
    length = 0
    for piece in pieces:
        length += len(piece)
        if length > _MAX_CHARACTERS:
            raise ValueError(f"the prompt has more than {_MAX_CHARACTERS} characters: shorten it")
        kept.append(piece)
    return "".join(kept)


class _GenerationBlock(jinja2.ext.Extension):
    """Accept `{% generation %}` blocks, which only matter in training, and render their content unchanged."""

    tags = {"generation"}  # noqa: RUF012  (the base class declares it as an instance variable)

    def parse(self, parser: jinja2.parser.Parser) -> list[jinja2.nodes.Node]:
        next(parser.stream)
        return parser.parse_statements(("name:endgeneration",), drop_needle=True)


def _raise_exception(message: str) -> None:
    raise jinja2.TemplateError(message)


def _tojson(
    value: Any,
    ensure_ascii: bool = False,
    indent: int | None = None,
    separators: tuple[str, str] | None = None,
    sort_keys: bool = False,
) -> str:
    """transformers' `tojson` filter, which unlike Jinja's does not escape HTML."""
    has_default_layout = indent is None and separators is None
    if has_default_layout and not ensure_ascii and not sort_keys:
        return _ENCODER.encode(value)
    text = json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys)
    return restore_marks(text) if ensure_ascii else text  # `ensure_ascii` has turned each mark into a JSON escape.


class _Namespace(Namespace):
    """A faster version of Jinja's `namespace`.

    The original runs a `__getattribute__` in Python for every access. Here `_Sandbox` reads `_variables` directly.
    """

    __getattribute__ = object.__getattribute__

    def __init__(self, /, *args: Any, **kwargs: Any) -> None:
        self._variables = dict(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        if name not in self._variables:
            raise AttributeError(name)
        return self._variables[name]

    def __setitem__(self, name: str, value: Any) -> None:
        self._variables[name] = value

    def __repr__(self) -> str:
        return f"<Namespace {self._variables!r}>"


class _Sandbox(ImmutableSandboxedEnvironment):
    """Jinja's sandbox, without its checks in the cases that always pass them, which are most of a render's time.

    Calling built-in methods unchecked is safe because Jinja refuses or wraps the dangerous ones, such as `str.format`,
    when they are looked up. It has done so on every path since version 3.1.6.
    """

    code_generator_class = TemplateCompiler

    def getattr(self, obj: Any, attribute: str) -> Any:
        kind = type(obj)
        if kind is dict and attribute not in DICT_ATTRIBUTES:
            # In Jinja, `message.role` also reads a dictionary's key.
            return obj[attribute] if attribute in obj else jinja2.Undefined(None, obj, attribute)
        if attribute in _SAFE_ATTRIBUTES.get(kind, ()):
            return getattr(obj, attribute)
        if kind is _Namespace and attribute[:1] != "_":
            value = obj._variables.get(attribute)
            if type(value) in _DATA_TYPES:
                return value
        return super().getattr(obj, attribute)

    def call(
        self,
        context: Context,
        function: Any,
        /,
        *args: Any,
        _loop_vars: Any = None,
        _block_vars: Any = None,
        **kwargs: Any,
    ) -> Any:
        # Jinja's compiled code passes `_loop_vars` and `_block_vars` for its own use. The function must not get them.
        if type(function) is Macro:
            return function(context.eval_ctx, *args, **kwargs)
        if type(function) is BuiltinMethodType or function is _Namespace:
            return function(*args, **kwargs)
        return super().call(context, function, *args, _loop_vars=_loop_vars, _block_vars=_block_vars, **kwargs)


def _environment() -> _Sandbox:
    environment = _Sandbox(trim_blocks=True, lstrip_blocks=True, extensions=[_GenerationBlock, jinja2.ext.loopcontrols])
    environment.filters["tojson"] = _tojson
    environment.globals["raise_exception"] = _raise_exception
    environment.globals["namespace"] = _Namespace
    return environment


_ENVIRONMENT = _environment()
