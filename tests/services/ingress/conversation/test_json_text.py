"""Parsing JSON that has lone surrogates."""

from __future__ import annotations

import json
import re
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from segue_ingress.conversation import json_text
from segue_ingress.conversation.json_text import parse_json

PIECES = [r"\ud83d", r"\uDBFF", r"\ude42", r"\uDFFF", r"\ud7ff", r"\ue000", "\\\\", r"\"", "ud83d", "udfff", "é"]


@given(st.lists(st.sampled_from(PIECES)))
def test_exactly_the_lone_surrogates_are_replaced(pieces: list[str]) -> None:
    text = f'"{"".join(pieces)}"'
    assert parse_json(text) == parse_json(text.encode()) == re.sub("[\ud800-\udfff]", "\ufffd", json.loads(text))


@pytest.mark.parametrize("window", range(1, 14))
def test_a_search_covers_one_window_and_splits_no_pair(monkeypatch: pytest.MonkeyPatch, window: int) -> None:
    pattern = Mock(wraps=json_text._LONE_SURROGATE)
    monkeypatch.setattr(json_text, "_LONE_SURROGATE", pattern)
    monkeypatch.setattr(json_text, "_WINDOW_BYTES", window)
    assert parse_json(json.dumps("🙂🙂\udfff🙂\ud83d🙂\ud83d")) == "🙂🙂\ufffd🙂\ufffd🙂\ufffd"
    assert {end - start for (_, start, end), _ in pattern.finditer.call_args_list} == {window + 12}


def test_a_flood_of_lone_surrogates_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_text, "_MAX_REPLACEMENTS", 1)
    with pytest.raises(ValueError, match="surrogate"):
        parse_json(r'"\udfff\udfff"')
