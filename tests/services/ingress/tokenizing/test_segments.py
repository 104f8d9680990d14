"""Cached segments give the ids of the whole text, and a request renders once and tokenizes only new text."""

from __future__ import annotations

import json
import random
from functools import cache
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tokenizers import AddedToken, Tokenizer, normalizers, pre_tokenizers

from segue_ingress.conversation.messages import Conversation, Message, Tool, ToolCall
from segue_ingress.errors import ApiError
from segue_ingress.limits import MemoryReservation, PromptMeter
from segue_ingress.sharing import Budget
from segue_ingress.templates.jinja import JinjaTemplate
from segue_ingress.tokenizing import segments
from segue_ingress.tokenizing.chat_prompt import ChatPrompt, build_chat_prompt, cache_turn
from segue_ingress.tokenizing.token_cache import CacheScope, TokenCache
from segue_ingress.tokenizing.tokenizer import LocalTokenizer, ModelTokenizer
from tests.services.ingress.support.models import byte_fallback, byte_level
from tests.services.ingress.support.real_templates import FAMILIES
from tests.services.ingress.support.tool_templates import HERMES, tool_model

SCOPE = CacheScope(tenant="a", model="m")
KINDS = ("byte level", "prefix space", "sentencepiece", "legacy sentencepiece")
WORDS = [
    "the",
    " the",
    " ",
    "  ",
    "\n",
    "\t",
    "e\u0301",
    "\u0301",
    "日",
    "😀",
    "＜eos＞",
    "<",
    "[",
    "]",
    '"',
    "\\udfff",
]
NO_SPECIAL_TOKENS = "{% for m in messages %}{{ m.role }}: {{ m.content }}\n{% endfor %}"


def base_tokenizer(kind: str) -> Tokenizer:
    """Return a tokenizer whose ids depend on the neighbouring text in all the ways that the library offers."""
    tokenizer = byte_fallback() if "sentencepiece" in kind else byte_level()
    if kind == "prefix space":
        tokenizer.normalizer = normalizers.Sequence([normalizers.NFKC(), normalizers.Strip()])
        tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=True)
    elif kind == "sentencepiece":
        tokenizer.normalizer = None
        tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
    elif kind == "legacy sentencepiece":
        tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    for trait in ("lstrip", "rstrip", "single_word", "normalized"):
        tokenizer.add_special_tokens([AddedToken(f"<{trait}>", **{"normalized": False, trait: True})])
    return tokenizer


@cache
def load(family: str, kind: str) -> LocalTokenizer:
    return FAMILIES[family].model(base=base_tokenizer(kind), special_markers=kind != "prefix space")


def tool_step(text: str, result: str) -> list[Message]:
    call = ToolCall("call00001", "read", json.dumps({"path": text}))
    return [Message("assistant", text, (call,), reasoning=text), Message("tool", result, tool_call_id=call.id)]


class Replica:
    """A token cache, and the work that its misses cause."""

    def __init__(self, model: LocalTokenizer, monkeypatch: pytest.MonkeyPatch) -> None:
        self.model = model
        self.cache = TokenCache(bytes_per_scope=8 << 20, max_scopes=8)
        self.tool = Tool("read", "Read a file.")
        self.renders = 0
        self.steps = 0  # The trips to the tokenizer's process.
        self.encoded: list[int] = []  # The characters of each step that tokenizes.
        run = ModelTokenizer.run
        render = JinjaTemplate.render
        encode = LocalTokenizer.encode_pieces

        def count_render(*arguments: Any, **options: Any) -> str:
            self.renders += 1
            return render(*arguments, **options)

        def count_encode(*arguments: Any, **options: Any) -> Any:
            pieces = encode(*arguments, **options)
            self.encoded.append(sum(piece.length for piece in pieces))
            return pieces

        def count_step(*arguments: Any, **options: Any) -> Any:
            self.steps += 1
            return run(*arguments, **options)

        monkeypatch.setattr(ModelTokenizer, "run", count_step)
        monkeypatch.setattr(JinjaTemplate, "render", count_render)
        monkeypatch.setattr(LocalTokenizer, "encode_pieces", count_encode)

    async def prompt(self, messages: list[Message], scope: CacheScope = SCOPE) -> ChatPrompt:
        self.renders = 0
        self.steps = 0
        self.encoded = []
        tools = [self.tool] * any(message.tool_calls for message in messages)
        return await build_chat_prompt(self.model, self.cache, scope, Conversation(list(messages), tools))


@pytest.mark.matrix
@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
@settings(max_examples=8, deadline=None)
@given(st.sampled_from(KINDS), st.sampled_from([4_000, 1 << 20]), st.data())
async def test_cached_ids_equal_uncached_ids(family: str, kind: str, cache_bytes: int, data: st.DataObject) -> None:
    model = load(family, kind)
    token_cache = TokenCache(bytes_per_scope=cache_bytes, max_scopes=1)
    controls = sorted(model.control_tokens.ids)
    hostile = st.sampled_from(controls).flatmap(lambda text: st.sampled_from([text, text[:-1], text[1:]]))
    texts = st.lists(st.sampled_from(WORDS) | hostile, max_size=5).map("".join)
    first, second, third = data.draw(st.tuples(texts, texts, texts))
    messages = [Message("system", first), Message("user", second)]
    tools = [Tool("read", third)]
    for more in (tool_step(first, third), [Message("assistant", second), Message("user", first)], tool_step(third, "")):
        messages = messages + more
        prompt = await build_chat_prompt(model, token_cache, SCOPE, Conversation(messages, tools))
        assert prompt.ids == model.control_tokens.encode(prompt.text)


@pytest.mark.parametrize("kind", KINDS)
@settings(max_examples=40, deadline=None)
@given(st.lists(st.sampled_from([*WORDS, *("<eos>", "<lstrip>", "<rstrip>", "<single_word>", "<normalized>") * 3])))
async def test_tokens_that_depend_on_their_neighbours_keep_their_ids(kind: str, parts: list[str]) -> None:
    model = load("qwen3", kind)
    token_cache = TokenCache(bytes_per_scope=1 << 20, max_scopes=1)
    for text in ("".join(parts), "".join(parts[1:]), "".join(reversed(parts))):
        split = segments.Segments.split(text, model.split_pattern, model.digest)
        joined = await segments.encode_segments(model, token_cache, SCOPE, split, {}, None)
        assert joined.ids == model.control_tokens.encode(text)


@pytest.mark.matrix
@pytest.mark.parametrize("rewritten", [False, True])
@pytest.mark.parametrize("family", FAMILIES)
async def test_a_step_renders_once_and_tokenizes_only_its_new_text(
    family: str, rewritten: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = Replica(load(family, "byte level"), monkeypatch)
    if family == "muse_glimmer":  # Its template fails on a tool without parameters, which then takes more renders.
        replica.tool = Tool("read", "Read a file.", {"type": "object"})
    messages = [Message("user", "Go.")]
    for step in range(6):
        messages += tool_step(f"file {step}", f"line {step}\n" * 200)
    prompt = await replica.prompt(messages)
    for step in range(3):
        generated = replica.model.control_tokens.encode(f"Answer {step}.")
        cache_turn(replica.model, replica.cache, SCOPE, prompt, Message("assistant", f"Answer {step}."), generated)
        assert replica.renders == 1
        messages += [Message("assistant", f"Answer {step}" + ("!" if rewritten else ".")), Message("user", f"{step}?")]
        prompt = await replica.prompt(messages)
        assert replica.renders == 1
        assert replica.steps <= (2 if rewritten else 3)  # Rendering, placing the answer, and tokenizing the rest.
        # Only the new messages were tokenized, and they are a small part of the prompt.
        assert sum(replica.encoded) < 1_000 < len(prompt.text) / 8


@pytest.mark.matrix
@pytest.mark.parametrize("family", FAMILIES)
async def test_a_new_question_takes_one_step_and_a_repeated_one_is_not_tokenized(
    family: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = Replica(load(family, "byte level"), monkeypatch)
    system = Message("system", "Be brief. " * 100)
    await replica.prompt([system, Message("user", "The first question.")])

    messages = [system, Message("user", " Another question.\n")]
    prompt = await replica.prompt(messages)
    assert replica.steps == 1
    assert (await replica.prompt(messages)).ids == prompt.ids == replica.model.control_tokens.encode(prompt.text)
    assert replica.encoded == []


async def test_a_step_with_a_known_answer_takes_two_trips(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = Replica(load("qwen3_coder", "byte level"), monkeypatch)
    messages = [Message("user", "Go."), *tool_step("a", "first result")]
    prompt = await replica.prompt(messages)
    reply = Message("assistant", "Next.")
    cache_turn(replica.model, replica.cache, SCOPE, prompt, reply, replica.model.control_tokens.encode(reply.content))
    prompt = await replica.prompt([*messages, reply, Message("tool", "second result")])
    assert prompt.spliced_tokens and replica.steps == 2


async def test_without_a_cache_no_text_is_tokenized_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = Replica(tool_model(HERMES), monkeypatch)
    replica.cache = TokenCache(bytes_per_scope=0)
    prompt = await replica.prompt([Message("user", "A question.")])
    assert sum(replica.encoded) == len(prompt.text)


async def test_tenants_share_no_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = Replica(tool_model(HERMES), monkeypatch)
    messages = [Message("user", "A secret.")]
    await replica.prompt(messages)
    for scope in (CacheScope(tenant="b", model="m"), CacheScope(tenant="a", model="n"), CacheScope("a", "m", b"other")):
        prompt = await replica.prompt(messages, scope)
        assert sum(replica.encoded) == len(prompt.text)
    await replica.prompt(messages)
    assert replica.encoded == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
async def test_a_long_segment_that_grows_is_tokenized_from_its_last_piece(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = Replica(tool_model(NO_SPECIAL_TOKENS, base_tokenizer(kind)), monkeypatch)
    rng = random.Random(1)
    messages: list[Message] = []
    for words in (30_000, 10, 1_000, 1_000):
        messages.append(Message("user", "".join(rng.choices([*WORDS, "<eos>"], k=words))))
        prompt = await replica.prompt(messages)
        if len(messages) > 1:  # The limit allows for one piece of about 16,384 characters, and for the new message.
            assert sum(replica.encoded) < 22_000 < len(prompt.text) / 2
    assert prompt.ids == replica.model.control_tokens.encode(prompt.text)


async def test_a_long_segment_without_word_breaks_is_cached_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = Replica(tool_model(HERMES), monkeypatch)
    messages = [Message("user", "the " * 5_000 + "x" * 20_000 + " the" * 100)]
    first = await replica.prompt(messages)
    assert (await replica.prompt(messages)).ids == first.ids == replica.model.control_tokens.encode(first.text)
    assert replica.encoded == []


async def test_the_number_of_segments_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segments, "_MAX_SEGMENTS", 4)
    replica = Replica(tool_model(HERMES), monkeypatch)
    prompt = await replica.prompt([Message("user", str(index)) for index in range(20)])
    assert prompt.ids == replica.model.control_tokens.encode(prompt.text)
    with_ids = [entry for entry in replica.cache._tables[SCOPE].entries.values() if entry.ids]
    assert len(with_ids) <= 4 + 1  # Four cuts give at most five segments.


@pytest.mark.parametrize("words", [100, 10_000])
async def test_cached_ids_count_against_the_context(words: int) -> None:
    model = tool_model(HERMES)
    token_cache = TokenCache(bytes_per_scope=1 << 20, max_scopes=1)
    chat = Conversation([Message("user", "the " * words)])
    tokens = len((await build_chat_prompt(model, token_cache, SCOPE, chat)).ids)
    await build_chat_prompt(
        model, token_cache, SCOPE, chat, PromptMeter(tokens, "", MemoryReservation(Budget(1 << 30)))
    )
    with pytest.raises(ApiError, match="context length"):
        await build_chat_prompt(
            model, token_cache, SCOPE, chat, PromptMeter(tokens - 1, "", MemoryReservation(Budget(1 << 30)))
        )
