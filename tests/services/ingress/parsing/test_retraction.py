"""Wherever a call ends early, a client that repairs its JSON gets none of its values."""

from __future__ import annotations

import json
from typing import Any

import pytest
from pydantic_core import from_json

from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.conversation.formats import HERMES
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.parsing.parser import OutputParser
from segue_ingress.parsing.retraction import retraction
from tests.services.ingress.parsing.test_written_calls import WRITERS, plan_for, write
from tests.services.ingress.support.parsing import Token, feed, is_json, parse, tokenize, total, with_tokens

ARGUMENTS = {"path": '/a "b\\', "depth": -12.5, "force": True, "only": [{"k": "x]", "n": 10}, [False, "y"]]}
WRITER_OF_FORMAT = {family.call_format: name for name, family in WRITERS.items()}


def is_retracted(arguments: str) -> bool:
    return not is_json(arguments) and set(from_json(arguments + "}").values()) == {None}


@pytest.mark.matrix
@pytest.mark.parametrize("cause", ["limit", "error"])
@pytest.mark.parametrize("name", WRITER_OF_FORMAT.values())
def test_a_call_that_ends_anywhere_is_whole_or_retracted(name: str, cause: str) -> None:
    calls = [("remove", ARGUMENTS)]
    plan = with_tokens(plan_for(name, calls))
    pieces = tokenize(plan, write(name, calls))
    tokens = [part for piece in pieces for part in ([piece] if isinstance(piece, Token) else piece)]
    retracted = 0
    for length in range(len(tokens) + 1):
        parser = OutputParser(plan)
        deltas = feed(parser, tokens[:length])
        deltas += parser.finish(cut_short=True) if cause == "limit" else parser.abort()
        for _, arguments in total(deltas).calls:
            if parser.call_incomplete:
                assert is_retracted(arguments), arguments
                retracted += 1
            else:
                assert json.loads(arguments) == ARGUMENTS
    assert retracted > 50


@pytest.mark.parametrize("cut_short", [True, False], ids=["limit", "end of turn"])
@pytest.mark.parametrize(
    "arguments",
    [
        r'{"p\u0061th": "\u00e9\ud83d\ude42\n\\ud83d", "n": 1e-5}',
        "{path: /srv/app, 'more': {a: True, b: 'it\\'s',},}",
        '{"arguments": "/srv/app"}',
        r'{"arguments": "{\"path\": \"/srv/app\"}"}',
    ],
)
def test_escapes_repairs_and_wrappers_may_be_cut_anywhere(arguments: str, cut_short: bool) -> None:
    plan = OutputPlan(tools={"f": JsonSchema({"properties": {"path": {"type": "string"}}})}, call_format=HERMES)
    for length in range(1, len(arguments)):
        text = '<tool_call>{"name": "f", "arguments": ' + arguments[:length]
        ((_, sent),) = parse(plan, text, cut_short=cut_short).calls
        assert is_retracted(sent), sent


@pytest.mark.parametrize("sent", ["", "{", '{"note": "a'])
def test_a_tool_does_not_run_with_its_defaults(sent: str) -> None:
    properties: dict[str, Any] = {"note": {"type": ["string", "null"]}, "path": {"type": "string", "default": "/"}}
    assert json.loads(sent + retraction(sent, {"properties": properties}) + "}") == {"note": None, "path": None}


def test_invalid_json_gets_a_bracket_that_no_repair_can_match() -> None:
    assert retraction('{"command": "rm -r /srv" "app', {}) == '", "command": null]'
