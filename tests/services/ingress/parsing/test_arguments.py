"""Arguments under a needless key such as `arguments` are unwrapped, if it is clear what the model meant."""

from __future__ import annotations

import json
from typing import Any

import pytest

from segue_ingress.parsing.arguments import WRAPPER_KEYS
from tests.services.ingress.parsing.test_written_calls import plan_for, write
from tests.services.ingress.support.parsing import parse_tokens, with_tokens

Json = dict[str, Any]
SHELL = {"command": "uname -a"}
READ = {"path": "a.py", "limit": 5}

pytestmark = pytest.mark.parametrize("family", ["deepseek_v4", "qwen3_coder", "llama3", "gpt_oss", "gemma4"])


def received(family: str, written: Json, declared: Json) -> list[Any]:
    """Return the arguments that a client could run. The tool has the parameters and the types of `declared`."""
    plan = with_tokens(plan_for(family, [("f", declared)]))
    return [arguments for _, arguments in parse_tokens(plan, write(family, [("f", written)])).runnable_calls]


@pytest.mark.parametrize("key", WRAPPER_KEYS)
def test_a_wrapper_may_hold_json_text_or_the_only_value(family: str, key: str) -> None:
    for wrapped, meant in [
        ('{"path": "a.py", "limit": "5"}', READ),
        (json.dumps(json.dumps(READ)), READ),
        (json.dumps(SHELL), SHELL),
        ("uname -a", SHELL),
        ("1.50", {"version": "1.50"}),
        ("5", {"limit": 5}),
        (["a", "b"], {"paths": ["a", "b"]}),
    ]:
        assert received(family, {key: wrapped}, meant) == [meant]


def test_other_arguments_stay_as_they_are(family: str) -> None:
    for written, declared in [
        ({"arguments": "a.py"}, READ),
        ({"arguments": ""}, SHELL),
        ({"arguments": "-a", "command": "uname"}, SHELL),
        ({"input": json.dumps(SHELL)}, {"input": ""}),
    ]:
        assert received(family, written, declared) == [written]


def test_a_repeated_key_in_a_wrapper_makes_the_call_doubtful(family: str) -> None:
    assert not received(family, {"arguments": '{"command": "ls", "command": "rm"}'}, SHELL)
