r"""Build the llguidance grammar of an answer (https://github.com/guidance-ai/llguidance/blob/main/docs/syntax.md).

The grammar is optional reasoning, followed by one of these:

    The request demands a call (`plan.forced`).             Only calls.
    It has an output format (`plan.constraint`).            Content in that format, or calls if there are tools.
    It has neither, but some tool's schema is strict.       Free text, in which a start marker leads into calls.

This is the grammar that demands Hermes calls of a tool `weather`, in llguidance's dialect of Lark. `<[900]>` and
`<[901]>` are the token ids of the two markers, and `v0` is the rule for the tool's JSON schema:

    start: r3
    TEXT: /(?s:.*)/
    r1: ("{" "\"name\"" ": " "\"weather\"" ", " "\"arguments\"" ": " v0) "}"
    r2: <[900]> "\n" r1 ("\n" <[901]> "\n" <[900]> "\n" r1){0,15} "\n" <[901]>
    r3: r2 "\n"?

The functions here return expressions, which are the right-hand sides of such lines. A `LarkBuilder` collects the lines.

Only syntax that llguidance 1.7 understands is used, because remote servers have that version. A client's own grammar is
a separate subgrammar, so that its rule names cannot collide with others.
"""

from __future__ import annotations

import re

from llguidance import regex_to_lark
from llguidance.gbnf_to_lark import any_to_lark

from segue_ingress.conversation.constraints import Choice, Constraint, Grammar, JsonSchema, Regex
from segue_ingress.conversation.formats import BARE_CALL, CallFormat, JsonArguments, ReasoningFormat
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.grammars.argument_grammar import tool_arguments
from segue_ingress.grammars.lark import LarkBuilder, quantifier, quote
from segue_ingress.grammars.schemas import prepare_schema
from segue_ingress.grammars.value_grammar import ValueGrammar

MAX_CALLS = 16
"""The most calls in one constrained answer. A small model may otherwise invent calls until its context is full."""

_UP_TO_TWO_NEWLINES = r"/\n\n?/?"
_OPTIONAL_NEWLINE = r'"\n"?'
_OPENING_BRACE = '"{"'
_NOT_BRACE_OR_NEWLINE = r"/[^{\n]/"
_CALL_NUMBER = "/[0-9]{1,6}/"


def build_grammar(plan: OutputPlan) -> str:
    """Return the serialized grammar of a plan that `needs_grammar`. It has not been compiled, so it may be invalid.

    Raises:
        ValueError: If a schema or constraint cannot be enforced.
    """
    lark = LarkBuilder(plan.marker_ids, plan.textual_markers)
    if plan.fully_constrained:  # It demands a call or has an output format.
        answer = lark.rule(_calls_or_content(lark, plan))
    elif plan.call_format.channels:
        answer = lark.rule(_messages(lark, plan))
    else:
        answer = lark.rule(_text_and_calls(lark, plan))

    markers = plan.reasoning
    if markers is None:
        return lark.serialize(answer)
    reasoning = _reasoning_and_end(lark, plan, markers)
    if plan.reasoning_open:  # The prompt has already written the start marker.
        return lark.serialize(f"{reasoning} {answer}")
    return lark.serialize(f"({lark.spell(markers.start)} {reasoning})? {answer}")


def _reasoning_and_end(lark: LarkBuilder, plan: OutputPlan, markers: ReasoningFormat) -> str:
    """Return the expression for free reasoning, its end marker, and the line breaks after that."""
    has_channels = plan.call_format.channels
    # The model may plan calls while it reasons, so their control tokens are allowed, without any constraint. A
    # terminal cannot match such a token, so the reasoning has two parts: all text up to the last such token, and the
    # terminal from there to the end marker.
    text_and_tokens = "" if has_channels else lark.text_with_tokens(markers.end + markers.other_end)
    ends = [markers.end, markers.other_end] if lark.has_token(markers.other_end) else [markers.end]
    last_text = lark.either(lark.followed_by(lark.text_without(markers.end), end) for end in ends)
    # Free text can begin with line breaks anyway. An answer that is constrained from its first character cannot.
    needs_newlines = not has_channels and (plan.fully_constrained or plan.call_format.bare)
    newlines = _UP_TO_TWO_NEWLINES if needs_newlines else ""
    return f"{text_and_tokens} {last_text} {newlines}"


def _calls_or_content(lark: LarkBuilder, plan: OutputPlan) -> str:
    """Return the expression for an answer without free text."""
    call_format = plan.call_format
    answers = []
    if plan.tools:
        # Some models end every block with a newline. If only a call could follow it, they would have to invent one.
        newline = _OPTIONAL_NEWLINE if call_format.end_marker else ""  # `end_marker` is `</tool_call>` in Hermes.
        calls = _calls(lark, plan, call_format.opening, several=plan.parallel)
        answers.append(f"{calls} {newline}")
    if plan.constraint is not None and not plan.forced:
        content = _content(lark, plan.constraint)
        answers.append(_final_message(lark, call_format, content) if call_format.channels else content)
    return " | ".join(answers)


def _final_message(lark: LarkBuilder, call_format: CallFormat, content: str) -> str:
    """Return the expression for the message around `content`, in a format with channels."""
    closing = f"({lark.spell(call_format.closing)})?" if call_format.closing else ""
    return f"{lark.spell(call_format.content_opening)} {content} {closing}"


def _text_and_calls(lark: LarkBuilder, plan: OutputPlan) -> str:
    r"""Return the expression for free text, in which the start marker leads into calls.

    Text must be able to follow calls, or else the model could not close a code fence around an example.

    For Hermes, `start_marker` is `<tool_call>`. With the tool and tokens of the module's example, and with helper rules
    written out, the variables are:

        text                   TEXT
        text_and_tokens        (TEXT? <[901]>)*
        text_and_marker        TEXT <[900]>
        calls_after_marker     "\n" r1 "\n" <[901]>
        mention_after_marker   "`" TEXT
        text_and_calls         ((TEXT? <[901]>)* TEXT <[900]> (calls_after_marker | "`" TEXT))* (TEXT? <[901]>)* TEXT

    A terminal cannot match a special token. Free text is therefore split at its last one: `text_and_tokens` matches up
    to there, and `text` matches the rest.
    """
    call_format = plan.call_format
    start = call_format.start_marker
    text = lark.text_without(start)
    text_and_tokens = lark.text_with_tokens(start)

    # Mistral NeMo lists several calls after one start marker. Hermes has a start marker in its separator, so each of
    # its calls is a block of its own, and the repetition of `block` below allows several.
    has_several_per_block = bool(call_format.closing) and start not in (call_format.separator or "")
    calls_after_marker = _calls(lark, plan, call_format.opening.removeprefix(start), several=has_several_per_block)
    # The model may only mention the marker, as in "Write `<tool_call>` first". A backtick may therefore follow it.
    mention_after_marker = lark.terminal(f'"`" {text}')
    text_and_marker = lark.followed_by(text, start)
    block = f"{text_and_tokens} {text_and_marker} ({calls_after_marker} | {mention_after_marker})"
    text_and_calls = f"({block})* {text_and_tokens} {text}"
    if not call_format.bare:
        return text_and_calls

    # A `bare` format, Llama 3's, may begin an answer with a call that has no marker. The lexer is greedy, so a first
    # lexeme of free text would rule that call out. Three cases are therefore told apart by their first characters:
    #
    # 1. `{"name"`, which is `BARE_CALL`, begins calls without a marker.
    # 2. The marker, or any character but `{` and a line break, begins the text and calls from above.
    # 3. `{` without `"name"` after it begins text that has no calls, such as other JSON.
    first_character = lark.terminal(f"{_NOT_BRACE_OR_NEWLINE} & {text}")
    name_key = quote(BARE_CALL.removeprefix("{"))
    text_without_name_key = lark.terminal(f"{text} & ~({name_key} TEXT)")
    cases = [
        _calls(lark, plan, call_format.opening, several=True),
        f"({first_character} | {lark.spell(start)} {calls_after_marker}) {text_and_calls}",
        f"{_OPENING_BRACE} {text_without_name_key}",
    ]
    return " | ".join(cases)


def _messages(lark: LarkBuilder, plan: OutputPlan) -> str:
    """Return the expression for a series of messages: any reasoning and commentary, and then calls or the content.

    Each message has a header that names its channel. This answer of gpt-oss has two messages:

        <|channel|>analysis<|message|>It is a greeting.<|end|><|start|>assistant<|channel|>final<|message|>Hello!
    """
    call_format = plan.call_format
    assert call_format.reasoning is not None
    message_end = call_format.reasoning.end  # It ends commentary as well.
    text = lark.text_without(message_end)
    calls = _calls(lark, plan, call_format.opening, several=True)
    final_message = _final_message(lark, call_format, text)
    # The plan lacks the final message's header if the prompt ends inside that message. Only the message's text can
    # follow then, so `calls` stays unused.
    if not call_format.content_opening:
        return final_message

    header = f"{lark.spell(call_format.reasoning.start)} | {lark.spell(call_format.commentary_opening)}"
    earlier_message = f"({header}) {lark.followed_by(text, message_end)}"
    return f"({earlier_message})* ({calls} | {final_message})"


def _calls(lark: LarkBuilder, plan: OutputPlan, opening: str, *, several: bool) -> str:
    """Return the rule for the text `opening`, one call or with `several` up to `MAX_CALLS`, and the format's closing.

    It is `r2` in the module's example, and `call` is `r1`.
    """
    call_format = plan.call_format
    before_name, after_name = call_format.head.split("%s")
    alternatives = []  # One for each tool.
    for name, parameters in plan.tools.items():
        # The prefix is `functions.` or empty.
        through_name = call_format.header(name) + before_name + call_format.name_prefix + name
        if call_format.numbered:  # Kimi K2 numbers its calls, as in `functions.weather:0`.
            head = f"{lark.spell(through_name + ':')} {_CALL_NUMBER} {lark.spell(after_name)}"
        else:
            head = lark.spell(through_name + after_name)
        alternatives.append(f"{head} {tool_arguments(lark, call_format.arguments, parameters)}")
    any_tool = " | ".join(alternatives)
    call = lark.rule(f"({any_tool}) {lark.spell(call_format.tail)}")

    further_calls = ""
    if several and call_format.separator is not None:
        further_calls = f"({lark.spell(call_format.separator)} {call}){quantifier(0, MAX_CALLS - 1)}"
    return lark.rule(f"{lark.spell(opening)} {call} {further_calls} {lark.spell(call_format.closing)}")


def _content(lark: LarkBuilder, constraint: Constraint) -> str:
    """Return the expression for an output format."""
    match constraint:
        case JsonSchema():
            schema = prepare_schema(constraint)
            value = ValueGrammar(lark, JsonArguments(), root=schema).value(schema)
            if value is None:
                raise ValueError("no output can match it")
            return value
        case Regex(pattern):
            regex = regex_to_lark(pattern, use_ascii="d")  # `\d` then matches only 0 to 9.
            return lark.subgrammar({"lark_grammar": f"start: /{regex}/"})
        case Choice(options):
            if not options:
                raise ValueError("the list of choices is empty")
            return lark.subgrammar({"lark_grammar": f"start: CHOICE\nCHOICE: {' | '.join(map(quote, options))}"})
        case Grammar(source):
            # A client's grammar is in Lark or GBNF. `any_to_lark` would mistake Lark's common `?start:` for GBNF.
            is_lark = re.search(r"(?m)^\s*\?start\s*:", source)
            return lark.subgrammar({"lark_grammar": source if is_lark else any_to_lark(source)})
