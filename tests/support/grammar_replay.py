"""Match texts against grammars under another interpreter."""

from __future__ import annotations

import json
import subprocess

from tests.support.engines import VLLM_PYTHON

REPLAY = """
import json, sys
from llguidance import LLMatcher, LLTokenizer

def replay(cases):
    for grammar, text, expected in cases:
        matcher = LLMatcher(LLTokenizer("byte"), grammar, log_level=0)
        assert not matcher.get_error(), matcher.get_error()
        is_unmasked = all(matcher.compute_logit_bias()[byte] and matcher.consume_token(byte) for byte in text.encode())
        assert (is_unmasked and matcher.is_accepting()) == expected, (grammar, text)
"""
"""Source code that defines `replay`. A case is a grammar, a text, and whether the grammar must allow the text."""


def replay_in_vllms_llguidance(cases: list[tuple[str, str, bool]]) -> None:
    """Check cases with the llguidance that vLLM installs, which is that of a remote server."""
    command = [VLLM_PYTHON, "-c", REPLAY + "replay(json.load(sys.stdin))"]
    subprocess.run(command, input=json.dumps(cases), text=True, check=True, timeout=120)
