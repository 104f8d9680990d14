"""Build the llguidance grammar of an answer (https://github.com/guidance-ai/llguidance/blob/main/docs/syntax.md).

Only syntax that llguidance 1.7 understands is used, because vLLM pins that version. Each schema, and a client's own
grammar, is a separate subgrammar, so that its `$ref`s and rule names cannot collide with others.
"""

from __future__ import annotations

import re

from llguidance import regex_to_lark
from llguidance.gbnf_to_lark import any_to_lark

from segue_ingress.tools.argument_grammar import ArgumentGrammar
from segue_ingress.tools.constraints import Choice, Constraint, Grammar, JsonSchema, Regex
from segue_ingress.tools.lark import LarkBuilder, quote
from segue_ingress.tools.plan import OutputPlan
from segue_ingress.tools.schemas import Json, prepare_schema

MAX_CALLS = 16
"""The most calls in one constrained answer. A small model may otherwise invent calls until its context is full."""

_NEWLINES = r"/\n\n?/?"


def build_grammar(plan: OutputPlan) -> str:
    """Return the serialized grammar of a plan that `needs_grammar`. It has not been compiled, so it may be invalid.

    Raises:
        ValueError: If a schema or constraint cannot be enforced.
    """
    lark, spelling = LarkBuilder(plan.marker_ids), plan.call_format
    answers = [_calls(lark, plan)] if plan.tools else []
    if plan.constraint is not None and not plan.forced:
        answers.append(f"{lark.spell(spelling.content_opening)} {lark.subgrammar(_content_grammar(plan.constraint))}")
    answer = lark.rule(" | ".join(answers))
    if (markers := plan.reasoning) is None:
        return lark.serialize(answer)
    thought = lark.followed_by(lark.text_without(markers.end), markers.end)
    rest = f"{thought} {'' if spelling.channels else _NEWLINES}"
    reasoning = rest if plan.reasoning_open else f"({lark.spell(markers.start)} {rest})?"
    return lark.serialize(f"{reasoning} {answer}")


def _calls(lark: LarkBuilder, plan: OutputPlan) -> str:
    spelling, arguments = plan.call_format, ArgumentGrammar(lark, plan.call_format.arguments)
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
    several = plan.parallel and spelling.separator is not None
    more = f"({lark.spell(spelling.separator or '')} {call}){{0,{MAX_CALLS - 1}}}" if several else ""
    # Some models end every block with a newline. If only a further call could follow it, they would have to invent one.
    newline = '"\\n"?' if spelling.end_marker else ""
    return f"{lark.spell(spelling.opening)} {call} {more} {lark.spell(spelling.closing)} {newline}"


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
