"""The token cache reuses generated ids across turns and never changes a prompt's text."""

from __future__ import annotations

import random
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tokenizers import AddedToken

from segue.token_ids import TokenIds
from segue_ingress.conversation.messages import Conversation, Message
from segue_ingress.tokenizing.chat_prompt import build_chat_prompt, cache_turn
from segue_ingress.tokenizing.pieces import Piece
from segue_ingress.tokenizing.split_tokens import compile_split_pattern
from segue_ingress.tokenizing.token_cache import CacheScope, TokenCache, _size_bytes
from segue_ingress.tokenizing.tokenizer import LocalTokenizer
from tests.services.ingress.support.models import END, byte_level, decode, load_model, write_folder

SCOPE = CacheScope(tenant="a", model="m")


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> LocalTokenizer:
    return load_model(write_folder(tmp_path_factory.mktemp("model"), byte_level()))


def encode_unmerged(text: str) -> list[int]:
    """Encode one id per byte, unlike the model's tokenizer, which merges `the`."""
    tokenizer = byte_level(merges=())
    return tokenizer.encode(text, add_special_tokens=False).ids


def user(text: str) -> Message:
    return Message("user", text)


def assistant(text: str) -> Message:
    return Message("assistant", text)


async def test_generated_ids_are_reused_when_retokenizing_differs(model: LocalTokenizer) -> None:
    cache = TokenCache(bytes_per_scope=1 << 20, max_scopes=8)
    first = await build_chat_prompt(model, cache, SCOPE, Conversation([user("hi")]))
    generated = [*encode_unmerged("the hall"), END]
    assert cache_turn(model, cache, SCOPE, first, assistant("the hall"), generated)
    second = await build_chat_prompt(
        model, cache, SCOPE, Conversation([user("hi"), assistant("the hall"), user("the end")])
    )
    spliced = first.ids + generated[:-1]
    assert second.ids[: len(spliced)] == spliced
    assert second.spliced_tokens == len(spliced)
    assert second.ids[len(spliced)] == END
    # Retokenizing gives different ids for the same text.
    retokenized = await model.encode(second.text)
    assert second.ids != retokenized
    assert decode(model.token_bytes, second.ids) == decode(model.token_bytes, retokenized)


async def test_each_turn_builds_on_the_one_before(model: LocalTokenizer) -> None:
    cache = TokenCache(bytes_per_scope=1 << 20, max_scopes=8)
    messages: list[Message] = []
    expected: list[int] = []
    for turn in range(5):
        messages.append(user(f"question {turn}"))
        prompt = await build_chat_prompt(model, cache, SCOPE, Conversation(messages))
        assert prompt.ids[: len(expected)] == expected
        assert (prompt.spliced_tokens > 0) == (turn > 0)
        reply = encode_unmerged(f"the answer {turn}")
        cache_turn(model, cache, SCOPE, prompt, assistant(f"the answer {turn}"), [*reply, END])
        messages.append(assistant(f"the answer {turn}"))
        expected = [*prompt.ids, *reply]
    # A conversation that forks at an earlier turn reuses that turn's ids.
    fork = await build_chat_prompt(model, cache, SCOPE, Conversation([*messages[:2], user("another")]))
    assert 0 < fork.spliced_tokens < len(expected)
    assert fork.ids[: fork.spliced_tokens] == expected[: fork.spliced_tokens]


async def test_tenants_and_models_share_nothing(model: LocalTokenizer) -> None:
    cache = TokenCache(bytes_per_scope=1 << 20, max_scopes=8)
    prompt = await build_chat_prompt(model, cache, SCOPE, Conversation([user("hi")]))
    cache_turn(model, cache, SCOPE, prompt, assistant("the hall"), encode_unmerged("the hall"))
    chat = [user("hi"), assistant("the hall"), user("x")]
    assert (await build_chat_prompt(model, cache, SCOPE, Conversation(chat))).spliced_tokens > 0
    for other in (CacheScope(tenant="b", model="m"), CacheScope(tenant="a", model="n")):
        assert (await build_chat_prompt(model, cache, other, Conversation(chat))).spliced_tokens == 0


@pytest.mark.parametrize(
    ("reply", "generated", "found"),
    [
        ("the hall\n", "the hall\n", "the hall"),  # the template trims: the last token is left out
        (" the hall", " the hall", None),  # trimmed in front: no ids have that text
        ("the ha", "the hall", "the ha"),  # cut by a stop string between two tokens
        ("", "", ""),
        ("changed", "the hall", None),  # not what was generated
    ],
)
async def test_trimmed_reply_keeps_the_prompt_text_exact(
    model: LocalTokenizer, reply: str, generated: str, found: str | None
) -> None:
    cache = TokenCache(bytes_per_scope=1 << 20, max_scopes=8)
    prompt = await build_chat_prompt(model, cache, SCOPE, Conversation([user("hi")]))
    cache_turn(model, cache, SCOPE, prompt, assistant(reply), encode_unmerged(generated))
    next_turn = await build_chat_prompt(model, cache, SCOPE, Conversation([user("hi"), assistant(reply), user("x")]))
    assert next_turn.spliced_tokens == (0 if found is None else len(prompt.ids) + len(encode_unmerged(found)))
    assert decode(model.token_bytes, next_turn.ids) == decode(model.token_bytes, await model.encode(next_turn.text))


async def test_edited_reply_is_a_miss(model: LocalTokenizer) -> None:
    cache = TokenCache(bytes_per_scope=1 << 20, max_scopes=8)
    prompt = await build_chat_prompt(model, cache, SCOPE, Conversation([user("hi")]))
    cache_turn(model, cache, SCOPE, prompt, assistant("the hall"), encode_unmerged("the hall"))
    for edited in ("the halls", "the hal", "The hall"):
        assert (
            await build_chat_prompt(model, cache, SCOPE, Conversation([user("hi"), assistant(edited), user("x")]))
        ).spliced_tokens == 0


async def test_reply_with_a_special_token_is_not_reused(model: LocalTokenizer) -> None:
    cache = TokenCache(bytes_per_scope=1 << 20, max_scopes=8)
    prompt = await build_chat_prompt(model, cache, SCOPE, Conversation([user("hi")]))
    # The rendered reply lacks `<pad>`, so ids that contain it do not match the text.
    generated = [*encode_unmerged("the "), 0, *encode_unmerged("hall")]
    cache_turn(model, cache, SCOPE, prompt, assistant("the hall"), generated)
    second = await build_chat_prompt(model, cache, SCOPE, Conversation([user("hi"), assistant("the hall"), user("x")]))
    assert (second.spliced_tokens, second.ids) == (0, await model.encode(second.text))


pieces = st.sampled_from(
    ["<start_of_turn>", "<end_of_turn>", "<eos>", "the", " ", "hall", "\n", "é", "<", "end_of_turn>"]
)


@given(st.lists(pieces, max_size=12))
def test_splitting_at_a_split_point_preserves_ids(parts: list[str]) -> None:
    tokenizer = byte_level()
    text = "".join(parts)

    pattern = compile_split_pattern(list(tokenizer.get_added_tokens_decoder().values()))
    assert isinstance(pattern, re.Pattern)
    whole = tokenizer.encode(text, add_special_tokens=False).ids
    for match in pattern.finditer(text):
        left = tokenizer.encode(text[: match.start()], add_special_tokens=False).ids
        right = tokenizer.encode(text[match.start() :], add_special_tokens=False).ids
        assert left + right == whole


def test_context_dependent_special_tokens_are_not_split_points() -> None:

    def token(content: str, **traits: bool) -> AddedToken:
        return AddedToken(content, **({"special": True, "normalized": False} | traits))

    assert (
        compile_split_pattern(
            [token("<a>", lstrip=True), token("<b>", normalized=True), token("<c>", single_word=True)]
        )
        is None
    )
    # `x<` ends with the beginning of `<a>`.
    assert compile_split_pattern([token("<a>"), token("x<", special=False)]) is None
    assert compile_split_pattern([token("<a>"), token("x<a>y", special=False)]) is None  # `<a>` inside another
    kept = compile_split_pattern([token("<a>"), token("</a>")])
    assert kept is not None
    assert kept.findall("<a></a>") == ["<a>", "</a>"]


def test_varying_the_cache_salt_evicts_no_other_tenant() -> None:
    cache = TokenCache(bytes_per_scope=6_000, max_scopes=2)
    piece = Piece(TokenIds([7]), length=1)
    cache.put(SCOPE, b"key", piece)
    salted = [CacheScope(tenant="b", model="m", cache_salt=f"{number:064x}") for number in range(100)]
    for scope in salted:
        assert b"key" not in cache.table(scope)
        cache.put(scope, b"key", piece)
    assert [b"key" in cache.table(scope) for scope in (SCOPE, salted[0], salted[-1])] == [True, False, True]


def test_size_is_bounded_and_the_least_recently_used_entry_is_evicted() -> None:
    limit = 6_000
    cache = TokenCache(bytes_per_scope=6_000, max_scopes=3)
    rng = random.Random(7)
    stored: dict[tuple[CacheScope, bytes], Piece] = {}
    for step in range(900):
        scope = CacheScope(f"tenant {3 if rng.random() < 0.01 else rng.randrange(3)}", "m")
        key = bytes([rng.randrange(30)])
        used = bytes([rng.randrange(30)])
        found = cache.table(scope).get(used, Piece)
        assert found is None or found == stored[scope, used]  # Eviction never corrupts a hit.
        stored[scope, key] = Piece(TokenIds([step] * rng.randrange(100)), step)
        cache.put(scope, key, stored[scope, key])
        assert found is None or used in cache.table(scope)  # A miss is allowed, but a recent hit must stay.
        assert cache.table(scope).get(key, Piece) == stored[scope, key]
        for table in cache._tables.values():
            assert table.size_bytes == sum(map(_size_bytes, table.entries.values())) <= limit
        assert cache.size_bytes == sum(table.size_bytes for table in cache._tables.values())
        assert len(cache._tables) <= 3
    assert 0 < cache.size_bytes <= 3 * limit


def test_zero_capacity_disables_the_cache() -> None:
    cache = TokenCache(bytes_per_scope=0, max_scopes=2)
    cache.put(SCOPE, b"a", Piece(TokenIds([1]), 1))
    assert cache.size_bytes == 0
    assert cache.table(SCOPE).get(b"a", Piece) is None
