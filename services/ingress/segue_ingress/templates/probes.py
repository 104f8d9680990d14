"""Find out what a chat template supports. Templates do not declare it, so each renders some short conversations."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import product
from typing import Any

from segue.models.template_variables import EFFORTS, THINKING_SWITCHES
from segue_ingress.conversation.formats import CALL_FORMATS, HERMES, CallFormat
from segue_ingress.templates.jinja import JinjaTemplate, TemplateRenderError, text_as_part
from segue_ingress.templates.template_input import REASONING_KEYS, TemplateData, reasoning_as_part

_HARMONY_EFFORTS = ("low", "medium", "high")  # Its template prints any value, but the models know only these.
_SCHEMA = {"type": "object", "properties": {"x": {"type": "string", "description": "x"}}}
_TOOL = {"type": "function", "function": {"name": "probe", "description": "probe-tool", "parameters": _SCHEMA}}
_VALUE = "probe-value"
_SHORT_ID = "123456789"
_ROLES = {"S": "system", "U": "user", "A": "assistant", "C": "assistant", "R": "tool"}
_IMAGE_PROBES = {"system": "SU", "user": "UAU", "assistant": "UAUAU", "tool": "UCRCR"}


@dataclass(frozen=True, kw_only=True)
class Abilities:
    """What a template renders without failing, losing text or reordering it. `fallbacks` supplies the rest.

    Attributes:
        calls: Tool calls, in every round of a tool loop.
        object_arguments: Arguments as a parsed object. Otherwise they must be JSON text.
        any_arguments: Arguments that are invalid JSON, or are not an object.
        parallel_calls: Several calls in one message.
        text_before_calls: A message's text, ahead of its calls.
        text_with_reasoning: Both text and reasoning in a message with calls.
        reasoning_without_calls: Reasoning in a message that has no calls but precedes one.
        reasoning_field: Reasoning in a field of its own, if at all. Otherwise it must be a part of the content.
        results: Messages of the role `tool`.
        lone_results: A result that follows no call.
        user_after_result: A user message directly after a result.
        system: A system message at the start.
        late_system: Further system messages, anywhere.
        repeated_roles: Two user or two assistant messages in a row.
        assistant_first: An assistant message before the first user message.
        without_user: A conversation with no user message.
        empty_messages: Messages without text.
        image_roles: The roles in whose messages it writes one marker for each image.
        thinking_switch: The one of `THINKING_SWITCHES` that the template reads, if any.
        efforts: The values of `EFFORTS` that the template knows.
    """

    calls: bool
    object_arguments: bool
    any_arguments: bool
    parallel_calls: bool
    text_before_calls: bool
    text_with_reasoning: bool
    reasoning_without_calls: bool
    reasoning_field: bool
    results: bool
    lone_results: bool
    user_after_result: bool
    system: bool
    late_system: bool
    repeated_roles: bool
    assistant_first: bool
    without_user: bool
    empty_messages: bool
    image_roles: frozenset[str]
    thinking_switch: str | None
    efforts: tuple[str, ...]


@dataclass(frozen=True)
class Probe:
    """Render conversations that are written as one letter per message: System, User, Assistant, Call and Result.

    Attributes:
        template: The template under test.
        with_tools: Whether the template receives a tool.
        call_id: The id of calls.
        arguments: The arguments of calls, or None to write an assistant's text in place of a call.
    """

    template: JinjaTemplate
    with_tools: bool
    call_id: str = _SHORT_ID
    arguments: Any = None

    def lists_tools(self) -> bool:
        return "probe-tool" in self._render(self._messages("U"))

    def needs_parts(self) -> bool:
        """Return whether the template shows text only if it is in a list of parts, as SmolVLM's first one does."""
        (question,) = self._messages("U")
        return not self._shows("U") and question["content"] in self._render([text_as_part(question)])

    def detect_format(self) -> str | None:
        """Return the key of `CALL_FORMATS` in which the template writes calls, or in which it asks for them."""
        texts = []
        for probe, content in product(self._call_styles(), ("", None)):  # DeepSeek V3 writes calls only beside None.
            question, call, result = probe._messages("UCR")
            texts.append(probe._render([question, call | {"content": content}, result]))
        # Some formats differ only in whitespace, which some templates vary.
        for normalize in (str, _squeeze):
            for name, spelling in CALL_FORMATS.items():
                signature = normalize(self._signature(spelling))
                if any(signature in normalize(_without_id(text, spelling)) for text in texts):
                    return name
        asks_for_hermes = _squeeze(HERMES.opening) + '{"name"' in _squeeze(self._render(self._messages("U")))
        return "hermes" if asks_for_hermes else None

    def abilities(self, spelling: CallFormat | None, *, own_calls: bool, marker: str) -> Abilities:
        """Probe the template.

        Args:
            spelling: The template's format, if it is known.
            own_calls: Whether the template may write calls and results itself.
            marker: The text that it should write for an image, or an empty string.
        """
        styles = self._call_styles() if own_calls else ()
        probe = next((style for style in styles if style._writes_calls(spelling)), self)
        render = probe._render
        shows = probe._shows
        calls = probe is not self
        results = own_calls and shows("UCR")
        loop = "CR" if results else ""
        object_arguments = not isinstance(probe.arguments, str)
        odd_arguments = (f'{{"x": "{_VALUE}', [_VALUE]) if object_arguments else ()
        question, text, call, result = probe._messages("UACR")
        reasoned = text | dict.fromkeys(REASONING_KEYS, "probe-reasoning")
        two_calls = call | {"tool_calls": call.get("tool_calls", []) * 2}
        empty = [message | {"content": ""} for message in probe._messages(f"SU{loop}A")]
        return Abilities(
            calls=calls,
            object_arguments=object_arguments,
            any_arguments=calls and all(replace(probe, arguments=odd)._shows("UCR") for odd in odd_arguments),
            parallel_calls=not calls or render([question, two_calls, result, result]).count(_VALUE) >= 2,
            text_before_calls=not calls or _in_order(render([question, call | text, result]), text["content"], _VALUE),
            text_with_reasoning=not calls or bool(render([question, call | reasoned, result])),
            reasoning_without_calls="probe-reasoning" in render([question, reasoned, call, result]),
            reasoning_field=not probe._needs_reasoning_part(reasoned),
            results=results,
            lone_results=results and all(map(shows, ("UAR", "UR", "SRU"))),
            user_after_result=not results or shows("UCRUCRAU"),
            system=shows("SU") and (not self.with_tools or shows(f"SU{loop}")),
            late_system=all(map(shows, ("SSUSASU", "SSU", "USAU", f"U{loop}SAU"))),
            repeated_roles=shows(f"UUAA{loop}AU"),
            assistant_first=shows("AU") and shows(f"{loop}AU"),
            without_user=shows(f"S{loop}"),
            empty_messages=bool(render([*empty, question])) or not shows(f"SU{loop}AU"),
            image_roles=frozenset(role for role in _IMAGE_PROBES if marker and probe._shows_images(role, marker)),
            thinking_switch=next((name for name in THINKING_SWITCHES if self._reads_switch(name)), None),
            efforts=_HARMONY_EFFORTS if spelling and spelling.channels else tuple(filter(self._knows_effort, EFFORTS)),
        )

    def _call_styles(self) -> Iterator[Probe]:
        for arguments, call_id in product(({"x": _VALUE}, f'{{"x": "{_VALUE}"}}'), (_SHORT_ID, "functions.probe:0")):
            yield replace(self, call_id=call_id, arguments=arguments)

    def _signature(self, spelling: CallFormat) -> str:
        """Return the text that a template of this format writes for the probe's call, up to the arguments' end."""
        if spelling.channels:  # Templates put the recipient before the channel, and models put it after.
            return f"to={spelling.name_prefix}probe{spelling.start_marker}"
        call = spelling.spell([("probe", {"x": _VALUE})]).removesuffix(spelling.tail + spelling.closing)
        # Without a marker, a call is recognized by standing at the start of the answer.
        return self._render(self._messages("U"))[-8:] + call if spelling.bare else call

    def _writes_calls(self, spelling: CallFormat | None) -> bool:
        text = self._render(self._messages("UCRCR"))
        if spelling is None:
            return text.count(_VALUE) >= 2
        return _squeeze(_without_id(text, spelling)).count(_squeeze(self._signature(spelling))) == 2

    def _needs_reasoning_part(self, reasoned: TemplateData) -> bool:
        question, call, result = self._messages("UCR")
        in_field = self._render([question, call | reasoned, result])
        in_part = self._render([question, call | reasoning_as_part(reasoned), result])
        prints_the_list = in_part.count("thinking") > in_field.count("thinking")
        return reasoned["reasoning"] in in_part and reasoned["reasoning"] not in in_field and not prints_the_list

    def _reads_switch(self, name: str) -> bool:
        on, off = (self._render(self._messages("U"), **{name: value}) for value in (True, False))
        return on != off

    def _knows_effort(self, effort: str) -> bool:
        """Templates refuse other values or silently use their default, so the source must also name the value."""
        source = self.template.source
        is_named = "reasoning_effort" in source and re.search(f"['\"]{effort}['\"]", source) is not None
        return is_named and bool(self._render(self._messages("U"), reasoning_effort=effort))

    def _shows(self, letters: str) -> bool:
        messages = self._messages(letters)
        return _in_order(self._render(messages), *(message["content"] or _VALUE for message in messages))

    def _shows_images(self, role: str, marker: str) -> bool:
        """Each message gets another number of images, which may come before or after its own text."""
        messages = self._messages(_IMAGE_PROBES[role])
        texts = [message["content"] or _VALUE for message in messages]
        expected = list[str]()
        for index, message in enumerate(messages):
            if message["role"] == role:
                message["content"] = text_as_part(message)["content"] + [{"type": "image"}] * (index + 1)
            expected += [marker] * (index + 1) if message["role"] == role else [texts[index]]
        text = self._render(messages)
        return text.count(marker) == expected.count(marker) and _in_order(text, *expected) and _in_order(text, *texts)

    def _messages(self, letters: str) -> list[TemplateData]:
        messages: list[TemplateData] = []
        for index, letter in enumerate(letters):
            message: TemplateData = {"role": _ROLES[letter], "content": f"probe-{index}-text"}
            if letter == "C" and self.arguments is not None:
                function = {"name": "probe", "arguments": self.arguments}
                message |= {
                    "content": "",
                    "tool_calls": [{"id": self.call_id, "type": "function", "function": function}],
                }
            if letter == "R":
                message |= {"tool_call_id": self.call_id, "name": "probe"}
            messages.append(message)
        return messages

    def _render(self, messages: Sequence[TemplateData], **variables: object) -> str:
        """Return an empty string if the template fails."""
        tools = [_TOOL] if self.with_tools else None
        try:
            return self.template.render(messages, tools=tools, add_generation_prompt=True, variables=variables)
        except TemplateRenderError:
            return ""


def _in_order(text: str, *parts: str) -> bool:
    for part in parts:
        _, found, text = text.partition(part)
        if not found:
            return False
    return True


def _without_id(text: str, spelling: CallFormat) -> str:
    return text.replace(spelling.id_marker + _SHORT_ID, "") if spelling.id_marker else text


def _squeeze(text: str) -> str:
    return "".join(text.split())
