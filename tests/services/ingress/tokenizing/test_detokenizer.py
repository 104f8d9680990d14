"""Incremental detokenization and stop handling match decoding the whole output at once."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tokenizers import Tokenizer, decoders, models

from segue.contracts.v1.common_pb2 import PromptLogprobs
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.inference.choice_output import ChoiceOutput, decode_prompt_logprobs
from segue_ingress.inference.request import InferenceRequest
from segue_ingress.parsing.deltas import TextDelta
from segue_ingress.parsing.stop_strings import StopMatcher
from segue_ingress.tokenizing.detokenizer import Detokenizer, TokenBytes, UnsupportedDecoderError
from tests.services.ingress.support.models import END, byte_fallback, byte_level, decode

BYTE_LEVEL, BYTE_FALLBACK = byte_level(), byte_fallback()
TABLES = {"byte level": TokenBytes(BYTE_LEVEL), "byte fallback": TokenBytes(BYTE_FALLBACK)}
any_ids = st.lists(st.integers(0, BYTE_LEVEL.get_vocab_size() - 1), max_size=40)
texts = st.text(alphabet="ab the日é🙂\n.", max_size=30)


def streamed(table: TokenBytes, ids: list[int]) -> list[str]:
    detokenizer = Detokenizer(table)
    return [*(detokenizer.feed(token) for token in ids), detokenizer.finish()]


@given(any_ids)
def test_byte_level_stream_matches_the_library(ids: list[int]) -> None:
    assert "".join(streamed(TABLES["byte level"], ids)) == BYTE_LEVEL.decode(ids, skip_special_tokens=True)


@given(texts)
def test_byte_fallback_stream_matches_the_library(text: str) -> None:
    ids = BYTE_FALLBACK.encode(text, add_special_tokens=False).ids
    assert "".join(streamed(TABLES["byte fallback"], ids)) == BYTE_FALLBACK.decode(ids) == text


@given(any_ids)
def test_stream_equals_whole_text_for_any_ids(ids: list[int]) -> None:
    for table in TABLES.values():
        ids = [token % 290 for token in ids]
        assert "".join(streamed(table, ids)) == decode(table, ids)


@given(texts)
def test_no_piece_contains_a_partial_character(text: str) -> None:
    for tokenizer, table in ((BYTE_LEVEL, TABLES["byte level"]), (BYTE_FALLBACK, TABLES["byte fallback"])):
        ids = tokenizer.encode(text, add_special_tokens=False).ids
        assert not any("\ufffd" in piece for piece in streamed(table, ids))


def test_unfinished_character_becomes_one_replacement_at_the_end() -> None:
    ids = BYTE_FALLBACK.encode("a🙂", add_special_tokens=False).ids[:-1]
    assert streamed(TABLES["byte fallback"], ids) == ["a", "", "", "", "\ufffd"]


def test_special_tokens_and_unknown_ids_have_no_text() -> None:
    assert streamed(TABLES["byte level"], [END, 10**6]) == ["", "", ""]


def test_unsupported_decoders_are_rejected() -> None:
    tokenizer = Tokenizer(models.WordLevel({"a": 0}, unk_token="a"))
    for decoder in (None, decoders.WordPiece(), decoders.Sequence([decoders.Replace("x", "y"), decoders.Fuse()])):
        if decoder is not None:
            tokenizer.decoder = decoder
        with pytest.raises(UnsupportedDecoderError):
            TokenBytes(tokenizer)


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
    emitted, whole = "", "".join(pieces)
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


@given(texts, st.lists(st.text(alphabet="ab th日", min_size=1, max_size=3), max_size=3))
def test_choice_counts_up_to_the_token_that_completes_the_stop(text: str, stops: list[str]) -> None:
    table = TABLES["byte fallback"]
    ids = BYTE_FALLBACK.encode(text, add_special_tokens=False).ids
    output = ChoiceOutput(InferenceRequest(model=None, input=[], stop=stops), OutputPlan(), table, [END])
    events = list(output.feed(ids))
    emitted = "".join(event.text for event in [*events, *output.finish()] if isinstance(event, TextDelta))
    assert emitted == output.message.content == reference_cut(text, stops)
    if output.stop_reason is not None:
        count = len(output.ids)
        assert any(stop in decode(table, ids[:count]) for stop in stops)
        assert not any(stop in decode(table, ids[: count - 1]) for stop in stops)
        assert output.finish_reason == "stop"
    else:
        assert output.ids == ids


@given(texts, st.lists(st.text(alphabet="ab th日", min_size=1, max_size=3), max_size=3), st.integers(1, 5))
def test_events_do_not_depend_on_how_tokens_are_batched(text: str, stops: list[str], size: int) -> None:
    ids = BYTE_FALLBACK.encode(text, add_special_tokens=False).ids
    request = InferenceRequest(model=None, input=[], stop=stops)
    whole, batched = (ChoiceOutput(request, OutputPlan(), TABLES["byte fallback"], [END]) for _ in range(2))
    events = [event for start in range(0, len(ids), size) for event in batched.feed(ids[start : start + size])]
    assert (events, batched.ids) == (list(whole.feed(ids)), whole.ids)


def test_stop_token_is_counted_but_not_emitted() -> None:
    output = ChoiceOutput(InferenceRequest(model=None, input=[]), OutputPlan(), TABLES["byte level"], [END, 100])
    list(output.feed([50, 100, 51]))
    assert output.message.content == decode(TABLES["byte level"], [50])
    assert output.ids == [50, 100]
    assert output.finish_reason == "stop"


def test_flat_prompt_logprobs_become_an_entry_for_each_token_but_the_first() -> None:
    flat = PromptLogprobs(logprobs=[-3, -4], top_ids=[1, 2, 3, 4], top_logprobs=[-5, -6, -7, -8])
    entries = decode_prompt_logprobs(TABLES["byte level"], [50, 51, 52], flat)
    assert [(entry.id, entry.logprob) for entry in entries] == [(51, -3), (52, -4)]
    assert [(top.id, top.logprob) for top in entries[1].top] == [(3, -7), (4, -8)]
