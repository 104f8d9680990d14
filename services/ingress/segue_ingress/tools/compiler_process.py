"""The child process in which untrusted grammars are built and tried out.

It reads pickled `OutputPlan`s from the ingress on stdin. For each it writes one line: `+` and the grammar, or `-` and
the reason for refusing it. A grammar that exceeds the limits below ends the process. The process also ends with stdin.
"""

from __future__ import annotations

import pickle
import random
import resource
import signal
import sys
import threading
from dataclasses import replace

from llguidance import LLMatcher, LLParserLimits, LLTokenizer

from segue import portability
from segue_ingress.errors import abbreviate
from segue_ingress.tools.formats import HERMES
from segue_ingress.tools.grammar import build_grammar
from segue_ingress.tools.plan import OutputPlan

MAX_GRAMMAR_BYTES = 512 << 10
MAX_CPU_S = 1.0
MAX_MEMORY_BYTES = 128 << 20
_STACK_BYTES = 1 << 20  # Less than a worker's threads have, so a stack overflow happens here first.
_MAX_FORCED_BYTES = 4_096
_TRIAL_STEPS = 64
_LIMITS = LLParserLimits(verbose_errors=False)


def _compile(plan: OutputPlan, tokenizer: LLTokenizer) -> bytes:
    if plan.tools and plan.call_format.arguments != HERMES.arguments:
        # llguidance sees only parts of the schemas in this notation, so it checks them whole as JSON first.
        as_json = build_grammar(OutputPlan(tools=plan.tools, forced=True, call_format=HERMES))
        if error := LLMatcher.validate_grammar(as_json, limits=_LIMITS):
            raise ValueError(error)
    grammar = build_grammar(plan).encode()
    if len(grammar) > MAX_GRAMMAR_BYTES:
        raise ValueError(f"it has {len(grammar)} bytes and the limit is {MAX_GRAMMAR_BYTES}")
    # The trial has no model vocabulary, and it would spend all its steps in free reasoning.
    trial = build_grammar(replace(plan, marker_ids={}, reasoning=None))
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
        if error := matcher.get_error():
            if not error.startswith("NoExtension"):
                raise ValueError(error)
            if step == 0:
                raise ValueError("no output can match it")
        if not allowed:
            return
        # Closing strings early reaches more of a schema.
        matcher.consume_token(ord('"') if ord('"') in allowed else rng.choice(allowed))


def _serve() -> None:
    tokenizer = LLTokenizer("byte")
    print(flush=True)  # noqa: T201  (tells the ingress that the process has started)
    while True:
        try:
            plan = pickle.load(sys.stdin.buffer)  # noqa: S301  (written by the parent process)
        except EOFError:
            return
        # SIGPROF ends the process even inside native code. It counts CPU time, so load does not change the verdict.
        signal.setitimer(signal.ITIMER_PROF, MAX_CPU_S)
        try:
            reply = b"+" + _compile(plan, tokenizer)
        except MemoryError:
            return
        except Exception as error:  # The GBNF converter raises plain exceptions.
            reason = abbreviate(str(error) or type(error).__name__, 600)
            reply = b"-" + " ".join(reason.split()).encode(errors="replace")
        signal.setitimer(signal.ITIMER_PROF, 0)
        sys.stdout.buffer.write(reply + b"\n")
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    portability.limit_memory(MAX_MEMORY_BYTES)
    threading.stack_size(_STACK_BYTES)
    thread = threading.Thread(target=_serve)
    thread.start()
    thread.join()
