"""Chat templates render as in transformers, and model folders are loaded and validated."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from segue.models.bundle import read_bundle, unpack
from segue.models.errors import ModelError
from segue_ingress.conversation.messages import Conversation, Message
from segue_ingress.templates.jinja import InvalidTemplateError, JinjaTemplate, TemplateRenderError
from segue_ingress.templates.model_files import GEMMA_TEMPLATE, BundleError, parse_model_files
from tests.services.ingress.support.models import (
    BOS,
    END,
    EOS,
    START,
    byte_level,
    load_model,
    read_model_files,
    write_folder,
)

CHATML = (
    "{% for message in messages %}\n"
    "  {%- if loop.index0 > 6 %}{% break %}{% endif %}\n"
    "{% generation %}<|im_start|>{{ message.role }}\n{{ message['content'] | trim }}<|im_end|>{% endgeneration %}\n"
    "  {% if loop.first %}  \n  first\n  {% endif %}\n"
    "{% endfor %}{{ {'q': '<é>'} | tojson }}{% set ns = namespace(x=1) %}{% set ns.x = 2 %}{{ ns.x }}\n"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)

words = st.text(alphabet="ab <>&'\"é\n", max_size=12)
turns = st.lists(words, min_size=1, max_size=6).map(
    lambda contents: [{"role": ("user", "assistant")[i % 2], "content": text} for i, text in enumerate(contents)]
)
conversations = st.tuples(st.none() | words, turns).map(
    lambda pair: ([] if pair[0] is None else [{"role": "system", "content": pair[0]}]) + pair[1]
)


@pytest.fixture(scope="module")
def transformers_tokenizer(tmp_path_factory: pytest.TempPathFactory) -> Any:
    transformers = pytest.importorskip("transformers")
    folder = write_folder(tmp_path_factory.mktemp("model"), byte_level())
    return transformers.PreTrainedTokenizerFast.from_pretrained(str(folder))


@pytest.mark.slow
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=60, deadline=None)
@given(conversations, st.booleans())
def test_rendering_matches_transformers(
    transformers_tokenizer: Any, tmp_path_factory: pytest.TempPathFactory, messages: list[dict[str, str]], prompt: bool
) -> None:
    for source in (GEMMA_TEMPLATE.read_text(), CHATML):
        expected = transformers_tokenizer.apply_chat_template(
            messages, chat_template=source, add_generation_prompt=prompt, tokenize=False
        )
        variables = {"bos_token": "<bos>", "eos_token": "<eos>"}
        assert JinjaTemplate(source, variables).render(messages, add_generation_prompt=prompt) == expected


@pytest.mark.slow
async def test_chat_ids_match_transformers(transformers_tokenizer: Any, tmp_path: Path) -> None:
    model = load_model(write_folder(tmp_path, byte_level()))
    messages = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": " the <end> hall "}]
    assert model.template is not None
    ids = await model.encode(
        model.template.render(Conversation([Message("system", "Be brief."), Message("user", " the <end> hall ")]))
    )
    expected = transformers_tokenizer.apply_chat_template(
        messages, chat_template=GEMMA_TEMPLATE.read_text(), add_generation_prompt=True, return_dict=False
    )
    assert ids == expected
    assert ids[:2] == [BOS, START]


def test_render_error_contains_the_template_message() -> None:
    template = JinjaTemplate(GEMMA_TEMPLATE.read_text(), {"bos_token": "<bos>"})
    with pytest.raises(TemplateRenderError, match="must alternate"):
        template.render(
            [{"role": "user", "content": "a"}, {"role": "user", "content": "b"}], add_generation_prompt=True
        )


@pytest.mark.parametrize(
    "source",
    [
        "{{ messages.__class__.__mro__ }}",
        "{{ namespace().__class__.__mro__ }}",
        "{{ messages.append(1) }}",
        "{{ nothing.x }}",
    ],
)
def test_templates_are_sandboxed(source: str) -> None:
    with pytest.raises(TemplateRenderError):
        JinjaTemplate(source, {}).render([{"role": "user", "content": "a"}], add_generation_prompt=True)


def test_a_broken_template_names_its_line() -> None:
    with pytest.raises(InvalidTemplateError, match="line 2"):
        JinjaTemplate("ok\n{% if %}", {})


def test_precedence_of_templates(tmp_path: Path) -> None:
    override = tmp_path / "override.jinja"
    override.write_text("override")
    assert read_model_files(write_folder(tmp_path / "a", byte_level())).chat_template == GEMMA_TEMPLATE.read_text()
    assert read_model_files(write_folder(tmp_path / "b", byte_level(), gemma=False)).chat_template is None
    own = write_folder(tmp_path / "c", byte_level(), chat_template="own")
    assert read_model_files(own).chat_template == "own"
    (own / "chat_template.jinja").write_text("own file")
    assert read_model_files(own).chat_template == "own file"
    assert read_model_files(own, override).chat_template == "override"
    with pytest.raises(ModelError, match=r"missing\.jinja"):
        read_model_files(own, tmp_path / "missing.jinja")


async def test_bos_is_never_doubled_and_stop_tokens_are_found(tmp_path: Path) -> None:
    model = load_model(write_folder(tmp_path, byte_level()))
    plain = model.with_bos(await model.encode("hall"))
    assert plain[0] == BOS
    assert model.with_bos(await model.encode("<bos>hall")) == plain
    assert model.with_bos(await model.encode("")) == [BOS]
    assert model.stop_ids == (EOS,)
    assert model.chat_stop_ids == (EOS, END)


async def test_add_bos_token_works_without_a_post_processor(tmp_path: Path) -> None:
    folder = write_folder(tmp_path, byte_level())
    raw = (folder / "tokenizer.json").read_text()

    content = json.loads(raw)
    content["post_processor"] = None
    (folder / "tokenizer.json").write_text(json.dumps(content))
    model = load_model(folder)
    assert model.with_bos(await model.encode("a"))[0] != BOS
    (folder / "tokenizer_config.json").write_text(json.dumps({"bos_token": "<bos>", "add_bos_token": True}))
    model = load_model(folder)
    assert model.with_bos(await model.encode("a"))[0] == BOS


async def test_long_and_short_texts_encode_alike(tmp_path: Path) -> None:
    model = load_model(write_folder(tmp_path, byte_level()))
    piece = "the hall é "
    assert await model.encode(piece * 2_000) == (await model.encode(piece)).tolist() * 2_000


@pytest.mark.parametrize("name", ["tokenizer.json", "config.json", "generation_config.json", "tokenizer_config.json"])
def test_damaged_files_are_named(tmp_path: Path, name: str) -> None:
    files = unpack(read_bundle(write_folder(tmp_path, byte_level())).data)
    for damaged in (b"{", b"[]"):
        with pytest.raises(BundleError, match=name):
            parse_model_files(files | {name: damaged})


def test_missing_folder_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match="does not exist"):
        load_model(tmp_path / "nowhere")
