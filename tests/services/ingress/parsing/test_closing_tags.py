"""A doubled, dropped or misspelt tag gives the call that the model meant, or one that no client runs."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from pydantic_core import from_json

from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.conversation.formats import CALL_FORMATS, TaggedArguments
from tests.services.ingress.parsing.test_quoted_markup import (
    BLOCK_FORMATS,
    LS,
    STRING,
    TOOLS,
    assert_fails_closed,
    plan_of,
    spell,
)
from tests.services.ingress.support.parsing import parse, parse_tokens, tokenize

Call = tuple[str, dict[str, Any]]

TAGGED_FORMATS = [
    name for name, call_format in CALL_FORMATS.items() if isinstance(call_format.arguments, TaggedArguments)
]
PLAIN_TAG_FORMATS = ["qwen3_coder", "mimo", "minimax_m2", "muse"]
WRITE = ("write", {"path": "a.py", "text": "print(1)"})
EDIT_SCHEMA = {"properties": {"path": STRING, "text": STRING, "line": {"type": "integer"}, "tags": {"type": "array"}}}
VALUE_OR_TAG = re.compile(r"«[^»]*»|(<[^<>«]+>|\[[A-Z_]+\])")
CLOSING_TAG = re.compile(r'</.*|.*end[|｜]>|<tool_call\|>|<\|"\|>')


def slips_of(tag: str) -> list[str]:
    """Return what a model may write in place of a tag. Opening tags are only doubled."""
    doubled = [tag + tag, f"{tag}\n{tag}"]
    if not CLOSING_TAG.fullmatch(tag):
        return doubled if tag.startswith("<") else doubled[:1]
    misspelt = [tag[:-1], tag[1:], tag[:-1] + "/>", tag[:-2] + ">", tag.upper(), "</path>", "</text>"]
    misspelt += [tag.replace("/", slash) for slash in ("", "\\", "/ ")]
    return [*doubled, "", *misspelt]


def with_one_slip(output: str) -> Iterator[str]:
    for found in VALUE_OR_TAG.finditer(output):
        if found[1]:
            for slip in slips_of(found[1]):
                yield output[: found.start()] + slip + output[found.end() :]


def repaired(arguments: str) -> dict[str, Any] | None:
    """Return the arguments with which a client that closes open JSON would run a call, if it has any."""
    try:
        values: dict[str, Any] = from_json(arguments, allow_partial="trailing-strings")
    except ValueError:
        return None
    return values if any(value is not None for value in values.values()) else None


def assert_no_slip_changes(name: str, calls: list[Call]) -> None:
    plan = plan_of(name, tools=TOOLS | {"edit": JsonSchema(EDIT_SCHEMA)})
    if plan.call_format.separator is None:
        calls = calls[:1]
    quoted = [
        (tool, {key: f"«{value}»" if isinstance(value, str) else value for key, value in arguments.items()})
        for tool, arguments in calls
    ]
    output = spell(name, *quoted)
    assert parse_tokens(plan, output).decoded_calls == calls
    for slipped in with_one_slip(output):
        parsed = parse(plan, tokenize(plan, slipped))
        assert parsed.calls, slipped  # An agent would take text for the final answer.
        assert parsed.runnable_calls == calls[: len(parsed.runnable_calls)], slipped
        for (_, arguments), (_, original) in zip(parsed.calls, calls, strict=False):
            # Both are safe: the parser has recovered the call, or has left a client nothing to run.
            assert repaired(arguments) in (original, None), slipped


@pytest.mark.parametrize("name", CALL_FORMATS)
def test_no_slip_changes_an_ordinary_call(name: str) -> None:
    assert_no_slip_changes(name, [WRITE, LS])


# The values that SECURITY.md names as ambiguous cannot be made of these lines.
LINES = ["", "a.py", "    return a > b", "<p>x</p>", "<div>\n</div>", "  </div>", "</html>", "<br/>", '{"a": 1}', "5"]
LINES += ['<function>\n  <parameter name="x">1</parameter>\n</function>\nend']
TEXTS = st.lists(st.sampled_from(LINES), max_size=3).map("\n".join)
VALUES = {"path": TEXTS, "line": st.integers(0, 99), "tags": st.lists(st.integers(0, 9), max_size=2), "text": TEXTS}
CALLS = st.tuples(st.just("edit"), st.fixed_dictionaries({}, optional=VALUES))


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("name", CALL_FORMATS)
@settings(max_examples=20, phases=[Phase.generate])  # Shrinking takes minutes, and a failure prints its output anyway.
@given(calls=st.lists(CALLS, min_size=1, max_size=2))
def test_no_slip_changes_any_call(name: str, calls: list[Call]) -> None:
    assert_no_slip_changes(name, calls)


@pytest.mark.parametrize("name", TAGGED_FORMATS)
@pytest.mark.parametrize("gap", ["", "\n", " \n\n"])
def test_surplus_closing_tags_are_markup_whatever_their_names(name: str, gap: str) -> None:
    call_format = CALL_FORMATS[name]
    closer = call_format.arguments.closer
    calls = [WRITE, ("shell", {"timeout": 5, "command": ""}), LS]
    for surplus in ([closer], [call_format.tail], ["</my:tag-1>", call_format.tail, closer]):
        output = spell(name, *calls).replace(closer, gap.join([closer, *surplus]))
        parsed = parse_tokens(plan_of(name), output)
        assert (parsed.content, parsed.decoded_calls) == ("", calls)


@pytest.mark.parametrize("name", PLAIN_TAG_FORMATS)
@pytest.mark.parametrize(
    "text",
    [
        "  </parameter>",
        "5\n\t</parameter>\n",
        "5\n    </parameter>\n  </function>\n</api>",
        "5\n</parameter>\n  </function>",
        '<config>\n<parameter\n  name="x">\n5\n</parameter>\n</config>',
        "<a>\n</parameter>\n</a>",
        "<function>\n<parameter>\n5\n</parameter>\n</function>",
        '5\n  </parameter>\n  <parameter name="rows">\n    6',
        '5</parameter>\n  <parameter name="rows">6</parameter>',
    ],
)
def test_balanced_or_indented_tags_stay_in_a_value(name: str, text: str) -> None:
    call = ("write", {"text": text, "mode": text})
    assert parse_tokens(plan_of(name), spell(name, call)).decoded_calls == [call]


@pytest.mark.parametrize("name", TAGGED_FORMATS)
@pytest.mark.parametrize("text", ["ls > out", "<html>\n<p>a</p>\n</html>"])
def test_a_dropped_closing_tag_is_forgiven_if_nothing_resembles_it(name: str, text: str) -> None:
    call = ("write", {"path": text, "text": text})
    output = spell(name, call).replace(CALL_FORMATS[name].arguments.tail.rstrip(), "")
    assert parse_tokens(plan_of(name), output).decoded_calls == [call]


@pytest.mark.parametrize(
    "rest",
    [
        "a\n</parameter>\nmore\n</function>",
        "a\n</parameter>\n  </function>\n</function>",
        "a\n</parameter>\n</invoke>\n<parameter=undeclared>\nb\n</parameter>\n</function>",
        "a</parameter>\n</parameter>\n</function>",
        "a\n  </parameter>\n</function>",
        "a\n  </param>\n</function>",
        "a\n</text>\n<parameter=undeclared>\nb\n</parameter>\n</function>",
        "<parameter>a</parameter>\n</function>",
        "Write <parameter=x> first.\n</parameter>\n</function>\n</function>",
        "a\n" + "</parameter>\n" * 40 + "</function>",
    ],
)
def test_a_value_with_two_possible_ends_fails_closed(rest: str) -> None:
    output = f"<tool_call>\n<function=write>\n<parameter=text>\n{rest}\n</tool_call>"
    assert_fails_closed(plan_of("qwen3_coder"), output)


def test_a_value_that_mentions_an_opening_tag_does_not_swallow_the_next_call() -> None:
    output = spell("minimax_m2", ("write", {"text": 'Use <parameter name="x"> here'}), LS)
    assert_fails_closed(plan_of("minimax_m2"), output.replace("</invoke>", "", 1))


def test_a_model_may_indent_all_of_its_tags() -> None:
    output = spell("qwen3_coder", ("shell", {"command": "ls", "undeclared": "a"}))
    indented = re.sub("(?m)^(?=</?parameter)", "  ", output)
    ((_, arguments),) = parse_tokens(plan_of("qwen3_coder"), indented).decoded_calls
    assert arguments == {"command": "ls\n  ", "undeclared": "a\n  "}


def test_an_undeclared_parameter_may_follow_a_value_that_is_evidently_empty() -> None:
    call = ("write", {"text": "", "undeclared": "a"})
    assert parse_tokens(plan_of("qwen3_coder"), spell("qwen3_coder", call)).decoded_calls == [call]


@pytest.mark.parametrize("name", BLOCK_FORMATS)
def test_a_call_counts_if_only_the_end_of_the_reasoning_and_of_the_turn_follow(name: str) -> None:
    plan = plan_of(name, reasoning_open=True)
    thought = f"Look first.\n{spell(name, LS)}"
    output = f"{thought}\n{plan.reasoning.end}\n\n"
    parsed = parse_tokens(plan, output)
    assert (parsed.reasoning, parsed.content, parsed.decoded_calls) == ("Look first.", "", [LS])
    assert not parse_tokens(plan, output, cut_short=True).calls
    assert parse_tokens(plan, output + "No.") == (thought, "No.", [])
    for draft in (f"````\n{thought}\n````", f"````\n{thought}", f"«{thought}»", f"{thought} No."):
        assert not parse_tokens(plan, draft + plan.reasoning.end).calls


def test_a_draft_that_the_end_of_the_reasoning_interrupts_does_not_count() -> None:
    draft = "<tool_call>\n<function=write>\n<parameter=path>\na.py\n</parameter>"
    assert parse_tokens(plan_of("qwen3_coder"), f"<think>{draft}</think>") == (draft, "", [])


def test_at_the_end_of_the_reasoning_only_a_strict_tools_call_is_refused() -> None:
    plan = plan_of("qwen3_coder", tools=TOOLS | {"shell": replace(TOOLS["shell"], strict=True)})
    assert parse_tokens(plan, f"<think>{spell('qwen3_coder', WRITE)}</think>").decoded_calls == [WRITE]
    assert_fails_closed(plan, f"<think>{spell('qwen3_coder', LS)}</think>")
