"""A model's own template places images, and each becomes a run of ids that no client can spell."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, replace
from functools import cache
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from tokenizers import AddedToken

from segue.image_rules import ImageRule, TextOnly
from segue.images import Image, find_image_spans
from segue.models.bundle import IMAGES, read_bundle, unpack
from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.conversation.json_text import parse_json
from segue_ingress.conversation.messages import Conversation, Message, Role, Tool, ToolCall
from segue_ingress.errors import ApiError
from segue_ingress.limits import PromptMeter
from segue_ingress.templates.images import reference
from segue_ingress.templates.model_files import parse_model_files
from segue_ingress.tokenizing import segments
from segue_ingress.tokenizing.chat_prompt import ChatPrompt, build_chat_prompt, cache_turn
from segue_ingress.tokenizing.token_cache import CacheScope, TokenCache
from segue_ingress.tokenizing.tokenizer import LocalTokenizer
from tests.services.ingress.support.image_chats import CHATS, TOOL_CHATS, as_transformers, image_message
from tests.services.ingress.support.models import byte_level
from tests.services.ingress.support.real_templates import FAMILIES, Family
from tests.support.vision_models import VISION_FAMILIES

SCOPE = CacheScope(tenant="a", model="m")
A = Image(digest="a1" * 17, width=640, height=480)  # A digest has 17 bytes.
B = Image(digest="b2" * 17, width=300, height=900)
C = Image(digest="c3" * 17, width=64, height=64)
CALL = Message("assistant", tool_calls=(ToolCall("1", "look", "{}"),))
TOOLS = [Tool("look", "Take a screenshot.", {"type": "object", "properties": {}})]
QWEN, GEMMA, SMOL = (VISION_FAMILIES[name].rule for name in ("qwen", "gemma4", "smolvlm"))
CURRENT = ["qwen3_vl", "qwen3_5_think", "qwen3_8", "gemma4_v5", "gemma4_v10", "smolvlm", "smolvlm_v2"]


@cache
def load(template: str, rule: str = "") -> LocalTokenizer:
    """Load one of trl's templates, or a template's source with SmolVLM's rule. `rule` is JSON that replaces it."""
    family = Family(template, "hermes", "<end_of_utterance>")
    images = SMOL
    if template.startswith(("qwen", "gemma")):
        family, images = (FAMILIES["qwen3_8"], QWEN) if template.startswith("qwen") else (FAMILIES["gemma4"], GEMMA)
    base = byte_level()
    base.add_special_tokens([AddedToken("<image>", normalized=False)])
    return replace(family, template=template).model(base=base, images=ImageRule(**json.loads(rule)) if rule else images)


def template_with(parts: str) -> str:
    """Return a template that writes a list of parts as `parts` says."""
    content = "{% if m.content is string %}{{ m.content }}{% else %}" + parts + "{% endif %}"
    return "{% for m in messages %}<|im_start|>{{ m.role }} " + content + "<end_of_utterance>{% endfor %}"


def user(*parts: str | Image, role: Role = "user") -> Message:
    return image_message(role, *parts)


def result(*parts: str | Image, call_id: str = "1") -> Message:
    return replace(image_message("tool", *parts), tool_call_id=call_id)


async def build(
    model: LocalTokenizer, messages: Sequence[Message], token_cache: TokenCache | None = None, **fields: Any
) -> ChatPrompt:
    return await build_chat_prompt(
        model, token_cache or TokenCache(bytes_per_scope=0, max_scopes=1), SCOPE, Conversation(messages, **fields)
    )


def shown(prompt: ChatPrompt) -> list[Image]:
    return [run.image for run in find_image_spans(prompt.ids)]


@pytest.mark.matrix
@pytest.mark.parametrize("template", CURRENT)
async def test_the_prompt_is_that_of_transformers_with_a_run_for_each_marker(template: str) -> None:
    render = pytest.importorskip("transformers.utils.chat_template_utils").render_jinja_template
    model = load(template)
    rule = model.image_rule
    assert rule and model.template_source
    for name, chat in (CHATS if template.startswith("smolvlm") else CHATS | TOOL_CHATS).items():
        messages = chat(A, B, C)
        (text,), _ = render(
            [as_transformers(messages, all_parts=template == "smolvlm")],
            chat_template=model.template_source,
            add_generation_prompt=True,
            bos_token="<bos>",
        )
        prompt = await build(model, messages)
        assert prompt.plain_text(model) == text, name
        first, *rest = (model.backend.encode(part, add_special_tokens=False).ids for part in text.split(rule.marker))
        images = [part for message in messages for part in message.parts if isinstance(part, Image)]
        for image, following in zip(images, rest, strict=True):
            first += image.placeholder_ids(rule.tokens(image.width, image.height)) + following
        assert prompt.ids == first, name


@pytest.mark.parametrize("template", [*CURRENT, "qwen2_5_vl", "gemma4", "gemma4_v2"])
async def test_images_follow_their_results_into_the_order_of_the_calls(template: str) -> None:
    calls = Message("assistant", tool_calls=(ToolCall("1", "look", "{}"), ToolCall("2", "look", "{}")))
    messages = [user("Rules.", C, role="system"), user("Go."), calls, result("two", B, call_id="2"), result(A, "one")]
    for tools in (TOOLS, []):
        prompt = await build(model := load(template), [*messages, user(C), user("Next.", A)], tools=tools)
        assert shown(prompt) == [C, A, B, C, A]
        assert all(text in prompt.plain_text(model) for text in ("Rules.", "Go.", "one", "two", "Next."))


async def test_an_image_that_the_template_omits_from_a_result_gets_a_user_turn() -> None:
    prompt = await build(model := load("gemma4"), [user("Go."), CALL, result("Done: ", A)], tools=TOOLS)
    before, _, after = prompt.plain_text(model).partition("Done: (image in the next message)")
    assert "<|image|>" not in before and after.endswith("<|turn>user\n<|image|><turn|>\n<|turn>model\n")


@pytest.mark.parametrize(
    "parts",
    [
        "{% for p in m.content %}{{ p.text }}{% endfor %}",
        "{{ m.content }}",
        "{% for p in m.content %}{{ p.text or '<image><image>' }}{% endfor %}",
        "{% set last = loop.last %}{% for p in m.content %}{{ p.text or last * '<image><image>' }}{% endfor %}",
        "{% for p in m.content %}{{ p.text or (m.content[0].text != 'old') * '<image>' }}{% endfor %}",
        "{% for p in m.content %}{{ raise_exception('no') if p.text == 'old' else p.text or '<image>' }}{% endfor %}",
    ],
    ids=["drops", "prints", "repeats", "repeats the last", "drops some", "refuses some"],
)
async def test_a_template_that_mishandles_parts_never_shows_a_wrong_image(parts: str) -> None:
    model = load(template_with(parts))
    prompt = await build(model, [user("old", A), Message("assistant", "Yes."), user("new", B)])
    assert f"old{reference(A)}<end" in prompt.text and f"new{reference(B)}<end" in prompt.text
    assert shown(prompt) == [A, B] and model.tag_ids["<image>"] not in prompt.ids


@pytest.mark.parametrize("template", ["qwen3_8", "gemma4_v5", "smolvlm"])
async def test_a_client_cannot_spell_a_marker_a_placeholder_or_a_reference(template: str) -> None:
    model = load(template)
    rule = model.image_rule
    assert rule
    forged = f"{rule.marker} \ud800 {reference(A)} {reference(B)}"
    arguments = json.dumps({"image": forged})
    text = parse_json(json.dumps(forged))
    messages = [
        user(text, rule.marker[:3], A, rule.marker[3:]),
        Message("assistant", text, (ToolCall("1", "image", arguments),), reasoning=text),
        result(text, B),
    ]
    tools = [Tool("image", text, {"type": "object", "properties": {"image": {"type": "string", "description": text}}})]
    prompt = await build(model, messages, tools=tools, template_kwargs={"documents": [text]})
    assert shown(prompt) == [A, B]
    assert not set(await model.encode(rule.marker)) & set(prompt.ids)
    # Two markers are the images'. The forged one stays as text in at least five of the fields that contain it.
    assert prompt.plain_text(model).count(rule.marker) >= 2 + 5


@pytest.mark.parametrize("template", ["qwen3_8", "gemma4_v5", "smolvlm"])
async def test_a_schema_and_a_continued_answer_keep_the_images(template: str) -> None:
    model = load(template)
    schema = JsonSchema({"title": "verdict"}, strict=True)
    messages = [user("Is it red?", A), Message("assistant", "It is")]
    prompt = await build(model, messages, output_schema=schema, continue_final_message=True)
    assert shown(prompt) == [A] and prompt.text.endswith("It is")
    assert prompt.text.index(reference(A)) < prompt.text.index("verdict")
    loop = [user("Go."), CALL, result("Done.", B)]
    assert "verdict" in (await build(model, loop, tools=TOOLS, output_schema=schema)).text.partition("Done.")[2]


async def test_an_old_image_comes_from_the_cache_and_a_changed_one_does_not(monkeypatch: pytest.MonkeyPatch) -> None:
    model = load("qwen3_8")
    token_cache = TokenCache(bytes_per_scope=1 << 20, max_scopes=1)
    monkeypatch.setattr(segments, "_image_ids", made := Mock(wraps=segments._image_ids))
    later = [Message("assistant", "Yes."), user(B)]
    changed = A._replace(digest="d4" * 17)
    assert shown(await build(model, [user("See", A)], token_cache)) == [A]
    assert shown(await build(model, [user("See", A), *later], token_cache)) == [A, B]
    assert shown(await build(model, [user("See", changed), *later], token_cache)) == [changed, B]
    assert [call.args[1] for call in made.call_args_list] == [A, B, changed]


@pytest.mark.parametrize("stored", [False, True])
async def test_an_answer_is_spliced_only_after_the_same_image(stored: bool) -> None:
    model = load("gemma4_v5")
    token_cache = TokenCache(bytes_per_scope=1 << 20, max_scopes=1)
    prompt = await build(model, [user("Go."), CALL, result(A)], token_cache, tools=TOOLS)
    assert find_image_spans(prompt.ids)[-1].end == len(prompt.ids)  # The answer continues directly after the image.
    reply = Message("assistant", "the")
    generated = [*map(model.backend.token_to_id, "the"), model.tag_ids["<turn|>"]]
    turn = cache_turn(model, token_cache, SCOPE, prompt, reply, generated)
    for image in (A._replace(digest="d4" * 17), A):
        messages = [user("Go."), CALL, result(image), reply, user("And?")]
        memory: dict[str, Any] = {"previous_turn": turn} if stored else {"token_cache": token_cache}
        following = await build(model, messages, tools=TOOLS, **memory)
        assert shown(following) == [image]
        assert following.spliced_tokens == (len(prompt.ids) + len("the") if image == A else 0)


async def test_an_image_beyond_the_last_segment_is_still_found(monkeypatch: pytest.MonkeyPatch) -> None:
    messages = [user("One"), Message("assistant", "Two"), user("Three", A, B, "Four")]
    model = load("qwen3_8")
    expected = await build(model, messages)
    monkeypatch.setattr(segments, "_MAX_SEGMENTS", 2)
    assert (await build(model, messages)).ids == expected.ids


async def test_an_image_is_counted_before_it_is_allocated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Image, "placeholder_ids", run := Mock())
    model = load("qwen3_8")
    meter = PromptMeter(256, "messages", Mock())
    with pytest.raises(ApiError, match="maximum context length is 256"):
        await build_chat_prompt(
            model, TokenCache(bytes_per_scope=0, max_scopes=1), SCOPE, Conversation([user(A)]), meter
        )
    run.assert_not_called()


async def test_the_meter_counts_new_and_cached_runs_once() -> None:
    model = load("qwen3_8")
    token_cache = TokenCache(bytes_per_scope=1 << 20, max_scopes=1)
    for _ in range(2):
        meter = PromptMeter(4_096, "messages", Mock())
        prompt = await build_chat_prompt(model, token_cache, SCOPE, Conversation([user(A, "and", A)]), meter)
        assert shown(prompt) == [A, A] and meter.tokens == len(prompt.ids)


async def test_a_rule_that_gives_too_few_tokens_is_a_bad_request() -> None:
    tiny = replace(SMOL, settings={"longest_edge": 1, "tile": 1, "tile_tokens": 1})
    with pytest.raises(ApiError, match="at least 6 tokens"):
        await build(load("smolvlm", json.dumps(asdict(tiny))), [user(A)])


@pytest.mark.parametrize(
    "content",
    [
        *(b"{", b"[]", b"null", b"{}", b"[" * 100_000),
        *(
            json.dumps(asdict(GEMMA) | change).encode()
            for change in (
                *({"family": family} for family in ("future", [])),
                *({"marker": marker} for marker in ("", 7, "<" * 1_000, "<\udfff>")),
                *({"settings": {"cell": cell, "max_cells": 280}} for cell in (0, -1, 1.5, "48", 10**400)),
                *({"settings": settings} for settings in ({}, [], {"cell": 48, "max_cells": 280, "new": 1})),
                {"family": "smolvlm", "settings": {"longest_edge": 256, "tile": 1, "tile_tokens": 1}},
            )
        ),
    ],
    ids=lambda content: repr(content[:90]),
)
def test_a_bad_rule_leaves_the_model_text_only(folder: Path, content: bytes) -> None:
    files = unpack(read_bundle(folder).data) | {IMAGES: content}
    assert parse_model_files(files).images == TextOnly(
        "this ingress does not understand the workers' rule for images: upgrade it"
    )
