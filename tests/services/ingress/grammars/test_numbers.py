"""A grammar allows the valid numbers and no others, also in the older llguidance of remote servers."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.conversation.formats import GEMMA4, HERMES, QWEN3_CODER
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.grammars.grammar import build_grammar
from tests.services.ingress.grammars.test_json_strings import allows, content_grammar
from tests.services.ingress.support.tool_schemas import record
from tests.support.grammar_replay import replay_in_vllms_llguidance

INTEGER = {"type": "integer"}
NUMBER = {"type": "number"}
FIVES = INTEGER | {"multipleOf": 5}
# A schema, and its valid and invalid values.
CASES: list[tuple[dict[str, Any], list[object], list[object]]] = [
    (FIVES, [-10, 0, 10], [-11, 11, -2.5]),
    (INTEGER | {"minimum": -720, "maximum": 840, "multipleOf": 15}, [-720, -300, 840], [-735, -840, -301, 855]),
    (FIVES | {"maximum": -5}, [-5, -10], [0, 5]),
    (FIVES | {"exclusiveMinimum": -20, "exclusiveMaximum": -5}, [-15, -10], [-20, -5, 10]),
    (FIVES | {"minimum": -4}, [0, 5], [-5]),
    (FIVES | {"enum": [-10, -7, 5]}, [-10, 5], [-7, -5, 10]),
    (NUMBER | {"multipleOf": 0.01}, [-19.99, -0.5, 19.99], [-19.999]),
    ({"allOf": [FIVES, {"multipleOf": 2, "minimum": -20}]}, [-20, -10, 30], [-30, -5]),
    ({"anyOf": [FIVES, INTEGER | {"multipleOf": 3}, {"type": "null"}]}, [-10, -9, None], [-7]),
    ({"type": ["integer", "string", "null"]}, [-10, "10 m", None], []),
    ({"type": "string", "pattern": "^a", "maxLength": 2.0}, ["ab"], ["abc"]),
]


def answers() -> Iterator[tuple[str, str, bool]]:
    """Yield a grammar, a call and whether that is valid, for each value in each notation."""
    for schema, valid, invalid in CASES:
        for call_format in (HERMES, QWEN3_CODER, GEMMA4):
            tools = {"f": JsonSchema(record(v=schema), strict=True)}
            grammar = build_grammar(OutputPlan(tools=tools, forced=True, call_format=call_format))
            for value in valid + invalid:
                yield grammar, call_format.spell([("f", {"v": value})]), value in valid


def test_a_grammar_allows_exactly_the_valid_numbers() -> None:
    assert [text for grammar, text, is_valid in answers() if allows(grammar, text) != is_valid] == []
    assert not any(allows(content_grammar(FIVES), text) for text in ("-", "--5", "- 5", "-05"))


@pytest.mark.vllm
def test_the_llguidance_of_a_remote_server_allows_the_same_numbers() -> None:
    to_lark = pytest.importorskip("segue_worker.engines.remote.lark").to_lark
    cases = [(to_lark(grammar, stop_token_ids=[256]), text, is_valid) for grammar, text, is_valid in answers()]
    replay_in_vllms_llguidance(cases)


def test_a_negative_multiple_is_allowed_beside_another_value_that_begins_with_a_minus() -> None:
    grammar = content_grammar({"anyOf": [FIVES, {"const": -1}]})
    assert [value for value in (-1, -10, -11) if allows(grammar, json.dumps(value))] == [-1, -10]

    tools = {"f": JsonSchema(record(v={"anyOf": [FIVES, {"type": "string"}]}))}
    grammar = build_grammar(OutputPlan(tools=tools, forced=True, call_format=QWEN3_CODER))
    assert allows(grammar, QWEN3_CODER.spell([("f", {"v": -10})]))
