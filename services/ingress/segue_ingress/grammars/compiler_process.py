"""The child process that builds the llguidance grammar for a request's tools or output format, and tries it out.

Schemas come from clients, and a hostile one can make llguidance loop, exhaust memory or overflow its stack. Here that
ends only this process, and not the ingress or the worker that would enforce the grammar. `compiler.GrammarCompiler`
starts this module, restarts it after a crash, and sends it one request at a time.

A request is a pickled `OutputPlan`, which has the tools' schemas, the output format (its `constraint`) and the model's
format for calls. If it is `forced`, the answer must be a call, and the output format does not apply. A request is
handled in three steps:

1. Repair. From each schema that is not `strict`, remove the keywords that llguidance cannot enforce. In a strict schema
   they are an error.
2. Build the grammar, with `grammar.build_grammar`.
3. Generate the first bytes of a random answer, because llguidance finds some errors only while it runs.

The reply is one line on stdout. A request that exceeds a limit on CPU time or memory gets none.

    +{"grammars":[...]}                             the serialized grammar
    -no output can match it<TAB>The output format   the reason for refusing it, and the faulty part if that is known
"""

from __future__ import annotations

import json
import random
import threading
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cache, partial
from itertools import chain

from llguidance import LLMatcher, LLParserLimits, LLTokenizer

from segue_ingress.child_process import limit_cpu, serve
from segue_ingress.conversation.constraints import Constraint, JsonSchema
from segue_ingress.conversation.formats import CallFormat
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.errors import abbreviate
from segue_ingress.grammars.grammar import build_grammar
from segue_ingress.grammars.relaxation import relax
from segue_ingress.grammars.schemas import Json, prepare_parameters, prepare_schema

MAX_GRAMMAR_BYTES = 512 << 10
MAX_CPU_S = 1.0  # For each of the three stages in `_compile`.
MAX_MEMORY_BYTES = 128 << 20
OUTPUT_FORMAT = "The output format"
"""The words with which an error message begins if the constraint is at fault, and not a tool."""

_MAX_REPAIR_CPU_S = 2.0  # For each call of `_repair`.
_STACK_BYTES = 1 << 20  # Less than a worker's threads have, so a stack overflow happens here first.
_MAX_FORCED_BYTES = 4_096  # The longest text that a grammar may dictate without a choice for the model.
_TRIAL_STEPS = 64
_BYTE_TOKENS = 256  # The trial's tokenizer has one token for each byte, and then special tokens.
_QUOTE = ord('"')
_TOOLS_PER_CHECK = 16  # Each check of a grammar has a fixed cost of several tools.
_LIMITS = LLParserLimits(verbose_errors=False)

Check = Callable[[OutputPlan], str]
"""Returns llguidance's error for a plan, or an empty string. It may also raise an error."""


class _FaultyPartError(ValueError):
    """A single tool's schema or the output format cannot be enforced. `part` is a plan with only that."""

    def __init__(self, reason: str, part: OutputPlan) -> None:
        super().__init__(reason)
        self.faulty_part = describe_parts(part)


def describe_parts(plan: OutputPlan) -> str:
    """Name the parts of a plan that its grammar enforces, to begin an error message."""
    if plan.constraint is not None and not plan.forced:
        return OUTPUT_FORMAT + (" or a tool's schema" if plan.tools else "")
    return f"The schema of the tool {next(iter(plan.tools))!r}" if len(plan.tools) == 1 else "A tool's schema"


def _compile_leniently(plan: OutputPlan, tokenizer: LLTokenizer) -> bytes:
    """Repair a plan, and return its serialized grammar."""
    # Schemas are first checked as plain JSON schemas. That is fast, and lets llguidance see the whole schema, whereas
    # the grammar of a format with tags gives it only parts.
    plan = _repair(plan, _check_as_json)
    try:
        return _compile(plan, tokenizer)
    except Exception as error:
        if isinstance(error, MemoryError) or not plan.tools:
            raise

    # A tool's schema may be valid as JSON and still fail in the model's own format for calls.
    return _compile(_repair(plan, _check_grammar), tokenizer)


def _repair(plan: OutputPlan, check: Check) -> OutputPlan:
    """Return the plan without the keywords for which `check` fails.

    Raises:
        _FaultyPartError: If a strict schema, a regular expression, a list of choices or a client's grammar fails.
    """
    limit_cpu(_MAX_REPAIR_CPU_S)
    repairer = _Repairer(check, plan.call_format)

    # Most tools need no repair, so they are checked in batches first.
    tools = dict(plan.tools)
    names = list(tools)
    for start in range(0, len(names), _TOOLS_PER_CHECK):
        batch = {name: tools[name] for name in names[start : start + _TOOLS_PER_CHECK]}
        if not repairer.tools_compile(batch):
            tools |= {name: repairer.repair_tool(name, schema) for name, schema in batch.items()}

    if plan.forced or plan.constraint is None:  # An answer that must be a call has no content to constrain.
        return replace(plan, tools=tools, constraint=None)
    return replace(plan, tools=tools, constraint=repairer.repair_constraint(plan.constraint))


class _Repairer:
    """Finds the faulty keywords of single schemas, by running `check` on plans that contain only that schema."""

    def __init__(self, check: Check, call_format: CallFormat) -> None:
        self._check = check
        self._call_format = call_format
        self._keyword_compiles = cache(self._check_keyword)  # Tools often repeat the same keywords.

    def tools_compile(self, tools: Mapping[str, JsonSchema]) -> bool:
        return not self._error_of(self._plan_that_calls(tools))

    def repair_tool(self, name: str, parameters: JsonSchema) -> JsonSchema:
        """Return a tool's schema without its faulty keywords. Raises `_FaultyPartError` if it has any and is strict."""
        part = self._plan_that_calls({name: parameters})
        error = self._error_of(part)
        if not error:
            return parameters
        if parameters.strict:
            raise _FaultyPartError(error, part)

        def compiles(schema: Json) -> bool:
            return self.tools_compile({name: JsonSchema(schema)})

        schema = relax(dict(parameters.schema), compiles, compiles_alone=self._keyword_compiles)
        if not schema.keys() & {"properties", "$ref", "allOf", "anyOf", "oneOf"}:
            schema["additionalProperties"] = True  # The tool has lost its list of parameters, so it must take any.
        return JsonSchema(schema)

    def repair_constraint(self, constraint: Constraint) -> Constraint:
        """Like `repair_tool`, for the output format. Only a JSON schema can be repaired."""
        part = OutputPlan(constraint=constraint)
        error = self._error_of(part)
        if not error:
            return constraint
        if not isinstance(constraint, JsonSchema) or constraint.strict:
            raise _FaultyPartError(error, part)

        def compiles(schema: Json) -> bool:
            return not self._error_of(OutputPlan(constraint=JsonSchema(schema)))

        return JsonSchema(relax(dict(constraint.schema), compiles, compiles_alone=self._keyword_compiles))

    def _check_keyword(self, schema_text: str) -> bool:
        """Return whether a schema with one keyword compiles as a tool's only parameter."""
        return self.tools_compile({"f": JsonSchema({"properties": {"x": json.loads(schema_text)}})})

    def _plan_that_calls(self, tools: Mapping[str, JsonSchema]) -> OutputPlan:
        return OutputPlan(tools=tools, forced=True, call_format=self._call_format)

    def _error_of(self, part: OutputPlan) -> str:
        try:
            return self._check(part)
        except MemoryError:
            raise
        except Exception as error:  # An invalid schema can cause any exception.
            return str(error) or type(error).__name__


def _check_as_json(plan: OutputPlan) -> str:
    """A `Check` that compiles each of the plan's schemas on its own, as if the model wrote plain JSON."""
    content = [prepare_schema(plan.constraint)] if isinstance(plan.constraint, JsonSchema) else []
    for schema in chain(content, map(prepare_parameters, plan.tools.values())):
        error = LLMatcher.validate_grammar(json.dumps({"grammars": [{"json_schema": schema}]}), limits=_LIMITS)
        if error:
            return error
    return ""


def _check_grammar(plan: OutputPlan) -> str:
    """A `Check` that compiles the plan's real grammar."""
    return LLMatcher.validate_grammar(build_grammar(plan), limits=_LIMITS)


def _compile(plan: OutputPlan, tokenizer: LLTokenizer) -> bytes:
    """Build a plan's grammar, and try it out.

    There are three stages: building the grammar, building a version for the trial, and the trial. Each call of
    `limit_cpu` starts a new allowance. With 128 tools the stages together take half of one allowance, and a busy host
    can double that, so a shared one would be too tight.
    """
    limit_cpu(MAX_CPU_S)
    grammar = build_grammar(plan).encode()
    if len(grammar) > MAX_GRAMMAR_BYTES:
        raise ValueError(f"it has {len(grammar)} bytes and the limit is {MAX_GRAMMAR_BYTES}")

    # The trial uses bytes instead of the model's tokens, and leaves out reasoning, where it would spend all its steps.
    limit_cpu(MAX_CPU_S)
    trial = build_grammar(replace(plan, marker_ids={}, reasoning=None))
    limit_cpu(MAX_CPU_S)
    _try_out(LLMatcher(tokenizer, trial, log_level=0, limits=_LIMITS))
    return grammar


def _try_out(matcher: LLMatcher) -> None:
    """Generate the start of one answer, because llguidance builds its automata lazily and so fails late."""
    rng = random.Random(0)  # noqa: S311  (the verdict must be the same on every replica)
    for step in range(_TRIAL_STEPS):
        # Skip the bytes that the grammar dictates.
        forced = matcher.compute_ff_bytes()
        if len(forced) > _MAX_FORCED_BYTES:
            raise ValueError(f"it dictates more than {_MAX_FORCED_BYTES} bytes of output in a row")
        matcher.consume_tokens(list(forced))

        # llguidance's bias is 0 for a forbidden token, and positive for an allowed one.
        allowed = [byte for byte, bias in enumerate(matcher.compute_logit_bias()[:_BYTE_TOKENS]) if bias]
        error = matcher.get_error()
        if error:
            # "NoExtension" is a dead end. It is an error only at the first step. Later it may be the result of one
            # random choice, while other choices lead to an answer.
            if not error.startswith("NoExtension"):
                raise ValueError(error)
            if step == 0:
                raise ValueError("no output can match it")
        if not allowed:
            return

        # Closing strings early reaches more of a schema.
        matcher.consume_token(_QUOTE if _QUOTE in allowed else rng.choice(allowed))


def _answer(tokenizer: LLTokenizer, plan: OutputPlan) -> str:
    """Return the reply to one request. A `MemoryError` ends the process instead."""
    try:
        return "+" + _compile_leniently(plan, tokenizer).decode()
    except MemoryError:
        raise
    except Exception as error:  # The GBNF converter raises plain exceptions.
        reason = " ".join(abbreviate(str(error) or type(error).__name__, 600).split())  # One line, without tabs.
        faulty_part = error.faulty_part if isinstance(error, _FaultyPartError) else ""
        return f"-{reason}\t{faulty_part}"


if __name__ == "__main__":
    # `serve` reads requests until stdin ends. It runs on a thread, because only a new thread's stack size can be set.
    threading.stack_size(_STACK_BYTES)
    thread = threading.Thread(target=lambda: serve(partial(_answer, LLTokenizer("byte")), MAX_MEMORY_BYTES))
    thread.start()
    thread.join()
