"""The body of POST /v1/responses. It has the same sampling fields and vLLM extensions as a chat.

The hints `text.verbosity` and `reasoning.context` are left undeclared, so that the response names them as ignored.
Refusing them would lock out Codex, which sends them for each of its built-in model names.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, Field, model_validator
from pydantic_core import to_json

from segue_ingress.conversation.constraints import ANY_OBJECT, Constraint, JsonSchema
from segue_ingress.conversation.messages import Conversation
from segue_ingress.errors import bad_request
from segue_ingress.http.fields import (
    Body,
    FailFastList,
    IgnoredAndReported,
    SilentlyIgnored,
    invalid,
    refusal,
    refuse_if_set,
    refuse_other_types,
)
from segue_ingress.http.omissions import check_forced_call, check_new_message, without_omitted
from segue_ingress.inference.events import Json
from segue_ingress.inference.request import InferenceRequest, reasoning_variables
from segue_ingress.openai.request_fields import GenerationBody, TopLogprobs
from segue_ingress.responses.chat_messages import to_messages
from segue_ingress.responses.history import History
from segue_ingress.responses.items import (
    MAX_IDENTIFIER_CHARACTERS,
    AdditionalToolsItem,
    AnyItem,
    InputItem,
    MessageItem,
    role_and_content,
)
from segue_ingress.responses.output import OutputStyle
from segue_ingress.responses.tools import (
    AllowedToolsChoice,
    AnyTool,
    AnyToolChoice,
    ToolSet,
    describe_choice,
    describe_tools,
    translate_choice,
)
from segue_ingress.upstream.model_directory import ServedModel

INCLUDE_LOGPROBS = "message.output_text.logprobs"
_INCLUDE_PACKED_REASONING = "reasoning.encrypted_content"

_CHAT_ONLY_FIELDS = ("n", "prompt_logprobs", "return_token_ids", "return_tokens_as_token_ids")
_BACKGROUND_PRIORITY = 1  # Lower values start first, and other requests have 0.
_ECHOED_FIELDS = (
    "background", "instructions", "max_output_tokens", "max_tool_calls", "metadata", "parallel_tool_calls",
    "previous_response_id", "prompt_cache_key", "safety_identifier", "store", "top_logprobs", "truncation", "user",
)  # fmt: skip
_SAMPLING_DEFAULTS = {"temperature": 1.0, "top_p": 1.0, "presence_penalty": 0.0, "frequency_penalty": 0.0}
_NO_HARMONY = "the Harmony format is not served"  # vLLM can exchange raw messages in this format of gpt-oss.
# OpenAI's documented limits
_MAX_METADATA_PAIRS = 16
_MAX_METADATA_KEY = 64
_MAX_METADATA_VALUE = 512
_MAX_SAFETY_IDENTIFIER = 128


def _check_length(value: object, max_characters: int, subject: str = "it") -> object:
    """Refuse a long value. A value that is not a string is measured as JSON."""
    length = len(value if isinstance(value, str) else to_json(value))
    if length > max_characters:
        raise invalid(f"{subject} has {length} characters; shorten it to {max_characters}")
    return value


def _max_length(max_characters: int) -> AfterValidator:
    return AfterValidator(lambda value: _check_length(value, max_characters))


def _check_metadata(metadata: dict[str, Any]) -> dict[str, Any]:
    if len(metadata) > _MAX_METADATA_PAIRS:
        raise invalid(f"it has {len(metadata)} keys; send at most {_MAX_METADATA_PAIRS}")
    for key, value in metadata.items():
        _check_length(key, _MAX_METADATA_KEY, "a key")
        _check_length(value, _MAX_METADATA_VALUE, f"the value of '{key}'")
    return metadata


class TextFormat(Body):
    type: Literal["text", "json_object", "json_schema"] = "text"
    name: str = "response"
    description: str | None = None
    schema_: dict[str, Any] | None = Field(default=None, alias="schema")
    strict: bool = False

    def describe(self) -> Json:
        """Return the form in which a response repeats the format."""
        if self.type != "json_schema":
            return {"type": self.type}
        return self.model_dump(mode="json", include=set(TextFormat.model_fields), by_alias=True)


class TextOptions(Body):
    format: Annotated[TextFormat, refuse_other_types("text", "json_object", "json_schema")] = TextFormat()


_Summary = Literal["auto", "concise", "detailed", "none"]


class ReasoningOptions(Body):
    effort: Literal["none", "minimal", "low", "medium", "high", "xhigh", "max"] | None = None
    summary: _Summary | None = None
    generate_summary: _Summary | None = None
    """The earlier name of `summary`."""
    mode: Annotated[Any, refuse_if_set("models have one mode of reasoning", neutral="standard")] = None

    @property
    def requested_summary(self) -> _Summary | None:
        summary = self.summary or self.generate_summary
        return None if summary == "none" else summary


class PromptCacheOptions(Body):
    prewarm: bool = False  # Only prefill the prompt, so that later requests find it in the prefix cache.
    mode: SilentlyIgnored = None
    ttl: SilentlyIgnored = None
    comparison_response_id: SilentlyIgnored = None


class ResponsesBody(GenerationBody):
    """The body of POST /v1/responses and /v1/responses/input_tokens."""

    input: str | FailFastList[AnyItem] = Field(default_factory=list)
    instructions: str | None = None
    previous_response_id: str | None = None
    store: bool = True
    background: bool = False
    truncation: Literal["auto", "disabled"] = "disabled"
    max_output_tokens: int | None = Field(None, ge=1)
    text: TextOptions = TextOptions()
    reasoning: ReasoningOptions = ReasoningOptions()
    tools: FailFastList[AnyTool] = Field(default_factory=list)
    tool_choice: AnyToolChoice = "auto"
    parallel_tool_calls: bool = True
    include: FailFastList[str] = Field(default_factory=list)
    top_logprobs: TopLogprobs = 0
    prompt_cache_options: PromptCacheOptions = PromptCacheOptions()

    metadata: Annotated[dict[str, SilentlyIgnored], AfterValidator(_check_metadata)] = Field(default_factory=dict)
    user: Annotated[SilentlyIgnored, _max_length(MAX_IDENTIFIER_CHARACTERS)] = None
    client_metadata: SilentlyIgnored = None
    service_tier: SilentlyIgnored = None
    safety_identifier: Annotated[str, _max_length(_MAX_SAFETY_IDENTIFIER)] | None = None
    access_programs: SilentlyIgnored = None
    prompt_cache_key: Annotated[str, _max_length(MAX_IDENTIFIER_CHARACTERS)] | None = None
    prompt_cache_retention: SilentlyIgnored = None
    # These only tune features that Segue lacks: hosted tools, discounts for slow answers, and images.
    max_tool_calls: int | None = None
    background_options: SilentlyIgnored = None
    image: SilentlyIgnored = None

    conversation: Annotated[Any, refuse_if_set("conversations are continued with previous_response_id")] = None
    context_management: IgnoredAndReported = None
    prompt: Annotated[Any, refuse_if_set("there are no stored prompt templates")] = None
    personality: Annotated[Any, refuse_if_set("only instructions can set a style", neutral="none")] = None
    moderation: Annotated[Any, refuse_if_set("there is no moderation model")] = None
    storage_routing: Annotated[Any, refuse_if_set("responses are stored only in the operator's bucket")] = None

    # vLLM's extensions
    chat_template_kwargs: dict[str, Any] = Field(default_factory=dict)
    include_reasoning: bool = True
    enable_response_messages: Annotated[Any, refuse_if_set(_NO_HARMONY)] = None
    previous_input_messages: Annotated[Any, refuse_if_set(_NO_HARMONY)] = None

    @model_validator(mode="after")
    def _refuse_chat_only_fields(self) -> Self:
        for name in _CHAT_ONLY_FIELDS:
            if getattr(self, name) != GenerationBody.model_fields[name].default:
                raise refusal("only chats and completions have this field", name)
        return self

    @model_validator(mode="after")
    def _check_omissions(self) -> Self:
        if isinstance(self.input, list):
            check_new_message("input", map(role_and_content, self.input))
            if self.input and self.input[-1].type == "compaction_trigger":
                raise refusal("the client must compact its own conversation", f"input[{len(self.input) - 1}].type")
        if isinstance(self.tool_choice, AllowedToolsChoice) and self.tool_choice.mode == "required":
            check_forced_call(self.tool_choice.tools)
        return self

    @model_validator(mode="after")
    def _check_background(self) -> Self:
        if self.background and not self.store:
            raise invalid("a background response must be stored; leave out 'store' or 'background'", "store")
        if self.background and self._wants_logprobs:
            field = "top_logprobs" if self.top_logprobs else "include"
            raise refusal("a background response has no log probabilities; leave out one of the two", field)
        return self

    @property
    def _wants_logprobs(self) -> bool:
        return bool(self.top_logprobs) or INCLUDE_LOGPROBS in self.include

    @property
    def relies_on_storage(self) -> bool:
        """Whether the client shows that it will read the response again. Most leave `store` unset, and never do."""
        asks_to_store = self.store and "store" in self.model_fields_set
        return asks_to_store or self.background or bool(self.previous_response_id)

    @property
    def input_items(self) -> list[InputItem]:
        return (
            [MessageItem(role="user", content=self.input)]
            if isinstance(self.input, str)
            else without_omitted(self.input)
        )

    def output_style(self, tools: ToolSet) -> OutputStyle:
        """Return the options that determine how the answer is presented as output items."""
        return OutputStyle(
            targets=tools.targets,
            has_output=not self.prompt_cache_options.prewarm,
            has_reasoning=self.include_reasoning,
            summarizes_reasoning=self.reasoning.requested_summary is not None,
            # Packed reasoning is a copy in the field `encrypted_content`. Without a stored response, Vercel's AI SDK
            # needs it to send the reasoning back, but asks for it only from models that it knows.
            packs_reasoning=not self.store or _INCLUDE_PACKED_REASONING in self.include,
        )

    def constraint(self) -> tuple[str, Constraint | None]:
        """Return the name of the field that constrains the output, and its constraint.

        That is either `text.format`, or one of the fields that chats have too. A request must not set both.
        """
        inherited_param, inherited = super().constraint()
        text_format = self.text.format
        if text_format.type == "text":
            return inherited_param, inherited
        if inherited is not None:
            raise invalid(f"'{inherited_param}' has another output format; give only one", "text.format")
        if text_format.type == "json_object":
            return "text.format", ANY_OBJECT
        if text_format.schema_ is None:
            raise invalid("the type json_schema needs this field", "text.format.schema")
        name = text_format.name if "name" in text_format.model_fields_set else None
        return "text.format", JsonSchema(text_format.schema_, text_format.strict, name, text_format.description)

    def tool_set(self, history: History) -> ToolSet:
        """Return the request's tools and those that items of the conversation add.

        Raises:
            ApiError: 400 if a call is required and all tools are hosted.
        """
        added = [
            AdditionalToolsItem.model_validate(item) for item in history.items if item["type"] == "additional_tools"
        ]
        tools = self.tools + [tool for item in added for tool in item.tools]
        if self.tool_choice == "required":
            check_forced_call(tools)
        return ToolSet(tools)

    def to_request(self, history: History, tools: ToolSet) -> InferenceRequest:
        """Translate the request.

        Raises:
            ApiError: 400 if there is nothing to answer.
        """
        messages = to_messages(self.instructions, history.items)
        if not messages:
            raise bad_request("Missing required parameter: 'input'.", "input", "missing_required_parameter")
        conversation = Conversation(
            messages=messages,
            tools=tools.functions,
            template_kwargs=reasoning_variables(self.reasoning.effort) | self.chat_template_kwargs,
            continue_final_message=history.ends_in_mid_answer,
            previous_turn=history.turn,
        )
        tool_choice, allowed_tools = translate_choice(self.tool_choice)
        priority = self.priority
        if self.background and "priority" not in self.model_fields_set:
            priority = _BACKGROUND_PRIORITY
        return replace(
            self.shared_request(conversation),  # It has the fields that chats have too, such as the sampling.
            input_param="input",
            priority=priority,
            max_tokens=0 if self.prompt_cache_options.prewarm else self.max_output_tokens,
            logprobs=self.top_logprobs if self._wants_logprobs else None,
            tool_choice=tool_choice,
            allowed_tools=allowed_tools,
            parallel_tool_calls=self.parallel_tool_calls,
        )

    def echoed_fields(self, model: ServedModel) -> Json:
        """Return the parameters that a response object repeats.

        The Open Responses specification requires them all, even if they are null.
        """
        defaults = _SAMPLING_DEFAULTS | dict(model.tokenizer.sampling_defaults)
        sampling = {name: defaults[name] for name in _SAMPLING_DEFAULTS}
        sampling |= self.model_dump(include=set(_SAMPLING_DEFAULTS), exclude_none=True)  # The client's values win.

        # `exclude_none` leaves null fields out of the dump, so each field starts as None.
        verbatim: Json = dict.fromkeys(_ECHOED_FIELDS)
        verbatim |= self.model_dump(mode="json", include=set(_ECHOED_FIELDS), exclude_none=True, by_alias=True)
        return {
            "model": model.name,
            **sampling,
            "reasoning": {"effort": self.reasoning.effort, "summary": self.reasoning.requested_summary},
            "text": {"format": self.text.format.describe(), "verbosity": "medium"},
            "service_tier": "default",
            "tools": describe_tools(self.tools),
            "tool_choice": describe_choice(self.tool_choice),
            **verbatim,
        }
