"""Unwrapping a custom tool's input from its arguments."""

from __future__ import annotations

import pytest

from segue_ingress.conversation.custom_tools import custom_input


@pytest.mark.parametrize("arguments", ['{"patch": "a"}', '{"input": "a", "path": "b"}'])
def test_the_input_may_be_a_single_key_of_another_name(arguments: str) -> None:
    assert custom_input(arguments) == "a"


@pytest.mark.parametrize("arguments", ['{"patch": "a", "path": "b"}', '{"patch": 1}', "{}", '["a"]', '{"patch": "a'])
def test_other_arguments_are_the_input_as_they_are(arguments: str) -> None:
    assert custom_input(arguments) == arguments
