"""The child process in which untrusted grammars are built and tried out (see `child_process`).

A request is an `OutputPlan`. The reply is `+` and the grammar, or `-` and the reason for refusing it, followed by a tab
and the faulty part if that is known. A grammar that exceeds the limits below ends the process.
"""

from __future__ import annotations

import json
import random
import threading
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cache, partial
from itertools import chain
from typing import Any

from llguidance import LLMatcher, LLParserLimits, LLTokenizer

from segue_ingress.child_process import limit_cpu, serve
from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.errors import abbreviate
from segue_ingress.grammars.grammar import build_grammar
from segue_ingress.grammars.schemas import prepare_parameters, prepare_schema, relax

MAX_GRAMMAR_BYTES = 512 << 10
MAX_CPU_S = 1.0
MAX_MEMORY_BYTES = 128 << 20
OUTPUT_FORMAT = "The output format"
_MAX_REPAIR_CPU_S = 2.0  # Each search for faulty keywords has this much, apart from the compilation.
_STACK_BYTES = 1 << 20  # Less than a worker's threads have, so a stack overflow happens here first.
_MAX_FORCED_BYTES = 4_096
_TRIAL_STEPS = 64
_TOOLS_PER_CHECK = 16  # Each check of a grammar has a fixed cost of several tools.
_LIMITS = LLParserLimits(verbose_errors=False)


class _PartError(ValueError):
    """A single schema or constraint cannot be enforced."""

    def __init__(self, reason: str, part: OutputPlan) -> None:
        super().__init__(reason)
        self.subject = subject(part)


def subject(plan: OutputPlan) -> str:
    """Name the parts of a plan that its grammar enforces, to begin an error message."""
    if plan.constraint is not None and not plan.forced:
        return OUTPUT_FORMAT + (" or a tool's schema" if plan.tools else "")
    return f"The schema of the tool {next(iter(plan.tools))!r}" if len(plan.tools) == 1 else "A tool's schema"


def _compile_leniently(plan: OutputPlan, tokenizer: LLTokenizer) -> bytes:
    """Compile a plan without the keywords that fail, where a schema is not strict.

    The schemas are checked as JSON first, which is fast, and in other notations llguidance sees only parts of them.
    """
    plan = _repair(plan, _check_as_json)
    try:
        return _compile(plan, tokenizer)
    except Exception as error:
        if isinstance(error, MemoryError) or not plan.tools:
            raise
    return _compile(_repair(plan, _check_grammar), tokenizer)


def _repair(plan: OutputPlan, check: Callable[[OutputPlan], str]) -> OutputPlan:
    """Relax the schemas for which `check` returns or raises an error.

    Raises:
        _PartError: If a strict schema or another kind of constraint fails.
    """
    limit_cpu(_MAX_REPAIR_CPU_S)

    def error_of(part: OutputPlan) -> str:
        try:
            return check(part)
        except MemoryError:
            raise
        except Exception as error:  # An invalid schema can cause any exception.
            return str(error) or type(error).__name__

    def calling(tools: Mapping[str, JsonSchema]) -> OutputPlan:
        return OutputPlan(tools=tools, forced=True, call_format=plan.call_format)

    @cache
    def compiles_alone(schema: str) -> bool:
        return not error_of(calling({"f": JsonSchema({"properties": {"x": json.loads(schema)}})}))

    def repaired(source: Any, name: str | None) -> Any:
        def part(given: Any) -> OutputPlan:
            return OutputPlan(constraint=given) if name is None else calling({name: given})

        error = error_of(part(source))
        if not error:
            return source
        if not isinstance(source, JsonSchema) or source.strict:
            raise _PartError(error, part(source))
        schema = relax(dict(source.schema), lambda schema: not error_of(part(JsonSchema(schema))), compiles_alone)
        if name and not schema.keys() & {"properties", "$ref", "allOf", "anyOf", "oneOf"}:
            schema["additionalProperties"] = True  # The tool has lost its list of parameters, so it must take any.
        return JsonSchema(schema)

    tools = dict(plan.tools)
    named = list(plan.tools.items())
    for start in range(0, len(named), _TOOLS_PER_CHECK):
        batch = dict(named[start : start + _TOOLS_PER_CHECK])
        if error_of(calling(batch)):
            tools |= {name: repaired(tool, name) for name, tool in batch.items()}
    constraint = None if plan.forced or plan.constraint is None else repaired(plan.constraint, None)
    return replace(plan, tools=tools, constraint=constraint)


def _check_as_json(plan: OutputPlan) -> str:
    content = [prepare_schema(plan.constraint)] if isinstance(plan.constraint, JsonSchema) else []
    schemas = chain(content, map(prepare_parameters, plan.tools.values()))
    grammars = (json.dumps({"grammars": [{"json_schema": schema}]}) for schema in schemas)
    return next(filter(None, (LLMatcher.validate_grammar(grammar, limits=_LIMITS) for grammar in grammars)), "")


def _check_grammar(plan: OutputPlan) -> str:
    return LLMatcher.validate_grammar(build_grammar(plan), limits=_LIMITS)


def _compile(plan: OutputPlan, tokenizer: LLTokenizer) -> bytes:
    """Each step has its own CPU limit. Together they take half of it for 128 tools, which a busy host can double."""
    limit_cpu(MAX_CPU_S)
    grammar = build_grammar(plan).encode()
    if len(grammar) > MAX_GRAMMAR_BYTES:
        raise ValueError(f"it has {len(grammar)} bytes and the limit is {MAX_GRAMMAR_BYTES}")
    # The trial has no model vocabulary, and it would spend all its steps in free reasoning.
    limit_cpu(MAX_CPU_S)
    trial = build_grammar(replace(plan, marker_ids={}, reasoning=None))
    limit_cpu(MAX_CPU_S)
    _try_out(LLMatcher(tokenizer, trial, log_level=0, limits=_LIMITS))
    return grammar


def _try_out(matcher: LLMatcher) -> None:
    """Generate the start of one answer, because llguidance builds its automata lazily and so fails late."""
    rng = random.Random(0)  # noqa: S311  (the verdict must be the same on every replica)
    for step in range(_TRIAL_STEPS):
        forced = matcher.compute_ff_bytes()
        if len(forced) > _MAX_FORCED_BYTES:
            raise ValueError(f"it dictates more than {_MAX_FORCED_BYTES} bytes of output in a row")
        matcher.consume_tokens(list(forced))
        allowed = [byte for byte, bias in enumerate(matcher.compute_logit_bias()[:256]) if bias]
        error = matcher.get_error()
        if error:
            if not error.startswith("NoExtension"):
                raise ValueError(error)
            if step == 0:
                raise ValueError("no output can match it")
        if not allowed:
            return
        # Closing strings early reaches more of a schema.
        matcher.consume_token(ord('"') if ord('"') in allowed else rng.choice(allowed))


def _answer(tokenizer: LLTokenizer, plan: OutputPlan) -> str:
    try:
        return "+" + _compile_leniently(plan, tokenizer).decode()
    except MemoryError:
        raise
    except Exception as error:  # The GBNF converter raises plain exceptions.
        reason = " ".join(abbreviate(str(error) or type(error).__name__, 600).split())
        return f"-{reason}\t{error.subject if isinstance(error, _PartError) else ''}"


if __name__ == "__main__":
    threading.stack_size(_STACK_BYTES)
    thread = threading.Thread(target=lambda: serve(partial(_answer, LLTokenizer("byte")), MAX_MEMORY_BYTES))
    thread.start()
    thread.join()
