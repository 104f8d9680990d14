"""Build the llguidance grammar of an answer (https://github.com/guidance-ai/llguidance/blob/main/docs/syntax.md).

Only syntax that llguidance 1.7 understands is used, because vLLM pins that version. Each schema, and a client's own
grammar, is a separate subgrammar, so that its `$ref`s and rule names cannot collide with others.
"""

from __future__ import annotations

import json
import re

from llguidance import regex_to_lark
from llguidance.gbnf_to_lark import any_to_lark

from segue_ingress.tools.constraints import Choice, Constraint, Grammar, JsonSchema, Regex
from segue_ingress.tools.formats import ReasoningFormat
from segue_ingress.tools.plan import OutputPlan
from segue_ingress.tools.schemas import Json, prepare_parameters, prepare_schema

MAX_CALLS = 16
"""The most calls in one constrained answer. A small model may otherwise invent calls until its context is full."""


def build_grammar(plan: OutputPlan) -> str:
    """Return the serialized grammar of a plan that `needs_grammar`. It has not been compiled, so it may be invalid."""
    alternatives, rules, subgrammars = [], [], []
    if plan.tools:
        alternatives.append("calls")
        rules += _call_rules(plan)
        for index, parameters in enumerate(plan.tools.values()):
            subgrammars.append({"name": f"arguments_{index}", "json_schema": prepare_parameters(parameters)})
    if plan.constraint is not None and not plan.forced:
        alternatives.append("@content")
        subgrammars.append({"name": "content", **_content_grammar(plan.constraint)})
    rules.append(f"answer: {' | '.join(alternatives)}")
    rules += _reasoning_rules(plan, plan.reasoning) if plan.reasoning else ["start: answer"]
    grammars = [{"lark_grammar": "\n".join(rules)}, *subgrammars]
    return json.dumps({"grammars": grammars}, ensure_ascii=False, allow_nan=False, separators=(",", ":"))


def _content_grammar(constraint: Constraint) -> Json:
    match constraint:
        case JsonSchema():
            return {"json_schema": prepare_schema(constraint)}
        case Regex(pattern):
            return {"lark_grammar": f"start: /{regex_to_lark(pattern, 'd')}/"}
        case Choice(options):
            if not options:
                raise ValueError("the list of choices is empty")
            return {"lark_grammar": f"start: CHOICE\nCHOICE: {' | '.join(map(_quote, options))}"}
        case Grammar(source):
            # The converter would mistake Lark's common `?start:` for GBNF.
            return {"lark_grammar": source if re.search(r"(?m)^\s*\?start\s*:", source) else any_to_lark(source)}


def _call_rules(plan: OutputPlan) -> list[str]:
    spelling = plan.call_format
    calls = [
        f"{_spell(plan, spelling.head % _quote(name)[1:-1])} @arguments_{index} {_spell(plan, spelling.tail)}"
        for index, name in enumerate(plan.tools)
    ]
    more = f"({_spell(plan, spelling.separator or '')} call){{0,{MAX_CALLS - 1}}}" if plan.parallel else ""
    return [
        f"calls: {_spell(plan, spelling.opening)} call {more} {_spell(plan, spelling.closing)}",
        f"call: {' | '.join(calls)}",
    ]


def _reasoning_rules(plan: OutputPlan, markers: ReasoningFormat) -> list[str]:
    rules = [
        f"start: ({_spell(plan, markers.start)} thought /\\n\\n?/?){'?' if markers.start else ''} answer",
        "TEXT: /(?s:.*)/",
    ]
    if markers.end not in plan.marker_ids:
        return [*rules, f"thought[lazy]: TEXT {_quote(markers.end)}"]
    # The parser sees only text, so the model must not spell the marker with ordinary tokens.
    return [
        *rules,
        f"thought: THOUGHT {_spell(plan, markers.end)}",
        f"THOUGHT: TEXT & ~(TEXT {_quote(markers.end)} TEXT)",
    ]


def _spell(plan: OutputPlan, text: str) -> str:
    """Return the Lark expression for a fixed text, with token ids for its markers.

    llguidance's lexer never backtracks. The text is therefore cut into the same lexemes as JSON, or else a call
    that begins with `{"name"` would rule out all JSON content that begins with `{"`.
    """
    lexeme = "|".join([*map(re.escape, plan.marker_ids), r'"[^"]*"', "[,:] ", "(?s:.)"])
    return " ".join(
        f"<[{plan.marker_ids[part]}]>" if part in plan.marker_ids else _quote(part) for part in re.findall(lexeme, text)
    )


def _quote(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)
