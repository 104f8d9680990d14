"""Unwrapping a custom tool's input from arguments that arrive in pieces."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from segue_ingress.responses.tools import CustomInputStream, custom_input


@given(st.text() | st.text('"\\u0d8\n🙂'), st.booleans(), st.integers(1, 13))
def test_the_pieces_add_up_to_the_input(text: str, ensure_ascii: bool, size: int) -> None:
    arguments = json.dumps({"input": text, "more": "x" * 100}, ensure_ascii=ensure_ascii)
    stream = CustomInputStream()
    pieces = [stream.feed(arguments[start : start + size]) for start in range(0, len(arguments), size)]
    assert "".join(pieces) == stream.text == text


@pytest.mark.parametrize("arguments", ['{"patch": "a"}', '{"input": "a", "path": "b"}'])
def test_the_input_may_be_a_single_key_of_another_name(arguments: str) -> None:
    assert custom_input(arguments) == "a"


@pytest.mark.parametrize("arguments", ['{"patch": "a", "path": "b"}', '{"patch": 1}', "{}", '["a"]', '{"patch": "a'])
def test_other_arguments_are_the_input_as_they_are(arguments: str) -> None:
    assert custom_input(arguments) == arguments


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [('{"patch": "a"}', ""), ('{"input": 1}', ""), (r'{"input": "a\db"}', "a"), (r'{"input": "a\ud83db"}', "a")],
)
def test_unwrapping_stops_where_the_arguments_have_another_shape(arguments: str, expected: str) -> None:
    assert "".join(map(CustomInputStream().feed, arguments)) == expected
