"""Render a conversation with a model's chat template (docs/api/prompts.md).

Templates do not declare what they support, so each is probed with short conversations when it is loaded.
`template_fallbacks` supplies the features that turn out to be missing.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Literal

from segue_ingress.text import template_fallbacks as fallbacks
from segue_ingress.text.control_tokens import ControlTokens
from segue_ingress.text.jinja import JinjaTemplate, TemplateRenderError
from segue_ingress.text.messages import Conversation, Message, Tool, ToolCall
from segue_ingress.text.model_files import ModelFiles
from segue_ingress.text.template_input import TemplateData, TemplateInput

__all__ = ["CallFormatName", "ChatTemplate", "TemplateRenderError"]

CallFormatName = Literal["hermes", "llama3_json", "mistral_nemo", "mistral_args"]

_TOOL = Tool("probe", "probe-tool", {"type": "object", "properties": {"x": {"type": "integer", "description": "x"}}})
_CALL = ToolCall("123456789", "probe", '{"x": 1}')
_QUESTION = Message("user", "probe-question")
_RESULT = Message("tool", "probe-result", tool_call_id=_CALL.id)
# How each format writes `_CALL`, without whitespace.
_CALL_PATTERNS: dict[CallFormatName, str] = {
    "hermes": r'<tool_call>\{"name":"probe","arguments":\{"x":1\}\}</tool_call>',
    "llama3_json": r'\|>\{"name":"probe","parameters":\{"x":1\}\}',
    "mistral_nemo": r'\[TOOL_CALLS\]\[\{"name":"probe","arguments":\{"x":1\}',
    "mistral_args": r'\[TOOL_CALLS\]probe(\[CALL_ID\]\d+)?\[ARGS\]\{"x":1\}',
}
_CONTINUE_TAG = "SEGUE_CONTINUES_HERE"


class ChatTemplate:
    """A model's chat templates and their abilities.

    Args:
        files: The model's files, which must include a chat template.
        control_tokens: The tokens that only the template may write.

    Attributes:
        source: The Jinja source that is used when there are tools.
        call_format: The format in which prompts ask the model to call tools.
        splits_calls: Whether parallel calls are rendered as one turn each.

    Raises:
        InvalidTemplateError: If a template does not compile.
    """

    def __init__(self, files: ModelFiles, control_tokens: ControlTokens) -> None:
        assert files.chat_template is not None
        today = files.template_date
        self._control_tokens = control_tokens
        self._default = self._tool_use = JinjaTemplate(files.chat_template, files.special_tokens, today)
        if files.tool_template is not None:
            self._tool_use = JinjaTemplate(files.tool_template, files.special_tokens, today)
        native_format = self._probe_call_format(self._tool_use, [_TOOL])
        listing = self._probe(self._tool_use, [_QUESTION], [_TOOL])
        asks_for_hermes = re.search(r'<tool_call>\s*\{"name"', listing)
        self._lists_tools = "probe-tool" in listing and bool(native_format or asks_for_hermes)
        self._renders_calls = self._lists_tools and native_format is not None
        self._default_renders_calls = self._renders_calls and self._probe_call_format(self._default) is not None
        system = [Message("system", "probe-system"), _QUESTION]
        self._has_system = "probe-system" in (
            self._probe(self._default, system) or self._probe(self._default, system, [_TOOL])
        )
        late_system = self._probe(self._default, [*reversed(system), Message("assistant", "probe-answer"), _QUESTION])
        self._has_late_system = "probe-system" in late_system.partition(_QUESTION.content)[2]
        self._needs_full_tools = self._lists_tools and not self._probe(self._tool_use, [_QUESTION], [Tool("probe")])
        parallel = [_QUESTION, Message("assistant", tool_calls=(_CALL, _CALL)), _RESULT, _RESULT]
        self.splits_calls = self._renders_calls and not self._probe(self._tool_use, parallel, [_TOOL])
        self.call_format: CallFormatName = native_format if native_format and self._lists_tools else "hermes"
        self.source = (self._tool_use if self._lists_tools else self._default).source

    def render(self, conversation: Conversation) -> str:
        """Return the prompt's text. Control tokens that the client spelt are marked (see `control_tokens`).

        Raises:
            TemplateRenderError: If the template rejects the conversation.
            ApiError: 400 if the conversation is too large or its template variables are not allowed.
        """
        return self._control_tokens.prune(self._render_escaped(conversation))

    def _render_escaped(self, conversation: Conversation) -> str:
        convert = TemplateInput(self._control_tokens, short_ids=self.call_format.startswith("mistral"))
        messages = [convert.message(message) for message in conversation.messages]
        tools = [convert.tool(_complete(tool) if self._needs_full_tools else tool) for tool in conversation.tools]
        if conversation.continue_final_message:
            if not messages or "tool_calls" in messages[-1]:
                raise TemplateRenderError("only a final message without tool calls can be continued")
            messages[-1]["content"] += f"{_CONTINUE_TAG} "
        native_tools = tools if tools and self._lists_tools else None
        text = (self._tool_use if native_tools else self._default).render(
            self._apply_fallbacks(messages, tools),
            tools=native_tools,
            add_generation_prompt=conversation.add_generation_prompt and not conversation.continue_final_message,
            variables={name: convert.value(value) for name, value in conversation.template_kwargs.items()},
        )
        return _cut_at_tag(text) if conversation.continue_final_message else text

    def _apply_fallbacks(self, messages: list[TemplateData], tools: list[TemplateData]) -> list[TemplateData]:
        if tools and not self._lists_tools:
            messages = fallbacks.describe_tools(messages, tools)
        if not (self._renders_calls if tools else self._default_renders_calls):
            messages = fallbacks.inline_tool_calls(messages)
        elif self.splits_calls:
            messages = fallbacks.split_parallel_calls(messages)
        if not self._has_system:
            return fallbacks.inline_system(messages)
        return messages if self._has_late_system else fallbacks.inline_late_system(messages)

    def _probe(self, template: JinjaTemplate, messages: Sequence[Message], tools: Sequence[Tool] = ()) -> str:
        """Render without fallbacks, and return an empty string if the template fails."""
        convert = TemplateInput(self._control_tokens)
        try:
            return template.render(
                [convert.message(message) for message in messages],
                tools=[convert.tool(tool) for tool in tools] or None,
                add_generation_prompt=True,
            )
        except TemplateRenderError:
            return ""

    def _probe_call_format(self, template: JinjaTemplate, tools: Sequence[Tool] = ()) -> CallFormatName | None:
        text = "".join(self._probe(template, [_QUESTION, Message("assistant", "", (_CALL,)), _RESULT], tools).split())
        if _RESULT.content not in text:
            return None
        return next((name for name, pattern in _CALL_PATTERNS.items() if re.search(pattern, text)), None)


def _complete(tool: Tool) -> Tool:
    """Fill in the optional parts of a tool, without which Hermes's templates fail."""
    parameters = dict(tool.parameters or {"type": "object"})
    parameters.setdefault("properties", {})
    return replace(tool, description=tool.description or "", parameters=parameters)


def _cut_at_tag(text: str) -> str:
    """End the text after the final message. The space after the tag shows whether the template trims messages."""
    before, tag, after = text.rpartition(_CONTINUE_TAG)
    if not tag:
        raise TemplateRenderError("the chat template leaves out the final message, so it cannot be continued")
    return before if after.startswith(" ") else before.rstrip()
