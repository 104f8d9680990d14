"""Incremental detokenization matches decoding the whole output at once."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tokenizers import Tokenizer, decoders, models

from segue_ingress.tokenizing.detokenizer import Detokenizer, TokenBytes, UnsupportedDecoderError
from tests.services.ingress.support.models import END, byte_fallback, byte_level, decode

BYTE_LEVEL = byte_level()
BYTE_FALLBACK = byte_fallback()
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
