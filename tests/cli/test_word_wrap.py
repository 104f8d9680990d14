"""Streamed text is wrapped at words, however it is cut into pieces."""

import pytest

from segue_cli.word_wrap import WordWrapper


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        pytest.param("one two three four", "one two\nthree four", id="words"),
        pytest.param("0123456789 a", "0123456789\na", id="full line"),
        pytest.param("one two\n\nthree four\n", "one two\n\nthree four\n", id="newlines"),
        pytest.param("a\n    b  c ddd", "a\n    b  c\nddd", id="indentation"),
        pytest.param("\ta bb", "\ta\nbb", id="tab"),
        pytest.param("a 0123456789abc de fghij", "a\n0123456789abc de\nfghij", id="long word"),
        pytest.param("a灯台守の時計", "a灯台守の\n時計", id="wide characters"),
        pytest.param("cafe\u0301 cafe\u0301s a", "cafe\u0301 cafe\u0301s\na", id="combining accents"),
        pytest.param(
            "```\n  a = b + c + d\n```\none two three", "```\n  a = b + c + d\n```\none two\nthree", id="code"
        ),
    ],
)
def test_lines_break_between_words(text: str, expected: str) -> None:
    for pieces in ([text], list(text)):
        wrapper = WordWrapper(width=10)
        assert "".join(map(wrapper.feed, pieces)) + wrapper.finish() == expected


@pytest.mark.parametrize("text", ["灯台守", "0123456789abc", "```\n  a = b"])
def test_text_without_word_boundaries_is_not_held_back(text: str) -> None:
    assert WordWrapper(width=10).feed(text) == text
