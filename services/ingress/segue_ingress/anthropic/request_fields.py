"""The bodies of POST /v1/messages and POST /v1/messages/count_tokens, including their beta fields.

Hints that Segue does not follow, such as a tool's `defer_loading`, are left undeclared so that they are ignored,
because refusing them would lock out Claude Code. So is `mcp_servers`, which lists tools that the provider would run.

Media that the model cannot see is replaced with a note and never refused, because Claude Code would merge the refused
message into the user's next one.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal, Self

from pydantic import Field, model_validator

from segue_ingress.anthropic.blocks import (
    AnyTool,
    AssistantContent,
    Cacheable,
    CustomTool,
    Name,
    SystemContent,
    TextContent,
    ToolChangeBlock,
    UserContent,
)
from segue_ingress.conversation.constraints import NamedTool, ToolChoice
from segue_ingress.http.fields import Body, FailFastList, ImagePart, SaltedBody, SilentlyIgnored, invalid, refuse_if_set
from segue_ingress.http.omissions import (
    OmittedInstance,
    check_forced_call,
    omit_other_types,
    without_omitted,
)
from segue_ingress.inference.request import MAX_STOP_CHARACTERS, MAX_STOP_STRINGS

_StopSequence = Annotated[str, Field(min_length=1, max_length=MAX_STOP_CHARACTERS)]


class UserMessage(Cacheable):
    role: Literal["user"]
    content: UserContent


class AssistantMessage(Cacheable):
    role: Literal["assistant"]
    content: AssistantContent = ""


class SystemMessage(Cacheable):
    role: Literal["system"]
    content: SystemContent = ""
    clear_at: Literal["next_user_message", "never"] = "never"


_Message = Annotated[UserMessage | AssistantMessage | SystemMessage, Field(discriminator="role")]


class ToolChoiceConfig(Body):
    type: Literal["auto", "any", "tool", "none"]
    name: Name = ""
    disable_parallel_tool_use: bool = False

    @model_validator(mode="after")
    def _check_name(self) -> Self:
        if self.type == "tool" and not self.name:
            raise invalid("give the name of the tool to call", "name")
        return self

    @property
    def choice(self) -> ToolChoice:
        if self.type == "tool":
            return NamedTool(self.name)
        return "required" if self.type == "any" else self.type


class ThinkingConfig(Body):
    type: Literal["enabled", "adaptive", "between_tools", "disabled"]
    budget_tokens: Annotated[int, Field(ge=0)] | None = None
    display: Literal["summarized", "omitted", "updates", "titles"] = "summarized"


class OutputFormat(Body):
    type: Literal["json_schema"]
    json_schema: dict[str, Any] = Field(alias="schema")


class OutputConfig(Body):
    effort: Literal["low", "medium", "high", "xhigh", "max"] | None = None
    format: OutputFormat | None = None


class ClearThinking(Body):
    """Accepted because the chat template already decides how much earlier reasoning the model sees."""

    type: Literal["clear_thinking_20251015"]


class ContextManagement(Body):
    edits: (
        FailFastList[Annotated[OmittedInstance | ClearThinking, omit_other_types("clear_thinking_20251015")]] | None
    ) = None


class PromptBody(Cacheable, SaltedBody):
    """The body of POST /v1/messages/count_tokens."""

    model: Name
    messages: Annotated[FailFastList[_Message], Field(min_length=1)]
    system: TextContent = ""
    tools: FailFastList[AnyTool] = Field(default_factory=list)
    tool_choice: ToolChoiceConfig = ToolChoiceConfig(type="auto")
    thinking: ThinkingConfig | None = None
    output_config: OutputConfig = OutputConfig()
    output_format: OutputFormat | None = None
    """The earlier name of `output_config.format`."""
    context_management: ContextManagement | None = None
    chat_template_kwargs: dict[str, Any] = Field(default_factory=dict)

    speed: SilentlyIgnored = None

    @model_validator(mode="after")
    def _check_omissions(self) -> Self:
        """Refuse a forced call if it could only call tools that the provider would run, which have been left out."""
        if self.tool_choice.type == "any":
            check_forced_call(self.offered_tools() or self.tools)
        elif self.tool_choice.type == "tool":
            check_forced_call([tool for tool in self.tools if tool.name == self.tool_choice.name])
        return self

    @model_validator(mode="after")
    def _mark_new_images(self) -> Self:
        """Flag the images of the user's latest message, which are kept when older images are dropped."""
        last = next((message for message in reversed(self.messages) if message.role != "system"), None)
        if isinstance(last, UserMessage) and isinstance(last.content, list):
            for block in last.content:
                if isinstance(block, ImagePart):
                    block.is_new = True
        return self

    def offered_tools(self) -> list[CustomTool]:
        """Return the client's tools, after the additions and removals in the messages."""
        tools = {tool.name: tool for tool in without_omitted(self.tools)}
        is_offered = {}  # By name, the outcome of the last change. A tool without a change is offered.
        blocks = (block for message in self.messages if isinstance(message.content, list) for block in message.content)
        for block in blocks:
            if not isinstance(block, ToolChangeBlock):
                continue
            tool = block.tool.definition
            if isinstance(tool, CustomTool):
                tools[tool.name] = tool
                is_offered[tool.name] = True
            elif block.tool.type == "tool_reference":
                is_offered[block.tool.name] = block.type == "tool_addition"
        return [tool for name, tool in tools.items() if is_offered.get(name, True)]


class MessagesBody(PromptBody):
    """The body of POST /v1/messages."""

    max_tokens: Annotated[int, Field(ge=0)]
    stream: bool = False
    stop_sequences: FailFastList[_StopSequence] = Field(default_factory=list, max_length=MAX_STOP_STRINGS)
    temperature: Annotated[float, Field(ge=0, le=2)] | None = None
    top_p: Annotated[float, Field(ge=0, le=1)] | None = None
    top_k: Annotated[int, Field(ge=-1)] | None = None

    metadata: SilentlyIgnored = None
    service_tier: SilentlyIgnored = None
    billing_policy: SilentlyIgnored = None
    # These apply only after a refusal by a safety classifier, and Segue has none.
    fallbacks: SilentlyIgnored = None
    fallback_credit_token: SilentlyIgnored = None

    container: Annotated[Any, refuse_if_set("there is no code execution")] = None
    compaction: Annotated[Any, refuse_if_set("the client must compact its own conversation")] = None
    resumption: Annotated[
        Any,
        refuse_if_set("a prefill continues an answer instead", neutral={"type": "disabled"}),
    ] = None
    thread: Annotated[Any, refuse_if_set("only /v1/responses stores conversations")] = None
