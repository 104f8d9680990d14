"""Build the llguidance grammar of an answer (https://github.com/guidance-ai/llguidance/blob/main/docs/syntax.md).

`compiler_process` calls `build_grammar` with an `OutputPlan`. The grammar is optional reasoning, followed by one of:

    the plan is `fully_constrained`   calls, or content in the output format
    it only has strict tools          free text, in which the start marker of a call switches to that tool's schema

The functions here return expressions in llguidance's dialect of Lark, and add the rules that those need to a
`LarkBuilder`. Only syntax that llguidance 1.7 understands is used, because vLLM pins that version. Each schema, and a
client's own grammar, is a separate subgrammar, so that its `$ref`s and rule names cannot collide with others.

    lark.rule(x), lark.terminal(x)   Name an expression. A terminal is a regular expression that matches one lexeme.
    lark.spell(text)                 Exactly this text, with token ids for markers such as `<tool_call>`.
    lark.text_without(end)           Free text that stops before `end`. `TEXT` is any text without special tokens.
    lark.text_with_tokens(end)       Free text mixed with other special markers. It is empty or ends with such a marker.
    lark.followed_by(x, end)         The terminal `x` and then the fixed text `end`.
    x & y, ~x                        The intersection of two terminals, and the negation of one.

A `CallFormat` writes calls as `opening head arguments tail {separator head arguments tail} closing`. If it is `bare`,
an answer may begin with a call's JSON without the start marker. If it has `channels`, it is gpt-oss's Harmony, whose
answer is a series of messages with headers.
"""

from __future__ import annotations

import re

from llguidance import regex_to_lark
from llguidance.gbnf_to_lark import any_to_lark

from segue_ingress.conversation.constraints import Choice, Constraint, Grammar, JsonSchema, Regex
from segue_ingress.conversation.formats import BARE_CALL
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.grammars.argument_grammar import ArgumentGrammar
from segue_ingress.grammars.lark import LarkBuilder, quote
from segue_ingress.grammars.schemas import Json, prepare_schema

MAX_CALLS = 16
"""The most calls in one constrained answer. A small model may otherwise invent calls until its context is full."""

_NEWLINES = r"/\n\n?/?"
_HARMONY_PREAMBLE = "<|channel|>commentary<|message|>"


def build_grammar(plan: OutputPlan) -> str:
    """Return the serialized grammar of a plan that `needs_grammar`. It has not been compiled, so it may be invalid.

    Raises:
        ValueError: If a schema or constraint cannot be enforced.
    """
    lark = LarkBuilder(plan.marker_ids, plan.textual_markers)
    if plan.fully_constrained:
        answer = lark.rule(_calls_or_content(lark, plan))
    elif plan.call_format.channels:
        answer = lark.rule(_harmony_messages(lark, plan))
    else:
        answer = lark.rule(_text_and_calls(lark, plan))

    markers = plan.reasoning
    if markers is None:
        return lark.serialize(answer)
    reasoning = _reasoning_and_end(lark, plan, markers.end)
    if plan.reasoning_open:  # The prompt has already written the start marker.
        return lark.serialize(f"{reasoning} {answer}")
    return lark.serialize(f"({lark.spell(markers.start)} {reasoning})? {answer}")


def _reasoning_and_end(lark: LarkBuilder, plan: OutputPlan, end: str) -> str:
    """Return the expression for free reasoning, its end marker, and the line breaks after that."""
    is_harmony = plan.call_format.channels
    # The model may plan calls while it reasons, so their control tokens are allowed, without any constraint. The
    # reasoning is all text up to the last such token, and then the text from there to the end marker.
    text_and_tokens = "" if is_harmony else lark.text_with_tokens(end)
    last_text = lark.followed_by(lark.text_without(end), end)
    # An answer that begins with free text can supply the line breaks itself.
    needs_newlines = not is_harmony and (plan.fully_constrained or plan.call_format.bare)
    return f"{text_and_tokens} {last_text} {_NEWLINES if needs_newlines else ''}"


def _calls_or_content(lark: LarkBuilder, plan: OutputPlan) -> str:
    """Return the expression for an answer without free text."""
    call_format = plan.call_format
    answers = []
    if plan.tools:
        # Some models end every block with a newline. If only a call could follow it, they would have to invent one.
        newline = '"\\n"?' if call_format.end_marker else ""
        answers.append(f"{_calls(lark, plan, several=plan.parallel)} {newline}")
    if plan.constraint is not None and not plan.forced:
        content = lark.subgrammar(_content_grammar(plan.constraint))
        answers.append(f"{lark.spell(call_format.content_opening)} {content}")
    return " | ".join(answers)


def _text_and_calls(lark: LarkBuilder, plan: OutputPlan) -> str:
    """Return the expression for free text, in which the start marker leads into calls.

    Text must be able to follow calls, or else the model could not close a code fence around an example.
    """
    call_format = plan.call_format
    start = call_format.start_marker
    text = lark.text_without(start)
    tokens = lark.text_with_tokens(start)

    # If each call has a start marker of its own, the loop below repeats it. Otherwise one block holds several calls.
    shares_block = bool(call_format.closing) and start not in (call_format.separator or "")
    calls = _calls(lark, plan, several=shares_block, opening=call_format.opening.removeprefix(start))
    mention = lark.terminal(f'"`" {text}')  # The marker may end a code span, without a call.
    free = f"({tokens} {lark.followed_by(text, start)} ({calls} | {mention}))* {tokens} {text}"
    if not call_format.bare:
        return free

    # Llama 3 may begin its answer with a call that has no marker. The lexer is greedy, so a first lexeme of free text
    # would rule that call out. Three cases are therefore told apart by their first characters:
    #
    # 1. `{"name"` begins calls without a marker.
    # 2. The marker, or any character but `{` and a line break, begins the free text and calls from above.
    # 3. `{` without `"name"` after it begins text that has no calls, such as other JSON.
    first_character = lark.terminal(rf"/[^{{\n]/ & {text}")
    other_json = lark.terminal(f"{text} & ~({quote(BARE_CALL[1:])} TEXT)")
    bare_calls = _calls(lark, plan, several=True)
    return f'{bare_calls} | ({first_character} | {lark.spell(start)} {calls}) {free} | "{{" {other_json}'


def _harmony_messages(lark: LarkBuilder, plan: OutputPlan) -> str:
    """Return the expression for gpt-oss's messages: any reasoning and commentary, and then a call or the answer."""
    call_format = plan.call_format
    assert call_format.reasoning is not None
    end = call_format.reasoning.end
    text = lark.text_without(call_format.reasoning.end)
    headers = " | ".join(map(lark.spell, (call_format.reasoning.start, _HARMONY_PREAMBLE)))
    last = f"{_calls(lark, plan, several=False)} | {lark.spell(call_format.content_opening)} {text}"
    if not call_format.content_opening:  # The plan lacks the final message's header if the prompt has written it.
        return text
    return f"(({headers}) {lark.followed_by(text, end)})* ({last})"


def _calls(lark: LarkBuilder, plan: OutputPlan, *, several: bool, opening: str | None = None) -> str:
    """Return the rule for one call, or with `several` for up to `MAX_CALLS`. `opening` replaces the format's own."""
    call_format = plan.call_format
    arguments = ArgumentGrammar(lark, plan.call_format.arguments)
    before_name, after_name = call_format.head.split("%s")
    calls = []
    for name, parameters in plan.tools.items():
        named = before_name + call_format.name_prefix + name
        if call_format.numbered:
            head = f"{lark.spell(named + ':')} /[0-9]{{1,6}}/ {lark.spell(after_name)}"
        else:
            head = lark.spell(named + after_name)
        calls.append(f"{head} {arguments.arguments(parameters)}")
    call = lark.rule(f"({' | '.join(calls)}) {lark.spell(call_format.tail)}")

    separator = call_format.separator if several else None
    more = "" if separator is None else f"({lark.spell(separator)} {call}){{0,{MAX_CALLS - 1}}}"
    opening = call_format.opening if opening is None else opening
    return lark.rule(f"{lark.spell(opening)} {call} {more} {lark.spell(call_format.closing)}")


def _content_grammar(constraint: Constraint) -> Json:
    match constraint:
        case JsonSchema():
            return {"json_schema": prepare_schema(constraint)}
        case Regex(pattern):
            return {"lark_grammar": f"start: /{regex_to_lark(pattern, 'd')}/"}
        case Choice(options):
            if not options:
                raise ValueError("the list of choices is empty")
            return {"lark_grammar": f"start: CHOICE\nCHOICE: {' | '.join(map(quote, options))}"}
        case Grammar(source):
            # The converter would mistake Lark's common `?start:` for GBNF.
            return {"lark_grammar": source if re.search(r"(?m)^\s*\?start\s*:", source) else any_to_lark(source)}
