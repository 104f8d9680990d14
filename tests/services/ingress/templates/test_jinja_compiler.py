"""The compiled templates write what plain Jinja writes, and their scans do not idle through a long history."""

from __future__ import annotations

import sys
from types import FrameType
from typing import Any

import pytest
from jinja2.sandbox import ImmutableSandboxedEnvironment

from segue_ingress.conversation.messages import Conversation, Message, Tool, ToolCall
from segue_ingress.templates.jinja import JinjaTemplate
from tests.services.ingress.support.real_templates import FAMILIES

MESSAGES = [{"role": role, "content": "", "items": "a key", "done": role == "user"} for role in ("user", "tool") * 3]
SCAN = "{% set ns = namespace(done=false) %}{% for i in range(6) %}"
FINISH = "{{ i }}{% set ns.done = i == 2 %}"


@pytest.mark.parametrize(
    "source",
    [
        "{{ messages[0].role }} {{ messages[0]['role'] }} {{ messages[0]['items'] }}",
        "{{ messages[0].items() | length }} {{ messages[0]['keys']() | length }} {{ 'a'['upper']() }}",
        "{{ messages[0].absent is defined }} {{ messages[0]['absent'] is defined }} {{ messages.role is defined }}",
        "{{ {'a': {'b': {'c': 1}}}.a['b'].c }}",
        "{% macro f(m, r=messages[1].role) %}{{ m.role }}{{ r }}{% endmacro %}{{ f(messages[0]) }}",
        "{% for m in messages if m.role == 'tool' %}{{ loop.index }}{{ m['role'] }}{% endfor %}",
        SCAN + "{% if not ns.done %}" + FINISH + "{% endif %}{% endfor %}",
        SCAN + "{% if ns.done %}{% elif i %}" + FINISH + "{% else %}first{% endif %}{% endfor %}",
        # None of the following loops may end early.
        SCAN + "{% if not ns.done %}" + FINISH + "{% endif %}.{% endfor %}",
        SCAN + "{% if not ns.done %}" + FINISH + "{% else %}.{% endif %}{% endfor %}",
        SCAN + "{% if not ns.done %}" + FINISH + "{% elif i == 5 %}.{% endif %}{% endfor %}",
        SCAN + "{% if ns.done %}{{ i }}{% endif %}{% else %}empty{% endfor %}",
        SCAN + "{% if loop.last %}{{ i }}{% endif %}{% endfor %}",
        "{% for m in messages[0:] %}{% if not m.done %}{{ m.role }}{% endif %}{% endfor %}",
        "{% set ns = namespace(done=true) %}{% set lazy = messages | map(attribute='role') %}"
        "{% for role in lazy %}{% if not ns.done %}.{% endif %}{% endfor %}{{ lazy | list }}",
    ],
)
def test_the_text_is_that_of_plain_jinja(source: str) -> None:
    expected = ImmutableSandboxedEnvironment().from_string(source).render(messages=MESSAGES)
    assert JinjaTemplate(source, {}).render(MESSAGES, add_generation_prompt=True) == expected


def lines_to_render(family: str, calls: int) -> int:
    """Count the lines of Python, including the compiled template's, that render a loop of tool calls."""
    template = FAMILIES[family].model().template
    assert template is not None
    messages = [Message("user", "Go.")]
    for index in range(calls):
        call = ToolCall(f"call{index:05}", "read", '{"path": "a"}')
        messages += [Message("assistant", "Next.", (call,)), Message("tool", "Done.", tool_call_id=call.id)]
    lines = 0

    def count(_frame: FrameType, _event: str, _argument: object) -> Any:
        nonlocal lines
        lines += 1
        return count

    previous = sys.gettrace()
    sys.settrace(count)
    try:
        template.render(Conversation(messages, [Tool("read", "Read a file.", {"type": "object"})]))
    finally:
        sys.settrace(previous)
    return lines


# gpt-oss's template searches all later messages for a final answer, and in a loop of calls it finds none.
@pytest.mark.matrix
@pytest.mark.parametrize("family", [family for family in FAMILIES if family != "gpt_oss"])
def test_rendering_is_linear_in_the_history(family: str) -> None:
    assert lines_to_render(family, calls=200) < 10.5 * lines_to_render(family, calls=20)
