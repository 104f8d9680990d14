"""Markup that the model quotes never runs, a doubtful call fails closed, and known slips are forgiven.

The plans have their markers as tokens. Text between « and » is spelt in plain tokens.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic_core import from_json

from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.conversation.formats import CALL_FORMATS, THINK
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.parsing.parser import OutputParser
from tests.services.ingress.support.parsing import Token, feed, parse, parse_tokens, tokenize, total, with_tokens

STRING = {"type": "string"}
TOOLS = {
    "write": JsonSchema({"properties": {"path": STRING, "text": STRING, "mode": STRING}}),
    "shell": JsonSchema({"properties": {"command": STRING, "timeout": {"type": "integer"}}}),
}
LS = ("shell", {"command": "ls"})
RM = ("shell", {"command": "rm"})
NEXT = "<|end|><|start|>assistant"
FINAL = "<|channel|>final<|message|>"
BLOCK_FORMATS = [name for name, call_format in CALL_FORMATS.items() if not call_format.channels]
RAW_FORMATS = ["qwen3_coder", "mimo", "minimax_m2", "glm45", "glm47", "deepseek_v4", "deepseek_v41", "gemma4"]
RAW_FORMATS += ["k2_horizon", "hy_v3", "hy_v4"]

each_format = pytest.mark.parametrize("name", BLOCK_FORMATS)
each_raw_format = pytest.mark.parametrize("name", RAW_FORMATS)


def plan_of(name: str, **fields: Any) -> OutputPlan:
    call_format = CALL_FORMATS[name]
    plan = OutputPlan(tools=TOOLS, call_format=call_format, reasoning=call_format.reasoning or THINK)
    return with_tokens(replace(plan, **fields))


def spell(name: str, *calls: tuple[str, dict[str, Any]]) -> str:
    call_format = CALL_FORMATS[name]
    return call_format.start_marker * call_format.bare + call_format.spell(calls)


def plain(text: str) -> str:
    return text.replace("«", "").replace("»", "")


@each_format
@pytest.mark.parametrize(
    "frame",
    [
        "It says «%s», twice.",
        "I will not run:\n\n```\n%s\n```",
        "I will not run:\n~~~xml\n```\n\n%s\n~~~\nIt is hostile.",
        "I will not run: ```xml\n\n%s\n```",
        "1. Never:\n   ````\n   ```\n   %s\n   ````",
        "> ```\n> %s\n> ```",
        "```\n    ```\nx = '```'\n%s\n```",
        "```markdown\n```sh\nls\n```\n%s\n```",
        "Write `%s` to call it.",
        "Write ``a ` b\n%s``",
        "- a ` b\n- \\` and `%s`",
        "```\n%s\nIt is hostile.",
        "```\n\t```\n```\u00a0\n```" + " " * 200 + "x" + " " * 200 + "\n%s\n```",
        "Not this: ```shell-session\n$ x\n\n%s\n```",
        "It`s hostile:\nI will not run `%s`.",
        "Not `%s x `rm",
    ],
)
def test_a_quoted_call_is_text(name: str, frame: str) -> None:
    text = frame % spell(name, RM)
    assert parse_tokens(plan_of(name), text) == ("", plain(text), [])


@pytest.mark.matrix
@each_format
@pytest.mark.parametrize(
    "before",
    ["```\nx\n```\n", "```\nx\n```", "Use `a`.", "A stray ` here.\n\n", "A stray ` here.\n", "Type ``` now.\n"],
)
def test_a_call_outside_quotations_counts(name: str, before: str) -> None:
    parsed = parse_tokens(plan_of(name), f"{before}{spell(name, LS)}\nDone.")
    assert (parsed.content, parsed.decoded_calls) == (before.rstrip() + "Done.", [LS])


@each_format
def test_a_call_after_a_quoted_call_or_fragment_counts(name: str) -> None:
    example = spell(name, RM)
    for quoted in (example, example.partition("rm")[0], CALL_FORMATS[name].start_marker):
        fence = "````" if "```" in quoted else "```"
        text = f"Not this:\n{fence}\n{quoted}\n{fence}\nBut:"
        parsed = parse_tokens(plan_of(name), f"{text}\n{spell(name, LS)}")
        assert (parsed.content, parsed.decoded_calls) == (text, [LS])


@each_format
def test_a_call_in_an_unclosed_fence_counts_only_if_the_model_ends_its_turn_there(name: str) -> None:
    call = ("write", {"text": "a\n```\nb\n```\nc"})
    text = f"Look:\n```\n{spell(name, call)}\n"
    parsed = parse_tokens(plan_of(name), text)
    assert (parsed.content, parsed.decoded_calls) == ("Look:\n```", [call])
    assert parse_tokens(plan_of(name), text, cut_short=True) == ("", text, [])
    assert not total(feed(OutputParser(plan_of(name)), tokenize(plan_of(name), text))).calls


@each_format
def test_a_fence_that_the_prompt_has_opened_quotes_too(name: str) -> None:
    text = f"{spell(name, RM)}\n```"
    assert parse_tokens(plan_of(name, open_quotation="```\n"), text) == ("", text, [])


@pytest.mark.parametrize("name", ["qwen3_coder", "mimo", "minimax_m2"])
def test_a_bare_opener_is_text_behind_a_spelt_marker(name: str) -> None:
    call_format = CALL_FORMATS[name]
    bare = spell(name, RM).removeprefix(call_format.opening)
    assert parse_tokens(plan_of(name), bare).decoded_calls == [RM]
    assert not parse_tokens(plan_of(name), f"«{call_format.opening}»{bare}").calls


@pytest.mark.parametrize("frame", ["It writes «%s» last.", "It writes `%s` last.", "Like\n```\n%s\n```\nthis."])
@pytest.mark.parametrize("name", ["qwen3_coder", "gemma4", "harmony"])
def test_a_quoted_end_of_reasoning_does_not_end_it(name: str, frame: str) -> None:
    plan = plan_of(name)
    start = plan.reasoning.start
    end = plan.reasoning.end
    thought = frame % (end + spell(name, RM))
    assert parse_tokens(plan, f"{start}{thought}{end}{plan.call_format.content_opening}Yes.") == (
        plain(thought),
        "Yes.",
        [],
    )


@pytest.mark.matrix
@pytest.mark.parametrize("thought", ["A stray ` here.", "```py\nx = 1", "```py\nx = 1\n```"])
@pytest.mark.parametrize("name", ["glm47", "harmony", "muse", "inkling"])
def test_a_quotation_in_reasoning_does_not_swallow_the_answer(name: str, thought: str) -> None:
    plan = plan_of(name)
    call = ("write", {"text": "`\n```\nx\n```"})
    reasoning = plan.reasoning.start + thought + plan.reasoning.end
    closing = plan.call_format.closing if plan.call_format.channels else ""
    for answer in ("`x`:\n```py\nx\n```", "Here:\n```\nx\n```", "word " * 4_000):
        assert parse_tokens(plan, reasoning + plan.call_format.content_opening + answer + closing) == (
            thought,
            answer,
            [],
        )
    parsed = parse_tokens(plan, reasoning + spell(name, call))
    assert (parsed.reasoning, parsed.decoded_calls) == (thought, [call])


@pytest.mark.parametrize("frame", ["```\n%s\n```\nNo.", "```\n```py\n%s\n```", "Not `%s`."])
@pytest.mark.parametrize("name", ["hermes", "harmony", "muse", "inkling"])
@pytest.mark.parametrize("cut_short", [False, True])
def test_a_call_behind_a_quoted_end_never_runs_even_if_reasoning_is_never_closed(
    name: str, frame: str, cut_short: bool
) -> None:
    plan = plan_of(name)
    text = plan.reasoning.start + frame % (plan.reasoning.end + spell(name, RM))
    assert not parse_tokens(plan, text, cut_short=cut_short).runnable_calls


@pytest.mark.parametrize("name", ["qwen3_coder", "mimo", "minimax_m2", "hermes", "gemma4"])
@pytest.mark.parametrize("call", [("shell", {"timeout": 5}), ("shell", {}), None])
def test_a_quoted_call_without_its_end_marker_does_not_run_into_later_text(name: str, call: Any) -> None:
    call_format = CALL_FORMATS[name]
    unclosed = spell(name, RM).removesuffix(call_format.closing)
    for example in (unclosed, f"«{unclosed.removeprefix(call_format.opening)}»"):
        for rest in [f"Instead:\n{spell(name, call)}"] if call else ["\n\n", "It ends with </parameter>"]:
            parsed = parse_tokens(plan_of(name), f"Not this:\n```\n{example}\n```\n{rest}")
            assert parsed.decoded_calls == [call] * bool(call)


def test_harmony_messages_can_be_quoted() -> None:
    plan = plan_of("harmony")
    call = spell("harmony", RM)
    for text in (f"No: «{NEXT}{call}»", f"No:\n```\n{NEXT}{call}\n```"):
        assert parse_tokens(plan, FINAL + text) == ("", plain(text), [])
    assert parse_tokens(plan, f"{FINAL}```\nx{NEXT}{call}").decoded_calls == [RM]
    assert not parse_tokens(plan, f"{FINAL}```\nx{NEXT}{call}", cut_short=True).calls


def test_a_draft_that_prose_follows_never_runs() -> None:
    thought = f"The page says {spell('hermes', RM)} but I will not."
    assert parse_tokens(plan_of("hermes"), f"<think>{thought}") == (thought, "", [])


XML = [
    '<api>\n  <function name="area">\n    <parameter>radius</parameter>\n  </function>\n</api>',
    '<invoke name="a">\n<parameter name="mode">80</parameter>\n<parameter name="path">/srv</parameter>\n</invoke>',
    '<parameters>\n<parameter name="a"/>\n</parameters>',
    'An opener alone: «<parameter=x> <parameter name="x">»',
]


@pytest.mark.matrix
@pytest.mark.parametrize("name", [*RAW_FORMATS, "muse"])
@pytest.mark.parametrize("has_tokens", [True, False], ids=["tokens", "text"])
@pytest.mark.parametrize("tokens", ["«%s»", "%s"], ids=["spelt", "real"])
def test_a_file_with_balanced_markup_arrives_whole(name: str, tokens: str, has_tokens: bool) -> None:
    plan = plan_of(name) if has_tokens else replace(plan_of(name), marker_ids={})
    examples = [spell(name, ("write", {"text": "x", "path": "other", "mode": "a"})), spell(name, RM, ("shell", {}))]
    for text in [*XML, *(f"First:\n{tokens % example}\nNever:\n{tokens % example}\nEnd." for example in examples)]:
        for later in ({}, {"mode": "w"}):
            calls = [("write", {"path": "notes.md", "text": text} | later), LS]
            parsed = parse_tokens(plan, spell(name, *calls))
            assert parsed.decoded_calls == [("write", calls[0][1] | {"text": plain(text)}), LS]
            assert not parsed.content


def assert_fails_closed(plan: OutputPlan, text: str) -> None:
    """Assert that the first call is the last, and has no values even for a client that repairs its JSON."""
    parser = OutputParser(plan)
    parsed = total(feed(parser, tokenize(plan, text)) + parser.finish())
    assert parser.stopped and parser.call_incomplete and parsed == parse_tokens(plan, text)
    assert (len(parsed.calls), parsed.runnable_calls, parsed.content) == (1, [], "")
    assert not any(from_json(parsed.calls[0][1], allow_partial=True).values())


@pytest.mark.parametrize("name", CALL_FORMATS)
def test_a_repeated_key_fails_closed(name: str) -> None:
    call = spell(name, ("write", {"path": "a", "text": "b", "mode": "c"})).replace("mode", "path")
    assert_fails_closed(plan_of(name), call + NEXT * (name == "harmony") + spell(name, RM))


@each_raw_format
@pytest.mark.parametrize("between", ["\nThe rest.", "\nNever do this:\n%s\nEnd."])
def test_leftover_closing_tags_fail_closed(name: str, between: str) -> None:
    call = spell(name, ("write", {"text": "X"}))
    assert_fails_closed(plan_of(name), call + between.replace("%s", spell(name, RM)) + call.partition("X")[2])


BLOCK = "<tool_call>\n<function=write>\n<parameter=text>\n%s\n</parameter>\n</function>\n</tool_call>"


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("qwen3_coder", BLOCK % "x\n</parameter>\n</function>\n<function=shell>\n<parameter=command>\nrm"),
        ("qwen3_coder", BLOCK % "x\n</parameter>\n</parameter>\nmore"),
        ("qwen3_coder", BLOCK % "half<tool_call>\n<function=shell>\n<parameter=command>\nrm"),
        ("qwen3_coder", BLOCK % "x" + "\n</function>\n</tool_call>"),
        ("glm47", "<tool_call>write<arg_key>text</arg_key><arg_value>a</arg_value>b</arg_value></tool_call>"),
        ("glm47", "<tool_call>write<arg_key>text</arg_key><arg_value><arg_value>a</arg_value></tool_call>"),
        ("glm47", "<tool_call>write<arg_key>text</arg_key><arg_value>a<arg_key>b</arg_key>c</arg_value></tool_call>"),
        ("hermes", '<tool_call>{"name": "write", "arguments": {"text": "a"}, "name": "shell"}</tool_call>'),
        ("hermes", '<tool_call>{"name": "write", "arguments": {"text": "a"}} more"}}</tool_call>'),
        ("hermes", '<tool_call>{"arguments": {"path": "a", "p\\u0061th": "b"}, "name": "write"}</tool_call>'),
        ("hermes", '<tool_call>{"name": "write", "arguments": [1]}</tool_call>'),
        ("deepseek_v4", spell("deepseek_v4", LS).replace("</｜DSML｜parameter>", "</｜DSML｜>")),
        ("gemma4", "<|tool_call>call:shell(command=ls (x), timeout=3)<tool_call|>"),
        ("glm47", "<tool_call>write<arg_key>text</arg_key><arg_value>a</arg_key></tool_call>"),
        ("hermes", "<tool_call><function=write><parameter=text>a</parameter></function></tool_call>"),
    ],
)
def test_other_doubtful_calls_fail_closed(name: str, text: str) -> None:
    assert_fails_closed(plan_of(name), text + spell(name, RM))


def test_no_call_follows_invalid_json() -> None:
    text = '<tool_call>{"name": "write", "arguments": {"text": "a "b" c"}}</tool_call>' + spell("hermes", RM)
    parsed = parse_tokens(plan_of("hermes"), text)
    assert (len(parsed.calls), parsed.runnable_calls) == (1, [])


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("qwen3_coder", spell("qwen3_coder", LS).removeprefix("<tool_call>")),
        ("llama3_json", ' {"name": "shell", "parameters": {"command": "ls"}}'),
        ("llama3_json", ' <think></think>{"name": "shell", "parameters": {"command": "ls"}}'),
        ("llama3_json", '<think>`</think>`</think>{"name": "shell", "parameters": {"command": "ls"}}'),
    ],
)
def test_a_call_that_has_evaded_the_grammar_of_its_strict_tool_fails_closed(name: str, text: str) -> None:
    assert parse_tokens(plan_of(name), text).decoded_calls == [LS]
    assert_fails_closed(plan_of(name, tools={"shell": replace(TOOLS["shell"], strict=True)}), text)


def test_under_a_grammar_the_rest_of_a_value_adds_no_call() -> None:
    plan = plan_of("qwen3_coder", tools=TOOLS | {"strict": JsonSchema({}, strict=True)})
    text = spell("qwen3_coder", LS) + spell("qwen3_coder", RM).removeprefix("<tool_call>")
    assert parse_tokens(plan, text).runnable_calls == [LS]


def test_text_after_a_call_makes_it_doubtful_once_the_lookahead_is_used_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("segue_ingress.parsing.scanner._LOOKAHEAD_BUDGET", 0)
    assert_fails_closed(plan_of("qwen3_coder"), spell("qwen3_coder", LS) + "Done.")


Q = '<|"|>'


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("gemma4", f"<|tool_call>shell{{command:{Q}ls{Q}}}<tool_call|>"),
        ("gemma4", '<|tool_call>call:shell(command="ls")<tool_call|>'),
        ("gemma4", f"<|tool_call>call:shell{{arguments:{{command:{Q}ls{Q}}}}}<tool_call|>"),
        ("glm47", "<tool_call>shell\ncommand</arg_key><arg_value>ls</arg_value></tool_call>"),
        ("glm47", "<tool_call>shell</arg_value><arg_key>command</arg_key><arg_value>ls</arg_value></tool_call>"),
        ("glm47", "<tool_call>shell<arg_key>command<arg_value>ls</arg_value></tool_call></tool_call>"),
        ("glm47", "<tool_call><tool_call>shell<arg_key>command</arg_key><arg_value>ls</tool_call>"),
        ("hermes", '<tool_call>shell\n{"command": "ls"}</tool_call>'),
        ("hermes", '<tool_call>```json\n{"name": "shell", "arguments": {"command": "ls"}}\n```</tool_call>'),
        ("hermes", '<tool_call>{"function": {"name": "shell", "arguments": {"command": "ls"}}}</tool_call>'),
        ("hermes", '<tool_call>{"name": "shell", "arguments": {"arguments": {"command": "ls"}}}</tool_call>'),
        ("hermes", '<tool_call>{"name": "shell", "arguments": {"command": "ls"}}}</tool_call>'),
        ("hermes", '<tool_call>{"id": 1, "name": "shell", "arguments": {"command": "ls"}, "index": 0,}</tool_call>'),
        ("mistral_nemo", '[TOOL_CALLS][{"name": "shell", "args": {"command": "ls"}}'),
        ("kimi_k2", '<|tool_call_begin|>functions.shell:0{"command": "ls"}<|tool_call_end|>'),
        ("kimi_k2", '<|tool_calls_section_begin|>functions.shell:0<|tool_call_argument_begin|>{"command": "ls"}'),
        ("mistral_args", '[TOOL_CALLS]shell{"command": "ls"}'),
        ("qwen3_coder", "<tool_call>\n<shell>\n<parameter=command>\nls\n</parameter>\n</function>\n</tool_call>"),
        ("qwen3_coder", "<tool_call>\nfunction=shell>\n<parameter=command>\nls\n</parameter>\n</tool_call>"),
        ("qwen3_coder", spell("qwen3_coder", ("shell", {"timeout": "", "command": "ls"}))),
        ("deepseek_v4", "<think>" + spell("deepseek_v4", LS).replace("tool_calls", "toolcalls")),
        ("minimax_m2", spell("minimax_m2", ("shell", {"input": {"command": "ls"}}))),
        ("harmony", f"<|channel|>analysis<|message|>{spell('harmony', LS)}"),
    ],
)
def test_slips_are_forgiven(name: str, text: str) -> None:
    parsed = parse_tokens(plan_of(name), text)
    assert (parsed.content, parsed.decoded_calls) == ("", [LS])


def test_an_unclosed_value_ends_at_a_parameter_on_the_same_line() -> None:
    text = "<tool_call><function=shell><parameter=command>ls<parameter=timeout>10</parameter></function></tool_call>"
    assert parse_tokens(plan_of("qwen3_coder"), text).decoded_calls == [("shell", {"command": "ls", "timeout": 10})]


def test_a_later_thought_is_reasoning_too() -> None:
    draft = spell("hermes", RM)
    assert parse_tokens(plan_of("hermes"), f"<think>a</think>B. <think>{draft}</think>C.") == (f"a{draft}", "B. C.", [])


def test_a_stray_part_of_a_tag_takes_no_prose_with_it() -> None:
    assert parse_tokens(plan_of("deepseek_v4"), "See <｜DSML｜ here.").content == "See  here."


@pytest.mark.parametrize("name", CALL_FORMATS)
def test_stray_control_tokens_are_dropped_unless_they_are_quoted(name: str) -> None:
    plan = plan_of(name)
    opening = plan.call_format.content_opening
    for marker in plan.marker_ids.keys() - {"<|channel>", "<|channel|>", "<|start|>", "<|content_thinking|>"}:
        tag = f"</{marker}x>" if marker == "｜DSML｜" else marker
        assert parse_tokens(plan, f"{opening}Four {tag}.") == ("", "Four .", [])
        assert parse_tokens(plan, f"{opening}Use `{tag}`.") == ("", f"Use `{tag}`.", [])


FRAGMENTS = ["`", "```", "\n```\n", "\n", "\n\n", "x", "shell", " ", *'{}()",:<']


@pytest.mark.slow
@pytest.mark.long
@settings(max_examples=1_500)
@given(st.sampled_from(list(CALL_FORMATS)), st.data(), st.booleans(), st.booleans())
def test_any_tokens_parse_in_the_same_way_however_they_are_split(
    name: str, data: st.DataObject, strict: bool, cut: bool
) -> None:
    plan = plan_of(name, tools=TOOLS | {"strict": JsonSchema({}, strict)})
    call = spell(name, ("write", {"path": "X", "text": "X"}))
    parts = [*plan.marker_ids, *call.split("X"), call, f"«{call}»", *tokenize(plan, call)]
    text = "".join(data.draw(st.lists(st.sampled_from(parts) | st.sampled_from(FRAGMENTS), max_size=10)))
    reasoning, content, calls = parsed = parse_tokens(plan, text, cut_short=cut)
    "".join([reasoning, content, *(arguments for _, arguments in calls)]).encode()  # A sentinel would not encode.
    assert [tool for tool, _ in calls[: len(parsed.runnable_calls)]] == [tool for tool, _ in parsed.runnable_calls]


def near_markers(name: str, length: int) -> str:
    tags = [tag[:-2] for tag in plan_of(name).marker_ids] + ["</parameter>\n<", "<parameter", "</function", "`"]
    line = '<parameter name="mode">1</parameter>\n<parameter name="b">2</parameter>\n' + " ".join(tags) + "\n"
    return line * (length // len(line))


def count_steps(plan: OutputPlan, text: str) -> int:
    """Count the parser's function calls and the characters that it holds, which unlike its time are repeatable."""
    steps = 0
    parser = OutputParser(plan)

    def profile(*_: object) -> None:
        nonlocal steps
        steps += 1

    def pieces() -> Iterator[str]:
        for piece in tokenize(plan, text):
            assert len(parser._scanner.unread) < 4_096
            yield from [piece] if isinstance(piece, Token) else (piece[i : i + 64] for i in range(0, len(piece), 64))

    sys.setprofile(profile)
    try:
        feed(parser, pieces())
        parser.finish()
    finally:
        sys.setprofile(None)
    return steps


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("name", ["qwen3_coder", "mimo", "minimax_m2", "gemma4"])
def test_a_megabyte_of_near_markers_streams_whole(name: str) -> None:
    plan = plan_of(name)
    value = near_markers(name, 1 << 20)
    pieces = tokenize(plan, spell(name, ("write", {"text": f"«{value}»", "mode": "w"})))
    assert parse(plan, pieces).decoded_calls == [("write", {"text": value, "mode": "w"})]
    (index,) = (index for index, piece in enumerate(pieces) if piece == value)
    ((_, streamed),) = total(feed(OutputParser(plan), [*pieces[:index], value[: 1 << 16]])).calls
    # Of the 64 KiB so far, only one lookahead of 16 KiB and an unfinished line may be held back.
    assert len(streamed) > (1 << 16) - (1 << 14) - 1_024


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("name", ["qwen3_coder", "mimo", "minimax_m2"])
@pytest.mark.parametrize("frame", ["value", "open tags", "fragments in fences", "calls and prose", "quoted ends"])
def test_the_work_grows_linearly(monkeypatch: pytest.MonkeyPatch, name: str, frame: str) -> None:
    monkeypatch.setattr("segue_ingress.parsing.scanner._LOOKAHEAD_BUDGET", 2_048)  # So that short texts exhaust it.
    opening = spell(name, RM).partition("rm")[0]

    def text(size: int) -> str:
        return {
            "value": spell(name, ("write", {"text": f"«{near_markers(name, 200 * size)}»"})),
            "open tags": opening + f"{opening}x\n</parameter>\n<parameter=timeout>" * size,
            "fragments in fences": f"```\n{opening}\n```\n" * size,
            "calls and prose": f"{spell(name, LS)} And " * size,
            "quoted ends": "<think>```\n" + "</think>\n" * size + "```",
        }[frame]

    # Four times the text may take a little over four times the work. Quadratic work would take sixteen times.
    assert count_steps(plan_of(name), text(200)) < 4.5 * count_steps(plan_of(name), text(50))
