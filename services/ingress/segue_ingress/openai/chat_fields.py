"""The pydantic models of a chat request: its messages, its tools, and the options of the chat template.

`ChatBody.to_request` translates them into an `InferenceRequest`.

Clients repeat their history in every request, so refusing one old item would end the conversation. The validators of
content parts, calls and tools therefore replace an item that Segue cannot serve with an `Omitted`. In a user's content:

    {"type": "text", "text": "Hi"}   becomes a `ContentPart`
    {"type": "image_url", ...}       becomes an `ImagePart`, which the model sees if it can
    {"type": "input_audio", ...}     becomes a `MediaPart`, and the model gets a note instead
    {"id": 7}                        becomes a `ContentPart` with that JSON as its text
    {"type": "text", "text": 3}      is refused, because it is an invalid part of a served type
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, Any, Literal, Self

from pydantic import BeforeValidator, Field, ValidationInfo, field_validator, model_validator

from segue_ingress.conversation.constraints import NamedTool, ToolChoice
from segue_ingress.conversation.custom_tools import custom_arguments, custom_tool
from segue_ingress.conversation.messages import Conversation, Message, Part, Role, Tool, ToolCall, join_parts
from segue_ingress.http.content_parts import read_answer, read_parts, read_result
from segue_ingress.http.fields import (
    MEDIA_NOTE,
    Body,
    FailFastList,
    IgnoredAndReported,
    Omitted,
    SilentlyIgnored,
    ignore_unless,
    invalid,
    refuse_if_set,
    refuse_other_types,
)
from segue_ingress.http.omissions import (
    OmittedInstance,
    check_forced_call,
    check_new_message,
    declared_type,
    object_as_text,
    omit,
    omit_hosted_tools,
    text_or_image,
    without_omitted,
)
from segue_ingress.inference.request import InferenceRequest, reasoning_variables
from segue_ingress.openai.request_fields import GenerationBody, TopLogprobs

_ROLES: dict[str, Role] = {
    "system": "system",
    "developer": "system",
    "user": "user",
    "assistant": "assistant",
    "tool": "tool",
    "function": "tool",
}

_PART_TYPES = ("text", "input_text", "output_text", "refusal")


class ContentPart(Body):
    type: Literal["text", "input_text", "output_text", "refusal", "thinking"]  # vLLM takes the Responses API's too.
    text: str = ""
    thinking: str = ""
    refusal: str = ""
    prompt_cache_breakpoint: SilentlyIgnored = None
    cache_control: SilentlyIgnored = None


def _kind_and_part(part: str | ContentPart | Omitted) -> tuple[str, Part]:
    """Return a content part's type, and its text or image. Media becomes a note for the model."""
    if isinstance(part, ContentPart):
        return part.type, {"thinking": part.thinking, "refusal": part.refusal}.get(part.type, part.text)
    return "text", part if isinstance(part, str) else text_or_image(part)


class FunctionCall(Body):
    name: str
    arguments: Annotated[str, BeforeValidator(object_as_text)] = "{}"
    parsed_arguments: SilentlyIgnored = None


class MessageToolCall(Body):
    id: str = ""
    type: SilentlyIgnored = None
    function: FunctionCall
    index: SilentlyIgnored = None


def _custom_call_as_function(call: dict[str, Any]) -> dict[str, Any]:
    """Turn a custom tool's call, whose input is free text, into the function call that the model knows it as."""
    match call:
        case {"type": "custom", "custom": {"name": name, "input": str(text)}, **fields}:
            return {**fields, "function": {"name": name, "arguments": custom_arguments(text)}}
    return call


def _normalize_or_omit_call(value: object) -> object:
    """Omit a call that is not to a function. A call that has a `function` counts as one, whatever its `type`."""
    if not isinstance(value, dict) or value.get("type") == "function":
        return value
    call = _custom_call_as_function(value)
    kind = declared_type(call)
    if kind is not None and kind != "function" and not call.get("function"):
        return omit(call)
    return call


_CallOrOmitted = Annotated[OmittedInstance | MessageToolCall, BeforeValidator(_normalize_or_omit_call)]


class ChatMessage(Body):
    """A message. It may have any field of a response's message, because clients send those back unchanged."""

    role: Literal["system", "developer", "user", "assistant", "tool", "function"]
    content: str | FailFastList[str | OmittedInstance | ContentPart] | None = None
    name: str | None = None
    refusal: str | None = None
    reasoning: str | None = None
    reasoning_content: str | None = None
    tool_calls: FailFastList[_CallOrOmitted] | None = None
    tool_call_id: str | None = None
    function_call: FunctionCall | None = None
    annotations: SilentlyIgnored = None
    parsed: SilentlyIgnored = None
    audio: IgnoredAndReported = None

    @field_validator("content", mode="before")
    @classmethod
    def _read_content(cls, value: object, info: ValidationInfo) -> object:
        """Convert the parts of other types. Only the images of users and tools can be shown."""
        if isinstance(value, str):
            return value
        role = info.data.get("role")
        if role in ("tool", "function"):
            return read_result(value, _PART_TYPES)
        if role == "assistant":
            return read_answer(value, _PART_TYPES)
        return read_parts(value, _PART_TYPES, images=role == "user")

    @model_validator(mode="after")
    def _check_role(self) -> Self:
        if (self.tool_calls or self.function_call) and self.role != "assistant":
            raise invalid("only an assistant message can call tools", "role")
        return self

    def to_message(self) -> Message:
        """Translate the message. Thinking parts become its reasoning."""
        content: list[Part] = [self.content] if isinstance(self.content, str) else []
        thinking = ""
        if isinstance(self.content, list):
            parts = [_kind_and_part(part) for part in self.content if not isinstance(part, Omitted) or part.text]
            thinking = "\n".join(str(part) for kind, part in parts if kind == "thinking")
            content = join_parts([part for kind, part in parts if kind != "thinking"], "\n")
        if not any(content):  # The message has no text and no image.
            content = [self.refusal or (MEDIA_NOTE if self.audio else "")]

        calls = [
            ToolCall(call.id, call.function.name, call.function.arguments)
            for call in self.tool_calls or ()
            if not isinstance(call, Omitted)
        ]
        if self.function_call and not calls:  # The legacy API pairs results by name.
            calls = [ToolCall(self.function_call.name, self.function_call.name, self.function_call.arguments)]

        reasoning = self.reasoning or self.reasoning_content or thinking
        return Message.of(
            _ROLES[self.role],
            content,
            tool_calls=tuple(calls),
            tool_call_id=self.name if self.role == "function" else self.tool_call_id,
            reasoning=reasoning or None,
            name=self.name,
        )


def check_new_chat_message(messages: Sequence[ChatMessage]) -> None:
    """Refuse a chat whose newest user message has media that the model cannot see. In older ones it becomes a note."""
    # An empty list of parts counts as missing content, which is refused too.
    entries = [(_ROLES[message.role], None if message.content == [] else message.content) for message in messages]
    check_new_message("messages", entries)


class Function(Body):
    name: str = Field(min_length=1)
    description: str | None = None
    parameters: dict[str, Any] | None = None
    strict: bool = False

    def as_function(self) -> Tool:
        return Tool(self.name, self.description, self.parameters, self.strict)


class CustomGrammar(Body):
    definition: str | None = None
    syntax: SilentlyIgnored = None


class CustomFormat(CustomGrammar):
    """The format of a custom tool's input. A chat nests the grammar's fields, and the Responses API does not."""

    type: Literal["text", "grammar"]
    grammar: CustomGrammar | None = None


class Custom(Body):
    name: str = Field(min_length=1)
    description: str | None = None
    format: CustomFormat | None = None

    def as_function(self) -> Tool:
        grammar = (self.format.grammar or self.format).definition if self.format else None
        return custom_tool(self.name, self.description, grammar)


class ChatTool(Body):
    type: Literal["function", "custom"] = "function"
    function: Function | None = None
    custom: Custom | None = None

    @model_validator(mode="before")
    @classmethod
    def _nest_custom_tool(cls, data: object) -> object:
        """Accept a custom tool in the Responses API's layout, as editors that use both APIs send it."""
        match data:
            case {"type": "custom", "name": name, **fields} if "custom" not in fields:
                return {"type": "custom", "custom": {"name": name, **fields}}
        return data

    @model_validator(mode="after")
    def _check_content(self) -> Self:
        if getattr(self, self.type) is None:  # Each type needs the field of the same name.
            raise invalid("a tool of this type needs this field", self.type)
        return self

    @property
    def definition(self) -> Function | Custom:
        definition: Function | Custom = getattr(self, self.type)
        return definition


_ClientTool = Annotated[ChatTool, refuse_other_types("function", "custom")]
_ToolOrOmitted = Annotated[OmittedInstance | _ClientTool, omit_hosted_tools("function", "custom")]


class AllowedTools(Body):
    mode: Literal["auto", "required"]
    tools: FailFastList[_ToolOrOmitted]


class ChatToolChoice(Body):
    type: Literal["function", "custom", "allowed_tools"] = "function"
    function: Function | None = None
    custom: Custom | None = None
    allowed_tools: AllowedTools | None = None

    @model_validator(mode="after")
    def _check_content(self) -> Self:
        if getattr(self, self.type) is None:  # Each type needs the field of the same name.
            raise invalid("a tool choice of this type needs this field", self.type)
        return self


_ToolChoiceObject = Annotated[ChatToolChoice, refuse_other_types("function", "custom", "allowed_tools")]


class Thinking(Body):
    type: Literal["enabled", "adaptive", "disabled"]
    budget_tokens: Annotated[OmittedInstance | int | None, ignore_unless(Annotated[int, Field(ge=0)])] = None


class TemplateFields(Body):
    """The fields, apart from the messages, that determine a chat's prompt."""

    tools: FailFastList[_ToolOrOmitted] | None = None
    functions: FailFastList[Function] | None = None
    reasoning_effort: Literal["none", "minimal", "low", "medium", "high", "xhigh", "max"] | None = None

    # Other providers' switches for thinking. They disagree on further values, so those are ignored and reported.
    thinking: Annotated[OmittedInstance | Thinking | None, ignore_unless(Thinking)] = None
    enable_thinking: Annotated[OmittedInstance | bool | None, ignore_unless(bool)] = None

    # vLLM's extensions
    add_generation_prompt: bool | None = None
    continue_final_message: bool = False
    chat_template_kwargs: dict[str, Any] = Field(default_factory=dict)
    documents: FailFastList[dict[str, Any]] | None = None
    chat_template: Annotated[Any, refuse_if_set("only the operator can replace the chat template")] = None

    @model_validator(mode="after")
    def _check_conflicts(self) -> Self:
        if self.tools and self.functions:
            raise invalid("give either tools or functions", "functions")
        if self.continue_final_message and self.add_generation_prompt:
            raise invalid("it cannot be combined with add_generation_prompt", "continue_final_message")
        return self

    def conversation(self, messages: Sequence[ChatMessage]) -> Conversation:
        tools = [tool.definition for tool in without_omitted(self.tools or ())]
        documents = {"documents": self.documents} if self.documents else {}
        return Conversation(
            messages=[message.to_message() for message in messages],
            tools=[tool.as_function() for tool in self.functions or tools],
            template_kwargs=self._thinking_variables() | documents | self.chat_template_kwargs,
            add_generation_prompt=self.add_generation_prompt is not False,
            continue_final_message=self.continue_final_message,
        )

    def _thinking_variables(self) -> dict[str, object]:
        """Return the template's variables for thinking. As in the Messages API, a switch overrides the effort's."""
        variables = reasoning_variables(self.reasoning_effort)
        if isinstance(self.thinking, Thinking):
            variables["enable_thinking"] = self.thinking.type != "disabled"
        if isinstance(self.enable_thinking, bool):
            variables["enable_thinking"] = self.enable_thinking
        return variables


class ChatBody(GenerationBody, TemplateFields):
    """The body of POST /v1/chat/completions. Agents send `verbosity` and `web_search_options`, which are ignored."""

    messages: FailFastList[ChatMessage] = Field(min_length=1)
    max_tokens: int | None = Field(None, ge=1)
    max_completion_tokens: int | None = Field(None, ge=1)
    logprobs: bool = Field(False, strict=False)  # Clients confuse it with the number that completions take.
    top_logprobs: TopLogprobs = 0
    tool_choice: Literal["auto", "none", "required"] | _ToolChoiceObject = "auto"
    parallel_tool_calls: bool = True
    function_call: Literal["auto", "none"] | Function | None = None

    metadata: SilentlyIgnored = None
    store: SilentlyIgnored = None
    service_tier: SilentlyIgnored = None
    safety_identifier: SilentlyIgnored = None
    prediction: SilentlyIgnored = None
    prompt_cache_key: SilentlyIgnored = None
    prompt_cache_options: SilentlyIgnored = None
    prompt_cache_retention: SilentlyIgnored = None

    audio: SilentlyIgnored = None  # These are options for audio output, which `modalities` refuses.
    modalities: Annotated[Any, refuse_if_set("only text is generated", neutral=["text"])] = None
    moderation: Annotated[Any, refuse_if_set("there is no moderation model")] = None

    # vLLM's extensions
    echo: bool = False
    include_reasoning: bool = True
    return_prompt_text: bool = False
    best_of: Annotated[Any, refuse_if_set("only /v1/completions ranks choices", neutral=1)] = None

    @model_validator(mode="after")
    def _check_logprobs(self) -> Self:
        if self.top_logprobs and not self.logprobs:
            raise invalid("only allowed when logprobs is true", "top_logprobs")
        return self

    @model_validator(mode="after")
    def _check_omissions(self) -> Self:
        """Refuse omitted media in the new message, and a required call if all of its possible tools were omitted."""
        check_new_chat_message(self.messages)
        match self.tool_choice:
            case "required":
                check_forced_call(self.tools or ())
            case ChatToolChoice(type="allowed_tools", allowed_tools=AllowedTools(mode="required", tools=tools)):
                check_forced_call(tools)
        return self

    def to_request(self) -> InferenceRequest:
        """Translate the body. The inherited `shared_request` translates the fields that text completions have too."""
        tool_choice, allowed_tools = self._tool_choice()
        request = self.shared_request(self.conversation(self.messages))
        budget = self.thinking.budget_tokens if isinstance(self.thinking, Thinking) else None
        if isinstance(budget, int) and request.thinking_token_budget is None:
            request = replace(request, thinking_token_budget=budget, budget_param="thinking.budget_tokens")
        return replace(
            request,
            max_tokens=self.max_completion_tokens or self.max_tokens,
            logprobs=self.top_logprobs if self.logprobs else None,
            tool_choice=tool_choice,
            allowed_tools=allowed_tools,
            parallel_tool_calls=self.parallel_tool_calls and not self.functions,  # The legacy API has only one call.
        )

    def custom_tool_names(self) -> set[str]:
        """Return the names of the tools whose input is free text."""
        return {tool.definition.name for tool in without_omitted(self.tools or ()) if tool.type == "custom"}

    def _tool_choice(self) -> tuple[ToolChoice, list[str] | None]:
        """Return the tool choice, and the names of the tools to which the request restricts it, if it does."""
        # `function_call` is the legacy form of `tool_choice`, and applies only if that has its default.
        choice = self.function_call if self.function_call and self.tool_choice == "auto" else self.tool_choice
        match choice:
            case ChatToolChoice(type="allowed_tools", allowed_tools=AllowedTools(mode=mode, tools=tools)):
                return mode, [tool.definition.name for tool in without_omitted(tools)]
            case ChatToolChoice(type="custom", custom=Custom(name=name)):
                return NamedTool(name), None
            case Function(name=name) | ChatToolChoice(function=Function(name=name)):
                return NamedTool(name), None
        assert isinstance(choice, str)
        return choice, None
