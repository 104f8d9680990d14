"""Stop strings end a text at the same place however it arrives."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from segue_ingress.parsing.stop_strings import StopMatcher


def reference_cut(text: str, stops: list[str]) -> str:
    """Cut `text` before the stop string that ends first, using brute force."""
    for end in range(1, len(text) + 1):
        hits = [end - len(stop) for stop in stops if text[:end].endswith(stop)]
        if hits:
            return text[: min(hits)]
    return text


stop_strings = st.text(alphabet="ab", min_size=1, max_size=4)


@given(st.lists(st.text(alphabet="ab", max_size=5), max_size=12), st.lists(stop_strings, min_size=1, max_size=4))
def test_stop_strings_do_not_depend_on_how_text_is_divided(pieces: list[str], stops: list[str]) -> None:
    matcher = StopMatcher(stops)
    emitted = ""
    whole = "".join(pieces)
    for piece in pieces:
        emitted += matcher.feed(piece)
        # Emitted text must never turn out to be part of a stop string.
        assert reference_cut(whole, stops).startswith(emitted)
    emitted += matcher.finish()
    assert emitted == reference_cut(whole, stops)
    assert (matcher.matched is not None) == (reference_cut(whole, stops) != whole)


def test_only_a_possible_stop_prefix_is_buffered() -> None:
    matcher = StopMatcher(["\n\nUser:"])
    assert matcher.feed("Hi") == "Hi"
    assert matcher.feed("\n") == ""
    assert matcher.feed("x") == "\nx"
    assert matcher.feed("\n\nUser") == ""
    assert matcher.finish() == "\n\nUser"
