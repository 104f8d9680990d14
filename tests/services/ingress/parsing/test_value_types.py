"""A parameter that only a condition declares has its declared type in the formats that write values without quotes."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.parsing.value_types import parameter_types
from tests.services.ingress.parsing.test_written_calls import plan_for, write
from tests.services.ingress.support.parsing import parse_tokens, with_tokens

Json = dict[str, Any]

IS_CARD = {"properties": {"pay": {"const": "card"}}}
LAST4 = {"properties": {"last4": {"type": "string"}}}


@pytest.mark.parametrize("family", ["qwen3_coder", "minimax_m2"])
@pytest.mark.parametrize(
    "condition",
    [
        {"if": IS_CARD, "then": LAST4},
        {"if": {"not": IS_CARD}, "else": LAST4},
        {"allOf": [{"if": IS_CARD, "then": {"$ref": "#/$defs/card"}}], "$defs": {"card": LAST4}},
        {"dependentSchemas": {"pay": LAST4}},
        {"dependencies": {"other": ["pay"], "pay": LAST4}},
        {"allOf": [{"properties": {"last4": {"description": "Of the card."}}}], "if": IS_CARD, "then": LAST4},
    ],
)
def test_a_string_under_a_condition_stays_a_string(family: str, condition: Json) -> None:
    calls = [("f", {"pay": "card", "last4": "1234"})]
    schema = {"properties": {"pay": {"enum": ["card", "cash"]}}, **condition}
    plan = with_tokens(replace(plan_for(family, calls), tools={"f": JsonSchema(schema)}))
    assert parse_tokens(plan, write(family, calls)).runnable_calls == calls


def test_a_condition_adds_no_type_to_those_that_always_apply() -> None:
    wider = {"properties": {"last4": {"type": ["string", "number"]}}}
    assert parameter_types("last4", LAST4 | {"if": IS_CARD, "then": wider}) == {"string"}
