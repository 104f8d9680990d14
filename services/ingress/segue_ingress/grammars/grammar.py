"""Build the llguidance grammar of an answer (https://github.com/guidance-ai/llguidance/blob/main/docs/syntax.md).

Only syntax that llguidance 1.7 understands is used, because vLLM pins that version. Each schema, and a client's own
grammar, is a separate subgrammar, so that its `$ref`s and rule names cannot collide with others.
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
    spelling = plan.call_format
    if not plan.fully_constrained:
        answers = [_messages(lark, plan) if spelling.channels else _text_and_calls(lark, plan)]
    else:
        # Some models end every block with a newline. If only a call could follow it, they would have to invent one.
        newline = '"\\n"?' if spelling.end_marker else ""
        answers = [f"{_calls(lark, plan, several=plan.parallel)} {newline}"] if plan.tools else []
        if plan.constraint is not None and not plan.forced:
            content = lark.subgrammar(_content_grammar(plan.constraint))
            answers.append(f"{lark.spell(spelling.content_opening)} {content}")
    answer = lark.rule(" | ".join(answers))
    markers = plan.reasoning
    if markers is None:
        return lark.serialize(answer)
    drafts = "" if spelling.channels else lark.text_with_tokens(markers.end)
    thought = lark.followed_by(lark.text_without(markers.end), markers.end)
    may_pad = not spelling.channels and (plan.fully_constrained or spelling.bare)  # Free text needs no padding.
    rest = f"{drafts} {thought} {_NEWLINES if may_pad else ''}"
    if plan.reasoning_open:
        return lark.serialize(f"{rest} {answer}")
    return lark.serialize(f"({lark.spell(markers.start)} {rest})? {answer}")


def _text_and_calls(lark: LarkBuilder, plan: OutputPlan) -> str:
    """Return the expression for free text, in which the start marker leads into calls.

    Text must be able to follow calls, or else the model could not close a code fence around an example.
    """
    spelling = plan.call_format
    start = plan.call_format.start_marker
    text = lark.text_without(start)
    tokens = lark.text_with_tokens(start)
    shares_block = bool(spelling.closing) and start not in (spelling.separator or "")
    calls = _calls(lark, plan, several=shares_block, opening=spelling.opening.removeprefix(start))
    mention = lark.terminal(f'"`" {text}')  # The marker may end a code span, without a call.
    free = f"({tokens} {lark.followed_by(text, start)} ({calls} | {mention}))* {tokens} {text}"
    if not spelling.bare:
        return free
    # The first lexeme must not be free text, which would rule out the calls that begin an answer without the marker.
    first = lark.terminal(rf"/[^{{\n]/ & {text}")
    other_json = lark.terminal(f"{text} & ~({quote(BARE_CALL[1:])} TEXT)")
    bare_calls = _calls(lark, plan, several=True)
    return f'{bare_calls} | ({first} | {lark.spell(start)} {calls}) {free} | "{{" {other_json}'


def _messages(lark: LarkBuilder, plan: OutputPlan) -> str:
    """Return the expression for Harmony's messages: any thoughts and texts, and then a call or the answer."""
    spelling = plan.call_format
    assert spelling.reasoning is not None
    end = spelling.reasoning.end
    text = lark.text_without(spelling.reasoning.end)
    headers = " | ".join(map(lark.spell, (spelling.reasoning.start, _HARMONY_PREAMBLE)))
    last = f"{_calls(lark, plan, several=False)} | {lark.spell(spelling.content_opening)} {text}"
    return f"(({headers}) {lark.followed_by(text, end)})* ({last})" if spelling.content_opening else text


def _calls(lark: LarkBuilder, plan: OutputPlan, *, several: bool, opening: str | None = None) -> str:
    spelling = plan.call_format
    arguments = ArgumentGrammar(lark, plan.call_format.arguments)
    before_name, after_name = spelling.head.split("%s")
    calls = []
    for name, parameters in plan.tools.items():
        named = before_name + spelling.name_prefix + name
        if spelling.numbered:
            head = f"{lark.spell(named + ':')} /[0-9]{{1,6}}/ {lark.spell(after_name)}"
        else:
            head = lark.spell(named + after_name)
        calls.append(f"{head} {arguments.arguments(parameters)}")
    call = lark.rule(f"({' | '.join(calls)}) {lark.spell(spelling.tail)}")
    separator = spelling.separator if several else None
    more = "" if separator is None else f"({lark.spell(separator)} {call}){{0,{MAX_CALLS - 1}}}"
    opening = spelling.opening if opening is None else opening
    return lark.rule(f"{lark.spell(opening)} {call} {more} {lark.spell(spelling.closing)}")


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
