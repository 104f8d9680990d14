"""The tools of the Responses API, and their translation to the plain functions that chat templates know.

As in vLLM, a tool in a namespace is shown to the model as `namespace__name`. `conversation.custom_tools` translates
a custom tool, whose input is free text.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated, Any, Literal

from pydantic import Field, model_validator

from segue_ingress.conversation.constraints import NamedTool, ToolChoice
from segue_ingress.conversation.custom_tools import custom_tool
from segue_ingress.conversation.messages import Tool
from segue_ingress.http.fields import Body, FailFastList, SilentlyIgnored, invalid, refuse_if_set, refuse_other_types
from segue_ingress.http.omissions import (
    AllowedCallers,
    OmittedInstance,
    omit_hosted_tools,
    omit_other_types,
    without_omitted,
)
from segue_ingress.inference.events import Json

Name = Annotated[str, Field(min_length=1, max_length=256)]

_REQUIRED_KEYS: dict[str, Json] = {
    "function": {"description": None, "parameters": None},
    "namespace": {"description": ""},
}
"""By a tool's type, the keys that a response must give for the tool even if the request left them out."""


class _CallableTool(Body):
    """The fields that function tools and custom tools share.

    `defer_loading` is undeclared and so ignored: there is no tool search, and the model sees every tool.
    """

    name: Name
    description: str | None = None
    allowed_callers: AllowedCallers = None
    is_async: Annotated[Any, refuse_if_set("tool calls end the response")] = Field(None, alias="async")


class ResponsesFunctionTool(_CallableTool):
    type: Literal["function"]
    parameters: dict[str, Any] | None = None
    strict: bool = False
    output_schema: SilentlyIgnored = None

    @model_validator(mode="before")
    @classmethod
    def _explain_chat_layout(cls, data: object) -> object:
        if isinstance(data, dict) and "function" in data and "name" not in data:
            raise invalid("only chats nest a tool's fields; put 'name' and 'parameters' beside 'type'")
        return data

    def as_function(self, name: str) -> Tool:
        return Tool(name, self.description, self.parameters, self.strict)


class CustomToolFormat(Body):
    type: Literal["text", "grammar"]
    syntax: Literal["lark", "regex"] | None = None
    definition: str | None = None


class CustomTool(_CallableTool):
    type: Literal["custom"]
    format: CustomToolFormat | None = None

    def as_function(self, name: str) -> Tool:
        return custom_tool(name, self.description, self.format.definition if self.format else None)


class NamespaceTool(Body):
    type: Literal["namespace"]
    name: Name
    description: SilentlyIgnored = None
    tools: FailFastList[Annotated[ResponsesFunctionTool | CustomTool, Field(discriminator="type")]]


_ClientTool = Annotated[ResponsesFunctionTool | CustomTool | NamespaceTool, Field(discriminator="type")]
AnyTool = Annotated[OmittedInstance | _ClientTool, omit_hosted_tools("function", "custom", "namespace")]


def _client_tools(tools: Iterable[AnyTool]) -> list[_ClientTool]:
    """Return the tools that the client runs, which are all but the hosted ones."""
    return without_omitted(tools)


class ToolReference(Body):
    type: Literal["function", "custom"]
    name: Name
    namespace: Name | None = None


class AllowedToolsChoice(Body):
    type: Literal["allowed_tools"]
    mode: Literal["auto", "required"] = "auto"
    tools: FailFastList[Annotated[OmittedInstance | ToolReference, omit_other_types("function", "custom")]]


AnyToolChoice = Annotated[
    Literal["auto", "none", "required"] | Annotated[ToolReference | AllowedToolsChoice, Field(discriminator="type")],
    refuse_other_types("function", "custom", "allowed_tools"),
]


@dataclass(frozen=True)
class CallTarget:
    """A tool as the client knows it."""

    name: str
    namespace: str | None = None
    custom: bool = False


class ToolSet:
    """The tools of one request. A later definition replaces an earlier one of the same name.

    Attributes:
        functions: The tools as the chat template receives them.
        targets: The client's tool for each function's name, with which the model's calls are translated back.
    """

    def __init__(self, tools: Iterable[AnyTool]) -> None:
        functions: dict[str, Tool] = {}
        self.targets: dict[str, CallTarget] = {}
        for entry in _client_tools(tools):
            namespace = entry.name if isinstance(entry, NamespaceTool) else None
            members = entry.tools if isinstance(entry, NamespaceTool) else [entry]
            for tool in members:
                name = function_name(tool.name, namespace)
                functions[name] = tool.as_function(name)
                self.targets[name] = CallTarget(tool.name, namespace, custom=isinstance(tool, CustomTool))
        self.functions = list(functions.values())


def translate_choice(choice: AnyToolChoice) -> tuple[ToolChoice, list[str] | None]:
    """Return the `tool_choice` and `allowed_tools` of an `InferenceRequest`."""
    if isinstance(choice, AllowedToolsChoice):
        return choice.mode, [function_name(tool.name, tool.namespace) for tool in without_omitted(choice.tools)]
    if isinstance(choice, ToolReference):
        return NamedTool(function_name(choice.name, choice.namespace)), None
    return choice, None


def describe_tools(tools: Iterable[AnyTool]) -> list[Json]:
    """Return the tools that the model sees, in the form in which a response repeats them."""
    return [
        _REQUIRED_KEYS.get(tool.type, {}) | tool.model_dump(mode="json", exclude_none=True, by_alias=True)
        for tool in _client_tools(tools)
    ]


def describe_choice(choice: AnyToolChoice) -> str | Json:
    """Return `tool_choice` in the form in which a response repeats it."""
    if isinstance(choice, AllowedToolsChoice):
        return {
            "type": choice.type,
            "mode": choice.mode,
            "tools": list(map(describe_choice, without_omitted(choice.tools))),
        }
    return choice if isinstance(choice, str) else choice.model_dump(mode="json", exclude_none=True)


def function_name(name: str, namespace: str | None) -> str:
    """Return the name under which the model knows a tool."""
    return f"{namespace}__{name}" if namespace else name
