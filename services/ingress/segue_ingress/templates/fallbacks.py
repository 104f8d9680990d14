"""Rewrite escaped messages, tools and variables into a form that a template renders in full (docs/api/prompts.md).

A rewrite of a message depends only on its neighbours, so a conversation keeps its prefix as it grows.
"""

from __future__ import annotations

import json
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from itertools import groupby, takewhile
from typing import Any

from segue.models.template_variables import EFFORTS, THINKING_SWITCHES
from segue_ingress.conversation.formats import CallFormat, JsonArguments
from segue_ingress.templates.images import SLOT
from segue_ingress.templates.probes import Abilities
from segue_ingress.templates.template_input import REASONING_KEYS, TemplateData, reasoning_as_part

Messages = list[TemplateData]

_TOOL_PROMPT = """\
You can call functions to help the user. These are their JSON schemas:
<tools>
{tools}
</tools>

To call a function, answer with one block like this for each call:
{example}
You will then receive the results. If no function is needed, answer in plain text."""
_EMPTY = "(empty)"
_NO_RESULT = "(no result)"
_MOVED_IMAGE = "(image in the next message)"
_JSON_TYPES = ("string", "integer", "number", "boolean", "array", "object")


def describe_tools(messages: Messages, tools: Sequence[TemplateData], spelling: CallFormat) -> Messages:
    """Begin the system message with the generic tool prompt. Users of one agent share its tools, but not its text."""
    is_json = spelling.arguments == JsonArguments()
    example = spelling.spell([("<function-name>", "<arguments-as-json-object>" if is_json else {"NAME": "VALUE"})])
    listing = "\n".join(json.dumps(tool, ensure_ascii=False) for tool in tools)
    prompt = {"role": "system", "content": _TOOL_PROMPT.format(tools=listing, example=example)}
    if messages and messages[0]["role"] == "system":
        return [messages[0] | {"content": _join([prompt, messages[0]], "content")}, *messages[1:]]
    return [prompt, *messages]


def fit_messages(messages: Messages, can: Abilities, spelling: CallFormat, *, has_images: bool) -> Messages:
    """Apply the rewrites that a template needs. Calls that it cannot write are spelt as `spelling` says."""
    rewrites: list[tuple[bool, Callable[[Messages], Messages]]] = [
        (False, lambda messages: _pair_results(messages, numbered=spelling.numbered)),
        (can.empty_messages, _fill_empty),
        (can.without_user or not can.system, _ensure_user),
        (can.text_with_reasoning, _move_text_into_reasoning),
        (can.text_before_calls, lambda messages: _split_text_from_calls(messages, can.reasoning_without_calls)),
        (can.parallel_calls, _interleave_calls),
        (can.lone_results, lambda messages: _inline_results(messages, keep_paired=can.results)),
        (can.calls, lambda messages: [_inline_calls(message, spelling) for message in messages]),
        (can.system, _inline_system),
        (can.late_system, _inline_late_system),
        (not has_images, lambda messages: _move_images(messages, {"system", "tool"} - can.image_roles)),
        (can.assistant_first, _begin_with_user),
        (can.repeated_roles, _merge_repeated_roles),
        (can.user_after_result, _merge_user_into_result),
        (can.reasoning_field, lambda messages: [reasoning_as_part(message) for message in messages]),
    ]
    for is_needless, rewrite in rewrites:
        messages = messages if is_needless else rewrite(messages)
    return messages


def with_defaults(variables: Mapping[str, Any], defaults: Mapping[str, Any]) -> dict[str, Any]:
    """Add the operator's variables, except for those that contradict the request on whether the model thinks."""
    stated = (_thinks(name, variables.get(name)) for name in (*THINKING_SWITCHES, "reasoning_effort"))
    thinks = next((value for value in stated if value is not None), None)
    kept = {name: value for name, value in defaults.items() if thinks is None or _thinks(name, value) in (None, thinks)}
    return {**kept, **variables}


def _thinks(name: str, value: object) -> bool | None:
    """Return whether a variable turns reasoning on or off, or None if it does neither."""
    if name == "reasoning_effort" and value is not None:
        return value != "none"
    return value if name in THINKING_SWITCHES and isinstance(value, bool) else None


def fit_variables(variables: Mapping[str, Any], can: Abilities) -> dict[str, Any]:
    """Translate the thinking switch and the reasoning effort into the variables and values that a template knows."""
    fitted = dict(variables)
    thinks = next((fitted[name] for name in THINKING_SWITCHES if isinstance(fitted.get(name), bool)), None)
    if thinks is not None and can.thinking_switch:
        fitted.setdefault(can.thinking_switch, thinks)
    elif thinks is False and can.efforts:
        fitted["reasoning_effort"] = "none"
    elif thinks and "none" in can.efforts:
        fitted.setdefault("reasoning_effort", "medium")
    effort = fitted.get("reasoning_effort")
    if effort in EFFORTS and effort not in can.efforts:
        # The nearest effort that still reasons is taken, and the higher one of two.
        known = [name for name in reversed(can.efforts) if name != "none"] or [effort]
        fitted["reasoning_effort"] = min(known, key=lambda name: abs(EFFORTS.index(name) - EFFORTS.index(effort)))
    return fitted


def plainer_tools(tool: TemplateData) -> list[TemplateData]:
    """Return substitutes for a tool on which a template fails, the most faithful one first.

    The first has all optional parts. The second has only flat parameters, and the real schema in its description.
    """
    function = {"name": "", "description": ""} | tool["function"]
    schema = {"type": "object", "properties": {}} | function.get("parameters", {})
    properties = schema["properties"] if isinstance(schema["properties"], dict) else {}
    required = schema["required"] if isinstance(schema.get("required"), list) else []
    flat = {
        "type": "object",
        "properties": {name: {"type": _main_type(value), "description": ""} for name, value in properties.items()},
        "required": [name for name in properties if name in required],
    }
    description = f"{function['description']} The arguments' JSON schema: {json.dumps(schema, ensure_ascii=False)}"
    changes = [{"parameters": schema}, {"description": description.lstrip(), "parameters": flat}]
    return [tool | {"function": function | change} for change in changes]


def _main_type(schema: Any) -> str:
    declared = schema.get("type") if isinstance(schema, dict) else None
    return next((name for name in _JSON_TYPES if name in str(declared)), "string")


def _pair_results(messages: Messages, *, numbered: bool) -> Messages:
    """Follow each message's calls with their results in the same order, since most templates show no ids."""
    turns: list[tuple[TemplateData, dict[int, TemplateData]]] = []  # Messages, and their results by call.
    waiting: dict[str, deque[tuple[dict[int, TemplateData], int]]] = defaultdict(deque)
    for message in _join_split_calls(messages):
        if message["role"] == "tool" and (queue := waiting[message["tool_call_id"]]):
            results, index = queue.popleft()
            results[index] = message
            continue
        turns.append((message, {}))
        calls = message.get("tool_calls", ())
        waiting.update({call["id"]: deque() for call in calls})  # Some clients use the same ids in every turn.
        for index, call in enumerate(calls):
            waiting[call["id"]].append((turns[-1][1], index))
    paired: Messages = []
    remaining = deque(turns)
    number = 0
    while remaining:
        message, results = remaining.popleft()
        calls = []
        answers = []
        for index, call in enumerate(message.get("tool_calls", ())):
            if index not in results and remaining and remaining[0][0]["role"] == "tool":
                results[index] = remaining.popleft()[0]  # Its id matches no call.
            name = call["function"]["name"]
            # Kimi's ids are its calls' only names, and its template would take a result's name for the role.
            calls.append(call | {"id": f"functions.{name}:{number + index}"} if numbered else call)
            result = results.get(index, {"role": "tool", "content": _NO_RESULT})
            answers.append(({} if numbered else {"name": name}) | result | {"tool_call_id": calls[-1]["id"]})
        number += len(calls)
        paired.append(message | {"tool_calls": calls} if calls else message)
        paired += answers if results or remaining else []
    return paired


def _join_split_calls(messages: Messages) -> Messages:
    """Join the assistant messages that lie between a call and the next result."""
    joined: Messages = []
    runs = _runs(messages)
    for index, run in enumerate(runs):
        before_result = index + 1 < len(runs) and runs[index + 1][0]["role"] == "tool"
        start = next((i for i, message in enumerate(run) if "tool_calls" in message), None)
        joined += [*run[:start], _merge(run[start:])] if before_result and start is not None else run
    return joined


def _fill_empty(messages: Messages) -> Messages:
    kept = [message for message in messages if message["content"] or message["role"] != "system"]
    return [m if m["content"] or "tool_calls" in m else m | {"content": _EMPTY} for m in kept]


def _ensure_user(messages: Messages) -> Messages:
    return messages if any(message["role"] == "user" for message in messages) else _begin_with_user(messages)


def _begin_with_user(messages: Messages) -> Messages:
    start = len(_leading_system(messages))
    if messages[start:] and messages[start]["role"] == "user":
        return messages
    return [*messages[:start], {"role": "user", "content": _EMPTY}, *messages[start:]]


def _move_text_into_reasoning(messages: Messages) -> Messages:
    """gpt-oss's template writes either of the two as the analysis that precedes a call."""
    return [
        m | dict.fromkeys(REASONING_KEYS, f"{m['reasoning']}\n\n{m['content']}") | {"content": ""}
        if m["content"] and "tool_calls" in m and "reasoning" in m
        else m
        for m in messages
    ]


def _split_text_from_calls(messages: Messages, text_takes_reasoning: bool) -> Messages:
    """Llama 3's templates would drop the text, and Gemma 4's would end the turn with it, after the results."""
    split = []
    for message in messages:
        if "tool_calls" not in message:
            split.append(message)
        elif not message["content"].strip():
            split.append(message | {"content": ""})
        elif text_takes_reasoning:
            split += [_without_calls(message), _calls_only(message["tool_calls"])]
        else:
            split += [{"role": "assistant", "content": message["content"]}, message | {"content": ""}]
    return split


def _interleave_calls(messages: Messages) -> Messages:
    """Give each call its own turn, followed by its result."""
    interleaved: Messages = []
    later: deque[TemplateData] = deque()
    for message in messages:
        calls = message.get("tool_calls")
        if calls:
            interleaved.append(message | {"tool_calls": calls[:1]})
            later += (_calls_only([call]) for call in calls[1:])
        else:
            interleaved += [message, later.popleft()] if later else [message]
    return [*interleaved, *later]


def _inline_results(messages: Messages, *, keep_paired: bool) -> Messages:
    """Write results into user turns. With `keep_paired`, only do so for those that follow no call."""
    marked = []
    is_paired = False
    for message in messages:
        if message["role"] != "tool":
            is_paired = keep_paired and "tool_calls" in message
        elif not is_paired:
            message = {"role": "inline", "content": f"<tool_response>\n{message['content']}\n</tool_response>"}
        marked.append(message)
    return _merge_into_user(marked, "inline", "\n")


def _inline_calls(message: TemplateData, spelling: CallFormat) -> TemplateData:
    if "tool_calls" not in message:
        return message
    calls = spelling.spell(
        [(call["function"]["name"], call["function"]["arguments"]) for call in message["tool_calls"]]
    )
    return _without_calls(message) | {"content": "\n".join(filter(None, (message["content"].rstrip(), calls)))}


def _inline_system(messages: Messages) -> Messages:
    return _merge_into_user(messages, "system", "\n\n")


def _inline_late_system(messages: Messages) -> Messages:
    """Join the leading system messages and write later ones into user turns, where they leave the prefix unchanged."""
    leading = _leading_system(messages)
    return ([_merge(leading)] if leading else []) + _inline_system(messages[len(leading) :])


def _move_images(messages: Messages, roles: set[str]) -> Messages:
    """Show the images of `roles` in a user turn. It follows the last of adjacent results, which must stay together."""
    moved: Messages = []
    for run in _runs(messages):
        slots = "".join(SLOT.findall(_join(run, "content"))) if run[0]["role"] in roles else ""
        if slots:
            run = [message | {"content": SLOT.sub(_MOVED_IMAGE, message["content"])} for message in run]
            run.append({"role": "user", "content": slots})
        moved += run
    return moved


def _merge_repeated_roles(messages: Messages) -> Messages:
    merged: Messages = []
    for run in _runs(messages):
        merged += [_merge(run)] if run[0]["role"] in ("user", "assistant") else run
    return merged


def _merge_user_into_result(messages: Messages) -> Messages:
    """The alternative is to invent an assistant turn between the two, which the model would learn to imitate."""
    runs: list[Messages] = []
    for message in messages:
        if message["role"] == "user" and runs and runs[-1][0]["role"] == "tool":
            runs[-1].append(message)
        else:
            runs.append([message])
    return [_merge(run) for run in runs]


def _merge_into_user(messages: Messages, role: str, separator: str) -> Messages:
    """Join messages of `role` with adjacent user messages, since many templates require alternating turns."""
    result: Messages = []
    for _, group in groupby(messages, key=lambda message: message["role"] in (role, "user")):
        run = list(group)
        if any(message["role"] == role for message in run):
            run = [{"role": "user", "content": _join(run, "content", separator)}]
        result += run
    return result


def _merge(run: Messages) -> TemplateData:
    """Add the text, reasoning and calls of the other messages to the first."""
    if len(run) == 1:
        return run[0]
    merged = run[0] | {"content": _join(run, "content")}
    reasoning = _join(run, "reasoning")
    if reasoning:
        merged |= dict.fromkeys(REASONING_KEYS, reasoning)
    calls = [call for message in run for call in message.get("tool_calls", ())]
    if calls:
        merged["tool_calls"] = calls
    return merged


def _join(messages: Messages, key: str, separator: str = "\n\n") -> str:
    return separator.join(message[key] for message in messages if message.get(key))


def _runs(messages: Messages) -> list[Messages]:
    return [list(run) for _, run in groupby(messages, key=lambda message: message["role"])]


def _leading_system(messages: Messages) -> Messages:
    return list(takewhile(lambda message: message["role"] == "system", messages))


def _without_calls(message: TemplateData) -> TemplateData:
    return {key: value for key, value in message.items() if key != "tool_calls"}


def _calls_only(calls: Sequence[TemplateData]) -> TemplateData:
    return {"role": "assistant", "content": "", "tool_calls": calls}
