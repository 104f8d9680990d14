"""The ingress and the worker's grammars get the same tokens from a model's folder as transformers does."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from tokenizers import Tokenizer, models
from transformers import AutoTokenizer

from segue.models.bundle import pack, read_bundle, unpack
from segue.models.errors import ModelFilesError
from segue.models.tokenizer_files import ADDED_TOKENS, SPECIAL_TOKENS_MAP, TOKENIZER, TOKENIZER_CONFIG, merged_files
from segue_ingress.templates.jinja import JinjaTemplate
from segue_worker.engines.grammar import load_grammar_tokenizer
from tests.services.ingress.support.models import BOS, EOS, byte_level, read_model_files, write_folder

NEXT_ID = byte_level().get_vocab_size()
TEMPLATE = "{{ bos_token }}<turn> {{ messages[0].content }} <tool>{{ eot_token }} the {{ eos_token }} ."
MESSAGES = [{"role": "user", "content": "Hi"}]
NAMES = {"bos_token": "<bos>", "eos_token": "<eos>"}
TURN = {"content": "<turn>", "special": True}


def write_model(folder: Path, config: dict[str, Any], others: dict[str, Any]) -> Path:
    write_folder(folder, byte_level(), gemma=False)
    config = config | {"tokenizer_class": "PreTrainedTokenizerFast", "chat_template": TEMPLATE}
    for name, content in {TOKENIZER_CONFIG: config, **others}.items():
        (folder / name).write_text(json.dumps(content))
    return folder


def unigram() -> Any:
    pieces = [(piece, -1.0) for piece in ("<unk>", "<eos>", "<bos>", *"<>. Hiturnolhe")]
    return json.loads(Tokenizer(models.Unigram(pieces, unk_id=0)).to_str())


LAYOUTS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "tokens only in the decoder": (
        {"added_tokens_decoder": {NEXT_ID + 1: {"content": "<tool>"}, NEXT_ID: TURN}},
        {},
    ),
    "a gap in the decoder's ids": ({"added_tokens_decoder": {NEXT_ID + 7: TURN}}, {}),
    "other flags in the decoder": (
        NAMES | {"added_tokens_decoder": {EOS: {"content": "<eos>", "normalized": False, "rstrip": True}}},
        {},
    ),
    "names only in the map": ({}, {SPECIAL_TOKENS_MAP: {"bos_token": "<bos>", "eos_token": {"content": "<eos>"}}}),
    "the map replaces a name": (NAMES, {SPECIAL_TOKENS_MAP: {"eos_token": "<end_of_turn>"}}),
    "a decoder disables the map": (
        NAMES | {"added_tokens_decoder": {NEXT_ID: TURN}},
        {SPECIAL_TOKENS_MAP: {"eos_token": "<end_of_turn>"}, ADDED_TOKENS: {"<tool>": NEXT_ID + 1}},
    ),
    "a list in the map": ({}, {SPECIAL_TOKENS_MAP: {"additional_special_tokens": ["<tool>", "<turn>"]}}),
    "a list in the config": ({"extra_special_tokens": ["<tool>", "<turn>"]}, {}),
    "both lists in the config": ({"additional_special_tokens": ["<turn>"], "extra_special_tokens": ["<tool>"]}, {}),
    **{
        f"a list in the config, and {key} in the map": (
            {"additional_special_tokens": ["<turn>"]},
            {SPECIAL_TOKENS_MAP: {key: ["<tool>"]}},
        )
        for key in ("additional_special_tokens", "extra_special_tokens")
    },
    "added_tokens.json": ({"eos_token": "<turn>"}, {ADDED_TOKENS: {"<tool>": NEXT_ID + 1, "<turn>": NEXT_ID}}),
    "an extra name": ({"extra_special_tokens": {"eot_token": "<end_of_turn>"}}, {}),
    "an extra name at the top": ({"eot_token": "<end_of_turn>", "add_bos_token": False}, {}),
    "several new named tokens": ({"eot_token": "<eot>", "eos_token": "<tool>", "bos_token": "<turn>"}, {}),
    "a name for a token of the vocabulary": ({"pad_token": "th"}, {}),
    "a Unigram model": (NAMES | {"additional_special_tokens": ["<turn>"]}, {TOKENIZER: unigram()}),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_prompt_is_that_of_transformers(tmp_path: Path, layout: str) -> None:
    folder = write_model(tmp_path, *LAYOUTS[layout])
    reference: Any = AutoTokenizer.from_pretrained(folder)
    files = read_model_files(folder)

    prompt = JinjaTemplate(TEMPLATE, files.special_tokens).render(MESSAGES, add_generation_prompt=True)
    ids = files.tokenizer.encode(prompt, add_special_tokens=False).ids
    assert ids == reference.apply_chat_template(MESSAGES)["input_ids"]
    assert repr(files.tokenizer.get_added_tokens_decoder()) == repr(reference.added_tokens_decoder)


def test_a_grammar_has_the_merged_tokens(tmp_path: Path) -> None:
    folder = write_model(tmp_path, *LAYOUTS["tokens only in the decoder"])
    tokenizer = load_grammar_tokenizer(folder, [EOS])
    assert tokenizer is not None and tokenizer.vocab_size == NEXT_ID + 2
    assert tokenizer.is_special_token(NEXT_ID)
    assert tokenizer.decode_str([NEXT_ID, NEXT_ID + 1]) == "<turn><tool>"


def test_files_that_agree_are_packed_as_they_are(tmp_path: Path) -> None:
    decoder = {BOS: {"content": "<bos>", "special": True, "normalized": False}}
    for config in (NAMES, NAMES | {"added_tokens_decoder": decoder}):
        folder = write_model(tmp_path, config, {SPECIAL_TOKENS_MAP: {"bos_token": {"content": "<bos>"}}})
        packed = {file.name: file.read_bytes() for file in folder.iterdir() if file.name != SPECIAL_TOKENS_MAP}
        assert read_bundle(folder) == pack(packed)


def test_the_vocabulary_is_not_parsed_if_no_token_is_missing(tmp_path: Path) -> None:
    file = write_model(tmp_path, NAMES, {}) / TOKENIZER
    file.write_text(file.read_text().replace('"vocab"', "unparsable"))
    assert merged_files(file.parent) == {}


def test_a_truncated_tokenizer_stops_the_worker(tmp_path: Path) -> None:
    file = write_model(tmp_path, NAMES, {}) / TOKENIZER
    file.write_text(file.read_text().partition('"vocab"')[0])
    with pytest.raises(ModelFilesError, match=r"tokenizer\.json cannot be read as JSON"):
        read_bundle(file.parent)


def test_the_operators_tokenizer_is_used_as_it_is(tmp_path: Path) -> None:
    folder = write_model(tmp_path, *LAYOUTS["tokens only in the decoder"])
    own = folder / TOKENIZER
    assert unpack(read_bundle(folder, tokenizer=own).data)[TOKENIZER] == own.read_bytes()
    tokenizer = load_grammar_tokenizer(folder, [EOS], override=own)
    assert tokenizer is not None and tokenizer.vocab_size == NEXT_ID


def test_an_operators_variable_wins_over_an_extra_name(tmp_path: Path) -> None:
    folder = write_model(tmp_path, *LAYOUTS["an extra name"])
    assert not read_model_files(folder, default_chat_template_kwargs={"eot_token": "."}).special_tokens


@pytest.mark.parametrize(
    ("config", "others", "message"),
    [
        ({"added_tokens_decoder": {"x": TURN}}, {}, "malformed token .*'x'"),
        ({}, {SPECIAL_TOKENS_MAP: []}, r"special_tokens_map\.json is not a JSON object"),
    ],
)
def test_a_malformed_file_stops_the_worker(tmp_path: Path, config: Any, others: Any, message: str) -> None:
    with pytest.raises(ModelFilesError, match=message):
        read_bundle(write_model(tmp_path, config, others))
