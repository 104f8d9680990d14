"""Packed token ids behave like a tuple of the same ids, and cross a protobuf field unchanged."""

import pickle

import pytest
from hypothesis import given
from hypothesis import strategies as st

from segue.continuation.hashing import pack_tokens
from segue.contracts.v1.common_pb2 import GenerationRequest
from segue.protocol.wire.packed import append_tokens, read_tokens
from segue.token_ids import TokenIds

IDS = st.lists(st.integers(0, 2**31 - 1), max_size=80).map(tuple)


@given(IDS, IDS, st.slices(80))
def test_it_behaves_like_a_tuple(first, second, part):
    ids = TokenIds(first)

    assert (len(ids), tuple(ids), hash(ids)) == (len(first), first, hash(first))
    assert [ids[index] for index in range(-len(first), len(first))] == list(first * 2)
    assert tuple(ids[part]) == first[part]
    assert tuple(ids + second) == tuple(ids + TokenIds(second)) == first + second
    assert (ids == second) == (ids == list(second)) == (ids == TokenIds(second)) == (first == second)
    assert pickle.loads(pickle.dumps(ids)).data == ids.data == pack_tokens(first)


@given(IDS, IDS)
def test_a_message_holds_the_same_ids(first, second):
    message = GenerationRequest(tokens=first, model="kept")

    append_tokens(message, TokenIds(second))

    assert message == GenerationRequest(tokens=first + second, model="kept")
    assert tuple(read_tokens(message.tokens)) == first + second


def test_bytes_are_never_mistaken_for_ids():
    with pytest.raises(TypeError, match="from_bytes"):
        TokenIds(b"abcd")
    with pytest.raises(ValueError, match="5 bytes"):
        TokenIds.from_bytes(b"abcde")
