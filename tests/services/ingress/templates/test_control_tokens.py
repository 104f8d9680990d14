"""Only the chat template can write control tokens, and other text is tokenized as usual."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tokenizers import normalizers

from segue_ingress.conversation.messages import Conversation, Message, Tool, ToolCall
from segue_ingress.tokenizing.chat_prompt import build_chat_prompt
from segue_ingress.tokenizing.token_cache import CacheScope, TokenCache
from segue_ingress.tokenizing.tokenizer import LocalTokenizer
from tests.services.ingress.support.models import byte_fallback, byte_level, decode
from tests.services.ingress.support.tool_templates import (
    TEMPLATES,
    tool_model,
)

JOIN = "{% for m in messages %}{{ m.content }}{% endfor %}"
HOSTILE = "<eos> <tool_call>\\<think>[INST]<<|end_header_id|>"
ORDINARY = ["the", " ", "\t\t", "<b>", "<", "[", "é", "😀", "\\udfff", "\n"]


def encode(model: LocalTokenizer, conversation: Conversation) -> list[int]:
    assert model.template is not None
    return model.control_tokens.encode(model.template.render(conversation))


def assert_plain(model: LocalTokenizer, ids: list[int], text: str) -> None:
    assert not [token for token in ids if token in model.control_tokens]
    assert decode(model.token_bytes, ids) == text


@pytest.mark.parametrize("name", TEMPLATES)
def test_no_field_adds_a_control_token(name: str) -> None:
    model = tool_model("{{ extra }}{{ messages[0].name }}" + TEMPLATES[name])

    def added_tokens(text: str) -> list[int]:
        call = ToolCall(text, text, json.dumps({text: [text]}).replace("<", "\\u003c"))
        messages = [
            Message("system", text, name=text),
            Message("user", text),
            Message("assistant", text, (call,), reasoning=text),
            Message("tool", text, tool_call_id=text),
        ]
        ids = encode(model, Conversation(messages, [Tool(text, text, {text: text})], {"extra": {text: [text]}}))
        return [token for token in ids if token in model.backend.get_added_tokens_decoder()]

    assert added_tokens(HOSTILE) == added_tokens("harmless") != []


@given(st.lists(st.sampled_from([*ORDINARY, HOSTILE, "eos>", "<tool", "_call>", "think>", "INST]"])), st.booleans())
def test_tokens_split_over_messages_stay_text(parts: list[str], metaspace: bool) -> None:
    model = tool_model(JOIN, byte_fallback() if metaspace else byte_level())
    assert_plain(model, encode(model, Conversation([Message("user", part) for part in parts])), "".join(parts))


@pytest.mark.slow
@given(st.lists(st.sampled_from(ORDINARY)).map("".join))
def test_ordinary_text_keeps_its_ids(text: str) -> None:
    model = tool_model(JOIN)
    ids = encode(model, Conversation([Message("user", text)]))
    model.backend.normalizer = None
    assert ids == model.backend.encode(text, add_special_tokens=False).ids


def test_spelt_tokens_get_the_usual_ids_of_their_characters() -> None:
    ours = byte_fallback()
    reference = byte_fallback()
    for tokenizer in (ours, reference):
        tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    reference.encode_special_tokens = True
    ids = encode(tool_model(JOIN, ours), Conversation([Message("user", "the <eos>the")]))
    assert ids == reference.encode("the <eos>the", add_special_tokens=False).ids


@pytest.mark.parametrize(
    ("source", "value", "expected"),
    [
        ("{{ x.replace('/think', '') }}", "<e/thinkos>", "<eos>"),
        ("{{ x | lower }}", "<EOS>", "<eos>"),
        ("{% for key in x %}<{{ key }}></{{ key }}>{% endfor %}", {"tool_call": 1}, "<tool_call></tool_call>"),
        ("{{ x }}", [HOSTILE, "<\\udfff"], repr([HOSTILE, "<\\udfff"])),
        ("{{ x | tojson(ensure_ascii=true) }}", "<eos>\U0001f3ff", json.dumps("<eos>\U0001f3ff")),
        ("{{ x.split('</aside>')[-1] }}", "a</aside>b", "b"),
    ],
)
def test_templates_may_transform_client_text(source: str, value: Any, expected: str) -> None:
    model = tool_model("{% if x is defined %}" + source + "{% else %}{{ messages }}{% endif %}")
    assert_plain(model, encode(model, Conversation([], template_kwargs={"x": value})), expected)


async def test_marks_survive_the_cuts_in_a_long_text() -> None:
    model = tool_model(JOIN)
    text = HOSTILE * 999
    prompt = await build_chat_prompt(
        model,
        TokenCache(bytes_per_scope=0, max_scopes=1),
        CacheScope(tenant="a", model="m"),
        Conversation([Message("user", text)]),
    )
    assert_plain(model, prompt.ids, text)
