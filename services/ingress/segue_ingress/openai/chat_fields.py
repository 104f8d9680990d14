"""The pydantic models of a chat request: its messages, its tools, and the options of the chat template.

`ChatBody.to_request` translates them into an `InferenceRequest`. The annotations come from `http.fields` and
`http.omissions`:

- `Metadata` is accepted and has no effect. `Ignored` and undeclared fields are named as ignored in a response header.
- `unsupported` refuses a field with a 400, unless its value asks for nothing.
- `OrOmitted` lets an `omit_*` validator replace an item that Segue cannot serve, such as audio or a tool that the
  provider would run, instead of refusing the request. `kept` returns the other items, and `keep_images` exempts images.

pydantic runs the `BeforeValidator`s of an `Annotated` type from the last to the first. The `omit_*` functions return
such validators, so an item is first normalized, then possibly omitted, and only then validated.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, Any, Literal, Self

from pydantic import BeforeValidator, Field, ValidationInfo, field_validator, model_validator

from segue_ingress.conversation.constraints import NamedTool, ToolChoice
from segue_ingress.conversation.messages import Conversation, Message, Part, Role, Tool, ToolCall, join_parts
from segue_ingress.http.fields import (
    MEDIA_NOTE,
    Body,
    Ignored,
    Items,
    Metadata,
    Omitted,
    invalid,
    only_types,
    unsupported,
)
from segue_ingress.http.omissions import (
    OrOmitted,
    check_forced_call,
    check_new_message,
    keep_images,
    kept,
    object_as_text,
    omit_hosted_tools,
    omit_if,
    omit_other_types,
    part_of,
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


class ContentPart(Body):
    type: Literal["text", "refusal", "thinking"]  # It names the field that has the part's text.
    text: str = ""
    thinking: str | Items[_Part] = ""  # Mistral nests text parts.
    refusal: str = ""
    prompt_cache_breakpoint: Metadata = None
    cache_control: Metadata = None


def _with_standard_type(part: object) -> object:
    """Give a part its standard `type`, as vLLM does.

    The Responses API's `input_text` and `output_text` become `text`. A part without a type, such as
    `{"image_url": ...}`, gets the name of its first key, unless it has a `text`.
    """
    if not isinstance(part, dict):
        return part
    kind = part.get("type")
    if not kind:
        kind = "text" if "text" in part else next(iter(part), None)
    return part | {"type": "text" if kind in ("input_text", "output_text") else kind}


_Part = Annotated[
    OrOmitted | ContentPart, omit_other_types("text", "refusal", "thinking"), BeforeValidator(_with_standard_type)
]


ContentPart.model_rebuild()  # It refers to `_Part`, which is defined only now.


def _kind_and_part(part: str | ContentPart | Omitted) -> tuple[str, Part]:
    """Return a content part's type, and its text or image. An omitted part becomes a note for the model."""
    if isinstance(part, ContentPart):
        text = getattr(part, part.type)
        return part.type, text if isinstance(text, str) else "".join(inner.text for inner in text)
    return "text", part if isinstance(part, str) else part_of(part)


class FunctionCall(Body):
    name: str
    arguments: Annotated[str, BeforeValidator(object_as_text)] = "{}"
    parsed_arguments: Metadata = None


class MessageToolCall(Body):
    id: str = ""
    type: Metadata = None
    function: FunctionCall
    index: Metadata = None


def _custom_call_as_function(call: object) -> object:
    """Turn a custom tool's call, whose input is free text, into a function call with the one argument `input`.

    Segue makes no such calls, but a conversation that began with another provider may contain them.
    """
    match call:
        case {"type": "custom", "custom": {"name": name, "input": text}, **fields}:
            return {**fields, "function": {"name": name, "arguments": {"input": text}}}
    return call


def _is_other_kind_of_call(call: dict[str, Any]) -> bool:
    """Return whether a call is not to a function. A call that has a `function` counts as one, whatever its `type`."""
    return call["type"] != "function" and not call.get("function")


_Call = Annotated[
    OrOmitted | MessageToolCall,
    omit_if(_is_other_kind_of_call),
    BeforeValidator(_custom_call_as_function),
]


class ChatMessage(Body):
    """A message. It may have any field of a response's message, because clients send those back unchanged."""

    role: Literal["system", "developer", "user", "assistant", "tool", "function"]
    content: str | Items[str | _Part] | None = None
    name: str | None = None
    refusal: str | None = None
    reasoning: str | None = None
    reasoning_content: str | None = None
    tool_calls: Items[_Call] | None = None
    tool_call_id: str | None = None
    function_call: FunctionCall | None = None
    annotations: Metadata = None
    parsed: Metadata = None
    audio: Ignored = None

    @field_validator("content", mode="before")
    @classmethod
    def _read_content(cls, value: object, info: ValidationInfo) -> object:
        """Keep the images of users and tools, and write a tool's result as JSON text if it is an object."""
        role = info.data.get("role")
        if role in ("tool", "function"):
            return keep_images(object_as_text(value))
        return keep_images(value) if role == "user" else value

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
            parts = [_kind_and_part(part) for part in self.content]
            thinking = "\n".join(str(part) for kind, part in parts if kind == "thinking")
            content = join_parts([part for kind, part in parts if kind != "thinking"], "\n")
        if not any(content):  # The message has no text and no image.
            content = [self.refusal or (MEDIA_NOTE if self.audio else "")]

        calls = [(call.id, call.function) for call in kept(self.tool_calls or ())]
        if self.function_call and not calls:
            calls = [(self.function_call.name, self.function_call)]  # The legacy API pairs results by name.

        reasoning = self.reasoning or self.reasoning_content or thinking
        return Message.of(
            _ROLES[self.role],
            content,
            tool_calls=tuple(ToolCall(call_id, call.name, call.arguments) for call_id, call in calls),
            tool_call_id=self.name if self.role == "function" else self.tool_call_id,
            reasoning=reasoning or None,
            name=self.name,
        )


def check_new_chat_message(messages: Sequence[ChatMessage]) -> None:
    """Refuse a chat whose newest user message has media that the model cannot see. In older ones it becomes a note."""
    # An empty list of parts counts as missing content, which is refused too.
    check_new_message("messages", ((_ROLES[m.role], None if m.content == [] else m.content) for m in messages))


class Function(Body):
    name: str = Field(min_length=1)
    description: str | None = None
    parameters: dict[str, Any] | None = None
    strict: bool = False


class ChatTool(Body):
    type: Literal["function"] = "function"
    function: Function


# A tool that the provider would run is left out. A "custom" tool is one that the client relies on, so it is refused.
_AnyTool = Annotated[OrOmitted | Annotated[ChatTool, only_types("function")], omit_hosted_tools("function", "custom")]


class AllowedTools(Body):
    mode: Literal["auto", "required"]
    tools: Items[_AnyTool]


class ChatToolChoice(Body):
    type: Literal["function", "allowed_tools"] = "function"
    function: Function | None = None
    allowed_tools: AllowedTools | None = None

    @model_validator(mode="after")
    def _check_content(self) -> Self:
        if getattr(self, self.type) is None:  # Each type needs the field of the same name.
            raise invalid("a tool choice of this type needs this field", self.type)
        return self


class TemplateFields(Body):
    """The fields, apart from the messages, that determine a chat's prompt."""

    tools: Items[_AnyTool] | None = None
    functions: Items[Function] | None = None
    reasoning_effort: Literal["none", "minimal", "low", "medium", "high", "xhigh", "max"] | None = None

    # vLLM's extensions
    add_generation_prompt: bool | None = None
    continue_final_message: bool = False
    chat_template_kwargs: dict[str, Any] = Field(default_factory=dict)
    documents: Items[dict[str, Any]] | None = None
    chat_template: Annotated[Any, unsupported("only the operator can replace the chat template")] = None

    @model_validator(mode="after")
    def _check_conflicts(self) -> Self:
        if self.tools and self.functions:
            raise invalid("give either tools or functions", "functions")
        if self.continue_final_message and self.add_generation_prompt:
            raise invalid("it cannot be combined with add_generation_prompt", "continue_final_message")
        return self

    def conversation(self, messages: Sequence[ChatMessage]) -> Conversation:
        functions = self.functions or [tool.function for tool in kept(self.tools or ())]
        documents = {"documents": self.documents} if self.documents else {}
        return Conversation(
            messages=[message.to_message() for message in messages],
            tools=[Tool(tool.name, tool.description, tool.parameters, tool.strict) for tool in functions],
            template_kwargs=reasoning_variables(self.reasoning_effort) | documents | self.chat_template_kwargs,
            add_generation_prompt=self.add_generation_prompt is not False,
            continue_final_message=self.continue_final_message,
        )


class ChatBody(GenerationBody, TemplateFields):
    """The body of POST /v1/chat/completions. Agents send `verbosity` and `web_search_options`, which are ignored."""

    messages: Items[ChatMessage] = Field(min_length=1)
    max_tokens: int | None = Field(None, ge=1)
    max_completion_tokens: int | None = Field(None, ge=1)
    logprobs: bool = Field(False, strict=False)  # Clients confuse it with the number that completions take.
    top_logprobs: TopLogprobs = 0
    tool_choice: (
        Literal["auto", "none", "required"] | Annotated[ChatToolChoice, only_types("function", "allowed_tools")]
    ) = "auto"
    parallel_tool_calls: bool = True
    function_call: Literal["auto", "none"] | Function | None = None

    metadata: Metadata = None
    store: Metadata = None
    service_tier: Metadata = None
    safety_identifier: Metadata = None
    prediction: Metadata = None
    prompt_cache_key: Metadata = None
    prompt_cache_options: Metadata = None
    prompt_cache_retention: Metadata = None

    audio: Metadata = None  # These are options for audio output, which `modalities` refuses.
    modalities: Annotated[Any, unsupported("only text is generated", ["text"])] = None
    moderation: Annotated[Any, unsupported("there is no moderation model")] = None

    # vLLM's extensions
    echo: bool = False
    include_reasoning: bool = True
    return_prompt_text: bool = False
    best_of: Annotated[Any, unsupported("only /v1/completions ranks choices", 1)] = None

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
        return replace(
            self.shared_request(self.conversation(self.messages)),
            max_tokens=self.max_completion_tokens or self.max_tokens,
            logprobs=self.top_logprobs if self.logprobs else None,
            tool_choice=tool_choice,
            allowed_tools=allowed_tools,
            parallel_tool_calls=self.parallel_tool_calls and not self.functions,  # The legacy API has only one call.
        )

    def _tool_choice(self) -> tuple[ToolChoice, list[str] | None]:
        """Return the tool choice, and the names of the tools to which the request restricts it, if it does."""
        # `function_call` is the legacy form of `tool_choice`, and applies only if that has its default.
        choice = self.function_call if self.function_call and self.tool_choice == "auto" else self.tool_choice
        match choice:
            case ChatToolChoice(type="allowed_tools", allowed_tools=AllowedTools(mode=mode, tools=tools)):
                return mode, [tool.function.name for tool in kept(tools)]
            case Function(name=name) | ChatToolChoice(function=Function(name=name)):
                return NamedTool(name), None
        assert isinstance(choice, str)
        return choice, None
